package spire

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/spiffe/spire-api-sdk/proto/spire/api/types"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// idPrefix returns the ID prefix of the SPIRE entries that a ztmesh cluster owns. An entry's ID is this
// prefix followed by "NAMESPACE.WORKLOAD". The ID can be split on dots, because namespace and workload names
// never contain dots.
// SPIRE lets a client choose an entry's ID since version 1.8, which is therefore the oldest supported version.
func idPrefix(cluster string) string { return "ztmesh." + cluster + "." }

// workloadOf returns the workload for the ID of an entry that this cluster owns.
func workloadOf(id string) spec.Ref {
	parts := strings.Split(id, ".")
	return spec.Ref{Namespace: parts[len(parts)-2], Name: parts[len(parts)-1]}
}

// wantedEntries returns the SPIRE registration entries that the spec describes, keyed by ID. The "federated"
// parameter lists the trust domains for which SPIRE has a bundle. The returned entries federate only with
// those domains, because SPIRE rejects an entry that federates with a domain whose bundle it lacks.
func wantedEntries(cluster string, ix *policy.Index, federated []string) map[string]*types.Entry {
	out := map[string]*types.Entry{}
	var with []string
	for _, domain := range ix.Trust().Federated {
		if slices.Contains(federated, domain) {
			with = append(with, domain)
		}
	}
	ix.WorkloadsAndGateways(func(w *policy.Workload) bool {
		e := ix.Entry(w)
		if e == nil {
			return true
		}
		id := idPrefix(cluster) + w.Ref.Namespace + "." + w.Ref.Name
		entry := &types.Entry{
			Id: id, SpiffeId: parseID(w.ID), ParentId: parseID(e.Parent), FederatesWith: with,
			X509SvidTtl: int32(ix.Settings(w.Ref).SVIDTTL.Seconds()), JwtSvidTtl: int32(ix.JWTSettings().TTL.Seconds()),
		}
		for _, s := range e.Selectors {
			kind, value, _ := strings.Cut(s, ":")
			entry.Selectors = append(entry.Selectors, &types.Selector{Type: kind, Value: value})
		}
		out[id] = canonical(entry)
		return true
	})
	return out
}

// parseID converts a SPIFFE ID to the type that SPIRE's API uses.
func parseID(id string) *types.SPIFFEID {
	domain, path, _ := strings.Cut(strings.TrimPrefix(id, "spiffe://"), "/")
	return &types.SPIFFEID{TrustDomain: domain, Path: "/" + path}
}

// canonical sorts an entry's unordered lists so that entries can be compared.
func canonical(e *types.Entry) *types.Entry {
	slices.SortFunc(e.Selectors, func(a, b *types.Selector) int {
		return strings.Compare(a.GetType()+":"+a.GetValue(), b.GetType()+":"+b.GetValue())
	})
	slices.Sort(e.FederatesWith)
	return e
}

// The "compared" function returns a mask of the SPIRE entry fields that are kept in sync with the spec. The
// mask also includes fields that wantedEntries never sets, such as the admin flag, so that a sync clears
// those fields if someone else has set them.
func compared() *types.EntryMask {
	return &types.EntryMask{
		SpiffeId: true, ParentId: true, Selectors: true, X509SvidTtl: true, JwtSvidTtl: true, FederatesWith: true, Admin: true, Downstream: true, ExpiresAt: true,
		DnsNames: true, StoreSvid: true,
	}
}

// The changes type lists the operations that bring SPIRE's entries in sync with the spec.
type changes struct {
	create, update []*types.Entry
	remove         []string
}

// diff returns the changes needed to turn the existing SPIRE entries into the desired entries. The changes
// are sorted by ID.
func diff(present, wanted map[string]*types.Entry) (c changes) {
	for _, id := range slices.Sorted(maps.Keys(wanted)) {
		switch e, ok := present[id]; {
		case !ok:
			c.create = append(c.create, wanted[id])
		case !proto.Equal(e, wanted[id]):
			c.update = append(c.update, wanted[id])
		}
	}
	for _, id := range slices.Sorted(maps.Keys(present)) {
		if wanted[id] == nil {
			c.remove = append(c.remove, id)
		}
	}
	return c
}

// failure explains why an entry does not match the spec.
type failure struct {
	entry        *types.Entry // the desired entry, or nil
	reason, hint string
}

// inTheWay returns the failure to report when a desired entry conflicts with an existing entry that ztmesh
// does not own.
func inTheWay(e *types.Entry) failure {
	return failure{
		reason: fmt.Sprintf("SPIRE already has an entry with the same SPIFFE ID, parent and selectors, but ztmesh did not create that entry: %s", e.GetId()),
		hint:   fmt.Sprintf("to let ztmesh manage the entry, delete the existing one: spire-server entry delete -entryID %s", e.GetId()),
	}
}
