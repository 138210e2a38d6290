package mesh

import (
	"context"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// A hold stops the servers' updates. A server reads its clock at the start of each update, so the clock can block it.
type hold struct {
	held     atomic.Int32 // the number of blocked servers
	released chan struct{}
}

// HoldUpdates calls a function that changes the replicated state, and returns when every server has begun to update its
// proxies. Those updates make no progress until the test calls the result, as if they took very long to compile.
func (m *Mesh) HoldUpdates(change func()) (release func()) {
	m.t.Helper()
	h := &hold{released: make(chan struct{})}
	m.hold.Store(h)
	release = sync.OnceFunc(func() {
		m.hold.Store(nil)
		close(h.released)
	})
	m.t.Cleanup(release)
	change()
	m.Until("every server has begun an update", func() bool { return int(h.held.Load()) == len(m.running()) })
	return release
}

// withHold returns a server's clock for HoldUpdates.
func (m *Mesh) withHold(now func() time.Time) func() time.Time {
	return func() time.Time {
		t := now()
		if h := m.hold.Load(); h != nil && calledBy("reconcile.(*Reconciler).evaluate") {
			h.held.Add(1)
			<-h.released
		}
		return t
	}
}

func calledBy(function string) bool {
	var stack [16]uintptr
	frames := runtime.CallersFrames(stack[:runtime.Callers(0, stack[:])])
	for more := true; more; {
		var frame runtime.Frame
		if frame, more = frames.Next(); strings.HasSuffix(frame.Function, function) {
			return true
		}
	}
	return false
}

// WaitDenying waits until every server reports that all callees enforce the Blocks of a revision. It returns the last receipt.
func (m *Mesh) WaitDenying(revision uint64) (receipt *ztv1.WatchReceiptResponse) {
	m.t.Helper()
	ctx, cancel := context.WithTimeout(m.context(), Patience)
	defer cancel()
	for _, s := range m.running() {
		watch, err := s.Admin().WatchReceipt(ctx, &ztv1.WatchReceiptRequest{Revision: revision})
		m.check(err)
		for receipt = nil; receipt.GetBlocks() == nil || receipt.Blocks.Denying < receipt.Blocks.Callees; {
			next, err := watch.Recv()
			if err != nil {
				m.t.Fatalf("waiting for the Blocks of revision %d at %s: %v; the last receipt was %v", revision, s, err, receipt)
			}
			receipt = next
		}
	}
	return receipt
}
