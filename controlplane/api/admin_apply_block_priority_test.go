package api

import (
	"context"
	"errors"
	"fmt"
	"net"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// watchedContext calls a hook whenever the server checks whether a request was canceled. Every stage of
// parsing and validation makes such checks, so the hook can hold a request in any stage.
type watchedContext struct {
	context.Context
	checks atomic.Int64
	hook   func(check int64)
}

func (c *watchedContext) Err() error {
	c.hook(c.checks.Add(1))
	return c.Context.Err()
}

// heldApply is an apply that stops at one check until it is resumed.
type heldApply struct {
	*outcome
	ctx    *watchedContext
	resume func()
}

// holdApply starts an apply and holds it at the given check. If the apply needs fewer checks, it completes.
func holdApply(ctx context.Context, s *Server, at int64, req *ztv1.ApplyRequest) heldApply {
	resumed := make(chan struct{})
	watched := &watchedContext{Context: ctx, hook: func(check int64) {
		if check == at {
			<-resumed
		}
	}}
	return heldApply{start(watched, s, req), watched, func() { close(resumed); synctest.Wait() }}
}

// validating is a check that comes after parsing and before the end of any validation.
const validating = 3

func documentYAML(kind, namespace, name, body string) string {
	return fmt.Sprintf("---\n{apiVersion: ztmesh.dev/v1alpha1, kind: %s, metadata: {namespace: %s, name: %s}, spec: %s}\n", kind, namespace, name, body)
}

func blockYAML(namespace, name, workload string) string {
	return documentYAML("Block", namespace, name, "{workloads: ["+workload+"], reason: incident}")
}

func blockOf(namespace, name, workload string) *ztv1.BlockRequest {
	return &ztv1.BlockRequest{Namespace: namespace, Name: name, Block: &ztv1.Block{Workloads: []string{workload}, Reason: "incident"}}
}

// newOvertakeServer returns a server that stores the workloads shop/web, other/a and other/gone. The admin
// "eve" is an editor of the namespace "other".
func newOvertakeServer(t *testing.T) (*Server, *fakeLog) {
	l := newFakeLog(t)
	l.autoCommit = true
	l.put(t, &logv1.Entry{Op: &logv1.Entry_PutAdmin{PutAdmin: &logv1.PutAdmin{Admin: &logv1.Admin{Name: "eve", Role: "editor", Namespaces: []string{"other"}}}}})
	s := newServer(l)
	applyNow(t, s, &ztv1.ApplyRequest{Files: files(workloadYAML("shop", "web") + workloadYAML("other", "a") + workloadYAML("other", "gone"))})
	return s, l
}

// otherApply returns an apply that goes through every stage of validation and removes other/gone.
func otherApply() *ztv1.ApplyRequest {
	return &ztv1.ApplyRequest{Files: files(workloadYAML("other", "a") +
		documentYAML("Grant", "other", "g", "{from: {anyWorkload: true}, to: {services: [a], methods: [GET]}}") +
		documentYAML("Assertion", "other", "safe", "{never: [{from: {anyWorkload: true}, to: {services: [a], methods: [DELETE]}}]}"))}
}

// applyNow applies files as an admin. If the apply had to wait for a held request, synctest reports a deadlock.
func applyNow(t *testing.T, s *Server, req *ztv1.ApplyRequest) {
	t.Helper()
	if _, err := s.Apply(as(t.Context(), "root"), req); err != nil {
		t.Fatal(err)
	}
}

func blockNow(t *testing.T, s *Server, req *ztv1.BlockRequest) {
	t.Helper()
	if _, err := s.Block(as(t.Context(), "root"), req); err != nil {
		t.Fatal(err)
	}
}

// wantStored checks the keys of the stored documents, and that the server's cached view matches the state.
func wantStored(t *testing.T, s *Server, want string) {
	t.Helper()
	st := s.cfg.Log.State()
	var keys []string
	for d := range st.Documents("", "") {
		keys = append(keys, spec.Key(d.Key).String())
	}
	if got := strings.Join(keys, ", "); got != want {
		t.Errorf("stored documents:\n got %s\nwant %s", got, want)
	}
	text := func(c *view.Cache) (out []string) {
		v, err := c.At(st)
		if err != nil {
			t.Fatal(err)
		}
		for _, d := range v.Documents() {
			out = append(out, spec.YAML(d))
		}
		return out
	}
	if diff := cmp.Diff(text(view.NewCache()), text(s.cfg.Views)); diff != "" {
		t.Errorf("the cached view differs from the state (-state +cached):\n%s", diff)
	}
}

// atEveryCheck runs a test once for each check that an apply makes, with the apply held at that check.
func atEveryCheck(t *testing.T, req *ztv1.ApplyRequest, test func(*testing.T, *Server, heldApply, context.CancelFunc)) {
	at := int64(1)
	for held := true; held && !t.Failed(); at++ {
		synctest.Test(t, func(t *testing.T) {
			s, _ := newOvertakeServer(t)
			ctx, cancel := context.WithCancel(as(t.Context(), "eve"))
			defer cancel()
			h := holdApply(ctx, s, at, req)
			if held = !h.done; held {
				test(t, s, h, cancel)
			}
		})
	}
	if t.Failed() || at < 10 {
		t.Errorf("the test ended at check %d", at-1)
	}
}

// TestBlocksOvertakeEveryStage checks that Blocks and another namespace's changes are committed while an apply
// is held in any stage, and that the apply afterward keeps them all.
func TestBlocksOvertakeEveryStage(t *testing.T) {
	t.Parallel()
	req := otherApply()
	req.Bases = map[string]uint64{"other": 3}
	atEveryCheck(t, req, func(t *testing.T, s *Server, h heldApply, _ context.CancelFunc) {
		began := time.Now()
		blockNow(t, s, blockOf("other", "own", "a"))
		applyNow(t, s, &ztv1.ApplyRequest{Files: files(workloadYAML("shop", "web") + blockYAML("shop", "file", "web"))})
		if !time.Now().Equal(began) { // the bubble's clock advances only while every goroutine is waiting
			t.Error("a Block waited for the apply's turn to end")
		}
		applyNow(t, s, &ztv1.ApplyRequest{Merge: true, Files: files(workloadYAML("shop", "new"))})
		if h.resume(); !h.done || h.err != nil {
			t.Errorf("the held apply: done %v, error %v", h.done, h.err)
		}
		wantStored(t, s, "Assertion other/safe, Block other/own, Block shop/file, Grant other/g, Workload other/a, Workload shop/new, Workload shop/web")
	})
}

// TestCanceledValidationCommitsNothing checks that an apply that is canceled in any stage has no effect.
func TestCanceledValidationCommitsNothing(t *testing.T) {
	t.Parallel()
	atEveryCheck(t, otherApply(), func(t *testing.T, s *Server, h heldApply, cancel context.CancelFunc) {
		cancel()
		if h.resume(); !errors.Is(h.err, context.Canceled) {
			t.Errorf("got %v, want context.Canceled", h.err)
		}
		wantStored(t, s, "Workload other/a, Workload other/gone, Workload shop/web")
	})
}

// wideYAML returns n workloads that any workload may call.
func wideYAML(n int) string {
	var b strings.Builder
	for i := range n {
		b.WriteString(workloadYAML("other", fmt.Sprint("w", i)))
		b.WriteString(documentYAML("Grant", "other", fmt.Sprint("g", i), fmt.Sprintf("{from: {anyWorkload: true}, to: {services: [w%d], methods: [GET]}}", i)))
	}
	return b.String()
}

// TestCanceledValidationStops checks that a validation does little work after it is canceled.
func TestCanceledValidationStops(t *testing.T) {
	s, _ := newOvertakeServer(t)
	req := &ztv1.ApplyRequest{DryRun: true, Files: files(wideYAML(150))}
	var checks int64
	allocs := func(cancelAt int64) float64 {
		return testing.AllocsPerRun(1, func() {
			ctx, cancel := context.WithCancel(as(t.Context(), "eve"))
			defer cancel()
			watched := &watchedContext{Context: ctx, hook: func(check int64) {
				if check == cancelAt {
					cancel()
				}
			}}
			if _, err := s.Apply(watched, req); (err == nil) != (cancelAt == 0) {
				t.Errorf("canceled at check %d: %v", cancelAt, err)
			}
			checks = watched.checks.Load()
		})
	}
	all := allocs(0)
	for at, share := range map[int64]float64{1: 0.05, checks / 50: 0.5} {
		if got := allocs(at); got > share*all {
			t.Errorf("%.0f allocations if canceled at check %d, %.0f without cancellation", got, at, all)
		}
	}
}

// TestBlockCostDoesNotGrowWithPairs checks that the work for a Block depends on the number of workloads, and not
// on the number of caller-port pairs, which is its square.
func TestBlockCostDoesNotGrowWithPairs(t *testing.T) {
	allocs := func(workloads int) float64 {
		s, l := newOvertakeServer(t)
		applyNow(t, s, &ztv1.ApplyRequest{Files: files(wideYAML(workloads))})
		n := 0
		return testing.AllocsPerRun(1, func() {
			n++
			blockNow(t, s, blockOf("other", fmt.Sprint("b", n), fmt.Sprint("w", n)))
			if _, err := s.applier.EffectOf(l.State(), l.State().Revision()); err != nil {
				t.Fatal(err)
			}
		})
	}
	if small, large := allocs(25), allocs(100); large > 5*small {
		t.Errorf("%.0f allocations with 25 workloads, %.0f with 100", small, large)
	}
}

// TestRepeatedValidationIsCheap checks that an apply does not compile its workloads again after another
// namespace has added a caller.
func TestRepeatedValidationIsCheap(t *testing.T) {
	allocs := func(overtaken bool) (n uint64) {
		synctest.Test(t, func(t *testing.T) {
			s, _ := newOvertakeServer(t)
			var before, after runtime.MemStats
			runtime.ReadMemStats(&before)
			h := holdApply(as(t.Context(), "eve"), s, 100, &ztv1.ApplyRequest{Files: files(wideYAML(150))})
			if overtaken {
				applyNow(t, s, &ztv1.ApplyRequest{Files: files(workloadYAML("bank", "new"))})
			}
			if h.resume(); !h.done || h.err != nil {
				t.Errorf("the held apply: done %v, error %v", h.done, h.err)
			}
			runtime.ReadMemStats(&after)
			n = after.Mallocs - before.Mallocs
		})
		return n
	}
	if alone, overtaken := allocs(false), allocs(true); overtaken > alone*3/2 {
		t.Errorf("%d allocations for an apply by itself, %d if it is overtaken", alone, overtaken)
	}
}

// TestOvertakenApply checks that an apply takes into account the changes that overtook it.
func TestOvertakenApply(t *testing.T) {
	const unchanged = "Workload other/a, Workload other/gone, Workload shop/web"
	const applied = "Grant other/g, Workload other/a, Workload shop/web"
	for name, c := range map[string]struct {
		more      string // documents that the held apply also contains
		meanwhile func(*testing.T, *Server, *fakeLog)
		code      codes.Code
		stored    string
		retired   bool // whether the name other/gone is tombstoned
	}{
		"a removed workload is blocked": {
			meanwhile: func(t *testing.T, s *Server, _ *fakeLog) { blockNow(t, s, blockOf("other", "b", "gone")) },
			stored:    "Assertion other/safe, Block other/b, " + applied, retired: true,
		},
		"an expired Block is renewed": {
			meanwhile: func(t *testing.T, s *Server, _ *fakeLog) { blockNow(t, s, blockOf("other", "expired", "a")) },
			stored:    "Assertion other/safe, Block other/expired, " + applied,
		},
		"a Block takes a name from the files": {
			more:      blockYAML("other", "b", "a"),
			meanwhile: func(t *testing.T, s *Server, _ *fakeLog) { blockNow(t, s, blockOf("other", "b", "gone")) },
			code:      codes.InvalidArgument, stored: "Block other/b, Block other/expired, " + unchanged,
		},
		"a Block is applied that the files would remove": {
			meanwhile: func(t *testing.T, s *Server, _ *fakeLog) {
				applyNow(t, s, &ztv1.ApplyRequest{Merge: true, Files: files(blockYAML("other", "b", "a"))})
			},
			code: codes.FailedPrecondition, stored: "Block other/b, Block other/expired, " + unchanged,
		},
		"a Block is applied that fails a test": {
			more: documentYAML("Assertion", "other", "works", "{tests: [{as: {workload: shop/web}, request: GET a /, want: allow}]}"),
			meanwhile: func(t *testing.T, s *Server, _ *fakeLog) {
				applyNow(t, s, &ztv1.ApplyRequest{Merge: true, Files: files(blockYAML("shop", "b", "web"))})
			},
			code: codes.InvalidArgument, stored: "Block other/expired, Block shop/b, " + unchanged,
		},
		"a workload that the files refer to is removed": {
			more: grantYAML("other", "from-shop", "shop/web", "a", "/"),
			meanwhile: func(t *testing.T, s *Server, _ *fakeLog) {
				applyNow(t, s, &ztv1.ApplyRequest{Empties: []string{"shop"}})
			},
			code: codes.InvalidArgument, stored: "Block other/expired, Workload other/a, Workload other/gone",
		},
		"the author is removed": {
			meanwhile: func(t *testing.T, _ *Server, l *fakeLog) {
				l.put(t, &logv1.Entry{Op: &logv1.Entry_DeleteAdmin{DeleteAdmin: &logv1.DeleteAdmin{Name: "eve"}}})
			},
			code: codes.PermissionDenied, stored: "Block other/expired, " + unchanged,
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s, l := newOvertakeServer(t)
				expired := blockOf("other", "expired", "a")
				expired.Block.Until = timestamppb.New(epoch.Add(time.Second))
				blockNow(t, s, expired)
				cfg := s.cfg
				cfg.Now, cfg.Metrics = func() time.Time { return epoch.Add(time.Minute) }, prometheus.NewRegistry()
				s = New(cfg)
				req := otherApply()
				req.Files[0].Content = append(req.Files[0].Content, c.more...)
				h := holdApply(as(t.Context(), "eve"), s, validating, req)
				c.meanwhile(t, s, l)
				if h.resume(); !h.done || (h.err == nil) != (c.code == codes.OK) || h.err != nil && code(t, h.err) != c.code {
					t.Errorf("done %v, error %v, want %v", h.done, h.err, c.code)
				}
				wantStored(t, s, c.stored)
				if _, retired := l.State().Retired("other/gone"); retired != c.retired {
					t.Errorf("other/gone is tombstoned: %v, want %v", retired, c.retired)
				}
			})
		})
	}
}

