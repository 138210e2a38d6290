package trafficstats

import (
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/internal/wire/answers"
	"github.com/ztmesh/ztmesh/internal/wire/recentcalls"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// oneWayAfter is how long a port must go without answering a peer before its protocol is taken to be one-way.
const oneWayAfter = 24 * time.Hour

// owedFor is how long after the last failure Unanswered keeps omitting successes.
const owedFor = 2 * time.Minute

// A verdict tells what became of calls that a proxy has counted as successes.
type verdict struct {
	Key
	answered, reset bool
	serverFirst     bool
	byCaller        bool // another proxy has counted the calls
	count           uint64
}

// noteVerdict adds a counter of package answers to the flush.
func (r *reader) noteVerdict(name string, c *xds.Counted, n uint64) {
	v := verdict{Key: connected(c), byCaller: c.Side == xds.SideCaller || c.Side == xds.SideTunnel, count: n}
	switch {
	case c.Side == "", len(r.verdicts) >= MaxSamples:
		return
	case name == answers.StalledStat:
		if v.Key, _ = request(c); OutcomeOf(v.Sample()) != Success {
			return
		}
	case c.Side == xds.SideCaller, c.Details == "" && c.Sent == "": // the port counts requests, or the connection is idle
		return
	default:
		v.answered, v.reset = c.Details == answers.Answered, c.HasFlag("UR")
		v.serverFirst, v.byCaller = c.Sent != "", v.byCaller || c.Uncounted != ""
	}
	r.verdicts = append(r.verdicts, v)
}

// incomplete returns the key under which a caller's proxy reports TrafficSample.incomplete.
// The key is that of a failure, because a server omits the successes that an egress gateway counts.
func incomplete(k Key) Key {
	return Key{Outbound: true, Peer: k.Peer, Port: k.Port, TCP: k.TCP, Failed: true}
}

// Unanswered turns the calls that got no answer into failures. The zero value is ready to use, and Correct is safe for
// concurrent use.
type Unanswered struct {
	mu       sync.Mutex
	answered map[[2]string]time.Time // by peer and port
	// A connection may have been reported as a success before it fails. Counts cannot decrease, so a later success with
	// the same key is omitted instead. The totals are then exact again.
	owed     map[Key]uint64
	lastOwed time.Time
}

// Correct applies the verdicts in a flush to its samples. Each flush must be corrected once.
func (u *Unanswered) Correct(f *Flush, now time.Time) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.owed == nil || len(u.owed)+len(u.answered) > MaxSamples {
		u.answered, u.owed = map[[2]string]time.Time{}, map[Key]uint64{}
	}
	if now.Sub(u.lastOwed) > owedFor {
		clear(u.owed)
	}
	for _, v := range f.verdicts {
		if v.answered {
			u.answered[[2]string{v.Peer, v.Port}] = now
		}
	}
	var set Set
	for _, s := range f.Samples {
		if set.Add(s); s.ResponseBytes > 0 { // a pool may open no connection for days
			u.answered[[2]string{s.Peer, s.Port}] = now
		}
	}
	for _, v := range f.verdicts {
		switch oneWay := !v.serverFirst && now.Sub(u.answered[[2]string{v.Peer, v.Port}]) > oneWayAfter; {
		case v.answered, v.TCP && !v.reset && oneWay:
		case v.byCaller:
			Add(set.sample(incomplete(v.Key)), &ztv1.TrafficSample{Incomplete: v.count})
		default:
			u.owed[v.Key], u.lastOwed = sum(u.owed[v.Key], v.count), now
			v.Failed, v.Abandoned = true, !v.reset
			Add(set.sample(v.Key), &ztv1.TrafficSample{Count: v.count})
			if v.reset && !v.Outbound {
				f.addUndelivered(Undelivered{v.Peer, v.Port, recentcalls.Reset}, v.count)
			}
		}
	}
	f.Samples, f.verdicts = set.Samples(), nil
	for _, s := range f.Samples {
		k := KeyOf(s)
		paid := min(u.owed[k], s.Count)
		s.Count -= paid
		if u.owed[k] -= paid; u.owed[k] == 0 {
			delete(u.owed, k)
		}
	}
}
