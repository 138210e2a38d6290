package policy

import (
	"fmt"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// A gateway with listeners brings callers from outside the mesh, and any editor can declare one. It may therefore enter
// a Segment only if "mesh" has chosen it (see chosenFor).
//
// Earlier releases also let a gateway enter through its namespace. An index cannot tell how old a document is, so it keeps
// such an opening in effect and warns about it, and the servers reject the changes that add to it (see NewOpenings).

// An opening is a port inside a Segment that a grant opens to a gateway that "mesh" has not chosen.
type opening struct {
	gateway *Gateway
	grant   *grant
	callee  *callee
	port    *Port
}

// namesGateway reports whether a Segment lists a gateway by name.
func (ix *Index) namesGateway(gateway spec.Ref) bool { return len(ix.segments.byWorkload[gateway]) > 0 }

// chosenFor reports whether "mesh" has chosen a gateway that a callee's Segment admits. Either a Segment names the
// gateway, or the gateway is in another Segment through a namespace that has no workloads, which can only be listed
// for the sake of its gateways.
func (ix *Index) chosenFor(c *callee, gateway spec.Ref) bool {
	if ix.namesGateway(gateway) {
		return true
	}
	hasWorkloads := false
	walk(ix.workloads, []byte(gateway.Namespace+"\x00"), func(*Workload) bool {
		hasWorkloads = true
		return false
	})
	return !hasWorkloads && !slices.Equal(ix.segments.segmentsOf(gateway), ix.segments.segmentsOf(c.ref))
}

// openings calls f with the openings of a namespace's grants, or of all grants if the name is empty. It skips a grant's
// remaining openings for a gateway when f returns false. A grant in "mesh" has none, because it names its gateways.
func (ix *Index) openings(namespace string, f func(opening) bool) {
	ix.Gateways(func(gateway *Gateway) bool {
		if len(ix.segments.segmentsOf(gateway.Ref)) == 0 || ix.namesGateway(gateway.Ref) {
			return true
		}
		walk(ix.byCaller, []byte(gatewayTerm(gateway.Ref)), func(g *grant) bool {
			if own := g.ref.Namespace; own != spec.MeshNamespace && (namespace == "" || own == namespace) && !g.isApproval() {
				ix.openingsOf(gateway, g, f)
			}
			return true
		})
		return true
	})
}

func (ix *Index) openingsOf(gateway *Gateway, g *grant, f func(opening) bool) {
	for _, ref := range ix.namesOf(g) {
		c, ok := ix.callee(ref)
		if !ok || c.admittedCallers == nil || !ix.mayEnter(c, gateway.Ref) || ix.chosenFor(c, gateway.Ref) {
			continue
		}
		for i := range c.workload.Ports {
			p := &c.workload.Ports[i]
			if _, applies := ix.matchAt(g, c, p); applies && !f(opening{gateway, g, c, p}) {
				return
			}
		}
	}
}

// warning describes an opening.
func (o opening) warning(ix *Index, code string) Warning {
	segment, _ := ix.segmentName(o.callee.ref)
	own, _ := ix.segmentName(o.gateway.Ref)
	return Warning{
		Code: code, Key: spec.Key{Kind: spec.KindGrant, Namespace: o.grant.ref.Namespace, Name: o.grant.ref.Name}, Path: "spec.from.gateways",
		Message: fmt.Sprintf("the grant opens %s:%s in segment %s to requests from outside the mesh, but no Segment names EdgeGateway %s", o.callee.ref, o.port.Name, segment, o.gateway.Ref),
		Hint:    fmt.Sprintf("Ask an administrator to add %s to the workloads of Segment %s, or delete the Grant. Until then, the access cannot be added or altered.", o.gateway.Ref, own),
	}
}

// NewOpenings returns a problem for each grant through which a gateway gains access to a Segment since the old index,
// although "mesh" has not chosen the gateway. Any change to such a grant, or to the routes to its ports, counts as a gain.
// It also reports each new gateway that takes a name that a Segment lists.
func (ix *Index) NewOpenings(old *Index) (out []Warning) {
	ix.openings("", func(o opening) bool {
		existed := old.hasOpening(ix, o)
		if !existed {
			out = append(out, o.warning(ix, spec.CodeSegmentGateway))
		}
		return existed
	})
	ix.Gateways(func(g *Gateway) bool {
		if segment, ok := old.segmentName(g.Ref); ok && old.namesGateway(g.Ref) && ix.namesGateway(g.Ref) && !old.IsGateway(g.Ref) {
			out = append(out, Warning{
				Code: spec.CodeSegmentGateway, Key: spec.Key{Kind: spec.KindEdgeGateway, Namespace: g.Ref.Namespace, Name: g.Ref.Name}, Path: "metadata.name",
				Message: fmt.Sprintf("the new gateway would enter segment %s, which listed %s before it was a gateway", segment, g.Ref),
				Hint:    "Choose another name, and ask an administrator to add it to the Segment.",
			})
		}
		return true
	})
	return out
}

// hasOpening reports whether ix already allows everything that an opening of a later index allows.
func (ix *Index) hasOpening(later *Index, o opening) bool {
	ref := o.gateway.Ref
	g, _ := ix.grants.Get(key(o.grant.ref))
	c, p := ix.port(o.callee.ref, o.port.Name)
	if g == nil || p == nil || p.Number != o.port.Number || p.Protocol != o.port.Protocol || !equal(g, o.grant) ||
		!ix.mayEnter(c, ref) || c.admittedCallers == nil || ix.namesGateway(ref) {
		return false
	}
	if _, applied := ix.matchAt(g, c, p); !applied {
		return false
	}
	before := ix.routesThrough(ref, c, p)
	for host, r := range later.routesThrough(ref, o.callee, o.port) {
		if !equal(r, before[host]) {
			return false
		}
	}
	return true
}

// routesThrough returns the routes of a gateway that lead to a callee's port, by the hosts that they serve.
func (ix *Index) routesThrough(gateway spec.Ref, c *callee, p *Port) map[string]*route {
	g, _ := ix.Gateway(gateway)
	out := map[string]*route{}
	for _, host := range ix.hostsOfRoutes(gateway, c, p, ix.backendPorts) {
		out[host] = ix.routeOf(g, host)
	}
	return out
}
