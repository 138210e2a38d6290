package api

import (
	"context"
	"net/netip"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/decisions"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
	"github.com/ztmesh/ztmesh/xds"
)

// DirectConnections connects the API to the parts that the evaluation of open connections needs.
type DirectConnections struct {
	// Record receives the verdicts; see decisions.Receiver.RecordDirect.
	Record func(who decisions.Reporter, all []decisions.Direct, continued bool)
	// Current reports whether this server's state is up to date, as far as the server can tell.
	Current func() bool

	mu     sync.Mutex
	cached *addressIndex
}

// addressIndex finds the instances of one state by their addresses. It builds each part on first use.
type addressIndex struct {
	state     *state.State
	sources   view.Sources
	directory func() view.Directory
}

func (d *DirectConnections) addressesOf(st *state.State, ix *policy.Index) *addressIndex {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.cached == nil || d.cached.state != st {
		d.cached = &addressIndex{
			state:     st,
			sources:   view.NewSources(st, ix),
			directory: sync.OnceValue(func() view.Directory { return view.NewDirectory(st) }),
		}
	}
	return d.cached
}

// EvaluateConnections implements NodeService.EvaluateConnections.
//
// The servers decide, instead of sending agents a policy, for two reasons. Such a policy would list the addresses of all
// callers and change with each of their instances, although most agents have no direct connection. And a stored copy
// could be outdated, but a terminated connection cannot be restored.
func (s *Server) EvaluateConnections(ctx context.Context, req *ztv1.EvaluateConnectionsRequest) (*ztv1.EvaluateConnectionsResponse, error) {
	direct := s.cfg.Direct
	if direct == nil {
		return nil, apierr.Errorf(codes.Unimplemented, "this server does not evaluate open connections")
	}
	current := direct.Current() // before reading the state, which is then at least as new
	who, results, verdicts, err := s.evaluateConnections(ctx, req)
	if err != nil {
		return nil, err
	}
	var newest []*ztv1.ConnectionVerdict
	if current && slices.ContainsFunc(verdicts, terminates) {
		newest = s.newestVerdicts(ctx, req)
	}
	var found []decisions.Direct
	for i, d := range results {
		if terminates(verdicts[i]) && (i >= len(newest) || !terminates(newest[i])) {
			verdicts[i] = &ztv1.ConnectionVerdict{}
		}
		if terminates(verdicts[i]) || verdicts[i].Action == ztv1.ConnectionAction_CONNECTION_ACTION_KEEP && !d.Proxied {
			found = append(found, d)
		}
	}
	if !callOf(ctx).forwarded { // the agent's own server keeps the records
		direct.Record(who, found, req.Continued)
	}
	return &ztv1.EvaluateConnectionsResponse{Verdicts: verdicts}, nil
}

func terminates(v *ztv1.ConnectionVerdict) bool {
	return v.Action == ztv1.ConnectionAction_CONNECTION_ACTION_TERMINATE
}

// evaluateConnections evaluates a request on this server's state. It returns one result and one verdict for each element.
func (s *Server) evaluateConnections(ctx context.Context, req *ztv1.EvaluateConnectionsRequest) (_ decisions.Reporter, results []decisions.Direct, verdicts []*ztv1.ConnectionVerdict, _ error) {
	a, err := s.application(ctx)
	if err != nil {
		return decisions.Reporter{}, nil, nil, err
	}
	e := &connectionEvaluator{application: a, addressIndex: s.cfg.Direct.addressesOf(a.state, a.view.Index), now: s.cfg.Now(), resolved: req.ResolvedHosts}
	e.index, _ = a.view.Index.WithoutExpired(e.now)
	e.id = policy.ID(e.index.TrustDomain(), a.workload)
	e.caller = sync.OnceValue(func() view.Caller { return a.view.CallerOf(e.index, a.workload).At(e.index, a.instance) })
	for _, c := range req.Connections {
		d, verdict := e.evaluate(c)
		results, verdicts = append(results, d), append(verdicts, verdict)
	}
	return decisions.Reporter{Instance: a.instance.Id, Workload: a.instance.Workload, ID: e.id}, results, verdicts, nil
}

// newestVerdicts evaluates a request on a state that has every committed change, which only the leader can guarantee.
// It returns nil if that fails.
func (s *Server) newestVerdicts(ctx context.Context, req *ztv1.EvaluateConnectionsRequest) []*ztv1.ConnectionVerdict {
	const method = ztv1.NodeService_EvaluateConnections_FullMethodName
	switch c := callOf(ctx); {
	case s.cfg.Log.IsLeader():
		if s.barrier(ctx) == nil {
			_, _, verdicts, _ := s.evaluateConnections(ctx, req) // an error leaves no verdicts
			return verdicts
		}
	case !c.forwarded:
		if reply, err := s.forward(ctx, c, methods[method], method, req); err == nil {
			return reply.(*ztv1.EvaluateConnectionsResponse).Verdicts
		}
	}
	return nil
}

