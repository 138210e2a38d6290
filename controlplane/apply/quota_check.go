package apply

import (
	"cmp"
	"fmt"
	"iter"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/internal/quota"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/store/state"
)

// overQuota returns a problem for each quota that the files would make a namespace exceed, or exceed further.
// It does not index or compile the documents, so its cost is at most linear in the size of the changed namespaces.
//
// The limits come from the Mesh as it would be after the change.
func (f parsedFiles) overQuota(st *state.State, old *view.View, puts []put, now time.Time) (out spec.Problems) {
	changed, written := map[string][]put{}, map[string][]*spec.Document{}
	for _, d := range puts { // deleting documents never increases a usage
		changed[d.Ref().Namespace] = append(changed[d.Ref().Namespace], d)
	}
	for _, d := range f.docs {
		written[d.Ref().Namespace] = append(written[d.Ref().Namespace], d)
	}
	mesh, segments := old.Mesh(), old.OfKind(spec.KindSegment)
	if f.namespaces[spec.MeshNamespace] {
		mesh = nil
		var list []*spec.Document
		for d := range f.after(old, spec.MeshNamespace, written[spec.MeshNamespace]) {
			if d.GetMesh() != nil {
				mesh = d.GetMesh()
			} else if d.GetSegment() != nil {
				list = append(list, d)
			}
		}
		segments = slices.Values(list)
	}
	for ns, puts := range changed {
		limits, fresh := quota.Limits(mesh, ns), freshAddresses(st, old, puts, now)
		if f.merge && fresh == 0 && mergedTally(old, ns, written[ns]).Within(limits, segments) {
			continue
		}
		docs := slices.Values(slices.Collect(f.after(old, ns, written[ns]))) // the measurements read them three times
		after := quota.Measure(ns, docs, segments)
		var held int64
		if fresh > 0 {
			held, _ = quota.HeldAddresses(st, ns, now)
			after.Amounts[quota.Addresses] = held + fresh
		}
		before := sync.OnceValue(func() quota.Usage {
			u := quota.Measure(ns, old.OfNamespace(ns), old.OfKind(spec.KindSegment))
			u.Amounts[quota.Addresses] = held
			return u
		})
		for i, used := range after.Amounts {
			if r := quota.Resource(i); used > limits[r] && used > before().Amounts[r] {
				message := fmt.Sprintf("namespace %s would have %d %s (it has %d now), but its %s quota allows %d", ns, used, r, before().Amounts[r], r.Setting(), limits[r])
				out = append(out, problemAt(culprit(r, old, puts, after), "metadata.name", spec.CodeOverQuota, message, r.Hint(ns)))
			}
		}
		out = append(out, overlongLists(ns, limits, puts, after, before)...)
		if offered, limit := quota.Offered(ns, docs), quota.MaxOffered(limits); offered > limit {
			if had := quota.Offered(ns, old.OfNamespace(ns)); offered > had {
				message := fmt.Sprintf("namespace %s would grant other namespaces %d ports and external hosts (it grants %d now), but its services quota allows %d", ns, offered, had, limit)
				out = append(out, problemAt(puts[0].Document, "metadata.name", spec.CodeOverQuota, message, quota.OfferedHint(ns)))
			}
		}
	}
	return out
}

const blocksHint = "Remove the Blocks that are no longer needed, or ask an administrator to create the Block in namespace " + spec.MeshNamespace + "."

