package catchup

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// fakeCluster is a leader and the state of one follower. The tests use a fake clock.
type fakeCluster struct {
	grpc.ClientConnInterface
	committed, applied atomic.Uint64
	queries            atomic.Int64

	leads    bool          // the follower is the leader itself
	noLeader bool          // the follower knows no leader
	deposed  bool          // the server that responds is not the leader anymore
	stuck    bool          // the follower receives no entries
	latency  time.Duration // of the leader's responses
}

func (c *fakeCluster) follower() *Follower {
	return New(Config{
		IsLeader: func() bool { return c.leads }, Applied: c.applied.Load,
		Barrier: func(context.Context) error {
			if c.deposed {
				return apierr.ErrNoLeader
			}
			return nil
		},
		LeaderConn: func() (grpc.ClientConnInterface, error) {
			if c.noLeader {
				return nil, apierr.ErrNoLeader
			}
			return c, nil
		},
	})
}

// Invoke responds to GetReport. The reported entries reach the follower shortly after the response.
func (c *fakeCluster) Invoke(ctx context.Context, _ string, _, reply any, _ ...grpc.CallOption) error {
	c.queries.Add(1)
	if md, _ := metadata.FromOutgoingContext(ctx); !WantsBarrier(metadata.NewIncomingContext(ctx, md)) {
		return errors.New("the query does not ask for a barrier")
	}
	report := reply.(*ztv1.GetReportResponse)
	report.Server, report.Leader, report.AppliedIndex = "a", "a", c.committed.Load()
	if c.deposed {
		report.Leader = "b"
	}
	select {
	case <-time.After(c.latency):
	case <-ctx.Done():
		return ctx.Err()
	}
	if !c.stuck && report.AppliedIndex > c.applied.Load() {
		time.AfterFunc(20*time.Millisecond, func() { c.applied.Store(report.AppliedIndex) })
	}
	return nil
}

func never() bool { return false }

// TestOnlyRejectionsWait checks that neither an accepted caller nor a caller of the leader causes a query.
func TestOnlyRejectionsWait(t *testing.T) {
	for _, leads := range []bool{false, true} {
		c := &fakeCluster{leads: leads}
		if err := c.follower().Check(t.Context(), func() bool { return !leads }); err != nil || c.queries.Load() != 0 {
			t.Errorf("leads=%t: got %v after %d queries, want no error and no query", leads, err, c.queries.Load())
		}
	}
}

// TestCallersShareTheNextCatchUp checks that callers do not rely on a query that began before they arrived,
// and that one further query serves all of them, although their contexts differ.
func TestCallersShareTheNextCatchUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := &fakeCluster{latency: time.Second}
		f := c.follower()
		var wg sync.WaitGroup
		ctx, cancel := context.WithCancel(t.Context())
		wg.Go(func() { f.Check(ctx, never) })
		synctest.Wait() // the leader has read its index
		cancel()
		c.committed.Store(1)
		for range 100 {
			wg.Go(func() {
				var known bool
				err := f.Check(t.Context(), func() bool { known = c.applied.Load() == 1; return known })
				if err != nil || !known {
					t.Errorf("got the error %v and accepted=%t, want the caller to be accepted", err, known)
				}
			})
		}
		wg.Wait()
		if got := c.queries.Load(); got != 2 {
			t.Errorf("the leader received %d queries, want 2", got)
		}
	})
}

// TestFloodCostsFewQueries checks the rate of queries while callers with invalid credentials retry without a pause.
func TestFloodCostsFewQueries(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := &fakeCluster{latency: time.Millisecond}
		f, started := c.follower(), time.Now()
		var wg sync.WaitGroup
		for range 20 {
			wg.Go(func() {
				for time.Since(started) < 5*time.Second {
					if err := f.Check(t.Context(), never); err != nil {
						t.Errorf("got %v, want a final rejection", err)
						return
					}
				}
			})
		}
		wg.Wait()
		if got, limit := c.queries.Load(), int64(10+20*time.Since(started).Seconds()); got > limit {
			t.Errorf("the leader received %d queries, want at most %d", got, limit)
		}
	})
}

// TestWaitIsBounded checks that callers get ErrBehind in time if the follower cannot catch up.
func TestWaitIsBounded(t *testing.T) {
	for name, tt := range map[string]struct {
		cluster *fakeCluster
		limit   time.Duration
	}{
		"no leader":        {&fakeCluster{noLeader: true}, 0},
		"a deposed leader": {&fakeCluster{deposed: true}, 0},
		"deposed itself":   {&fakeCluster{leads: true, deposed: true}, 0},
		"a silent leader":  {&fakeCluster{latency: time.Hour}, 6 * time.Second},
		"no replication":   {&fakeCluster{stuck: true}, 6 * time.Second},
	} {
		synctest.Test(t, func(t *testing.T) {
			tt.cluster.committed.Store(1)
			f, started := tt.cluster.follower(), time.Now()
			var wg sync.WaitGroup
			for range 5 {
				wg.Go(func() {
					if err := f.Check(t.Context(), never); !errors.Is(err, ErrBehind) || time.Since(started) > tt.limit {
						t.Errorf("%s: got %v after %v, want ErrBehind within %v", name, err, time.Since(started), tt.limit)
					}
				})
				synctest.Wait()
			}
			wg.Wait()
		})
	}
}
