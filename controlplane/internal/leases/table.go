package leases

import (
	"net/netip"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/leasecall"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	"github.com/ztmesh/ztmesh/store/state"
	"github.com/ztmesh/ztmesh/xds"
)

// A table holds the leases of one call. It is not safe for concurrent use.
type table struct {
	cfg Config
	own spec.Ref // the instance's workload or gateway

	state *state.State // nil before the first call of advance
	index *policy.Index

	leases      map[uint64]*lease
	stale       map[*lease]bool // the leases that need an evaluation
	rejected    []uint64        // the leases that did not fit, until the agent has been told
	tokens      map[tokenKey]*token
	limit       int // see maxBytes
	shares      share
	ports       map[portKey]portInputs  // valid for index
	formerPorts map[portKey]uint32      // the results of formerNumber; valid for index
	decisions   map[decisionKey]outcome // valid for index, until the next tick
}

// A lease is one open stream.
type lease struct {
	id       uint64
	kind     string
	service  spec.Ref // zero for a port of the instance's own workload
	peer     string
	external bool           // see edgev1.Lease.External
	client   netip.Addr     // the address that a gateway has reported; it replaces the source of a gateway's request
	request  policy.Request // without the callee, the token and the time
	// The server and serverPort fields are set only for a gateway's stream to an external service.
	server, serverPort string
	reserved           []netip.Prefix // see policy.Index.ReservedUse
	// The login field takes precedence over the bearer field. Both may be nil.
	login, bearer *token
	payloads      string // see edgev1.Lease.JwtPayloads
	wildcard      string // see noteWildcard
	size          int
	share         *share
	sent          *edgev1.LeaseVerdict // nil before the first verdict
	allowed       bool                 // an evaluation on this server has allowed the stream
}

func newTable(cfg Config, own spec.Ref) *table {
	return &table{
		cfg: cfg, own: own, limit: maxBytes, leases: map[uint64]*lease{}, stale: map[*lease]bool{}, tokens: map[tokenKey]*token{},
		ports: map[portKey]portInputs{}, formerPorts: map[portKey]uint32{}, decisions: map[decisionKey]outcome{},
	}
}

// update applies a message from the agent.
func (t *table) update(r *edgev1.HoldLeasesRequest) {
	for _, id := range r.GetClosed() {
		t.remove(id)
	}
	for _, m := range r.GetOpened() {
		t.remove(m.GetId())
		l := newLease(m)
		t.noteWildcard(l)
		l.size = proto.Size(m) + leaseOverhead + 64*len(m.GetHeaders())
		l.login = t.share(tokenKey{text: m.GetLoginToken(), login: true}, l)
		l.bearer = t.share(tokenKey{text: m.GetBearerToken(), unverified: m.GetBearerUnverified()}, l)
		t.leases[l.id], t.stale[l], l.share = l, true, t.shares.add(l)
		for t.shares.bytes > t.limit {
			id := t.shares.largest().id
			t.rejected = append(t.rejected, id)
			t.remove(id)
		}
	}
}

// regroup moves a lease to the share of its user, whom the verification of its token may have just revealed.
func (t *table) regroup(l *lease) {
	if moved := t.noteWildcard(l); moved || l.share.parent.name != l.user() {
		l.share.grow(-l.size)
		l.share = t.shares.add(l)
	}
}

// noteWildcard records the wildcard through which a gateway serves a lease's host, and reports whether it has changed. All hosts
// of a wildcard have one share, because clients choose them.
func (t *table) noteWildcard(l *lease) (changed bool) {
	if t.index == nil || l.service.Namespace == "" || l.request.TCP || l.external {
		return false
	}
	old := l.wildcard
	l.wildcard = t.index.WildcardOf(t.own, l.request)
	return l.wildcard != old
}

func newLease(m *edgev1.Lease) *lease {
	l := &lease{id: m.GetId(), kind: m.GetKind(), peer: m.GetPeer(), external: m.GetExternal(), payloads: m.GetJwtPayloads(), request: policy.Request{Port: m.GetPort(), Started: m.GetStarted().AsTime()}}
	service, _ := xds.CutSubset(m.GetService()) // a stream may stay with its instance if the route selects another subset
	l.service, _ = spec.ParseRef(service, "")   // no route leads to an invalid name
	r := &l.request
	_ = r.Source.UnmarshalText([]byte(m.GetSource())) // the zero address stands for loopback
	client := ""
	for _, h := range m.GetHeaders() {
		switch h.GetName() {
		case spec.ClientAddressHeader:
			client = string(h.GetValue())
		case "x-forwarded-proto": // a gateway replaces the client's value
			r.PlainHTTP = string(h.GetValue()) == "http"
		case leasecall.TargetHostHeader:
			l.server = string(h.GetValue())
		case leasecall.TargetPortHeader:
			l.serverPort = string(h.GetValue())
		}
	}
	l.client = policy.ClientAddress(client)
	if r.TCP = l.kind == leasecall.Tunnel; r.TCP {
		return l
	}
	r.Method, r.Authority, r.Path = m.GetMethod(), m.GetAuthority(), string(m.GetPath())
	if l.kind == leasecall.WebSocket {
		r.Upgrade = "websocket"
	}
	for _, h := range m.GetHeaders() {
		r.Headers = append(r.Headers, policy.Header{Name: h.GetName(), Value: string(h.GetValue())})
	}
	return l
}

