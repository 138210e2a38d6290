package serve

import (
	"slices"

	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/xds"
)

// maxStreams is the maximum number of streams per instance. A proxy needs only one ADS stream to a server, or
// one stream per secret to an agent. The limit is higher than that, to leave room for dead streams that have
// not been detected yet.
const maxStreams = 16

// These constants limit the number and length of the resource names that a stream may request. They protect
// the server from hostile peers, even authenticated ones. Legitimate proxies never exceed the limits.
const (
	maxNames      = 1 << 16     // per stream, across all types
	maxNameLength = xds.MaxName // bytes
)

var errTooManyNames = status.Error(codes.ResourceExhausted, "the stream requested too many resource names, or a name that is too long")

// hasLongName reports whether a request contains a name or version that is too long.
func hasLongName(r *discoveryv3.DeltaDiscoveryRequest) bool {
	long := func(name string) bool { return len(name) > maxNameLength }
	if slices.ContainsFunc(r.GetResourceNamesSubscribe(), long) {
		return true
	}
	for name, version := range r.GetInitialResourceVersions() {
		if long(name) || long(version) {
			return true
		}
	}
	return false
}
