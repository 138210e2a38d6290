package policy

import (
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// delta collects the workloads and calls whose policy may differ between two indexes. Index.Touched and
// Index.Closed compare only these candidates.
type delta struct {
	old, now *Index
	callees  map[spec.Ref]bool       // workloads whose inbound calls may be evaluated differently
	edges    []edgeSet               // caller-service pairs whose access may differ
	callers  map[spec.Ref]bool       // workloads whose TCP calls may resolve differently
	done     map[spec.Key]bool       // documents already processed
	services map[spec.Ref]bool       // Services already processed, including those reached through a member
	rivals   map[spec.Ref]bool       // services already processed by the namesakes method
	elapsed  map[spec.Key]bool       // documents that are active at only one of the two times
	granted  map[grantIn][]principal // the callers of the grants already processed

	// configOnly limits the delta to the pairs whose proxy configuration may have changed.
	configOnly bool
	stop       Stop
}

// grantIn identifies a grant as one of the two indexes resolves it.
type grantIn struct {
	side  *Index
	grant *grant
}

func newDelta(old, now *Index, changed, elapsed []spec.Key) *delta {
	return emptyDelta(old, now).add(changed, elapsed)
}

// newConfigDelta returns the candidates whose proxy configuration may differ.
func newConfigDelta(old, now *Index, changed []spec.Key, stop Stop) *delta {
	d := emptyDelta(old, now)
	d.configOnly, d.stop = true, stop
	return d.add(changed, nil)
}

func emptyDelta(old, now *Index) *delta {
	return &delta{
		old: old, now: now,
		callees: map[spec.Ref]bool{}, callers: map[spec.Ref]bool{}, done: map[spec.Key]bool{},
		services: map[spec.Ref]bool{}, rivals: map[spec.Ref]bool{}, elapsed: map[spec.Key]bool{}, granted: map[grantIn][]principal{},
	}
}

func (d *delta) add(changed, elapsed []spec.Key) *delta {
	for _, k := range elapsed {
		d.elapsed[k] = true
	}
	for _, k := range slices.Concat(changed, elapsed) {
		d.document(k)
	}
	d.addGateways()
	return d
}

func (d *delta) sides() [2]*Index { return [2]*Index{d.old, d.now} }

func (d *delta) document(k spec.Key) {
	if d.done[k] || d.stop.Stopped() {
		return
	}
	d.done[k] = true
	funcsOf(k.Kind).affected(d, spec.Ref{Namespace: k.Namespace, Name: k.Name})
}

// The all method adds every workload to the delta. If its argument is true, the method also adds every pair
// of a caller and a service that a grant lets it call.
func (d *delta) all(edges bool) {
	for _, side := range d.sides() {
		side.WorkloadsAndGateways(func(w *Workload) bool {
			d.callees[w.Ref] = true
			return true
		})
		if edges {
			walk(side.grants, nil, func(g *grant) bool {
				d.edgesOf(side, g, nil)
				return true
			})
		}
	}
}

// mesh adds the workloads that depend on a changed Mesh.
func (d *delta) mesh(spec.Ref) {
	before, after := d.old.ForwardProxy(), d.now.ForwardProxy()
	otherHolders := (before.limitsHolders() || after.limitsHolders()) && !before.Equal(after)
	if !sameTrust(d.old, d.now) || !equal(d.old.mesh.naming, d.now.mesh.naming) || otherHolders {
		d.all(true)
	} else if d.old.Mesh() != d.now.Mesh() || d.old.mesh.identity != d.now.mesh.identity || !proto.Equal(d.old.mesh.spire, d.now.mesh.spire) ||
		!equal(d.old.mesh.learn, d.now.mesh.learn) {
		d.all(false)
	}
}

// edgesOf adds to the delta every caller-callee pair that grant g connects in the given index. If the last
// parameter is not nil, the pairs use the callees in that list instead of the grant's own targets.
func (d *delta) edgesOf(side *Index, g *grant, only []spec.Ref) {
	if d.stop.Stopped() {
		return
	}
	callees := only
	if only == nil {
		callees = side.namesOf(g)
	}
	callers, known := d.granted[grantIn{side, g}]
	if !known {
		callers = side.expand(side.resolveCallers(g.callers))
		d.granted[grantIn{side, g}] = callers
	}
	d.connect(callers, callees...)
}

// The callee method adds to the delta a workload whose rules may have changed. It also adds everyone who
// calls that workload directly or through a Service.
func (d *delta) callee(ref spec.Ref) {
	d.callees[ref] = true
	for _, side := range d.sides() {
		if s, ok := side.callee(ref); ok {
			side.grantsTo(s, func(g *grant) bool {
				d.edgesOf(side, g, append([]spec.Ref{ref}, s.names...))
				return true
			})
		}
	}
}

// workload adds everything that depends on a changed Workload.
func (d *delta) workload(ref spec.Ref) {
	d.callees[ref], d.callers[ref] = true, true
	if d.old.IsGateway(ref) != d.now.IsGateway(ref) { // a Workload hides a gateway of the same name
		d.gateway(ref)
	}
	var ports [2][]Port
	var aliases, accepted [2][]string
	var declared, oauth2Proxy, inPods [2]bool
	for i, side := range d.sides() {
		if w, ok := side.caller(ref); ok {
			declared[i], ports[i], aliases[i], accepted[i] = true, w.forPeers, w.Aliases, w.accepted
			oauth2Proxy[i] = w.oauth2Proxy != "" // see grant.readsOAuth2Proxy
			inPods[i] = w.inPods                 // see Index.routesOf
		}
	}
	readdressed := d.now.AddressesDiffer(d.old, ref)
	if declared[0] != declared[1] || !slices.Equal(accepted[0], accepted[1]) || readdressed {
		for _, side := range d.sides() { // the workload's grants have a different effect in each index
			p := principal{workload: ref, domain: side.trustDomain}
			side.grantsFrom(p, func(g *grant) { d.connect([]principal{p}, side.namesOf(g)...) })
		}
	}
	if declared[0] == declared[1] && slices.Equal(ports[0], ports[1]) && slices.Equal(aliases[0], aliases[1]) && !readdressed &&
		oauth2Proxy[0] == oauth2Proxy[1] && inPods[0] == inPods[1] {
		return
	}
	d.callee(ref)
	d.tcpCalls(ref)
	d.namesakes(ref)
	services := map[spec.Ref]bool{ref: true} // a Service with the same name may gain or lose its ports
	for _, side := range d.sides() {
		walk(side.memberships, key(ref), func(s *service) bool {
			services[s.ref] = true
			return true
		})
	}
	for s := range services {
		d.service(s)
	}
}

func (d *delta) tcpCalls(callee spec.Ref) {
	for _, side := range d.sides() {
		walk(side.tcpCallers, key(callee), func(caller spec.Ref) bool {
			d.callers[caller] = true
			return true
		})
	}
}

// The service method adds to the delta everything that is affected when a Service or its members change.
func (d *delta) service(ref spec.Ref) {
	if d.services[ref] {
		return
	}
	d.services[ref] = true
	any := false
	for _, side := range d.sides() {
		s, ok := side.services.Get(key(ref))
		if !ok {
			continue
		}
		any = true
		for _, m := range s.members {
			d.callee(m)
		}
		edges := func(g *grant) bool {
			d.edgesOf(side, g, []spec.Ref{ref})
			return true
		}
		walk(side.byService, key(ref), edges)
		walk(side.wide, nil, edges)
	}
	if any {
		d.callee(ref)
		d.tcpCalls(ref)
		d.namesakes(ref)
		d.ungrantedCallers(ref)
	}
}

// The namesakes method adds to the delta the services that claim one of ref's short names, aliases or external
// hosts. Each name belongs to only one service, so adding, changing, or removing ref can disable or enable the
// name for the other services.
func (d *delta) namesakes(ref spec.Ref) {
	for _, side := range d.sides() {
		for _, other := range side.namesakesOf(ref) {
			if !d.rivals[other] {
				d.rivals[other] = true
				d.callee(other)
				d.service(other)
			}
		}
	}
}

// The grant method adds to the delta everything that depends on a Grant that changed, became active, or
// became inactive.
//
// The grant's callees are always added. Most edits change only the grant's callers, methods, or paths. For
// such an edit, the method adds caller-callee pairs only for the callers that were added or removed, because
// the remaining callers can still connect to the same ports.
func (d *delta) grant(ref spec.Ref) {
	before, _ := d.old.grants.Get(key(ref))
	after, _ := d.now.grants.Get(key(ref))
	for _, side := range []struct {
		ix *Index
		g  *grant
	}{{d.old, before}, {d.now, after}} {
		if side.g != nil {
			for _, callee := range side.ix.namesOf(side.g) {
				d.callees[callee] = true
			}
		}
	}
	k := spec.Key{Kind: spec.KindGrant, Namespace: ref.Namespace, Name: ref.Name}
	if before == nil || after == nil || d.elapsed[k] || !equal(before.gatePart(), after.gatePart()) || d.leadsOut(before) || d.leadsOut(after) {
		if before != nil {
			d.edgesOf(d.old, before, nil)
			d.edgesOf(d.now, before, nil)
		}
		if after != nil {
			d.edgesOf(d.now, after, nil)
			d.edgesOf(d.old, after, nil)
		}
		return
	}
	if equal(before.callers, after.callers) {
		return
	}
	was := d.old.expand(d.old.resolveCallers(before.callers))
	is := d.now.expand(d.now.resolveCallers(after.callers))
	callees := append(d.old.namesOf(before), d.now.namesOf(after)...)
	for _, lists := range [2][2][]principal{{was, is}, {is, was}} {
		d.connect(slices.DeleteFunc(slices.Clone(lists[0]), func(caller principal) bool {
			_, both := slices.BinarySearchFunc(lists[1], caller, principal.compare)
			return both
		}), callees...)
	}
}

// leadsOut reports whether g targets an external service. The rules of such a grant are part of the callers'
// configurations.
func (d *delta) leadsOut(g *grant) bool {
	return slices.ContainsFunc(g.services, d.isExternal)
}

// gatePart returns a copy of g without its callers, methods, and paths. The remaining fields determine which
// ports the grant's callers may connect to, and when. If an edit to a grant leaves this copy unchanged,
// connection access changes only for the callers that the edit adds or removes.
func (g grant) gatePart() grant {
	g.callers, g.placeholders = callerSpec{}, nil
	for _, f := range []*requestMatch{&g.http, &g.grpc, &g.tcp} {
		f.methods, f.paths = nil, nil
	}
	return g
}

// providerDocument adds the workloads that depend on a changed IdentityProvider. Only providers in
// the namespace "mesh" have an effect.
func (d *delta) providerDocument(ref spec.Ref) {
	if ref.Namespace == spec.MeshNamespace {
		d.provider(ref.Name)
	}
}

// provider adds the workloads that depend on the named identity provider.
func (d *delta) provider(name string) {
	if !slices.Equal(d.old.StripHeaders(), d.now.StripHeaders()) {
		d.all(false)
	}
	for _, side := range d.sides() {
		walk(side.byProvider, []byte(name+"\x00"), func(g *grant) bool {
			for _, ref := range side.namesOf(g) {
				d.callees[ref] = true
			}
			d.edgesOf(side, g, nil)
			return true
		})
		walk(side.gateways, nil, func(g *Gateway) bool {
			if g.login != nil && g.login.Provider == name {
				d.ingress(g.Ref)
			} else if len(g.document.GetDestinations()) > 0 { // see Target.Issuers
				d.callees[g.Ref] = true
			}
			return true
		})
		walk(side.segmentsByRef, nil, func(s *segment) bool {
			if s.settings.RequireUser == name {
				d.members(side, s)
			}
			return true
		})
		walk(side.blocks, nil, func(b *block) bool {
			if b.users != nil && b.users.Provider == name {
				d.blocking(side, b)
			}
			return true
		})
	}
}

// members adds the workloads of a Segment as callees.
func (d *delta) members(side *Index, s *segment) {
	for _, p := range side.expand(Callers{Namespaces: s.namespaces, Workloads: s.workloads}) {
		d.callee(p.workload)
	}
}

// The segments method adds to the delta everything that depends on a changed Segment. It adds the members of
// every Segment, not only of the changed one, because changing one Segment can change the membership of the
// others. It also adds the callers and callees of every grant that lists a Segment as a caller.
func (d *delta) segments(spec.Ref) {
	for _, side := range d.sides() {
		walk(side.gateways, nil, func(g *Gateway) bool { // a gateway takes its lifetimes from the Segment of its namespace
			d.callees[g.Ref] = true
			return true
		})
		for _, s := range d.sides() {
			walk(s.segmentsByRef, nil, func(of *segment) bool {
				d.members(side, of)
				return true
			})
		}
		walk(side.byCaller, []byte("s\x00"), func(g *grant) bool {
			for _, ref := range side.namesOf(g) {
				d.callees[ref] = true
			}
			d.edgesOf(d.old, g, nil)
			d.edgesOf(d.now, g, nil)
			return true
		})
	}
}

// The exception method adds to the delta the workloads and calls whose configuration depends on a changed
// Exception.
func (d *delta) exception(ref spec.Ref) {
	for _, side := range d.sides() {
		e, ok := side.exceptionByRef.Get(key(ref))
		if !ok {
			continue
		}
		switch e.finding {
		case spec.FindingPlaintext:
			d.callees[e.subject] = true
		case spec.FindingPlaintextEgress, spec.FindingReservedAddress:
			for _, s := range d.sides() {
				walk(s.byService, key(e.subject), func(g *grant) bool {
					d.edgesOf(s, g, []spec.Ref{e.subject})
					return true
				})
			}
		case spec.FindingPlaintextJWKS:
			d.provider(e.subject.Name)
		}
	}
}

// The block method adds the workloads that a changed Block affects to the delta.
func (d *delta) block(ref spec.Ref) {
	for _, side := range d.sides() {
		walk(side.blocks, key(ref), func(b *block) bool { // see WithFurtherBlocks
			for _, s := range d.sides() {
				d.blocking(s, b)
			}
			return true
		})
		walk(side.bySubject, []byte(spec.FindingPlaintext+"\x00"), func(e *exception) bool {
			d.callees[e.subject] = true // Blocks also apply to plaintext callers, which have no grant
			return true
		})
	}
}

// blocking adds the callees that b may affect. It also adds a caller-callee pair for each caller that has a
// grant for one of those callees and is denied by b. The cost depends on the number of these pairs, and not
// on the number of pairs that the grants allow.
func (d *delta) blocking(side *Index, b *block) {
	callers := side.callersOf(b).union(workloadsOf(b.instances))
	denied := map[*grant][]principal{}
	for ref := range side.blockTargets(b, callers) {
		pairs := func(g *grant) bool {
			list, known := denied[g]
			if !known {
				list = side.deniedAmong(side.resolveCallers(g.callers), b, callers)
				denied[g] = list
			}
			d.connect(list, ref)
			return !d.stop.Stopped()
		}
		if _, ok := side.externalService(ref); ok && side.gateways.Len() > 0 {
			d.callees[ref] = true // see addGateways
		}
		if s, ok := side.callee(ref); ok {
			d.callees[ref] = true
			if !d.configOnly { // a Block changes neither the callee's gate nor the caller's destinations
				side.grantsTo(s, pairs)
			}
		} else if _, ok := side.externalService(ref); ok {
			if g, ok := side.GatewayOf(ref); ok {
				d.callees[g.Ref] = true
			}
			walk(side.byService, key(ref), pairs)
		}
	}
	walk(side.byGateway, nil, func(ref spec.Ref) bool {
		if side.blocksGateway(b, ref) {
			walk(side.byService, key(ref), func(g *grant) bool {
				d.edgesOf(side, g, []spec.Ref{ref})
				return true
			})
		}
		return true
	})
}

// blockTargets returns the names of the workloads and services at which a Block may deny its callers.
func (ix *Index) blockTargets(b *block, callers Callers) map[spec.Ref]bool {
	out := map[spec.Ref]bool{}
	switch {
	case b.hasServices:
		for _, s := range b.services {
			for _, ref := range append(ix.Resolve(s), s) {
				out[ref] = true
			}
		}
	case b.everyone || b.users != nil || callers.Any || callers.Namespaces != nil || callers.Domains != nil:
		walk(ix.workloads, nil, func(w *Workload) bool {
			out[w.Ref] = true
			return true
		})
		walk(ix.services, nil, func(s *service) bool {
			if s.external != nil {
				out[s.ref] = true
			}
			return true
		})
	default:
		grants := map[*grant]bool{}
		note := func(g *grant) { grants[g] = true }
		for _, w := range callers.Workloads {
			ix.grantsFrom(principal{workload: w, domain: ix.trustDomain}, note)
			if p := ix.principalOf(w); p.gateway {
				ix.grantsFrom(p, note)
			}
		}
		for _, id := range callers.IDs {
			if p, ok := ix.principal(id); ok {
				ix.grantsFrom(p, note)
			}
		}
		for g := range grants {
			for _, ref := range ix.namesOf(g) {
				out[ref] = true
			}
		}
	}
	return out
}

// deniedAmong returns the granted callers that Block b denies under at least one of their SPIFFE IDs. The last
// parameter holds the callers that b lists.
func (ix *Index) deniedAmong(granted Callers, b *block, callers Callers) []principal {
	if !b.everyone && callers.Domains == nil && granted.Gateways == nil {
		return ix.expand(granted.intersect(callers))
	}
	return slices.DeleteFunc(ix.expand(granted), func(p principal) bool {
		return !b.everyone && !slices.ContainsFunc(ix.ids(p), func(id string) bool {
			alias, ok := ix.principal(id)
			return ok && callers.contains(alias.asMember())
		})
	})
}

// edge pairs a caller with a workload or Service that the caller may call.
type edge struct {
	caller principal
	callee spec.Ref
}

// edgeSet represents an edge from each of the callers to each of the callees. A grant to anyWorkload can have
// millions of edges, most of which never have to be examined, so the edges are not stored individually.
type edgeSet struct {
	callers []principal
	callees []spec.Ref
}

// connect adds an edge from each caller to each callee. The lists must not be modified afterward.
func (d *delta) connect(callers []principal, callees ...spec.Ref) {
	if len(callers) > 0 && len(callees) > 0 {
		d.edges = append(d.edges, edgeSet{callers, callees})
	}
}

// eachEdge calls visit once for each edge whose caller or callee is wanted. A visit may turn a wanted caller
// or callee into an unwanted one, but never the reverse. If wantCaller is nil, no caller is wanted.
func (d *delta) eachEdge(wantCaller func(principal) bool, wantCallee func(spec.Ref) bool, visit func(edge)) {
	seen := map[edge]bool{}
	once := func(e edge) {
		if !seen[e] && !d.stop.Stopped() {
			seen[e] = true
			visit(e)
		}
	}
	for _, set := range d.edges {
		for _, callee := range set.callees {
			for i := 0; i < len(set.callers) && wantCallee(callee); i++ {
				once(edge{set.callers[i], callee})
			}
		}
		if wantCaller == nil {
			continue
		}
		for _, caller := range set.callers {
			for i := 0; i < len(set.callees) && wantCaller(caller); i++ {
				once(edge{caller, set.callees[i]})
			}
		}
		if d.stop.Stopped() {
			return
		}
	}
}
