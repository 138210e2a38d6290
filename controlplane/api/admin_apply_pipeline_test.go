package api

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/zttest/trial"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// outcome is the result of a call to Apply.
type outcome struct {
	resp *ztv1.ApplyResponse
	err  error
	done bool
}

// start calls Apply in a new goroutine. It returns when that goroutine has finished or is blocked.
func start(ctx context.Context, s *Server, req *ztv1.ApplyRequest) *outcome {
	o := &outcome{}
	go func() {
		o.resp, o.err = s.Apply(ctx, req)
		o.done = true
	}()
	synctest.Wait()
	return o
}

// code returns the gRPC code that a caller gets for an error.
func code(t *testing.T, err error) codes.Code {
	t.Helper()
	st, _ := apierr.Status(err)
	return st.Code()
}

// TestPipeline checks that changes to several namespaces are all submitted before the first one is committed,
// and that each change is validated on top of the previous ones.
func TestPipeline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newFakeLog(t)
		s, ctx := newServer(l), as(t.Context(), "root")
		first := start(ctx, s, &ztv1.ApplyRequest{Files: files(workloadYAML("shop", "web")), Bases: map[string]uint64{"shop": 0}})
		// The grant names a workload that is not committed yet.
		second := start(ctx, s, &ztv1.ApplyRequest{Files: files(workloadYAML("bank", "api") + grantYAML("bank", "g", "shop/web", "api", "/a"))})
		third := start(ctx, s, &ztv1.ApplyRequest{Merge: true, Files: files(grantYAML("bank", "g", "shop/web", "api", "/b"))})
		if n := len(l.waiting()); n != 3 || first.done || second.done || third.done {
			t.Fatalf("%d entries are pending, want 3, or a call has returned", n)
		}
		l.commit(3)
		synctest.Wait()
		for i, o := range []*outcome{first, second, third} {
			if o.err != nil || o.resp.GetRevision() != uint64(i+2) {
				t.Errorf("apply %d: revision %d, %v", i, o.resp.GetRevision(), o.err)
			}
		}
		// The new base is the revision of this apply, not that of a later one.
		if got := second.resp.Bases["bank"]; got != 3 {
			t.Errorf("the second apply returned base %d, want 3", got)
		}
	})
}

// TestPipelineBreaks checks that when an entry is lost, the changes queued behind it are revalidated, and any
// that depend on it are rejected.
func TestPipelineBreaks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newFakeLog(t)
		s, ctx := newServer(l), as(t.Context(), "root")
		start(ctx, s, &ztv1.ApplyRequest{Files: files(workloadYAML("ops", "x"))})
		l.commit(1)
		first := start(ctx, s, &ztv1.ApplyRequest{Files: files(workloadYAML("shop", "web"))})
		dependent := start(ctx, s, &ztv1.ApplyRequest{Files: files(workloadYAML("bank", "api") + grantYAML("bank", "g", "shop/web", "api", "/a"))})
		independent := start(ctx, s, &ztv1.ApplyRequest{Files: files(workloadYAML("ops", "y"))})
		// The first entry is lost, and the others are committed.
		l.mu.Lock()
		lost := l.queue[0]
		l.queue = l.queue[1:]
		l.mu.Unlock()
		lost.err = apierr.ErrUnknown
		close(lost.done)
		l.commit(2)
		synctest.Wait()
		if !errors.Is(first.err, apierr.ErrUnknown) {
			t.Errorf("the lost change: %v, want ErrUnknown", first.err)
		}
		if independent.done || len(l.waiting()) != 1 {
			t.Fatal("the independent change was not submitted again")
		}
		l.commit(1) // the dependent change is not rejected until this entry commits, because the rejection may rely on it
		synctest.Wait()
		if !dependent.done || code(t, dependent.err) != codes.InvalidArgument {
			t.Errorf("the change that names the lost workload: %v, want InvalidArgument", dependent.err)
		}
		if independent.err != nil {
			t.Error(independent.err)
		}
	})
}

