package policy

import (
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/radix"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Index is an immutable set of documents, indexed for the queries in this package. The With method returns a
// modified copy that shares the unchanged parts.
type Index struct {
	inherited

	meshes         *radix.Tree[*mesh]       // keyed by key(ref), as are the other trees unless noted otherwise
	workloads      *radix.Tree[*Workload]   //
	services       *radix.Tree[*service]    //
	grants         *radix.Tree[*grant]      //
	blocks         *radix.Tree[*block]      //
	providers      *radix.Tree[*Provider]   // by name; only providers in the "mesh" namespace
	segmentsByRef  *radix.Tree[*segment]    // by name; only Segments in the "mesh" namespace
	exceptionByRef *radix.Tree[*exception]  //
	credentials    *radix.Tree[*Credential] //
	gateways       *radix.Tree[*Gateway]    //

	byService    *radix.Tree[*grant]        // by service and grant
	wide         *radix.Tree[*grant]        // grants that target entire namespaces or all services
	shadows      *radix.Tree[*grant]        // grants in shadow mode
	learners     *radix.Tree[*grant]        // grants with the learn field; see grant.learnerKeys
	byCaller     *radix.Tree[*grant]        // by caller term (see index_keys.go) and grant
	byProvider   *radix.Tree[*grant]        // by provider and grant
	memberships  *radix.Tree[*service]      // by workload and Service
	tcpCallers   *radix.Tree[spec.Ref]      // by called service and caller
	byAlias      *radix.Tree[spec.Ref]      // services by alias
	byHost       *radix.Tree[spec.Ref]      // external services by host
	byCredential *radix.Tree[spec.Ref]      // external services by credential and service
	byGateway    *radix.Tree[spec.Ref]      // external services by gateway and service
	bySubject    *radix.Tree[*exception]    // by exceptionKey and exception
	timed        *radix.Tree[timedDocument] // documents with time windows or an expiration, by key(ref) and kind

	routes          *radix.Tree[*route] //
	routesByGateway *radix.Tree[*route] // by gateway and route
	routesByHost    *radix.Tree[*route] // by hostKey and route
	routesByService *radix.Tree[*route] // by backend and route

	serviceRoutes  *radix.Tree[*ServiceRoute] //
	routedServices *radix.Tree[*ServiceRoute] // by service and route
}

// inherited holds all fields of an Index other than its trees. A change passes them on as a whole, so that no copy of an index
// can lose one. Index.With then updates those that it derives from the trees.
type inherited struct {
	trustDomain string
	mesh        *mesh         // the first element of meshes, or the defaults
	segments    *segmentation // derived from segmentsByRef

	defaultRouting string   // see WithDefaultRouting
	workloadIDs    []string // the ID of each element of workloads, sorted

	knownClaims *ztv1.PersonClaims // see WithKnownClaims

	merged mergedRoutes // derived from routes

	byInstance map[BlockedInstance][]*block // derived from blocks
}

// New returns an index of docs. If two documents have the same key, the later document wins. spec.Check
// rejects such duplicates.
func New(trustDomain string, docs []*spec.Document) *Index {
	empty := &Index{
		inherited:      inherited{trustDomain: trustDomain},
		meshes:         radix.New[*mesh](),
		workloads:      radix.New[*Workload](),
		services:       radix.New[*service](),
		grants:         radix.New[*grant](),
		blocks:         radix.New[*block](),
		providers:      radix.New[*Provider](),
		segmentsByRef:  radix.New[*segment](),
		exceptionByRef: radix.New[*exception](),
		credentials:    radix.New[*Credential](),
		gateways:       radix.New[*Gateway](),
		byService:      radix.New[*grant](),
		wide:           radix.New[*grant](),
		shadows:        radix.New[*grant](),
		learners:       radix.New[*grant](),
		byCaller:       radix.New[*grant](),
		byProvider:     radix.New[*grant](),
		memberships:    radix.New[*service](),
		tcpCallers:     radix.New[spec.Ref](),
		byAlias:        radix.New[spec.Ref](),
		byHost:         radix.New[spec.Ref](),
		byCredential:   radix.New[spec.Ref](),
		byGateway:      radix.New[spec.Ref](),
		bySubject:      radix.New[*exception](),
		timed:          radix.New[timedDocument](),

		routes:          radix.New[*route](),
		routesByGateway: radix.New[*route](),
		routesByHost:    radix.New[*route](),
		routesByService: radix.New[*route](),

		serviceRoutes:  radix.New[*ServiceRoute](),
		routedServices: radix.New[*ServiceRoute](),
	}
	return empty.With(docs, nil)
}

// With returns a new index with a change applied. It first removes the deleted documents and then adds the
// given documents. An added document replaces any document with the same key. The cost is proportional to the
// size of the change, except that changing one Segment reprocesses all Segments, and that adding or removing a
// workload copies the list of workload IDs. Changing a gateway reprocesses the grants that select it with a wildcard.
func (ix *Index) With(puts []*spec.Document, deletes []spec.Key) *Index {
	c := ix.change()
	for _, k := range deletes {
		funcsOf(k.Kind).remove(c, spec.Ref{Namespace: k.Namespace, Name: k.Name})
	}
	for _, d := range puts {
		funcsOf(d.GetKind()).remove(c, d.Ref())
		if kind, ok := spec.KindOf(d); ok { // a document without a spec has no effect
			funcsOf(kind.Name).add(c, d)
		}
	}
	next := c.commit().withResolvedWildcards(puts, deletes)
	next.workloadIDs = ix.workloadIDsAfter(next, puts, deletes)
	next.merged = ix.mergedAfter(next, puts, deletes)
	next.mesh = newMesh(ix.trustDomain, spec.Ref{}, nil)
	if _, m, ok := next.meshes.Root().Minimum(); ok {
		next.mesh = m
	}
	if next.segments == nil || next.segmentsByRef != ix.segmentsByRef {
		next.segments = newSegmentation(next.segmentsByRef)
	}
	if next.blocks != ix.blocks {
		next.byInstance = blocksByInstance(next.blocks)
	}
	return next
}

// TrustDomain returns the trust domain of all workloads.
func (ix *Index) TrustDomain() string { return ix.trustDomain }

// Workload returns a declared workload, or the workload that an EdgeGateway runs as. The caller must not modify it.
func (ix *Index) Workload(ref spec.Ref) (*Workload, bool) {
	if g, ok := ix.Gateway(ref); ok {
		return g.Workload, true
	}
	return ix.caller(ref)
}

// Workloads calls f with every workload, sorted by name, until f returns false. It omits gateways.
func (ix *Index) Workloads(f func(*Workload) bool) { walk(ix.workloads, nil, f) }

// walk calls f for each value under prefix, in key order, until f returns false.
func walk[T any](t *radix.Tree[T], prefix []byte, f func(T) bool) {
	t.Root().WalkPrefix(prefix, func(_ []byte, v T) bool { return !f(v) })
}

// change is an Index under construction.
type change struct {
	inherited
	meshes       *radix.Txn[*mesh]
	workloads    *radix.Txn[*Workload]
	services     *radix.Txn[*service]
	grants       *radix.Txn[*grant]
	blocks       *radix.Txn[*block]
	providers    *radix.Txn[*Provider]
	segments     *radix.Txn[*segment]
	exceptions   *radix.Txn[*exception]
	credentials  *radix.Txn[*Credential]
	gateways     *radix.Txn[*Gateway]
	byService    *radix.Txn[*grant]
	wide         *radix.Txn[*grant]
	shadows      *radix.Txn[*grant]
	learners     *radix.Txn[*grant]
	byCaller     *radix.Txn[*grant]
	byProvider   *radix.Txn[*grant]
	memberships  *radix.Txn[*service]
	tcpCallers   *radix.Txn[spec.Ref]
	byAlias      *radix.Txn[spec.Ref]
	byHost       *radix.Txn[spec.Ref]
	byCredential *radix.Txn[spec.Ref]
	byGateway    *radix.Txn[spec.Ref]
	bySubject    *radix.Txn[*exception]
	timed        *radix.Txn[timedDocument]

	routes, routesByGateway, routesByHost, routesByService *radix.Txn[*route]

	serviceRoutes, routedServices *radix.Txn[*ServiceRoute]
}

func (ix *Index) change() *change {
	return &change{
		ix.inherited, ix.meshes.Txn(), ix.workloads.Txn(), ix.services.Txn(), ix.grants.Txn(), ix.blocks.Txn(),
		ix.providers.Txn(), ix.segmentsByRef.Txn(), ix.exceptionByRef.Txn(), ix.credentials.Txn(), ix.gateways.Txn(),
		ix.byService.Txn(), ix.wide.Txn(), ix.shadows.Txn(), ix.learners.Txn(), ix.byCaller.Txn(),
		ix.byProvider.Txn(), ix.memberships.Txn(), ix.tcpCallers.Txn(), ix.byAlias.Txn(), ix.byHost.Txn(), ix.byCredential.Txn(), ix.byGateway.Txn(),
		ix.bySubject.Txn(), ix.timed.Txn(), ix.routes.Txn(), ix.routesByGateway.Txn(), ix.routesByHost.Txn(), ix.routesByService.Txn(),
		ix.serviceRoutes.Txn(), ix.routedServices.Txn(),
	}
}

// commit returns the changed index. Its literal has no keys, so that it stops compiling if it lacks a field.
func (c *change) commit() *Index {
	return &Index{
		c.inherited, c.meshes.Commit(), c.workloads.Commit(), c.services.Commit(), c.grants.Commit(), c.blocks.Commit(),
		c.providers.Commit(), c.segments.Commit(), c.exceptions.Commit(), c.credentials.Commit(), c.gateways.Commit(),
		c.byService.Commit(), c.wide.Commit(), c.shadows.Commit(), c.learners.Commit(), c.byCaller.Commit(),
		c.byProvider.Commit(), c.memberships.Commit(), c.tcpCallers.Commit(), c.byAlias.Commit(), c.byHost.Commit(), c.byCredential.Commit(), c.byGateway.Commit(),
		c.bySubject.Commit(), c.timed.Commit(), c.routes.Commit(), c.routesByGateway.Commit(), c.routesByHost.Commit(), c.routesByService.Commit(),
		c.serviceRoutes.Commit(), c.routedServices.Commit(),
	}
}

// Stop reports whether the caller has abandoned a long computation. It takes the place of a context, which
// this package cannot import. A Stop must be safe for concurrent use, and must keep returning true after it
// has returned true once. A nil Stop never stops.
//
// A computation that was stopped returns an incomplete result. The caller must therefore check the Stop
// afterward, and discard the result if the Stop returns true.
type Stop func() bool

// Stopped reports whether the computation must stop.
func (s Stop) Stopped() bool { return s != nil && s() }
