// Module protos pins the modules whose .proto files this project imports. Nothing in it is compiled.
// tools/protos.sh copies the files from the module cache, where they have been verified against go.sum.
module github.com/ztmesh/ztmesh/tools/protos

go 1.27.0

require (
	github.com/bufbuild/protovalidate v1.2.2 // buf/validate
	github.com/grpc-ecosystem/grpc-gateway v1.16.0 // google/api; an old version, but its declarations are still current
)