// TestPipelineBases checks that a change with a base revision for a namespace waits while another change to
// that namespace is pending.
func TestPipelineBases(t *testing.T) {
	for name, committed := range map[string]bool{"committed": true, "lost": false} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				l := newFakeLog(t)
				s, ctx := newServer(l), as(t.Context(), "root")
				first := start(ctx, s, &ztv1.ApplyRequest{Files: files(workloadYAML("shop", "web")), Bases: map[string]uint64{"shop": 0}})
				second := start(ctx, s, &ztv1.ApplyRequest{Files: files(workloadYAML("shop", "api")), Bases: map[string]uint64{"shop": 0}})
				if len(l.waiting()) != 1 || second.done {
					t.Fatal("the second change did not wait for the first")
				}
				other := start(ctx, s, &ztv1.ApplyRequest{Files: files(workloadYAML("bank", "api"))})
				if len(l.waiting()) != 2 {
					t.Fatal("a change of another namespace had to wait")
				}
				if committed {
					l.commit(2)
				} else {
					l.lose(0)
				}
				synctest.Wait()
				l.commit(9)
				synctest.Wait()
				var stale *state.StaleBaseError
				if committed && (!errors.As(second.err, &stale) || stale.Current["shop"] != first.resp.GetRevision() || other.err != nil) {
					t.Errorf("second: %v, other: %v", second.err, other.err)
				}
				if !committed && (second.err != nil || !errors.Is(first.err, apierr.ErrUnknown)) {
					t.Errorf("first: %v, second: %v", first.err, second.err)
				}
			})
		})
	}
}

// TestPipelineRights checks that a pending change is rejected if its author loses the required permissions.
func TestPipelineRights(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newFakeLog(t)
		editor := func(namespaces ...string) *logv1.Entry {
			return &logv1.Entry{Op: &logv1.Entry_PutAdmin{PutAdmin: &logv1.PutAdmin{Admin: &logv1.Admin{Name: "ed", Role: "editor", Namespaces: namespaces}}}}
		}
		l.put(t, editor("shop"))
		s := newServer(l)
		o := start(as(t.Context(), "ed"), s, &ztv1.ApplyRequest{Files: files(workloadYAML("shop", "web"))})
		behind := start(as(t.Context(), "root"), s, &ztv1.ApplyRequest{Files: files(workloadYAML("bank", "api"))})
		l.mu.Lock()
		l.apply(editor("bank")) // committed before the pending entries
		l.mu.Unlock()
		l.commit(2)
		synctest.Wait()
		l.commit(1)
		synctest.Wait()
		if code(t, o.err) != codes.PermissionDenied {
			t.Errorf("the editor who lost the namespace: %v, want PermissionDenied", o.err)
		}
		if behind.err != nil {
			t.Errorf("the change behind it: %v", behind.err)
		}
		if _, ok := l.State().Document(state.Key{Kind: "Workload", Namespace: "shop", Name: "web"}); ok {
			t.Error("the refused change took effect")
		}
	})
}

// TestPipelineKeys checks that a pending change is rejected if its author's name is reassigned to an admin
// with a different key.
func TestPipelineKeys(t *testing.T) {
	for name, c := range map[string]struct {
		key     string // the new admin's key
		refused bool
	}{
		"another key":  {"new", true},
		"the same key": {"old", false},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				l := newFakeLog(t)
				admin := func(key string) *logv1.Entry {
					return &logv1.Entry{Op: &logv1.Entry_PutAdmin{PutAdmin: &logv1.PutAdmin{Admin: &logv1.Admin{
						Name: "ed", Role: "editor", Namespaces: []string{"shop"}, Bound: true, KeyHashes: [][]byte{[]byte(key)},
					}}}}
				}
				l.put(t, admin("old"))
				ctx := context.WithValue(t.Context(), callKey{}, call{principal: Principal{Role: RoleAdmin, Name: "ed"}, key: []byte("old")})
				o := start(ctx, newServer(l), &ztv1.ApplyRequest{Files: files(workloadYAML("shop", "web"))})
				l.mu.Lock()
				l.apply(&logv1.Entry{Op: &logv1.Entry_DeleteAdmin{DeleteAdmin: &logv1.DeleteAdmin{Name: "ed"}}}) // committed before the pending entry
				l.apply(admin(c.key))
				l.mu.Unlock()
				for range 2 {
					l.commit(1)
					synctest.Wait()
				}
				if !o.done || (o.err != nil) != c.refused || c.refused && code(t, o.err) != codes.PermissionDenied {
					t.Errorf("done: %v, %v", o.done, o.err)
				}
				if _, ok := l.State().Document(state.Key{Kind: "Workload", Namespace: "shop", Name: "web"}); ok == c.refused {
					t.Errorf("the change took effect: %v", ok)
				}
			})
		})
	}
}

// TestPipelineCancelled checks that a change stays in the log when its caller cancels the call, and that the
// changes behind it are not affected.
func TestPipelineCancelled(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newFakeLog(t)
		s := newServer(l)
		ctx, cancel := context.WithCancel(as(t.Context(), "root"))
		cancelled := start(ctx, s, &ztv1.ApplyRequest{Files: files(workloadYAML("shop", "web"))})
		behind := start(as(t.Context(), "root"), s, &ztv1.ApplyRequest{Files: files(workloadYAML("bank", "api") + grantYAML("bank", "g", "shop/web", "api", "/a"))})
		cancel()
		synctest.Wait()
		if !errors.Is(cancelled.err, apierr.ErrUnknown) || behind.done {
			t.Fatalf("the cancelled call: %v, want ErrUnknown; the one behind it has returned: %v", cancelled.err, behind.done)
		}
		l.commit(2)
		synctest.Wait()
		if behind.err != nil || behind.resp.Revision != 3 {
			t.Errorf("the change behind the cancelled one: %v", behind.err)
		}
	})
}