// connectionEvaluator evaluates the open connections of one instance.
type connectionEvaluator struct {
	*application
	*addressIndex
	index    *policy.Index
	id       string // the workload's SPIFFE ID
	caller   func() view.Caller
	resolved []string
	now      time.Time
}

// A connectionResult is the outcome of evaluating connections, before any tolerance applies.
type connectionResult struct {
	decisions.Direct
	decision policy.DirectDecision
	ignored  bool // the spec does not restrict the connections
	pending  bool // the agent must resolve more hosts first
	// sharesGrant is true if the callee's agent would keep the connections because of another workload's Grant.
	sharesGrant bool
}

func (e *connectionEvaluator) evaluate(c *ztv1.OpenConnections) (decisions.Direct, *ztv1.ConnectionVerdict) {
	r := connectionResult{ignored: true}
	address, _ := netip.ParseAddr(c.Peer) // the request has been validated
	peer := netip.AddrPortFrom(address.Unmap().WithZone(""), uint16(c.Port))
	switch w, declared := e.index.Workload(e.workload); {
	case !declared:
	case !c.Outbound:
		r = e.inbound(w, peer)
		r.Local = c.Source
	case w.Intercept.Mode != policy.InterceptOff:
		r = e.outbound(w, c, peer)
	}
	if by, blocked := e.index.InstanceBlock(e.instance.Workload, e.instance.Id, e.now); blocked {
		r.decision = policy.DirectDecision{Reason: reason.ByBlock(by.String()), Blocks: []spec.Ref{by}}
	}
	verdict := &ztv1.ConnectionVerdict{Action: ztv1.ConnectionAction_CONNECTION_ACTION_KEEP, Reason: r.decision.Reason}
	var blocks []string
	for _, b := range r.decision.Blocks {
		blocks = append(blocks, b.String())
	}
	isNew := func(block string) bool { return !slices.Contains(c.Tolerance.Blocks, block) }
	switch {
	case r.pending:
		return r.Direct, &ztv1.ConnectionVerdict{}
	case r.ignored:
		return r.Direct, &ztv1.ConnectionVerdict{Action: ztv1.ConnectionAction_CONNECTION_ACTION_IGNORE}
	case c.OnHost: // never terminated, so the verdict does not expire
		if !r.decision.Allowed {
			verdict.Reason = policy.ReasonLoopback
		}
	case r.decision.Allowed:
		if !r.decision.Until.IsZero() {
			verdict.Until = timestamppb.New(r.decision.Until)
		}
	case c.Tolerance != nil && (!c.Tolerance.Evaluated || !slices.ContainsFunc(blocks, isNew)):
		verdict.Reason, verdict.Tolerance, r.Unlisted = policy.ReasonTolerated, &ztv1.Tolerance{Evaluated: true, Blocks: blocks}, false
	default:
		verdict.Action = ztv1.ConnectionAction_CONNECTION_ACTION_TERMINATE
	}
	r.Count, r.Reason, r.Kept = max(c.Count, 1), verdict.Reason, verdict.Action == ztv1.ConnectionAction_CONNECTION_ACTION_KEEP
	r.Proxied, r.Brief = c.PassedAs != "", c.Brief
	return r.Direct, verdict
}

// inbound evaluates connections from an address to a port of the workload.
func (e *connectionEvaluator) inbound(w *policy.Workload, peer netip.AddrPort) connectionResult {
	i := slices.IndexFunc(w.Ports, func(p policy.Port) bool { return p.Number == uint32(peer.Port()) })
	if i < 0 {
		return connectionResult{ignored: true}
	}
	port, source := &w.Ports[i], peer.Addr()
	return connectionResult{
		Direct:   decisions.Direct{Source: source, Peer: source.String(), Service: w.Ref, Port: port.Name, TCP: port.Protocol == policy.TCP},
		decision: e.index.DecideDirect(policy.Request{Service: w.Ref, Port: port.Name, Source: source, Instances: e.sources(w.Ref, source), Time: e.now}),
	}
}

// outbound evaluates connections of the workload's application.
func (e *connectionEvaluator) outbound(w *policy.Workload, c *ztv1.OpenConnections, peer netip.AddrPort) connectionResult {
	dialed := peer
	if own, ok := view.CallableAddress(e.instance); ok && c.OnHost {
		dialed = netip.AddrPortFrom(own, peer.Port())
	}
	callee, found := e.directory().Owner(e.index, e.caller(), dialed)
	if !found && !c.OnHost {
		callee, found = e.peerAt(e.caller(), dialed)
	}
	switch {
	case c.OnHost && (!found || !e.index.RoutesByAddress() || callee.Workload == w.Ref || peer.Addr().IsLoopback() && callee.Workload.Namespace != w.Ref.Namespace):
		return connectionResult{ignored: true} // a new connection would be direct too
	case c.OnHost, found && e.caller().Granted(callee.Instance.Workload, callee.Port.Number):
		return e.toInstance(c, peer, callee)
	}
	// Without a grant, the rules treat an instance's address like any other address.
	r := e.toOutside(w, c, peer)
	switch {
	case r.decision.Reason != policy.ReasonPassed:
		return r
	case found:
		return e.toInstance(c, peer, callee)
	}
	// The address may belong to a callee that only a Grant would reveal. The callee's agent decides then, unless it cannot
	// tell this workload from another one at the same address.
	anywhere := e.caller()
	anywhere.Granted = func(string, uint32) bool { return true }
	if callee, found = e.peerAt(anywhere, dialed); !found {
		return r
	}
	switch own := e.toInstance(c, peer, callee); {
	case own.decision.Allowed || !own.sharesGrant:
	case callee.Workload.Namespace == w.Ref.Namespace:
		return own
	default: // the record names only the address, because the workload's namespace may not be allowed to see the callee
		r.decision, r.ignored = own.decision, false
		r.decision.Reason = policy.ReasonDefault
	}
	return r
}

