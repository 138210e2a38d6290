// Module externaldns pins ExternalDNS, which "make test-controllers" runs. tools/kubernetes/controllers.sh builds it as its
// own module, with the dependency versions that ExternalDNS specifies.
module github.com/ztmesh/ztmesh/tools/externaldns

go 1.27.3

require sigs.k8s.io/external-dns v0.24.0
