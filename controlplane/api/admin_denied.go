package api

import (
	"context"
	"fmt"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
	"github.com/ztmesh/ztmesh/xds"
)

// ListDenied implements AdminService.ListDenied.
func (s *Server) ListDenied(ctx context.Context, req *ztv1.ListDeniedRequest) (*ztv1.ListDeniedResponse, error) {
	st, v, stale, err := s.readExpensive(ctx, req.Stale)
	if err != nil {
		return nil, err
	}
	sees, err := s.sees(ctx, st)
	if err != nil {
		return nil, err
	}
	var since time.Time
	if req.Since != nil {
		since = req.Since.AsTime()
	}
	resp := s.cfg.Denials.All(ctx, since)
	resp.Staleness = stale
	q := newDenialQuery(req, v.Index, st)
	resp.Denied = slices.DeleteFunc(resp.Denied, func(d *ztv1.Denial) bool {
		q.complete(d)
		return d.Passed && !req.Passed || !(trafficFilter{v.Index, sees}).showsDenial(d) || !q.matches(d, namespaceOf(d.Service), q.namespaceOfCaller(d))
	})
	s.nameDeniedPeople(ctx, v.Index, resp.Denied)
	explained, dialed := map[[4]bool]int{}, newDialedServices(st, v)
	for _, d := range resp.Denied {
		_, nonMesh := callerAddress(d)
		kind := [4]bool{nonMesh, d.Passed, isDial(d), reason.Routine(d.Reason)}
		if explained[kind]++; explained[kind] <= maxExplained {
			if d.Hints = dialed.hints(d, s.cfg.Now()); d.Hints == nil {
				d.Hints = q.hints(d, s.cfg.Now())
			}
		}
	}
	return resp, nil
}

// maxExplained limits how many denials are returned with hints. The most recent denials get the hints.
// The limit applies separately to callers with and without a mesh identity, to passed and refused destinations, and to
// routine refusals.
const maxExplained = 100

// denialQuery matches denials against the filters in a ListDeniedRequest.
type denialQuery struct {
	*ztv1.ListDeniedRequest
	index   *policy.Index
	named   map[[2]string][2]string // caches the service and port for each host and caller
	sources view.Sources
	state   *state.State
}

func newDenialQuery(req *ztv1.ListDeniedRequest, ix *policy.Index, st *state.State) denialQuery {
	return denialQuery{req, ix, map[[2]string][2]string{}, view.NewSources(st, ix), st}
}

// The "complete" method fills in a denial's service and port, if they are missing, by looking up the denial's
// host. They are missing when the calling workload has no Grant for the service. That workload's own proxy
// then denies the call, and reports only the host. An external service that the caller has not accepted is not
// filled in, because the editors of the service's namespace could then read the denial.
func (q denialQuery) complete(d *ztv1.Denial) {
	if d.Service != "" || d.Host == "" || selectsNothing(d) || q.isGateway(d) || d.Dialed != nil && (d.Method == "" || d.Reason != policy.ReasonDefault) {
		return
	}
	k := [2]string{d.Host, d.Caller}
	found, known := q.named[k]
	if !known {
		caller, _ := q.index.WorkloadOf(d.Caller)
		if service, port, ok := q.index.ServiceOfCall(caller, d.Host); ok && !q.index.Unaccepted(caller, service) {
			found = [2]string{service.String(), port}
		}
		q.named[k] = found
	}
	d.Service, d.Port = found[0], found[1]
}

// isGateway reports whether the caller is an edge gateway, whose clients can send any host.
func (q denialQuery) isGateway(d *ztv1.Denial) bool {
	_, is := q.index.GatewayCaller(d.Caller)
	return is
}

// selectsNothing reports whether a call was denied because its dialed address selects no service. The denial's detail
// then holds that address.
func selectsNothing(d *ztv1.Denial) bool {
	return d.Service == "" && d.Reason == policy.ReasonDefault && strings.HasPrefix(d.Detail, reason.DialedPrefix)
}

// isDial reports whether a denial's dialed destination describes it better than its service and request do.
func isDial(d *ztv1.Denial) bool {
	return d.Dialed != nil && (d.Service == "" || d.Method == "" || d.Method == "CONNECT")
}

func (q denialQuery) namespaceOfCaller(d *ztv1.Denial) string {
	ref, _ := q.index.WorkloadOf(d.Caller)
	return ref.Namespace
}

