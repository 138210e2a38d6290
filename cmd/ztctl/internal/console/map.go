package console

import (
	"context"
	"fmt"
	"maps"
	"math"
	"net/netip"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/console/consolev1"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The states of an edge. See Edge.state in console.proto.
const (
	stateBlocked     = "blocked"
	stateRevoked     = "revoked"
	stateDenied      = "denied"
	statePlaintext   = "plaintext"
	stateUsed        = "used"
	stateRequestable = "requestable"
	stateUnknown     = "unknown"
	stateUnused      = "unused"
)

// graph combines the access that the spec allows with the traffic that the proxies have reported.
type graph struct {
	state
	*observations
	port      string // if set, the graph covers only the ports with this name
	period    time.Duration
	traffic   map[pair]*tally   // in the window
	received  map[string]*tally // in the window, by service
	denials   map[pair][]*ztv1.Denial
	used      map[pair]bool     // the edges of the spec that have had traffic, and the individual edges inside them
	usedBy    map[document]bool // the grants and Exceptions that have allowed traffic
	revoked   map[pair][]string // the edges whose traffic the spec no longer allows, with its ports in the window
	instances map[string][]*ztv1.Proxy
	blind     bool // see observations.blindSpots
	blindAt   map[string]bool
}

// document identifies a Grant or an Exception.
type document struct{ kind, name string }

func (v *views) graph(ctx context.Context, w *durationpb.Duration) (*graph, error) {
	window, err := windowOf(w)
	if err != nil {
		return nil, err
	}
	// The head comes first, because it moves the client away from an unresponsive server.
	h, err := v.head(ctx)
	if err != nil {
		return nil, err
	}
	observed := make(chan *observations, 1)
	go func() { observed <- v.observe(ctx, window) }()
	s, err := v.stateAt(ctx, h)
	if err != nil {
		return nil, err
	}
	return newGraph(s, <-observed), nil
}

func newGraph(s state, o *observations) *graph {
	g := &graph{
		state: s, observations: o, period: o.recent.GetUntil().AsTime().Sub(o.recent.GetFrom().AsTime()),
		traffic: map[pair]*tally{}, received: map[string]*tally{}, denials: map[pair][]*ztv1.Denial{},
		used: map[pair]bool{}, usedBy: map[document]bool{}, revoked: map[pair][]string{}, instances: map[string][]*ztv1.Proxy{},
	}
	g.blind, g.blindAt = o.blindSpots(s.access)
	for _, row := range o.recent.GetRows() {
		if row.Service == unknownNode && o.denied != nil && !allowedAny(row) {
			continue // the list of denials has the same calls, and knows their services
		}
		for _, p := range s.pairsOf(row) {
			tallyOf(g.traffic, p).add(row.Counts)
			tallyOf(g.received, p.service).add(row.Counts)
		}
	}
	for i, row := range slices.Concat(o.recent.GetRows(), o.history.GetRows()) {
		if allowedAny(row) {
			g.markUsed(row, i < len(o.recent.GetRows()))
		}
	}
	for _, d := range o.denied.GetDenied() {
		if _, gateway := s.index.GatewayCaller(d.Caller); gateway && d.Host != "" && reason.Routine(d.Reason) {
			continue
		}
		for _, service := range s.nodesOfService(d.Service) {
			p := pair{s.nodeOfCaller(d.Caller), service}
			g.denials[p] = append(g.denials[p], d)
		}
	}
	for _, p := range o.status.GetProxies() {
		g.instances[p.Workload] = append(g.instances[p.Workload], p)
	}
	return g
}

func allowedAny(row *ztv1.TrafficRow) bool {
	var t tally
	t.add(row.Counts)
	return t.allowed()
}

// markUsed records which edges and documents allowed a row's traffic. If the row names no grant that still covers
// it, every covering grant counts as used, because the traffic may now depend on any of them.
// If no grant covers it, its access is revoked. A grant with onRequest covers nothing, because it allows nothing.
// Rows have no method, path or user, so a grant that was narrowed in those fields shows only as denials.
func (g *graph) markUsed(row *ztv1.TrafficRow, inWindow bool) {
	for _, p := range g.pairsOf(row) {
		named, covered, port := false, false, row.Port
		service, _ := spec.ParseRef(p.service, "")
		if w, ok := g.index.Workload(service); ok && !slices.ContainsFunc(w.Ports, func(o policy.Port) bool { return o.Name == port }) {
			port = "" // the port may have been renamed, so a grant for any port can cover the traffic
		}
		g.access.covering(p, port, func(_ pair, grant string) { named = named || grant == row.Grant })
		g.access.covering(p, port, func(edge pair, grant string) {
			if d := g.document(kindOf(p), grant); d != nil && d.GetGrant().GetOnRequest() != nil {
				return
			}
			g.used[p], covered = true, true
			if !named || grant == row.Grant {
				g.used[edge], g.usedBy[document{kindOf(edge), grant}] = true, true
			}
		})
		if covered {
			continue
		}
		ports := g.revoked[p]
		if i, found := slices.BinarySearch(ports, row.Port); inWindow && !found && row.Port != "" && !g.access.external[p.service] {
			ports = slices.Insert(ports, i, row.Port)
		}
		g.revoked[p] = ports
	}
}

// isKnown reports whether the user would see any traffic that an edge has had.
func (g *graph) isKnown(p pair) bool {
	// The caller's proxy counts the calls to an external service, and those calls can be private to the caller's namespace.
	external := g.access.external[p.service]
	if g.blind || g.blindAt[p.service] || (external || isGroup(p.service)) && g.blindAt[p.caller] {
		return false
	}
	return g.sees(namespaceOf(p.caller)) || !external && g.sees(namespaceOf(p.service))
}

// pairs returns all edges of the map, sorted.
func (g *graph) pairs() []pair {
	all := slices.Collect(maps.Keys(g.access.edges))
	all = slices.AppendSeq(all, maps.Keys(g.used))
	all = slices.AppendSeq(all, maps.Keys(g.traffic))
	all = slices.AppendSeq(all, maps.Keys(g.denials))
	slices.SortFunc(all, pair.compare)
	return slices.Compact(all)
}

func (g *graph) edge(p pair) *consolev1.Edge {
	t := g.traffic[p]
	e := &consolev1.Edge{Caller: p.caller, Service: p.service, Rates: t.rates(g.period), RevokedPorts: g.revoked[p]}
	g.access.covering(p, g.port, func(_ pair, grant string) { e.Grants = append(e.Grants, grant) })
	slices.Sort(e.Grants)
	e.Grants = slices.Compact(e.Grants)
	standing, requestable := len(e.Grants) == 0, false // standing is whether some access does not depend on an approval
	for _, name := range e.Grants {
		d := g.document(kindOf(p), name)
		if standing = standing || !needsApproval(d); d != nil {
			e.Anonymous = e.Anonymous || d.GetGrant().GetFrom().GetAnonymous()
			requestable = requestable || d.GetGrant().GetOnRequest() != nil
		}
	}
	e.OnRequest, e.MoreOnRequest = requestable && !standing, requestable && standing
	var denials uint64
	if t != nil && t.denied > 0 {
		denials = t.denied
	} else {
		for _, d := range g.denials[p] {
			denials += d.Count
		}
	}
	e.Denials = uint32(min(denials, math.MaxUint32))
	var blocked bool
	e.Blocks, blocked = g.blocksOn(e.Grants, p)
	_, revoked := g.revoked[p]
	// Without metrics, it is unknown whether the proxies also allowed traffic on an edge that has a grant.
	switch onlyDenied := !t.allowed() && (g.recent != nil && !g.blindAt[p.service] || len(e.Grants) == 0); {
	case blocked && (len(e.Grants) > 0 || revoked):
		e.State = stateBlocked
	case revoked && !g.used[p] && (t.allowed() || denials > 0):
		e.State = stateRevoked
	case denials > 0 && onlyDenied && (len(e.Grants) == 0 || !g.allowsDenied(p, e.Blocks)):
		e.State = stateDenied
	case p.caller == plaintextNode:
		e.State = statePlaintext
	case t.allowed() || g.used[p]:
		e.State = stateUsed
	case !standing:
		e.State = stateRequestable
	case g.isKnown(p):
		e.State = stateUnused
	default:
		e.State = stateUnknown
	}
	return e
}

// allowsDenied reports whether the spec has since allowed every denied call of an edge that has the given Blocks.
func (g *graph) allowsDenied(p pair, blocks []*consolev1.ActiveBlock) bool {
	if len(g.denials[p]) == 0 { // newGraph omits a gateway's routine denials, such as requests without a login
		return g.denied != nil && g.access.gateways[p.caller]
	}
	service, _ := spec.ParseRef(p.service, "")
	now := time.Now()
	return !slices.ContainsFunc(g.denials[p], func(d *ztv1.Denial) bool {
		name := reason.Parse(d.Reason).NameIf(reason.Block)
		blocked := name != ""
		if blocked && slices.ContainsFunc(blocks, func(b *consolev1.ActiveBlock) bool { return b.Name == name }) {
			return true
		}
		r := policy.Request{CallerID: d.Caller, Service: service, Port: d.Port, TCP: d.Method == "", Method: d.Method, Path: d.LastPath, Time: now}
		switch source, err := netip.ParseAddr(d.Caller); {
		case err == nil && (d.Reason == policy.ReasonTransport || d.Reason == policy.ReasonDefault):
			return !slices.ContainsFunc(g.index.Plaintext(service, d.Port), func(e policy.Plaintext) bool { return e.Names(source) })
		case blocked && (err == nil || d.Method == "" || g.access.gateways[p.caller]): // the denial lacks the address or the user
			return false
		case !blocked && d.Reason != policy.ReasonDefault: // the cause is not a missing grant
			return true
		case r.TCP && !g.access.external[p.service]: // a gate also denies the connections to an HTTP port
			return !g.index.Admits(service, d.Port, d.Caller, now)
		}
		return !g.index.Decide(r).Allowed
	})
}

func (g *graph) node(id string) *consolev1.Node {
	n := &consolev1.Node{Id: id, Namespace: namespaceOf(id), Protocols: g.access.protocols[id], Rates: g.received[id].rates(g.period)}
	n.Restricted = n.Namespace != "" && !g.sees(n.Namespace)
	switch hasListeners, isGateway := g.access.gateways[id]; {
	case hasListeners:
		n.Kind, n.Name = "gateway", strings.TrimPrefix(id, n.Namespace+"/")
	case isGateway:
		n.Kind, n.Name = "egress", strings.TrimPrefix(id, n.Namespace+"/")
	case id == plaintextNode:
		n.Kind, n.Name = "plaintext", "plaintext callers"
	case id == unknownNode:
		n.Kind, n.Name = "unknown", "unknown"
	case id == meshNode:
		n.Kind, n.Name = "group", "any workload"
	case isGroup(id):
		n.Kind, n.Name = "group", "all of "+n.Namespace
	case strings.HasPrefix(id, spiffePrefix):
		n.Kind, n.Name = "foreign", strings.TrimPrefix(id, spiffePrefix)
	case g.access.external[id]:
		n.Kind, n.Name = "external", strings.TrimPrefix(id, n.Namespace+"/")
	default:
		n.Kind, n.Name = "workload", strings.TrimPrefix(id, n.Namespace+"/")
	}
	n.Blocks, n.CallsBlocked, n.CallersBlocked = g.blocksOfNode(id)
	for _, p := range g.instances[id] {
		n.Instances++
		if health, _ := healthOf(p); health == healthy {
			n.Healthy++
		}
	}
	return n
}

// maxIdleEdges limits the edges without traffic or denials. A single grant can list enough callers and services for
// hundreds of thousands of edges, which no browser could draw.
const maxIdleEdges = 20_000

// GetMap implements ConsoleService.GetMap.
func (v *views) GetMap(ctx context.Context, req *consolev1.GetMapRequest) (*consolev1.GetMapResponse, error) {
	g, err := v.graph(ctx, req.Window)
	if err != nil {
		return nil, err
	}
	return g.wholeMap(), nil
}

func (g *graph) wholeMap() *consolev1.GetMapResponse {
	resp := &consolev1.GetMapResponse{Revision: g.revision, Coverage: g.coverage(), Staleness: g.staleness}
	nodes, idle := maps.Clone(g.access.protocols), 0
	for _, p := range g.pairs() {
		if g.traffic[p] == nil && g.denials[p] == nil && p.caller != plaintextNode {
			if idle++; idle > maxIdleEdges {
				continue
			}
		}
		resp.Edges = append(resp.Edges, g.edge(p))
		nodes[p.caller], nodes[p.service] = nil, nil
	}
	if idle > maxIdleEdges {
		resp.Coverage.Gaps = append(resp.Coverage.Gaps, &ztv1.TrafficGap{Cause: "truncated", Message: fmt.Sprintf(
			"The map omits %d allowed edges that have no current traffic. Open a service to see all of its edges.", idle-maxIdleEdges)})
	}
	for _, id := range slices.Sorted(maps.Keys(nodes)) {
		resp.Nodes = append(resp.Nodes, g.node(id))
	}
	return resp
}
