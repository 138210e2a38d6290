package reconcile

import (
	"iter"
	"maps"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// This file tracks which peerLists are in use and whom they call, so that an instance change visits only the lists that it
// can affect. Every server processes every instance change in the mesh, even if it serves only a few proxies.

// maxIndexedCallees keeps the index from growing with the square of a mesh in which every workload may call every service.
const maxIndexedCallees = 64

// anyCallee is the index key for lists whose number of callees exceeds maxIndexedCallees.
const anyCallee = "*"

type listSet map[*peerList]bool

// indexKeys returns the keys of a list in peerLists.byCallee.
func (l *peerList) indexKeys() []string {
	if len(l.callees) > maxIndexedCallees {
		return []string{anyCallee}
	}
	return l.callees
}

// add starts maintaining a new list.
func (ls *peerLists) add(l *peerList) {
	ls.shared[l.key] = l
	for _, callee := range l.indexKeys() {
		if ls.byCallee[callee] == nil {
			ls.byCallee[callee] = listSet{}
		}
		ls.byCallee[callee][l] = true
	}
	if len(l.claims) > 0 {
		ls.claiming[l] = true
	}
}

// mayCall returns every list that contains one of the callees. The result also includes all lists that are too long to index.
func (ls *peerLists) mayCall(callees iter.Seq[string]) listSet {
	out := listSet{}
	maps.Copy(out, ls.byCallee[anyCallee])
	for callee := range callees {
		maps.Copy(out, ls.byCallee[callee])
	}
	return out
}

// release records that a workload's configuration is replaced, and stops maintaining the lists that are now unused. Either
// configuration may be nil.
func (ls *peerLists) release(ref spec.Ref, old, next *configuration) {
	if old == nil {
		return
	}
	for network, l := range old.peers {
		if next != nil && next.peers[network] == l {
			continue
		}
		if delete(l.users, ref); len(l.users) > 0 || ls.shared[l.key] != l {
			continue
		}
		delete(ls.shared, l.key)
		delete(ls.claiming, l)
		if ls.recent[l.key.namespace] == l {
			delete(ls.recent, l.key.namespace)
		}
		for _, callee := range l.indexKeys() {
			if delete(ls.byCallee[callee], l); len(ls.byCallee[callee]) == 0 {
				delete(ls.byCallee, callee)
			}
		}
	}
}

// calls reports whether the workload is one of the list's callees.
func (l *peerList) calls(workload string) bool {
	_, found := slices.BinarySearch(l.callees, workload)
	return found
}