// TestApplyIsNotStarved checks that an apply completes although another change arrives at each of its checks.
func TestApplyIsNotStarved(t *testing.T) {
	t.Parallel()
	for name, change := range map[string]func(ctx context.Context, s *Server, name string) error{
		"ztctl block": func(ctx context.Context, s *Server, name string) error {
			_, err := s.Block(ctx, blockOf("other", name, "a"))
			return err
		},
		"Blocks in files": func(ctx context.Context, s *Server, name string) error {
			_, err := s.Apply(ctx, &ztv1.ApplyRequest{Merge: true, Files: files(blockYAML("shop", name, "web"))})
			return err
		},
		"small applies": func(ctx context.Context, s *Server, name string) error {
			_, err := s.Apply(ctx, &ztv1.ApplyRequest{Files: files(workloadYAML("shop", "web") + grantYAML("shop", "g", "web", "web", "/"+name))})
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s, _ := newOvertakeServer(t)
				var others sync.WaitGroup
				defer others.Wait()
				ctx, cancel := context.WithCancel(as(t.Context(), "eve"))
				defer cancel()
				watched := &watchedContext{Context: ctx, hook: func(check int64) {
					if check > 500 {
						cancel()
					}
					others.Go(func() {
						if err := change(as(t.Context(), "root"), s, fmt.Sprint("n", check)); err != nil {
							t.Error(err)
						}
					})
					time.Sleep(time.Second)
				}}
				req := otherApply()
				req.Bases = map[string]uint64{"other": 3}
				if _, err := s.Apply(watched, req); err != nil {
					t.Errorf("after %d checks: %v", watched.checks.Load(), err)
				}
			})
		})
	}
}

