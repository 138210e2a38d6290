package state

import (
	"fmt"
	"iter"
	"slices"

	"google.golang.org/protobuf/types/known/timestamppb"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

// applyPropose atomically replaces or removes the proposals of a set of namespaces. Unlike applyDocuments, it
// accepts the entry even if the cluster's documents have changed since the entry was created. Such changes
// cannot make a proposal stale, because a proposal is always evaluated against the latest documents.
func (s *State) applyPropose(who string, op *logv1.Propose) Result {
	if len(op.GetNamespaces()) == 0 || slices.Contains(op.GetNamespaces(), "") {
		return Result{Err: fmt.Errorf("%w: a proposal requires at least one namespace, and namespace names must not be empty", ErrInvalid)}
	}
	if op.GetEnd() {
		if len(op.GetPuts()) > 0 {
			return Result{Err: fmt.Errorf("%w: an entry that removes a proposal must not contain documents", ErrInvalid)}
		}
		ended := s.endProposals(op.GetNamespaces())
		if len(ended) == 0 {
			return Result{Err: ErrNotFound}
		}
		return Result{Changed: Changes{Proposals: ended}}
	}
	made := make(map[string]*logv1.Proposal, len(op.GetNamespaces()))
	for _, ns := range op.GetNamespaces() {
		made[ns] = &logv1.Proposal{Namespace: ns, Who: who, When: timestamppb.New(s.when), Message: op.GetMessage()}
	}
	// Sort a copy of the entry's documents, because the entry must not be modified.
	puts := slices.SortedStableFunc(slices.Values(op.GetPuts()), func(a, b *logv1.Put) int {
		return keyOf(a.GetKey()).Compare(keyOf(b.GetKey()))
	})
	for i, p := range puts {
		k := keyOf(p.GetKey())
		of := made[k.Namespace]
		switch {
		case !k.valid(), len(p.GetDocument()) == 0:
			return Result{Err: fmt.Errorf("%w: proposed document %q is empty or has an invalid key", ErrInvalid, k.String())}
		case of == nil:
			return Result{Err: fmt.Errorf("%w: %s is outside the proposal's namespaces", ErrInvalid, k)}
		case i > 0 && keyOf(puts[i-1].GetKey()) == k:
			return Result{Err: fmt.Errorf("%w: %s is proposed twice", ErrInvalid, k)}
		}
		of.Puts = append(of.Puts, p)
	}
	var c Changes
	proposals := s.proposals.Txn()
	for ns, p := range made {
		proposals.Insert([]byte(ns), p)
		c.Proposals = append(c.Proposals, ns)
	}
	slices.Sort(c.Proposals)
	s.proposals = proposals.Commit()
	return Result{Changed: c}
}

// endProposals removes the proposals of the given namespaces. It returns a sorted list of the namespaces
// whose proposal was removed.
func (s *State) endProposals(namespaces []string) (ended []string) {
	proposals := s.proposals.Txn()
	for _, ns := range namespaces {
		if _, had := proposals.Delete([]byte(ns)); had {
			ended = append(ended, ns)
		}
	}
	s.proposals = proposals.Commit()
	slices.Sort(ended)
	return ended
}

// Proposal returns the proposal for a namespace. The proposal's Puts field lists every document that the
// namespace would contain, sorted by key.
func (s *State) Proposal(namespace string) (*logv1.Proposal, bool) {
	return s.proposals.Get([]byte(namespace))
}

// Proposals returns every proposal, sorted by namespace.
func (s *State) Proposals() iter.Seq[*logv1.Proposal] { return values(s.proposals) }
