// Module ociimage contains the program that writes the container images for "make images". See tools/go.mod
// for why tools have separate modules.
module github.com/ztmesh/ztmesh/tools/ociimage

go 1.27.0

tool github.com/ztmesh/ztmesh/tools/ociimage

require github.com/google/go-containerregistry v0.22.1

require (
	github.com/klauspost/compress v1.19.2 // indirect
	github.com/opencontainers/go-digest v1.0.0 // indirect
	github.com/opencontainers/image-spec v1.1.1 // indirect
	golang.org/x/sync v0.22.0 // indirect
)