// TestNamespaceCannotUseAllSlots checks that an editor's queued applies and dry runs keep out neither Blocks nor
// the requests of another namespace.
func TestNamespaceCannotUseAllSlots(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, _ := newOvertakeServer(t)
		ctx, cancel := context.WithCancel(as(t.Context(), "eve"))
		var held []heldApply
		for i := range 256 + 8 {
			held = append(held, holdApply(ctx, s, validating, &ztv1.ApplyRequest{DryRun: i < 8, Files: files(workloadYAML("other", "a"))}))
		}
		if _, err := s.Apply(ctx, otherApply()); code(t, err) != codes.ResourceExhausted {
			t.Errorf("one apply too many: %v, want ResourceExhausted", err)
		}
		if _, err := s.Block(ctx, blockOf("other", "own", "a")); err != nil {
			t.Error(err)
		}
		applyNow(t, s, &ztv1.ApplyRequest{Merge: true, Files: files(blockYAML("other", "file", "a"))})
		for _, dryRun := range []bool{true, false} {
			applyNow(t, s, &ztv1.ApplyRequest{DryRun: dryRun, Merge: true, Files: files(workloadYAML("shop", "new"))})
		}
		cancel()
		for _, h := range held {
			h.resume()
		}
	})
}

// TestForwardedBlockPassesQueuedApplies checks that a Block reaches the leader on a connection that already
// carries many applies. A follower and the REST gateway each send the calls of all clients on one connection.
func TestForwardedBlockPassesQueuedApplies(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, l := newOvertakeServer(t)
		l.autoCommit = false
		pipe, server := bufconn.Listen(1<<20), s.Internal()
		go server.Serve(pipe)
		defer server.Stop()
		conn, err := grpc.NewClient("passthrough:///leader", grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return pipe.DialContext(ctx) }))
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		admin := ztv1.NewAdminServiceClient(conn)
		from := func(name string) context.Context {
			return metadata.NewOutgoingContext(t.Context(), callOf(as(t.Context(), name)).metadata())
		}
		for i := range 256 {
			go admin.Apply(from("eve"), &ztv1.ApplyRequest{Merge: true, Files: files(workloadYAML("other", fmt.Sprint("w", i)))})
		}
		synctest.Wait()
		go admin.Block(from("root"), blockOf("shop", "stop", "web"))
		synctest.Wait()
		l.commit(len(l.waiting()))
		if _, ok := l.State().Document(state.Key{Kind: spec.KindBlock, Namespace: "shop", Name: "stop"}); !ok {
			t.Error("the Block was not submitted")
		}
	})
}
