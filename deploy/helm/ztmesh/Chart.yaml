apiVersion: v2
name: ztmesh
description: A zero-trust service mesh for pods and VMs, configured from a single spec
home: https://github.com/ztmesh/ztmesh
# This is the version of sources without Git information, as in internal/version. "make chart" and "make release"
# replace it with the build's version, and add that version as appVersion, which is the default image tag.
version: 0.1.0-dev
kubeVersion: ">=1.30.0-0" # requires native sidecar containers and the sleep action for lifecycle hooks
