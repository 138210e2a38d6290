apiVersion: v2
name: ztmesh
description: Zero trust between services, in pods and on VMs, from one spec
home: https://github.com/ztmesh/ztmesh
version: 0.1.0
kubeVersion: ">=1.30.0-0" # native sidecars, and hooks that sleep
