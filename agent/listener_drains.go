package agent

import (
	"context"
	"sync"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/ztmesh/ztmesh/agent/internal/envoyproc"
	"github.com/ztmesh/ztmesh/internal/wire/listenerdrain"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// drainReading is the agent's latest reading of Envoy's draining listeners.
type drainReading struct {
	mu      sync.Mutex // guards the fields below
	counter envoyproc.DrainCounter
	report  *ztv1.ListenerDrains
	at      time.Time
	changed <-chan struct{} // closed once Envoy has accepted a configuration since the reading
}

// listenerDrains returns the report of Envoy's draining listeners, or nil if Envoy has never responded. A reading searches all of
// Envoy's statistics, so it is repeated only if the count may have crossed the limit for a warning.
func (a *Agent) listenerDrains(ctx context.Context) *ztv1.ListenerDrains {
	d := &a.drains
	d.mu.Lock()
	defer d.mu.Unlock()
	due := d.report == nil || d.report.Listeners > 0
	select {
	case <-d.changed:
		due = true
	default:
	}
	if a.cfg.Proxyless || !due || d.report != nil && a.now().Sub(d.at) < readinessInterval {
		return d.report
	}
	changed := a.relay.Changed()
	drainTime, listeners, err := d.counter.Read(ctx, a.envoy, a.now())
	if err != nil { // the status shows a proxy that does not respond in other ways
		return d.report
	}
	d.report, d.at, d.changed = &ztv1.ListenerDrains{DrainTime: durationpb.New(drainTime)}, a.now(), changed
	if listeners >= listenerdrain.Many {
		d.report.Listeners = uint32(listeners)
	}
	return d.report
}
