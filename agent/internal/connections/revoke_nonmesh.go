package connections

import (
	"log/slog"
	"net/netip"
	"time"

	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"

	"github.com/ztmesh/ztmesh/xds"
)

// nonMeshGrace is how long a new non-mesh connection is exempt from checks. Envoy may use an Exception
// shortly before the agent learns that Envoy has accepted it.
const nonMeshGrace = time.Second

// lostException reports whether a connection comes from a non-mesh caller and is no longer allowed.
func (t *inboundTracker) lostException(at ends, c connection) bool {
	now := t.now()
	return c.caller == "" && now.Sub(c.started) > nonMeshGrace && t.revoked(c.port, at.peer.Addr(), now)
}

// exceptionReader decides whether the TCP connections of non-mesh callers may stay open. It reads the Exceptions from
// the configuration that Envoy has accepted, so it also works without a server. It is not safe for concurrent use.
type exceptionReader struct {
	workload string
	resource func(typeURL, name string) *discoveryv3.Resource
	log      *slog.Logger

	byPort map[string]decodedMarks
}

// decodedMarks is one version of a port's xds.MarksName resource.
type decodedMarks struct {
	version string
	marks   *xds.Marks
}

// revoked reports whether an address has lost its access to a port. If the agent does not have the port's resource,
// the last version that it read applies. A resource that cannot be decoded allows no address.
func (r *exceptionReader) revoked(port string, address netip.Addr, now time.Time) bool {
	known := r.byPort[port]
	if res := r.resource(xds.ExtensionType, xds.MarksName(r.workload, port)); res != nil && res.Version != known.version {
		marks, err := xds.ReadMarks(res.Resource)
		if err != nil {
			r.log.Warn("cannot read the Exceptions of a port, so its connections from outside the mesh are terminated", "port", port, "error", err)
			marks = &xds.Marks{}
		}
		known = decodedMarks{res.Version, marks}
		r.byPort[port] = known
	}
	return known.marks != nil && !known.marks.Keeps(address, now)
}
