# Package definition for nfpm. tools/packages.sh sets the variables.
name: ztmesh-server
arch: ${ARCH}
version: ${PACKAGE_VERSION}
version_schema: none
section: net
priority: optional
maintainer: The ztmesh authors
homepage: https://github.com/ztmesh/ztmesh
license: Apache-2.0
description: |
  ztmesh control plane server
  A cluster of three or five servers turns a zero-trust spec into certificates, listeners and access rules
  for a fleet of Envoy proxies.
depends: [systemd]
contents:
  - {dst: /usr/share/doc/ztmesh-server, type: dir, file_info: {mode: 0755}}
  - {src: "${BUILD}/manual", dst: /usr/share/doc/ztmesh-server/manual, type: tree, expand: true}
  - {dst: /etc/ztmesh, type: dir, file_info: {mode: 0755}}
  - {dst: /usr/share/ztmesh, type: dir, file_info: {mode: 0755}}
  - {dst: /usr/share/ztmesh/monitoring, type: dir, file_info: {mode: 0755}}
  - {src: "${BUILD}/ztd", dst: /usr/bin/ztd, expand: true, file_info: {mode: 0755}}
  - {src: deploy/packages/ztd.yaml, dst: /etc/ztmesh/ztd.yaml, type: config|noreplace, file_info: {mode: 0644}}
  - {src: deploy/packages/ztd.service, dst: /usr/lib/systemd/system/ztd.service, file_info: {mode: 0644}}
  - {src: deploy/packages/ztmesh-server.sysusers, dst: /usr/lib/sysusers.d/ztmesh-server.conf, file_info: {mode: 0644}}
  - {src: deploy/packages/ztmesh-server.tmpfiles, dst: /usr/lib/tmpfiles.d/ztmesh-server.conf, file_info: {mode: 0644}}
  - {src: deploy/monitoring/alerts.yaml, dst: /usr/share/ztmesh/monitoring/alerts.yaml, file_info: {mode: 0644}}
  - {src: deploy/monitoring/dashboard.json, dst: /usr/share/ztmesh/monitoring/dashboard.json, file_info: {mode: 0644}}
  - {src: deploy/monitoring/prometheus.yaml, dst: /usr/share/ztmesh/monitoring/prometheus.yaml, file_info: {mode: 0644}}
  - {src: "${BUILD}/completions/ztd.bash", dst: /usr/share/bash-completion/completions/ztd, expand: true, file_info: {mode: 0644}}
  - {src: "${BUILD}/completions/ztd.fish", dst: /usr/share/fish/vendor_completions.d/ztd.fish, expand: true, file_info: {mode: 0644}}
  - {src: "${BUILD}/completions/ztd.zsh", dst: /usr/share/zsh/vendor-completions/_ztd, packager: deb, expand: true, file_info: {mode: 0644}}
  - {src: "${BUILD}/completions/ztd.zsh", dst: /usr/share/zsh/site-functions/_ztd, packager: rpm, expand: true, file_info: {mode: 0644}}
  - {src: "${BUILD}/copyright", dst: /usr/share/doc/ztmesh-server/copyright, expand: true, file_info: {mode: 0644}}
scripts:
  postinstall: deploy/packages/ztmesh-server.postinstall
  preremove: deploy/packages/ztmesh-server.preremove
  postremove: deploy/packages/ztmesh-server.postremove
deb: {compression: "zstd:default"}
rpm: {compression: zstd, buildhost: localhost}