func (t *table) remove(id uint64) {
	if l := t.leases[id]; l != nil {
		t.release(l.login, l)
		t.release(l.bearer, l)
		delete(t.leases, id)
		delete(t.stale, l)
		l.share.grow(-l.size)
	}
}

// takeStale returns up to n stale leases, which are then no longer stale.
func (t *table) takeStale(n int) (out []*lease) {
	for l := range t.stale {
		if len(out) == n {
			break
		}
		out = append(out, l)
		delete(t.stale, l)
	}
	return out
}

// advance moves the table to a newer state, and marks the leases that the changes can affect as stale.
func (t *table) advance(st *state.State) error {
	old := t.state
	if st == old {
		return nil
	}
	v, err := t.cfg.Views.At(st)
	if err != nil {
		return err
	}
	t.state, t.index = st, v.Index
	if old == nil {
		return nil
	}
	changes := state.Diff(old, st)
	if len(changes.Keys) > 0 {
		clear(t.ports)
		clear(t.formerPorts)
		clear(t.decisions)
		t.markDocuments(changes.Keys)
	}
	if len(changes.Credentials) > 0 {
		for _, l := range t.leases {
			if l.server != "" { // see lacksCertificate
				t.stale[l] = true
			}
		}
	}
	t.markTokens(changes)
	return nil
}

// markDocuments marks the leases that changed documents can affect. Namespaces are isolated, so a decision depends only
// on the documents of the mesh, the caller's namespace and the callee's namespace. The only exception is a route that
// competes for a host.
func (t *table) markDocuments(keys []state.Key) {
	namespaces, routes := map[string]bool{}, false
	for _, k := range keys {
		namespaces[k.Namespace], routes = true, routes || k.Kind == spec.KindEdgeRoute
	}
	all := namespaces[spec.MeshNamespace] || namespaces[t.own.Namespace]
	for _, l := range t.leases {
		other := l.service
		if !all && other == (spec.Ref{}) {
			var known bool
			if other, known = t.index.WorkloadOf(l.peer); !known { // the caller was removed, or belongs to another mesh
				t.stale[l] = true
			}
		}
		if l.external && l.peer != "" { // an egress gateway's lease has a third namespace
			if caller, known := t.index.WorkloadOf(l.peer); !known || namespaces[caller.Namespace] {
				t.stale[l] = true
			}
		}
		if all || namespaces[other.Namespace] || routes && !l.external && !t.routed(l) {
			t.stale[l] = true
		}
	}
}

// tick marks the leases whose tokens are due for another verification.
func (t *table) tick() {
	clear(t.decisions)
	now := t.cfg.Now()
	for _, tok := range t.tokens {
		if !tok.recheck.IsZero() && !now.Before(tok.recheck) {
			t.invalidate(tok)
		}
	}
}

// evaluate returns the changed verdicts of some leases. Unless final is true, it withholds the final verdicts that may be
// due to an outdated state, and returns their leases instead.
func (t *table) evaluate(leases []*lease, final bool) (verdicts []*edgev1.LeaseVerdict, doubtful []*lease) {
	for _, id := range t.rejected {
		verdicts = append(verdicts, &edgev1.LeaseVerdict{Id: id, Cause: leasecall.Limit, Reason: "the instance has too many open streams, and this one belongs to the largest share"})
	}
	t.rejected = nil
	now := t.cfg.Now()
	for _, l := range leases {
		o := t.decide(l, now)
		t.regroup(l)
		if (o.denied() || o.released) && !l.allowed && !final && o.cause != leasecall.Logout {
			doubtful = append(doubtful, l)
			continue
		}
		if o.undecided && l.sent != nil {
			continue
		}
		if v := o.verdict(l.id); !proto.Equal(v, l.sent) {
			verdicts, l.sent = append(verdicts, v), v
		}
		if l.allowed = !o.undecided; o.denied() || o.released {
			t.remove(l.id)
		}
	}
	return verdicts, doubtful
}

// earlier reports whether a is a deadline that precedes b. The zero time means no deadline.
func earlier(a, b time.Time) bool { return !a.IsZero() && (b.IsZero() || a.Before(b)) }
