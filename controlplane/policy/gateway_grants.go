package policy

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// This file decides which gateways a grant selects, and which ports it opens to them.
//
// The index resolves a wildcard such as "edge/*" whenever the grant or the namespace's gateways change, so that proxies and
// queries see a list of names. A SPIFFE ID prefix would also match the namespace's workloads. The wildcard stays in
// grant.callers as the name of a gateway that does not exist, which lets Index.byCaller find the grant. Rules omit it.

// everyGateway is the name part of a wildcard in from.gateways.
const everyGateway = "*"

func isGatewayWildcard(ref spec.Ref) bool { return ref.Name == everyGateway }

// gatewayReferences is like references, but keeps the wildcards.
func gatewayReferences(list []string, namespace string) []spec.Ref {
	out := references(list, namespace)
	for _, s := range list {
		if of, ok := strings.CutSuffix(s, "/"+everyGateway); ok {
			out = append(out, spec.Ref{Namespace: of, Name: everyGateway})
		}
	}
	return sortedRefs(out)
}

// withResolvedWildcards updates the gateways of the grants that depend on a change, which ix already contains.
func (ix *Index) withResolvedWildcards(puts []*spec.Document, deletes []spec.Key) *Index {
	stale := map[*grant]bool{}
	add := func(g *grant) bool {
		if slices.ContainsFunc(g.listedGateways, isGatewayWildcard) {
			stale[g] = true
		}
		return true
	}
	addSelecting := func(namespace string) {
		walk(ix.byCaller, []byte(gatewayTerm(spec.Ref{Namespace: namespace, Name: everyGateway})), add)
	}
	for _, d := range puts {
		if d.GetKind() == spec.KindEdgeGateway {
			addSelecting(d.Ref().Namespace)
		} else if len(d.GetGrant().GetFrom().GetGateways()) > 0 {
			walk(ix.grants, key(d.Ref()), add)
		}
	}
	for _, k := range deletes {
		if k.Kind == spec.KindEdgeGateway {
			addSelecting(k.Namespace)
		}
	}
	if len(stale) == 0 {
		return ix
	}
	c := ix.change()
	for g := range stale {
		resolved := *g
		if resolved.callers.Gateways = ix.selectedGateways(g); !slices.Equal(resolved.callers.Gateways, g.callers.Gateways) {
			c.removeGrant(g.ref)
			c.insertGrant(&resolved)
		}
	}
	return c.commit()
}

// selectedGateways returns the entries of a grant's from.gateways and the gateways that its wildcards select, sorted.
func (ix *Index) selectedGateways(g *grant) []spec.Ref {
	out := slices.Clone(g.listedGateways)
	for _, entry := range g.listedGateways {
		if isGatewayWildcard(entry) {
			walk(ix.gateways, []byte(entry.Namespace+"\x00"), func(gateway *Gateway) bool {
				if gateway.HasListeners() {
					out = append(out, gateway.Ref)
				}
				return true
			})
		}
	}
	return sortedRefs(out)
}

// asWritten returns a copy of g without the gateways that only a wildcard selects.
func (g grant) asWritten() grant {
	g.callers.Gateways = g.listedGateways
	return g
}

// opensTo reports whether a grant that targets a port has an effect there for one of the gateways that it selects.
func (ix *Index) opensTo(g *grant, c *callee, p *Port, gateway spec.Ref) bool {
	problem, _ := ix.whyExcluded(g, c, p, gateway)
	return problem == "" && ix.mayEnter(c, gateway)
}

// whyExcluded explains why a grant does not open a port to a gateway, even if mayEnter is true. The results are empty if it does.
//
// A wildcard does not enter a Segment through the gateway's namespace. The servers would have to reject the new gateway (see
// NewOpenings), so a grant could keep another namespace from adding gateways.
func (ix *Index) whyExcluded(g *grant, c *callee, p *Port, gateway spec.Ref) (problem, hint string) {
	const addToSegment = "ask an administrator to add the gateway to the workloads of a Segment that the service's Segment admits"
	switch own, ok := ix.Gateway(gateway); {
	case ok && !own.OffersTunnels() && p.Protocol == TCP:
		return "a gateway of the Gateway API offers no TCP tunnels", "declare an EdgeGateway for the tunnels, and name it in from.gateways"
	case ok && own.derived && c.admittedCallers != nil && !ix.namesGateway(gateway) && g.ref.Namespace != spec.MeshNamespace:
		return "a gateway of the Gateway API enters a Segment only if a Segment names it", addToSegment
	case slices.Contains(g.listedGateways, gateway):
	case c.external != nil:
		return "a wildcard in from.gateways does not apply to an external service", "list the gateway by name"
	case c.admittedCallers != nil && !ix.namesGateway(gateway):
		return "a wildcard in from.gateways opens a Segment only to the gateways that a Segment names", addToSegment
	}
	return "", ""
}

// excludedPorts warns about the first port that a grant does not open to a gateway because of whyExcluded.
func (l *linter) excludedPorts(g *grant, gateway spec.Ref) {
	if own, ok := l.ix.Gateway(gateway); !ok || !own.derived && slices.Contains(g.listedGateways, gateway) {
		return
	}
	for _, ref := range l.ix.namesOf(g) {
		c, ok := l.ix.entered(ref)
		for i := 0; ok && i < len(c.workload.Ports); i++ {
			p := &c.workload.Ports[i]
			if problem, hint := l.ix.whyExcluded(g, c, p, gateway); problem != "" && g.includes(c, p) {
				l.add(spec.WarnGatewayGrant, spec.KindGrant, g.ref, "spec.from.gateways",
					fmt.Sprintf("the grant does not open %s:%s through %s, because %s", ref, p.Name, gateway, problem), "To allow the access, "+hint+".")
				return
			}
		}
	}
}

// MissingGrant is a backend of an EdgeRoute that no Grant opens to one of the route's gateways.
type MissingGrant struct {
	Gateway, Service spec.Ref
	Port             string
	Anonymous        bool // the Grant must be anonymous, because the route serves plain HTTP
}

// MissingGrants returns the backends of an EdgeRoute that no enforced Grant opens to a gateway of the route, sorted. It includes
// the backends with the weight 0, and omits the gateways, services and ports that do not exist. It ignores the paths, methods,
// conditions and expiration of Grants.
func (ix *Index) MissingGrants(route spec.Ref) []MissingGrant {
	r, ok := ix.routes.Get(key(route))
	if !ok {
		return nil
	}
	ports := ix.listedPorts(r)
	slices.SortFunc(ports, func(a, b servicePort) int { return cmp.Or(a.service.Compare(b.service), cmp.Compare(a.port, b.port)) })
	ports = slices.Compact(ports)
	var out []MissingGrant
	for _, gateway := range r.gateways {
		for _, p := range ports {
			if ix.IsGateway(gateway) && (!ix.reaches(gateway, p) || r.plain && ix.needsUserAt(gateway, p)) {
				out = append(out, MissingGrant{gateway, p.service, p.port, r.plain})
			}
		}
	}
	return out
}

// needsUserAt reports whether no anonymous grant opens a port to a gateway.
func (ix *Index) needsUserAt(gateway spec.Ref, p servicePort) bool {
	return !admitsAnonymous(ix.rulesThrough(gateway, p.service, p.port), gateway)
}
