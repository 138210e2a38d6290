package policy

import (
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Gateway is a parsed EdgeGateway document, or the gateway of a Network. It is immutable.
//
// A gateway has an identity and instances, so Index.Workload returns it as a workload without ports. Index.Workloads
// omits it, and only a grant that lists it in from.gateways matches it. Blocks and Segments treat it like a workload.
type Gateway struct {
	*Workload
	EgressPort uint32 // the port on which the gateway accepts the calls that leave the mesh

	egress       *ztv1.GatewayEgress // nil if no calls leave the mesh through the gateway
	document     *ztv1.EdgeGateway
	listeners    spec.Listeners
	destinations *spec.Destinations
	forwardsTo   *spec.Destinations // from egress.destinations; nil for the gateway of a Network
	login        *GatewayLogin      // see Index.Login
	plain        bool               // see WithScheme
	hasPlain     bool               // some listener accepts plain HTTP
	derived      bool               // the gateway comes from the Gateway API
	relayPort    uint32             // set only for the gateway of a Network
}

// OffersTunnels reports whether grants can open TCP ports to the gateway's clients. A gateway of the Gateway API has no tunnels.
func (g *Gateway) OffersTunnels() bool { return !g.derived }

func (c *change) addGateway(d *spec.Document) {
	g := d.GetEdgeGateway()
	c.gateways.Insert(key(d.Ref()), &Gateway{
		Workload: newWorkload(c.trustDomain, d.Ref(), d.AsWorkload()), EgressPort: spec.GatewayPort(g.GetEgress()), egress: g.GetEgress(),
		document: g, listeners: spec.NewListeners(d.Ref(), g.GetListeners()).WithLogin(g.GetLogin()), login: newGatewayLogin(d.Ref().Namespace, g.GetLogin()),
		destinations: spec.NewDestinations(d.Ref(), g.GetDestinations()), hasPlain: slices.ContainsFunc(g.GetListeners(), spec.IsPlainListener),
		derived: d.IsDerived(), forwardsTo: spec.NewDestinations(d.Ref(), g.GetEgress().GetDestinations()),
	})
}

func (c *change) removeGateway(ref spec.Ref) { c.gateways.Delete(key(ref)) }

// Gateway returns an EdgeGateway by name. If a Workload has the same name, which spec.Check rejects, the identity
// belongs to the Workload and the gateway does not exist.
func (ix *Index) Gateway(ref spec.Ref) (*Gateway, bool) {
	if ix.gateways.Len() == 0 {
		return nil, false
	}
	var room [keyRoom]byte
	g, ok := ix.gateways.Get(appendKey(room[:0], ref))
	if !ok {
		return nil, false
	}
	if _, taken := ix.caller(ref); taken {
		return nil, false
	}
	return g, true
}

// IsGateway reports whether a name that Workload accepts belongs to an EdgeGateway.
func (ix *Index) IsGateway(ref spec.Ref) bool {
	_, ok := ix.Gateway(ref)
	return ok
}

// Gateways calls f with every EdgeGateway, sorted by name, until f returns false.
func (ix *Index) Gateways(f func(*Gateway) bool) {
	walk(ix.gateways, nil, func(g *Gateway) bool { return g.relayPort != 0 || !ix.IsGateway(g.Ref) || f(g) })
}

// WorkloadsAndGateways calls f with everything that can have instances, until f returns false. The gateways follow
// the workloads.
func (ix *Index) WorkloadsAndGateways(f func(*Workload) bool) {
	more := true
	ix.Workloads(func(w *Workload) bool {
		more = f(w)
		return more
	})
	walk(ix.gateways, nil, func(g *Gateway) bool { return more && (!ix.IsGateway(g.Ref) || f(g.Workload)) })
}

// The caller method is like Workload, but does not return gateways.
func (ix *Index) caller(ref spec.Ref) (*Workload, bool) {
	var room [keyRoom]byte
	return ix.workloads.Get(appendKey(room[:0], ref))
}

// The gateway method adds everything that depends on a changed EdgeGateway.
func (d *delta) gateway(ref spec.Ref) {
	d.callers[ref] = true
	d.ingress(ref)
	if d.old.IsGateway(ref) != d.now.IsGateway(ref) {
		d.renamed(ref)
	}
	for _, side := range d.sides() {
		walk(side.byGateway, key(ref), func(service spec.Ref) bool {
			d.service(service)
			return true
		})
	}
}

// ListensOn reports whether the gateway accepts connections on a port, in any of its roles. The port must not be 0.
func (g *Gateway) ListensOn(port uint32) bool {
	return g.relayPort == port || g.egress != nil && g.EgressPort == port || g.HasListeners() && spec.HTTPPort(g.document) == port ||
		slices.ContainsFunc(g.document.GetListeners(), func(l *ztv1.GatewayListener) bool { return spec.ListenerPort(l) == port })
}

// HasEgress reports whether calls can leave the mesh through the gateway.
func (g *Gateway) HasEgress() bool { return g.egress != nil }