// overlongLists returns a problem for each limit on the lists of a namespace that a change exceeds, or exceeds further.
func overlongLists(ns string, limits quota.Amounts, puts []put, after quota.Usage, before func() quota.Usage) (out spec.Problems) {
	if limit := quota.MaxEntries(limits); after.Entries > limit && after.Entries > before().Entries {
		message := fmt.Sprintf("the lists in the Grants of namespace %s would have %d entries, counted once for each port (they have %d now), but its memoryMiB quota allows %d; %s has the most: %s",
			ns, after.Entries, before().Entries, limit, after.LongestGrant.Key(), cmp.Or(quota.LongestLists(after.LongestGrant), "one caller"))
		out = append(out, problemAt(after.LongestGrant, "metadata.name", spec.CodeOverQuota, message, quota.Memory.Hint(ns)))
	}
	if ns != spec.MeshNamespace && after.Blocked > quota.MaxBlocked && after.Blocked > before().Blocked {
		message := fmt.Sprintf("the Blocks of namespace %s would list %d callers and users, but the limit is %d", ns, after.Blocked, quota.MaxBlocked)
		largest := slices.MaxFunc(puts, func(a, b put) int { return cmp.Compare(quota.Blocked(a.Document), quota.Blocked(b.Document)) })
		out = append(out, problemAt(largest.Document, "metadata.name", spec.CodeOverQuota, message, blocksHint))
	}
	if limit := quota.MaxMemberships(limits); after.Memberships > limit && after.Memberships > before().Memberships {
		message := fmt.Sprintf("the Services that list one workload of namespace %s would have %d entries in spec.workloads, but the memoryMiB quota allows %d", ns, after.Memberships, limit)
		out = append(out, problemAt(after.LastService, "spec.workloads", spec.CodeOverQuota, message,
			"Give one Service several aliases instead, or ask an administrator to raise memoryMiB for namespace "+ns+" in the Mesh's quotas."))
	}
	return out
}

// mergedTally returns the totals of a namespace's stored and written documents. A replaced document counts twice.
func mergedTally(old *view.View, namespace string, written []*spec.Document) *quota.Tally {
	tally := old.Tally(namespace)
	for _, d := range written {
		tally.Add(d)
	}
	return &tally
}

// The after method returns the documents that a namespace would have after the change, given the documents
// that the files contain for the namespace. The result may omit Blocks created by "ztctl block".
func (f parsedFiles) after(old *view.View, namespace string, written []*spec.Document) iter.Seq[*spec.Document] {
	if !f.merge {
		return slices.Values(written)
	}
	replaced := make(map[spec.Key]bool, len(written))
	for _, d := range written {
		replaced[d.Key()] = true
	}
	return func(yield func(*spec.Document) bool) {
		for d := range old.OfNamespace(namespace) {
			if !replaced[d.Key()] && !yield(d) {
				return
			}
		}
		slices.Values(written)(yield)
	}
}

// culprit returns the document at which to report an exceeded quota: the largest Grant for pairs, and a new
// document of the counted kind otherwise.
func culprit(r quota.Resource, old *view.View, puts []put, after quota.Usage) *spec.Document {
	if r == quota.Pairs {
		return after.LargestGrant
	}
	for _, d := range slices.Backward(puts) {
		if r == quota.FurtherAddresses {
			if len(d.GetWorkload().GetAddresses()) > 0 {
				return d.Document
			}
		} else if _, exists := old.Document(d.Key()); r == quota.Documents && !exists || r != quota.Documents && addsService(old, d.Document) {
			return d.Document
		}
	}
	return puts[0].Document
}

// checkRoomForBlock returns an error if a namespace cannot store a Block created by "ztctl block". Quotas do not apply to those
// Blocks, so this limit is all that stops a runaway script from filling the memory of the servers and proxies. The "mesh"
// namespace has no limit, so an admin can always block any workload.
func checkRoomForBlock(v *view.View, block *spec.Document) error {
	k := block.Key()
	if before, exists := v.Document(k); exists && quota.Blocked(block) <= quota.Blocked(before) || k.Namespace == spec.MeshNamespace {
		return nil
	}
	var n int64
	for d := range v.OfNamespace(k.Namespace) {
		if d.ByOperator() && d.Key() != k {
			n += quota.Blocked(d)
		}
	}
	if n+quota.Blocked(block) <= quota.MaxBlocked {
		return nil
	}
	return apierr.Errorf(codes.FailedPrecondition, "the Blocks that were created with \"ztctl block\" in namespace %s already list %d callers and users, and the limit is %d; "+
		"remove one with \"ztctl unblock\", or ask an admin to create the Block in namespace %s", k.Namespace, n, quota.MaxBlocked, spec.MeshNamespace)
}
