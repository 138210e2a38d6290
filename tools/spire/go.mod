// Module spire pins SPIRE, which "make test-components" runs alongside ztmesh. build.sh builds SPIRE as its
// own module, with the dependency versions that SPIRE specifies.
module github.com/ztmesh/ztmesh/tools/spire

go 1.27.0

require github.com/spiffe/spire v1.15.3