// TestPipelineIsBounded checks the limits on the number of pending log entries and the number of waiting
// calls.
func TestPipelineIsBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const requests, pending = 256, 32
		l := newFakeLog(t)
		s, ctx := newServer(l), as(t.Context(), "root")
		var all []*outcome
		for i := range requests {
			all = append(all, start(ctx, s, &ztv1.ApplyRequest{Files: files(workloadYAML(fmt.Sprintf("n%d", i), "w"))}))
		}
		if n := len(l.waiting()); n != pending {
			t.Errorf("%d entries are pending, want %d", n, pending)
		}
		if o := start(ctx, s, &ztv1.ApplyRequest{Files: files(workloadYAML("more", "w"))}); code(t, o.err) != codes.ResourceExhausted {
			t.Errorf("one call more than allowed: %v, want ResourceExhausted", o.err)
		}
		for len(l.waiting()) > 0 {
			l.commit(1)
			synctest.Wait()
		}
		for i, o := range all {
			if o.err != nil || o.resp.Revision != uint64(i+2) {
				t.Fatalf("apply %d: %v, %v, want revision %d", i, o.resp, o.err, i+2)
			}
		}
	})
}

// TestPipelineIsSequential sends random concurrent changes while entries are lost and unrelated entries are
// interleaved. It checks that each committed change was valid and authorized in the preceding state, that it
// took effect only once, and that its caller received the correct response.
func TestPipelineIsSequential(t *testing.T) {
	t.Parallel()
	const writers, rounds = 12, 50
	seed := trial.Seed(t)
	l := newFakeLog(t)
	l.interval = 2 * time.Hour // so that the name of a deleted workload can be used again
	for w := range writers {
		l.put(t, &logv1.Entry{Op: &logv1.Entry_PutAdmin{PutAdmin: &logv1.PutAdmin{Admin: &logv1.Admin{Name: fmt.Sprint("w", w), Role: "admin"}}}})
	}
	for i := range 12 {
		l.put(t, putWorkload(fmt.Sprint("n", i%4), fmt.Sprint("w", i/4)))
	}
	l.steps = nil
	s := newServer(l)
	s.cfg.Now = l.now
	var mu sync.Mutex
	acked, unknown := map[string]uint64{}, map[string]bool{}
	var tasks, committer sync.WaitGroup
	for w := range writers {
		tasks.Go(func() {
			r := rand.New(rand.NewPCG(seed, uint64(w)))
			for i := range rounds {
				key := fmt.Sprintf("%d-%d", w, i)
				resp, err := s.Apply(as(t.Context(), fmt.Sprint("w", w)), randomApply(r, key, l.State()))
				mu.Lock()
				switch {
				case err == nil && len(resp.Changes) > 0:
					acked[key] = resp.Revision
				case errors.Is(err, apierr.ErrUnknown):
					unknown[key] = true
				}
				mu.Unlock()
			}
		})
	}
	end := make(chan struct{})
	committer.Go(func() {
		r := rand.New(rand.NewPCG(seed, writers))
		for {
			select {
			case <-l.submitted:
			case <-end:
				return
			}
			switch n := len(l.waiting()); r.IntN(12) {
			case 0:
				l.lose(r.IntN(n + 1))
			case 1:
				l.put(t, unrelatedEntry(r))
			case 2, 3, 4: // let entries accumulate until half of the writers are waiting
				if n >= writers/2 {
					l.commit(1 + r.IntN(n))
				}
			default:
				l.commit(n)
			}
			if writersBlocked(s, l) {
				l.commit(len(l.waiting()))
			}
		}
	})
	tasks.Wait()
	close(end)
	committer.Wait()

	seen := map[string]int{}
	for _, st := range l.steps {
		checkStep(t, st)
		key := st.entry.GetIdempotencyKey()
		if key == "" {
			continue // from unrelatedEntry
		}
		seen[key]++
		if rev, ok := acked[key]; ok && rev != st.after.Revision() {
			t.Errorf("%s took effect at revision %d, but its caller was told %d", key, st.after.Revision(), rev)
		} else if !ok && !unknown[key] {
			t.Errorf("%s took effect, but its caller was told that it did not", key)
		}
	}
	for key := range acked {
		if seen[key] != 1 {
			t.Errorf("%s succeeded according to the response, but took effect %d times", key, seen[key])
		}
	}
	t.Logf("%d changes took effect, %d calls succeeded, %d outcomes are unknown", len(l.steps), len(acked), len(unknown))
	if len(acked) < writers*rounds/4 || len(unknown) == 0 {
		t.Errorf("%d successful calls and %d unknown outcomes are too few for this test", len(acked), len(unknown))
	}
}

