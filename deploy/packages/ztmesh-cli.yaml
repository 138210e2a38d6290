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
  - {src: "${BUILD}/ztctl", dst: /usr/bin/ztctl, expand: true, file_info: {mode: 0755}}
  - {src: "${BUILD}/copyright", dst: /usr/share/doc/ztmesh-cli/copyright, expand: true, file_info: {mode: 0644}}
deb: {compression: "zstd:default"}
rpm: {compression: zstd, buildhost: localhost}
