package xds

import (
	"fmt"
	"slices"
	"strings"
)

// GateEntries returns all entries of a port's gate, including those that its GateSet stands for, sorted by ID.
func (c *Config) GateEntries(in *Inbound) []GateEntry {
	ids := slices.Clip(in.GateSet)
	own := domainPrefix(c.TrustDomain)
	for _, alias := range c.Aliases {
		prefix := domainPrefix(alias)
		for _, id := range in.GateSet {
			ids = append(ids, prefix+strings.TrimPrefix(id, own))
		}
	}
	entries := make([]GateEntry, 0, len(ids)+len(in.Gate))
	for i, key := range GateKeys(c.Workload, in.Name, ids) {
		entries = append(entries, GateEntry{ID: ids[i], Key: key})
	}
	entries = append(entries, in.Gate...)
	slices.SortFunc(entries, func(a, b GateEntry) int { return strings.Compare(a.ID, b.ID) })
	return entries
}

// withGateEntries returns a copy of a port whose Gate includes the members of its GateSet. It also validates the set.
// Config.Validate does not, because its cost must not depend on the size of a set that every port of a mesh may share.
func (b *builder) withGateEntries(in *Inbound) *Inbound {
	prefix := namespacesPrefix(b.c.TrustDomain)
	for _, id := range in.GateSet {
		if !isWorkloadID(prefix, id) {
			b.errs = append(b.errs, fmt.Errorf("inbound %s: gate set: %q is not a workload of trust domain %s", in.Name, id, b.c.TrustDomain))
		}
	}
	out := *in
	out.Gate, out.GateSet = b.c.GateEntries(in), nil
	for i := 1; i < len(out.Gate); i++ {
		if id := out.Gate[i].ID; id == out.Gate[i-1].ID {
			b.errs = append(b.errs, fmt.Errorf("inbound %s: gate set: %q appears twice", in.Name, id))
		}
	}
	return &out
}