// writersBlocked reports whether entries are pending and no new entry has been submitted, in which case every
// writer may be blocked.
func writersBlocked(s *Server, l *fakeLog) bool { return len(l.submitted) == 0 && len(l.waiting()) > 0 }

// randomApply returns a request that adds, changes or removes a few documents in one namespace. Some of the
// documents refer to other namespaces.
func randomApply(r *rand.Rand, key string, st *state.State) *ztv1.ApplyRequest {
	ns := func() string { return fmt.Sprint("n", r.IntN(4)) }
	of := ns()
	req := &ztv1.ApplyRequest{IdempotencyKey: key, Merge: r.IntN(4) > 0}
	yaml := ""
	for i := range 3 {
		if r.IntN(12) > 0 {
			yaml += workloadYAML(of, fmt.Sprint("w", i))
		}
	}
	for i := range 2 {
		if r.IntN(2) == 0 {
			yaml += grantYAML(of, fmt.Sprint("g", i), fmt.Sprintf("%s/w%d", ns(), r.IntN(3)), fmt.Sprint("w", r.IntN(3)), fmt.Sprint("/", r.IntN(100)))
		}
	}
	if yaml == "" {
		yaml = workloadYAML(of, "w0")
	}
	if r.IntN(2) == 0 {
		req.Bases = map[string]uint64{of: st.NamespaceRevision(of)}
	}
	req.Files = files(yaml)
	return req
}

// unrelatedEntry returns a random entry that does not come from the test's calls, as if another leader had
// submitted it.
func unrelatedEntry(r *rand.Rand) *logv1.Entry {
	switch r.IntN(6) {
	case 0, 1:
		return &logv1.Entry{Op: &logv1.Entry_PutAdmin{PutAdmin: &logv1.PutAdmin{Admin: &logv1.Admin{Name: fmt.Sprint("w", r.IntN(12)), Role: "admin"}}}}
	case 2:
		return &logv1.Entry{Op: &logv1.Entry_PutAdmin{PutAdmin: &logv1.PutAdmin{Admin: &logv1.Admin{
			Name: fmt.Sprint("w", r.IntN(12)), Role: "editor", Namespaces: []string{fmt.Sprint("n", r.IntN(4)), fmt.Sprint("n", r.IntN(4))},
		}}}}
	}
	return putWorkload(fmt.Sprint("m", r.IntN(3)), fmt.Sprint("w", r.IntN(3)))
}

// putWorkload returns an entry that adds a workload.
func putWorkload(namespace, name string) *logv1.Entry {
	docs, _ := spec.Parse([]spec.File{{Content: []byte(workloadYAML(namespace, name))}})
	return &logv1.Entry{Op: &logv1.Entry_Apply{Apply: &logv1.Apply{
		Puts: []*logv1.Put{{Key: keyOf(docs[0]), Document: spec.Canonical(docs[0])}},
	}}}
}

// checkStep checks that a change was valid and authorized in the state that preceded it.
func checkStep(t *testing.T, st step) {
	t.Helper()
	v, err := view.NewCache().At(st.after)
	if err != nil {
		t.Fatal(err)
	}
	for _, p := range spec.Check(v.Documents(), "shop.example") {
		for _, put := range st.entry.GetApply().GetPuts() { // later changes may break the other documents
			if view.KeyOf(put.GetKey()) == p.Document {
				t.Errorf("revision %d has a problem: %v", st.after.Revision(), p)
			}
		}
	}
	for ns, base := range st.entry.GetApply().GetBases() {
		if got := st.before.NamespaceRevision(ns); got != base {
			t.Errorf("revision %d has base %d of %s, which was at %d", st.after.Revision(), base, ns, got)
		}
	}
	if st.entry.GetIdempotencyKey() == "" {
		return
	}
	_, name, _ := strings.Cut(st.entry.GetWho(), "/")
	s := newServer(&fakeLog{})
	for _, c := range st.entry.GetApply().GetPuts() {
		if err := s.may(as(context.Background(), name), st.before, c.GetKey().GetNamespace()); err != nil {
			t.Errorf("revision %d: %v", st.after.Revision(), err)
		}
	}
}