// peerAt returns the instance that a caller may call at a proven or further address.
func (e *connectionEvaluator) peerAt(caller view.Caller, dialed netip.AddrPort) (view.Peer, bool) {
	for _, p := range e.directory().PeersWith(e.index, caller, dialed.Addr(), view.ClaimsAt(e.addressIndex.state, e.index, dialed.Addr())) {
		if p.Port.Number == uint32(dialed.Port()) {
			return p, true
		}
	}
	return view.Peer{}, false
}

// toInstance evaluates connections to a port of another instance. That instance's agent evaluates them too, but cannot
// tell apart the workloads that share the caller's address.
func (e *connectionEvaluator) toInstance(c *ztv1.OpenConnections, peer netip.AddrPort, callee view.Peer) connectionResult {
	r := connectionResult{Direct: decisions.Direct{
		Peer: peer.String(), Service: callee.Workload, Port: callee.Port.Name, TCP: callee.Port.Protocol == policy.TCP, Unlisted: !c.OnHost,
	}}
	sources := view.Instance(e.instance).Addresses
	if source, err := netip.ParseAddr(c.Source); err == nil && !source.IsLoopback() {
		sources = append(sources, source)
	}
	for _, source := range sources {
		request := policy.Request{Service: callee.Workload, Port: callee.Port.Name, Source: source, Instances: e.sources(callee.Workload, source), Time: e.now}
		r.sharesGrant = r.sharesGrant || e.index.DecideDirect(request).Allowed
		request.CallerID = e.id
		if r.decision = e.index.DecideDirect(request); r.decision.Allowed {
			return r
		}
	}
	// Behind a NAT, an Exception may list an address that only the callee sees.
	r.ignored = !c.OnHost && !r.sharesGrant && r.decision.Blocks == nil && e.index.Plaintext(callee.Workload, callee.Port.Name) != nil
	return r
}

// toOutside evaluates connections to a destination outside the mesh. The agent cannot see which name the application
// meant, so the connections stay open if a Grant covers the address or any of its names.
func (e *connectionEvaluator) toOutside(w *policy.Workload, c *ztv1.OpenConnections, peer netip.AddrPort) (r connectionResult) {
	protocol := protocolOf(c)
	var dials []policy.Dial
	for _, host := range c.Hosts {
		if host = xds.ParseDialed(host).Host; host != "" {
			dials = append(dials, policy.Dial{Host: host, Port: c.Port, Protocol: protocol})
		}
	}
	dials = append(dials, policy.Dial{Address: peer.Addr(), Port: c.Port, Protocol: protocol})
	for i, dial := range dials {
		service, decision := e.index.DecideDirectDial(w.Ref, dial, e.now)
		if decision.Reason == policy.ReasonPassed || e.index.Unaccepted(w.Ref, service) {
			service = spec.Ref{} // the service's namespace must not be able to read the records
		}
		selects := service != spec.Ref{}
		if i == 0 || selects && (decision.Allowed || dial.Host == "") || dial.Host == "" && spec.Reserved(dial.Address) {
			r = connectionResult{Direct: decisions.Direct{Dialed: dial, Peer: dial.String(), Service: service, TCP: protocol != policy.HTTP}, decision: decision}
		}
		if selects && decision.Allowed {
			break
		}
	}
	if r.Service != (spec.Ref{}) {
		r.Port = spec.ExternalPort
	}
	r.ignored = r.decision.Reason == policy.ReasonPassed && w.Intercept.Mode != policy.InterceptAll
	r.pending = !r.decision.Allowed && slices.ContainsFunc(e.index.Externals(w.Ref), func(x policy.External) bool {
		return !x.ExplicitOnly && x.HasPort(c.Port) &&
			slices.ContainsFunc(x.Hosts, func(host string) bool { return !spec.IsWildcard(host) && !slices.Contains(e.resolved, host) })
	})
	return r
}

// protocolOf returns the protocol of outbound connections. Only the port hints at the protocol of a direct connection.
func protocolOf(c *ztv1.OpenConnections) string {
	switch {
	case c.PassedAs == policy.TLS, c.PassedAs == "" && c.Port == 443:
		return policy.TLS
	case c.PassedAs == "" && c.Port == 80:
		return policy.HTTP
	}
	return policy.TCP
}
