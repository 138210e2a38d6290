package apply

import (
	"context"
	"maps"
	"slices"
	"strings"
	"sync"

	"google.golang.org/grpc/codes"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Limits on work in progress. No single author or namespace can reach a limit that applies to everyone.
const (
	maxRequests     = 1024 // changes that are queued, being validated, or waiting for their outcome
	maxRequestsEach = 256  // the same, for one author or one namespace
	maxDryRuns      = 4    // concurrent dry runs, because a large dry run uses a lot of memory
	maxDryRunsEach  = 2    // the same, for one author; a namespace has one dry run at a time
	maxBlocks       = 8    // concurrent "ztctl block" and "ztctl unblock" requests of one author in one namespace
	maxPending      = 32   // proposals whose outcome is not yet known; urgent requests may exceed this limit

	largeFiles = 64 << 10 // the size in bytes above which an author's requests are parsed one at a time
)

// enter admits a request, and returns a function that the caller must call when the request is complete.
// Urgent requests and dry runs have their own slots and wait until one is free. Any other request is rejected
// if no slot is free.
func (a *Applier) enter(ctx context.Context, by Author, r Request) (leave func(), err error) {
	switch {
	case r.byOperator:
		names := strings.Join(slices.Sorted(maps.Keys(r.namespaces)), " ")
		return a.slots.take(ctx, claim{resource{"blocks", by.Principal() + " " + names}, maxBlocks})
	case r.urgent:
		return a.slots.take(ctx, r.claimNamespaces("block files", 1)...)
	case r.dryRun:
		return a.slots.take(ctx, append(r.claimNamespaces("dry runs in", 1),
			claim{resource{"dry runs of", by.Principal()}, maxDryRunsEach}, claim{resource{kind: "dry runs"}, maxDryRuns})...)
	}
	leave, ok := a.slots.tryTake(append(r.claimNamespaces("changes in", maxRequestsEach),
		claim{resource{"changes of", by.Principal()}, maxRequestsEach}, claim{resource{kind: "changes"}, maxRequests})...)
	if !ok {
		// Tests of consistency match "nothing was changed"; see package ledger.
		return nil, apierr.Errorf(codes.ResourceExhausted, "too many changes are already in progress (the limits are %d for each "+
			"admin, %[1]d for each namespace, and %d in total); nothing was changed; try again later", maxRequestsEach, maxRequests)
	}
	return leave, nil
}

// claimNamespaces returns a claim for each namespace of the request.
func (r Request) claimNamespaces(kind string, slots int) []claim {
	out := make([]claim, 0, len(r.namespaces))
	for ns := range r.namespaces {
		out = append(out, claim{resource{kind, ns}, slots})
	}
	return out
}

// enterParser waits until a request's files may be parsed, and returns a function that the caller must call
// afterward. Parsing uses every CPU, so an author with many large requests would otherwise slow down everyone
// else. A Kubernetes cluster is exempt, because it sends the requests of many teams and limits them itself.
func (a *Applier) enterParser(ctx context.Context, by Author, files []*ztv1.File) (leave func(), err error) {
	size := 0
	for _, f := range files {
		size += len(f.GetContent())
	}
	if _, cluster := by.(ClusterAuthor); cluster || size <= largeFiles {
		return func() {}, nil
	}
	return a.slots.take(ctx, claim{resource{"parser", by.Principal()}, 1})
}

// resource identifies something that requests compete for, such as the right to validate in one namespace.
type resource struct{ kind, name string }

// claim is a request for one slot of a resource that has the given number of slots.
type claim struct {
	resource
	slots int
}

// slots limits how many requests use each resource at once. A request gets all of its claims together, so it
// never holds one resource while it waits for another. Waiting requests are served in arrival order, but a
// request whose resources are free does not wait behind a request whose resources are not.
type slots struct {
	mu      sync.Mutex // guards the fields below
	used    map[resource]int
	waiting []*waiter // oldest first
}

type waiter struct {
	claims  []claim
	granted chan struct{}
}

// take waits until all claims can be granted or ctx is done. It returns a function that releases the slots.
// Calling that function more than once has no further effect.
func (s *slots) take(ctx context.Context, claims ...claim) (release func(), err error) {
	w := &waiter{claims, make(chan struct{})}
	s.mu.Lock()
	if s.grant(claims) {
		s.mu.Unlock()
		return s.releaser(claims), nil
	}
	s.waiting = append(s.waiting, w)
	s.mu.Unlock()
	select {
	case <-w.granted:
		return s.releaser(claims), nil
	case <-ctx.Done():
		s.withdraw(w)
		return nil, ctx.Err()
	}
}

// withdraw ends a request's wait.
func (s *slots) withdraw(w *waiter) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if i := slices.Index(s.waiting, w); i >= 0 {
		s.waiting = slices.Delete(s.waiting, i, i+1)
	} else { // the claims were granted in the meantime
		s.free(w.claims)
	}
}

// tryTake is like take, but returns false instead of waiting.
func (s *slots) tryTake(claims ...claim) (release func(), ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.grant(claims) {
		return nil, false
	}
	return s.releaser(claims), true
}

func (s *slots) releaser(claims []claim) func() {
	return sync.OnceFunc(func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.free(claims)
	})
}

// grant reserves the claimed slots if all of them are free. The caller must hold s.mu.
func (s *slots) grant(claims []claim) bool {
	if slices.ContainsFunc(claims, func(c claim) bool { return s.used[c.resource] >= c.slots }) {
		return false
	}
	if s.used == nil {
		s.used = map[resource]int{}
	}
	for _, c := range claims {
		s.used[c.resource]++
	}
	return true
}

// free releases the claimed slots and passes them on to waiting requests. The caller must hold s.mu.
func (s *slots) free(claims []claim) {
	for _, c := range claims {
		if s.used[c.resource]--; s.used[c.resource] == 0 {
			delete(s.used, c.resource)
		}
	}
	waiting := s.waiting[:0]
	for _, w := range s.waiting {
		if s.grant(w.claims) {
			close(w.granted)
		} else {
			waiting = append(waiting, w)
		}
	}
	clear(s.waiting[len(waiting):])
	s.waiting = waiting
}