// hints returns suggestions for allowing a denied request under the current policy, or for investigating the
// denial.
func (q denialQuery) hints(d *ztv1.Denial, now time.Time) []string {
	caller, _ := q.index.WorkloadOf(d.Caller)
	service, err := spec.ParseRef(d.Service, "")
	known := err == nil
	if !known {
		service, _, known = q.index.ServiceOfCall(caller, d.Host)
	}
	switch hint := q.index.GatewayHint(d.Caller, d.Reason, d.Host != ""); {
	case hint != "":
		return []string{hint}
	case reason.OutsidePolicy(d.Reason):
		return []string{q.index.RefusalHint(d.Reason, d.Detail, d.Service, d.Port)}
	case policy.ConnectionHint(d.Reason) != "":
		return []string{policy.ConnectionHint(d.Reason)}
	case isDial(d) && (d.Reason != policy.ReasonNotAccepted || d.Method == ""):
		return q.index.RemedyDial(caller, policy.DialOf(d.Dialed), policy.Request{Method: d.Method, Path: d.LastPath, Time: now})
	case d.Reason == policy.ReasonNotAccepted:
		return []string{q.index.NotAcceptedHint(caller, d.Host)}
	case selectsNothing(d):
		return []string{"the dialed address belongs to no service that the caller may call, and the Host header does not select the service; " +
			"check the name that the application resolves, and add a Grant for that service"}
	case !known:
		return []string{"no service matches this host; call mesh services as SERVICE.NAMESPACE.mesh. To reach a host outside " +
			"the mesh, add a Service that lists the external host. Then add a Grant for that Service"}
	case d.Reason == policy.ReasonHost:
		return q.index.HostHints(service, d.Port, d.Detail)
	case d.Reason == policy.ReasonToken:
		return []string{"the JWT was rejected; run \"ztctl get identityproviders\" to list trusted issuers"}
	case reason.Parse(d.Reason).Kind == reason.External:
		return []string{"see the external authorizer's log for the reason"}
	}
	r := policy.Request{CallerID: d.Caller, Service: service, Port: d.Port, Method: d.Method, Path: d.LastPath, Time: now}
	if d.Detail == reason.WebSocket {
		r.Upgrade = reason.WebSocket
	}
	if a, nonMesh := callerAddress(d); nonMesh {
		r.CallerID, r.Plaintext, r.Source, r.Instances = "", true, a, q.sources(service, a)
		return append(furtherHints(q.state, q.index, r), nonMeshHints(q.index, d, r)...)
	}
	if q.isGateway(d) {
		r.Source = policy.ClientAddress("") // a denial counts the requests of all clients
	}
	return q.index.Remedy(r)
}

// matches reports whether a denial satisfies the query's filters. The "callee" parameter is the namespace of
// the called service, and the "caller" parameter is the namespace of the caller.
func (q denialQuery) matches(d *ztv1.Denial, callee, caller string) bool {
	if q.Namespace != "" && q.Namespace != callee && q.Namespace != caller {
		return false
	}
	if q.Caller != "" && q.Caller != d.Caller {
		ref, ok := q.index.WorkloadOf(d.Caller)
		if !ok || strings.HasPrefix(q.Caller, "spiffe://") || ref.String() != q.Caller {
			return false
		}
	}
	return q.Service == "" || q.Service == d.Service || slices.ContainsFunc(q.backends(), func(ref spec.Ref) bool { return ref.String() == d.Service })
}

// backends returns the workloads that enforce policy for the service named in the query.
func (q denialQuery) backends() []spec.Ref {
	ref, err := spec.ParseRef(q.Service, "")
	if err != nil {
		return nil
	}
	return q.index.Resolve(ref)
}

// callerAddress returns the address of a denied caller, and reports whether the caller is known only by that address.
func callerAddress(d *ztv1.Denial) (netip.Addr, bool) {
	a, err := netip.ParseAddr(d.Caller)
	return a.Unmap(), err == nil
}

// nonMeshHints returns the hints for the denial of a caller without a mesh identity. The request describes the
// denied call.
func nonMeshHints(ix *policy.Index, d *ztv1.Denial, r policy.Request) []string {
	w, declared := ix.Workload(r.Service)
	if !declared {
		return ix.Remedy(r)
	}
	unserved := d.Detail == xds.SentUnserved
	i := slices.IndexFunc(w.Ports, func(p policy.Port) bool {
		if unserved {
			return strconv.FormatUint(uint64(p.Number), 10) == d.Port
		}
		return p.Name == d.Port
	})
	switch {
	case i < 0 && unserved:
		return []string{fmt.Sprintf("%s does not serve port %s; add {name: port-%[2]s, port: %[2]s, protocol: tcp} to the Workload's "+
			"serves field, and allow the caller with a Grant or an Exception", r.Service, d.Port)}
	case i < 0:
		return ix.Remedy(r)
	case d.Detail == xds.SentTLS && w.Ports[i].Protocol != policy.TCP:
		return []string{fmt.Sprintf("the caller uses TLS, but an Exception for an HTTP port allows only plaintext; if the application "+
			"terminates TLS itself, set \"protocol: tcp\" on port %s of %s and add an Exception", d.Port, r.Service)}
	}
	r.Port = w.Ports[i].Name
	hints, allowed := ix.RemedyOutside(r)
	if allowed && d.Detail == xds.SentTLS {
		hints = append(hints, "the proxy still terminates TLS itself if a proxyless or federated caller with a grant may use this "+
			"address; limit grants for federated callers to their own addresses with the sources condition")
	}
	return hints
}
