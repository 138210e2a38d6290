# Package definition for nfpm. tools/packages.sh sets the variables.
name: ztmesh-cli
arch: ${ARCH}
version: ${PACKAGE_VERSION}
version_schema: none
section: net
priority: optional
maintainer: The ztmesh authors
homepage: https://github.com/ztmesh/ztmesh
license: Apache-2.0
description: |
  ztmesh command-line client
  ztctl validates and applies the spec, and shows the status and decisions of the mesh.
contents:
  - {dst: /usr/share/doc/ztmesh-cli, type: dir, file_info: {mode: 0755}}
  - {src: "${BUILD}/manual", dst: /usr/share/doc/ztmesh-cli/manual, type: tree, expand: true}
  - {src: "${BUILD}/ztctl", dst: /usr/bin/ztctl, expand: true, file_info: {mode: 0755}}
  - {src: "${BUILD}/completions/ztctl.bash", dst: /usr/share/bash-completion/completions/ztctl, expand: true, file_info: {mode: 0644}}
  - {src: "${BUILD}/completions/ztctl.fish", dst: /usr/share/fish/vendor_completions.d/ztctl.fish, expand: true, file_info: {mode: 0644}}
  - {src: "${BUILD}/completions/ztctl.zsh", dst: /usr/share/zsh/vendor-completions/_ztctl, packager: deb, expand: true, file_info: {mode: 0644}}
  - {src: "${BUILD}/completions/ztctl.zsh", dst: /usr/share/zsh/site-functions/_ztctl, packager: rpm, expand: true, file_info: {mode: 0644}}
  - {src: "${BUILD}/copyright", dst: /usr/share/doc/ztmesh-cli/copyright, expand: true, file_info: {mode: 0644}}
deb: {compression: "zstd:default"}
rpm: {compression: zstd, buildhost: localhost}
