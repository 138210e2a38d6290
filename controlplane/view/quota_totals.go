package view

import (
	"github.com/ztmesh/ztmesh/controlplane/internal/quota"
	"github.com/ztmesh/ztmesh/internal/util/radix"
)

// Tally returns the totals of a namespace's documents.
func (v *View) Tally(namespace string) quota.Tally {
	t, _ := v.tallies.Get([]byte(namespace))
	return t
}

// changedTallies holds the new totals of the namespaces that a change modifies.
type changedTallies map[string]*quota.Tally

// The of method returns the new totals of a namespace, which start as its totals in the old view.
func (c changedTallies) of(old *View, namespace string) *quota.Tally {
	if c[namespace] == nil {
		c[namespace] = new(old.Tally(namespace))
	}
	return c[namespace]
}

// commit returns the totals of all namespaces after the change.
func (c changedTallies) commit(old *View) *radix.Tree[quota.Tally] {
	txn := old.tallies.Txn()
	for namespace, t := range c {
		if t.Documents == 0 {
			txn.Delete([]byte(namespace))
		} else {
			txn.Insert([]byte(namespace), *t)
		}
	}
	return txn.Commit()
}
