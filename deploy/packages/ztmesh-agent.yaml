# Package definition for nfpm. tools/packages.sh sets the variables.
name: ztmesh-agent
arch: ${ARCH}
version: ${PACKAGE_VERSION}
version_schema: none
section: net
priority: optional
maintainer: The ztmesh authors
homepage: https://github.com/ztmesh/ztmesh
license: Apache-2.0
description: |
  ztmesh agent with Envoy
  The agent runs an Envoy proxy next to an application and supplies the proxy with certificates. Envoy is
  developed by the Envoy Project Authors and distributed under the same license.
depends: [systemd]
recommends: [ca-certificates]
contents:
  - {dst: /usr/share/doc/ztmesh-agent, type: dir, file_info: {mode: 0755}}
  - {src: "${BUILD}/manual", dst: /usr/share/doc/ztmesh-agent/manual, type: tree, expand: true}
  - {dst: /usr/lib/ztmesh, type: dir, file_info: {mode: 0755}}
  - {dst: /etc/ztmesh, type: dir, file_info: {mode: 0755}}
  - {src: "${BUILD}/ztagent", dst: /usr/bin/ztagent, expand: true, file_info: {mode: 0755}}
  - {src: "${BUILD}/envoy", dst: /usr/lib/ztmesh/envoy, expand: true, file_info: {mode: 0755}}
  - {dst: /etc/ztmesh/agents, type: dir, file_info: {mode: 0755}}
  - {src: deploy/packages/ztagent@.service, dst: /usr/lib/systemd/system/ztagent@.service, file_info: {mode: 0644}}
  - {src: deploy/packages/ztagent-intercept@.service, dst: /usr/lib/systemd/system/ztagent-intercept@.service, file_info: {mode: 0644}}
  - {src: deploy/packages/ztagent-user@.service, dst: /usr/lib/systemd/system/ztagent-user@.service, file_info: {mode: 0644}}
  - {src: deploy/packages/ztagent-user@.path, dst: /usr/lib/systemd/system/ztagent-user@.path, file_info: {mode: 0644}}
  - {src: deploy/packages/ztagent-wait@.service, dst: /usr/lib/systemd/system/ztagent-wait@.service, file_info: {mode: 0644}}
  - {src: deploy/packages/ztmesh-agent.sysusers, dst: /usr/lib/sysusers.d/ztmesh-agent.conf, file_info: {mode: 0644}}
  - {src: deploy/packages/ztmesh-agent.sysctl, dst: /usr/lib/sysctl.d/50-ztmesh-agent.conf, file_info: {mode: 0644}}
  - {src: "${BUILD}/completions/ztagent.bash", dst: /usr/share/bash-completion/completions/ztagent, expand: true, file_info: {mode: 0644}}
  - {src: "${BUILD}/completions/ztagent.fish", dst: /usr/share/fish/vendor_completions.d/ztagent.fish, expand: true, file_info: {mode: 0644}}
  - {src: "${BUILD}/completions/ztagent.zsh", dst: /usr/share/zsh/vendor-completions/_ztagent, packager: deb, expand: true, file_info: {mode: 0644}}
  - {src: "${BUILD}/completions/ztagent.zsh", dst: /usr/share/zsh/site-functions/_ztagent, packager: rpm, expand: true, file_info: {mode: 0644}}
  - {src: "${BUILD}/copyright-with-envoy", dst: /usr/share/doc/ztmesh-agent/copyright, expand: true, file_info: {mode: 0644}}
scripts:
  postinstall: deploy/packages/ztmesh-agent.postinstall
  preremove: deploy/packages/ztmesh-agent.preremove
  postremove: deploy/packages/ztmesh-agent.postremove
overrides:
  deb: {depends: [systemd, libc6 (>= 2.30)]}
  rpm: {depends: [systemd, glibc >= 2.30]}
deb: {compression: "zstd:default"}
rpm: {compression: zstd, buildhost: localhost}
