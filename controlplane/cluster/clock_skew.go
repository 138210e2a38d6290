package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
)

// maxSkew is the maximum difference between a server's clock and the median of the voters' clocks. A server
// with a larger skew does not act as leader or sign certificates.
const maxSkew = time.Minute

// ErrClock is returned for signing requests and Raft proposals while this server's clock is skewed. It wraps
// apierr.ErrClock.
var ErrClock = fmt.Errorf("%w: the clock differs from the median of the servers' clocks by more than %v; synchronize it with NTP", apierr.ErrClock, maxSkew)

// isSkewed reports whether this server's clock differs from the median of the voters' clocks by more than
// maxSkew. The "known" result is false unless a majority of the voters responded. isSkewed is a pure
// function.
//
// The "ahead" parameter holds the clock offset of each responding voter, relative to the local clock. If this
// server is a voter, the offsets include its own offset of 0. With an even number of offsets, any value
// between the two middle offsets counts as the median, because either of those two clocks could be right.
func isSkewed(ahead []time.Duration, voters int) (skewed, known bool) {
	n := len(ahead)
	if n == 0 || 2*n <= voters {
		return false, false
	}
	sorted := slices.Sorted(slices.Values(ahead))
	return sorted[(n-1)/2] > maxSkew || sorted[n/2] < -maxSkew, true
}

// Clock records whether this server's clock is skewed, and by how much.
type Clock struct {
	off  atomic.Bool
	skew atomic.Int64 // offset of the voters' median clock from this clock in nanoseconds, for the metric
}

// Metric returns the collector for zt_controlplane_clock_skew_seconds.
func (c *Clock) Metric() prometheus.Collector {
	return prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "zt_controlplane_clock_skew_seconds",
		Help: "Last measured offset of this server's clock from the median of the voters' clocks, in " +
			"seconds. A positive value means that this server is behind. If the offset exceeds 60 seconds " +
			"in either direction, the server does not act as leader or sign certificates.",
	}, func() float64 { return time.Duration(c.skew.Load()).Seconds() })
}

// Check returns ErrClock while the clock is skewed.
func (c *Clock) Check() error {
	if c.off.Load() {
		return ErrClock
	}
	return nil
}

// WatchClock compares this server's clock with the voters' clocks until ctx is canceled. If this server is
// the leader and its clock is skewed, WatchClock transfers leadership. If fewer than a majority of the voters
// respond, the result of the previous comparison stays in effect.
func (c *Cluster) WatchClock(ctx context.Context, own *Clock) error {
	tick := time.NewTicker(c.cfg.Check)
	defer tick.Stop()
	for {
		ahead, voters := c.voterClocks()
		if off, known := isSkewed(ahead, voters); known {
			sorted := slices.Sorted(slices.Values(ahead))
			own.skew.Store(int64((sorted[(len(sorted)-1)/2] + sorted[len(sorted)/2]) / 2))
			if wasOff := own.off.Swap(off); off && !wasOff {
				c.cfg.Logger.Error("clock is off: this server neither leads nor signs", "behind", time.Duration(own.skew.Load()))
			} else if wasOff && !off {
				c.cfg.Logger.Info("clock is right again")
			}
		}
		if own.off.Load() && c.cfg.Store.IsLeader() {
			if err := c.transferToGoodClock(ctx); err != nil && !errors.Is(err, context.Canceled) {
				c.cfg.Logger.Error("leadership was not handed over", "error", err)
			}
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-tick.C:
		}
	}
}

// voterClocks returns the clock offset of each responding voter, relative to the local clock, and the total
// number of voters. If this server is a voter, the result includes an offset of 0 for this server.
func (c *Cluster) voterClocks() (ahead []time.Duration, voters int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, m := range c.cfg.Store.Members() {
		if !m.Voter {
			continue
		}
		voters++
		if m.ID == c.cfg.Self {
			ahead = append(ahead, 0)
		} else if r := c.recentReport(c.peers[m.ID]); r != nil {
			ahead = append(ahead, r.clockAhead)
		}
	}
	return ahead, voters
}

// clockDiffers reports whether another server's clock differs from this server's clock by more than maxSkew.
func (c *Cluster) clockDiffers(id string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	r := c.recentReport(c.peers[id])
	return r != nil && r.clockAhead.Abs() > maxSkew
}

// transferToGoodClock transfers leadership to the voter whose clock is closest to the median.
func (c *Cluster) transferToGoodClock(ctx context.Context) error {
	err := errors.New("no other voter is available to take over leadership")
	ahead, _ := c.voterClocks()
	if len(ahead) == 0 {
		return err
	}
	median := slices.Sorted(slices.Values(ahead))[len(ahead)/2]
	type candidate struct {
		id   string
		skew time.Duration
	}
	var candidates []candidate
	c.mu.Lock()
	for _, m := range c.cfg.Store.Members() {
		if r := c.recentReport(c.peers[m.ID]); m.Voter && r != nil {
			candidates = append(candidates, candidate{m.ID, (r.clockAhead - median).Abs()})
		}
	}
	c.mu.Unlock()
	slices.SortFunc(candidates, func(a, b candidate) int { return cmp.Compare(a.skew, b.skew) })
	for _, to := range candidates {
		if to.skew > maxSkew {
			break
		}
		if err = c.cfg.Store.TransferLeadershipTo(ctx, to.id); err == nil {
			return nil
		}
	}
	return err
}
