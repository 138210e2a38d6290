// Package apphealth tracks how the applications behind an instance's served ports respond. It derives that from the
// proxy's traffic counts and the kernel's accept queues, and probes an application only to explain failed calls.
package apphealth

import (
	"context"
	"fmt"
	"maps"
	"net"
	"net/http"
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/internal/net/protoprobe"
	"github.com/ztmesh/ztmesh/internal/wire/recentcalls"
	"github.com/ztmesh/ztmesh/internal/wire/trafficstats"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const (
	// maxHistories limits the memory of a Tracker. Further callers count only toward their port's total.
	maxHistories = 2000
	// flushDelay is how long a call may take to be counted.
	flushDelay = trafficstats.FlushInterval + time.Second
	// stalledAfter is how long an accept queue may fail to shrink.
	stalledAfter = 10 * time.Second
	// probeWait limits each of a probe's connections, of which there are at most three.
	probeWait = time.Second
	// askedProbeAge is how long a probe's result is reused when an operator asks.
	askedProbeAge = 10 * time.Second
	// externalPort is the port in the samples of calls to external services.
	externalPort = "external"
)

// Config connects a Tracker to the rest of the agent.
type Config struct {
	// Version returns a value that changes with the configuration of a port.
	Version func(port string) string
	// Dial connects to the application behind a port, without passing through Envoy.
	Dial func(ctx context.Context, port string) (net.Conn, error)
	Now  func() time.Time
}

// A Tracker is safe for concurrent use.
type Tracker struct {
	cfg Config

	mu        sync.Mutex
	histories map[key]recentcalls.History
	ports     map[string]*portState
}

// key selects calls in the same way as a recentcalls.Query.
type key struct{ port, peer string }

// portState is what has been observed since a port's configuration changed or its application stopped.
type portState struct {
	version string
	changed time.Time // when the configuration changed
	stopped time.Time // when the application was last found not listening

	queue       uint32
	queuedSince time.Time // since when the queue has not shrunk

	speaks []string
	probed time.Time
}

// New returns a Tracker that has seen no calls.
func New(cfg Config) *Tracker {
	return &Tracker{cfg: cfg, histories: map[key]recentcalls.History{}, ports: map[string]*portState{}}
}

// portLocked returns the state of a port. It first discards the observations that an older configuration has caused.
func (t *Tracker) portLocked(port string) *portState {
	version, p := t.cfg.Version(port), t.ports[port]
	if p == nil {
		p = &portState{version: version}
	} else if p.version != version {
		p = &portState{version: version, changed: t.cfg.Now(), stopped: p.stopped}
		t.forgetLocked(port)
	}
	t.ports[port] = p
	return p
}

func (t *Tracker) forgetLocked(port string) {
	maps.DeleteFunc(t.histories, func(k key, _ recentcalls.History) bool { return k.port == port })
}

// Record adds the calls in a flush.
func (t *Tracker) Record(f trafficstats.Flush) {
	tallies := talliesOf(f)
	t.mu.Lock()
	defer t.mu.Unlock()
	now := t.cfg.Now()
	if len(t.histories)+len(tallies) > maxHistories {
		maps.DeleteFunc(t.histories, func(_ key, h recentcalls.History) bool { return now.Sub(h[len(h)-1].At) > recentcalls.Window })
	}
	for _, s := range f.Samples {
		if p := t.ports[s.Port]; p != nil && !s.Outbound && s.ResponseBytes > 0 { // a busy application always has a queue
			p.queuedSince = now
		}
	}
	for k, tally := range tallies {
		// The failures of an application that was not listening say nothing about the one that has started since.
		if k.port != "" && now.Sub(t.portLocked(k.port).stopped) < flushDelay {
			delete(tally.causes, recentcalls.Refused)
			delete(tally.causes, recentcalls.Reset)
		}
		if i := tally.interval(now); (i.Succeeded > 0 || i.Cause != "") && (k.peer == "" || t.histories[k] != nil || len(t.histories) < maxHistories) {
			t.histories[k] = t.histories[k].With(i)
		}
	}
}

// A tally counts calls by their outcome.
type tally struct {
	succeeded uint64
	causes    map[string]uint64
	status    string
}

func talliesOf(f trafficstats.Flush) map[key]*tally {
	out := map[key]*tally{}
	add := func(k key, cause, status string, n uint64) {
		keys := []key{k}
		if k.port != "" && k.peer != "" {
			keys = append(keys, key{port: k.port})
		}
		for _, k := range keys {
			if out[k] == nil {
				out[k] = &tally{causes: map[string]uint64{}}
			}
			switch out[k].causes[cause] += n; cause {
			case "", recentcalls.BadRequest:
				out[k].succeeded += n
			case recentcalls.Error:
				out[k].status = status
			}
		}
	}
	for _, s := range f.Samples {
		cause, status, counts := classify(s)
		switch n := max(s.Count, min(s.ResponseBytes, 1)); { // a long connection counts whenever the application sends data
		case !counts || n == 0:
		case !s.Outbound && s.Port != "":
			add(key{s.Port, s.Peer}, cause, status, n)
		case s.Outbound && s.Port == externalPort:
			add(key{peer: s.Peer}, cause, status, n)
		}
	}
	for u, n := range f.Undelivered {
		add(key{u.Port, u.Peer}, u.Cause, "", n)
	}
	return out
}

// classify returns the cause of a sample's failure or "", and reports whether the sample says anything about the callee.
// On a TCP port, an application that accepts connections but responds wrongly looks healthy.
func classify(s *ztv1.TrafficSample) (cause, status string, counts bool) {
	const grpcCanceled, grpcDeadlineExceeded = 1, 4
	switch outcome := trafficstats.OutcomeOf(s); {
	case outcome == trafficstats.Denied:
		return "", "", false
	case outcome != trafficstats.ServerError && s.Status == http.StatusBadRequest:
		return recentcalls.BadRequest, "", true
	case outcome != trafficstats.ServerError: // a request that its caller canceled at once has no result
		return "", "", s.Tcp || s.Status != 0 && s.GetGrpcStatus() != grpcCanceled
	case s.Abandoned, s.GetGrpcStatus() == grpcDeadlineExceeded, s.Failed && !s.Tcp && (s.Status == 0 || s.Status == http.StatusGatewayTimeout):
		return recentcalls.Timeout, "", true
	case s.Failed: // Flush.Undelivered has the inbound calls that got no response
		return recentcalls.Reset, "", s.Outbound || s.Status == http.StatusOK && s.GrpcStatus == nil
	case s.GetGrpcStatus() != 0 && s.Status == http.StatusOK:
		return recentcalls.Error, fmt.Sprintf("gRPC status %d", s.GetGrpcStatus()), true
	}
	return recentcalls.Error, fmt.Sprintf("status %d", s.Status), true
}

func (t *tally) interval(at time.Time) recentcalls.Interval {
	// The samples count a silent connection as an ordinary one.
	i := recentcalls.Interval{At: at, Succeeded: t.succeeded - min(t.succeeded, t.causes[recentcalls.Silent]), Status: t.status}
	var most uint64
	for _, cause := range []string{recentcalls.Overflow, recentcalls.Timeout, recentcalls.Reset, recentcalls.Refused, recentcalls.Error} {
		if i.Failed += t.causes[cause]; t.causes[cause] > most {
			i.Cause, most = cause, t.causes[cause]
		}
	}
	switch {
	case i.Failed > 0, t.causes[""] > t.causes[recentcalls.Silent]:
	case t.causes[recentcalls.BadRequest] > 0:
		i.Cause = recentcalls.BadRequest
	case t.causes[recentcalls.Silent] > 0:
		i.Cause = recentcalls.Silent
	}
	return i
}

// Observe records whether the application behind a port has stopped, and how many connections it has not accepted.
func (t *Tracker) Observe(port string, stopped bool, queue uint32) {
	t.mu.Lock()
	defer t.mu.Unlock()
	p, now := t.portLocked(port), t.cfg.Now()
	if stopped {
		*p = portState{version: p.version, stopped: now}
		t.forgetLocked(port)
	}
	if queue < p.queue || p.queue == 0 {
		p.queuedSince = now
	}
	p.queue = queue
}

// Calls returns the recent calls of one caller to a port, or those of the proxy to an external service.
func (t *Tracker) Calls(q recentcalls.Query) *ztv1.RecentCalls {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.histories[key{q.Port, q.Peer}].Summary(t.cfg.Now())
}

// Report describes the application behind the query's port, and probes it if its calls suggest a wrong protocol. If an
// operator has asked, it probes more readily.
func (t *Tracker) Report(ctx context.Context, q recentcalls.Query, notReady, asked bool) *ztv1.ApplicationReport {
	maxAge := recentcalls.Window
	if asked {
		maxAge = askedProbeAge
	}
	prober := protoprobe.Prober{Wait: probeWait, Dial: func(ctx context.Context) (net.Conn, error) { return t.cfg.Dial(ctx, q.Port) }}
	if t.Calls(q).Cause == recentcalls.Refused && accepts(ctx, prober) {
		t.mu.Lock()
		t.forgetLocked(q.Port)
		t.mu.Unlock()
	}
	t.mu.Lock()
	p, now := t.portLocked(q.Port), t.cfg.Now()
	seen := *p
	t.mu.Unlock()
	out := &ztv1.ApplicationReport{Port: q.Port, Calls: t.Calls(q), NotReady: notReady}
	if now.Sub(seen.queuedSince) >= stalledAfter {
		out.Unaccepted = seen.queue
	}
	cause := out.Calls.Cause
	unproven := out.Calls.Last == nil || out.Calls.Last.AsTime().Sub(seen.changed) < flushDelay
	greeting := cause == recentcalls.Silent || q.Greeting && unproven
	switch suspect := asked && notReady || cause == recentcalls.BadRequest || cause == recentcalls.Reset && out.Calls.State == recentcalls.Failing; {
	case !greeting && !suspect, seen.queue > 0:
		return out
	case now.Sub(seen.probed) < maxAge:
		out.Speaks = seen.speaks
		return out
	case cause == recentcalls.BadRequest:
		if prober.SpeaksTLS(ctx) {
			out.Speaks = []string{protoprobe.TLS}
		}
	case !greeting:
		out.Speaks = prober.Protocols(ctx)
	default:
		if protocol := prober.Greeting(ctx); protocol != "" {
			out.Speaks = []string{protocol}
		}
	}
	if ctx.Err() != nil { // the probe is incomplete
		out.Speaks = nil
		return out
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	p.speaks, p.probed = out.Speaks, now
	return out
}

func accepts(ctx context.Context, p protoprobe.Prober) bool {
	ctx, cancel := context.WithTimeout(ctx, p.Wait)
	defer cancel()
	conn, err := p.Dial(ctx)
	if err == nil {
		_ = conn.Close() // nothing was written, so the error is irrelevant
	}
	return err == nil
}

// Condition returns a text that changes whenever a server should receive a new report, or "" if the report shows
// nothing unusual.
func Condition(r *ztv1.ApplicationReport) string {
	if !recentcalls.IsProblem(r.Calls) && len(r.Speaks) == 0 && !r.NotReady && r.Unaccepted == 0 {
		return ""
	}
	return fmt.Sprint(r.Port, r.Calls.State, r.Calls.Cause, r.Speaks, r.NotReady, r.Unaccepted > 0)
}
