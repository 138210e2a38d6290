package policy

import "github.com/ztmesh/ztmesh/controlplane/spec"

// kindFuncs holds the functions that maintain an Index for one kind of document.
type kindFuncs struct {
	// add indexes a document. It assumes that the index has no document with the same key.
	add func(*change, *spec.Document)
	// The remove function reverses the add function. The document does not have to be in the index.
	remove func(*change, spec.Ref)
	// The affected function adds to a delta the workloads and calls whose configuration may depend on a
	// changed document. Adding an unaffected workload only costs time, but omitting an affected workload
	// leaves it with an outdated configuration.
	affected func(*delta, spec.Ref)
	// lint adds the warnings about a document. It is nil if the kind has no warnings.
	lint func(*linter, spec.Ref)
}

// kinds has one row for each kind in spec.Kinds.
var kinds = map[string]kindFuncs{
	spec.KindMesh: {
		add: (*change).addMesh, remove: (*change).removeMesh, affected: (*delta).mesh,
		lint: func(l *linter, _ spec.Ref) { l.mesh() },
	},
	spec.KindWorkload: {
		add: (*change).addWorkload, remove: (*change).removeWorkload, affected: (*delta).workload,
		lint: func(l *linter, ref spec.Ref) { walk(l.ix.workloads, key(ref), l.workload) },
	},
	spec.KindService: {
		add: (*change).addService, remove: (*change).removeService, affected: (*delta).service,
		lint: func(l *linter, ref spec.Ref) { walk(l.ix.services, key(ref), l.service) },
	},
	spec.KindGrant: {
		add: (*change).addGrant, remove: (*change).removeGrant, affected: (*delta).grant,
		lint: func(l *linter, ref spec.Ref) { walk(l.ix.grants, key(ref), l.grant) },
	},
	spec.KindBlock: {
		add: (*change).addBlock, remove: (*change).removeBlock, affected: (*delta).block,
	},
	spec.KindIdentityProvider: {
		add: (*change).addProvider, remove: (*change).removeProvider, affected: (*delta).providerDocument,
		lint: (*linter).provider,
	},
	spec.KindSegment: {
		add: (*change).addSegment, remove: (*change).removeSegment, affected: (*delta).segments,
		lint: func(l *linter, ref spec.Ref) { walk(l.ix.segmentsByRef, key(ref), l.segment) },
	},
	spec.KindCredential: {
		add: (*change).addCredential, remove: (*change).removeCredential, affected: (*delta).credential,
	},
	spec.KindEdgeGateway: {
		add: (*change).addGateway, remove: (*change).removeGateway, affected: (*delta).gateway,
		lint: func(l *linter, ref spec.Ref) { walk(l.ix.gateways, key(ref), l.gateway) },
	},
	spec.KindEdgeRoute: {
		add: (*change).addRoute, remove: (*change).removeRoute, affected: (*delta).route,
		lint: func(l *linter, ref spec.Ref) { walk(l.ix.routes, key(ref), l.route) },
	},
	spec.KindServiceRoute: {
		add: (*change).addServiceRoute, remove: (*change).removeServiceRoute, affected: (*delta).serviceRoute,
		lint: func(l *linter, ref spec.Ref) { walk(l.ix.serviceRoutes, key(ref), l.serviceRoute) },
	},
	// Assertions are not indexed, because they test the policy and are not part of it. RunTests receives them
	// as an argument.
	spec.KindAssertion: {add: addNothing, remove: removeNothing, affected: func(*delta, spec.Ref) {}},
	spec.KindException: {
		add: (*change).addException, remove: (*change).removeException, affected: (*delta).exception,
		lint: func(l *linter, ref spec.Ref) { walk(l.ix.exceptionByRef, key(ref), l.exception) },
	},
}

// unknownKind handles document kinds that only a newer version supports. spec.Decode and spec.Check normally
// reject such a document, because it cannot be indexed. If one reaches this package anyway, it is left out of
// the index, and a change to it is assumed to affect every workload.
var unknownKind = kindFuncs{add: addNothing, remove: removeNothing, affected: func(d *delta, _ spec.Ref) { d.all(true) }}

func addNothing(*change, *spec.Document) {}

func removeNothing(*change, spec.Ref) {}

// funcsOf returns the index functions for a document kind. It panics if a kind that package spec supports is
// missing from the table, because documents of that kind would otherwise have no effect.
func funcsOf(kind string) kindFuncs {
	if funcs, ok := kinds[kind]; ok {
		return funcs
	}
	if _, supported := spec.LookupKind(kind); supported {
		panic("policy: the table of kinds has no row for " + kind)
	}
	return unknownKind
}
