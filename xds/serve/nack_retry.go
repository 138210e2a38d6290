package serve

import (
	"time"

	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/xds"
)

// Retry configures when a resource that a proxy has rejected is resent. Resending helps if the cause of the
// rejection is temporary. For example, another process may still be using a listener's port. The newest
// version of the resource is sent in a separate response and does not delay other resources. Fields left at
// zero use their defaults.
//
// Extensions and secrets are never resent, because Envoy would ACK the same bytes without validating them
// again (see canResend). The server does not work around this by varying the bytes on each attempt, because
// proxies could then not share one copy of the resource.
type Retry struct {
	// InitialDelay is the delay after the first rejection of a version. The default is 1 s. The delay doubles
	// after each further rejection.
	InitialDelay time.Duration
	// MaxDelay is the maximum delay before a rejected resource is resent. The default is 60 s.
	MaxDelay time.Duration
}

func (r Retry) withDefaults() Retry {
	if r.InitialDelay == 0 {
		r.InitialDelay = time.Second
	}
	if r.MaxDelay == 0 {
		r.MaxDelay = time.Minute
	}
	return r
}

// The delay method returns how long to wait before resending a version that has been rejected the given
// number of times. Random jitter shortens the delay by up to 25%, so that a version that many proxies
// rejected is not resent to all of them at once.
func (r Retry) delay(times int) time.Duration {
	return wait.Backoff{First: r.InitialDelay, Max: r.MaxDelay, Jitter: 0.25}.Delay(times)
}

// canResend reports whether Envoy validates a rejected resource of this type again when the resource is
// resent. The result is false for extensions and secrets. Envoy 1.40.0 stores the hash of these resources
// before applying them, so it would ACK a repeat of a rejected version. Resending them would not help anyway,
// because their validity does not depend on the state of the host.
func canResend(typeURL string) bool {
	return typeURL != xds.ExtensionType && typeURL != xds.SecretType
}

// The rejection type records that the client's most recent reply for a resource was a NACK, and when to
// resend the resource.
type rejection struct {
	Nack
	count int       // how many times the client has rejected this version on this stream
	due   time.Time // when to resend the resource; zero if a resend is in progress or not allowed
}

// recordNack records that the client rejected a version of the resource tracked by e. If the resource's type
// can be resent, recordNack schedules the next attempt. It reports whether the client rejected this version
// for the first time.
func (s *stream) recordNack(e *entry, n Nack) (first bool) {
	count := 1
	if e.nack != nil && e.nack.Version == n.Version {
		count, n.When = e.nack.count+1, e.nack.When
	}
	e.isolate, e.resend = false, false
	e.nack = &rejection{Nack: n, count: count}
	if canResend(n.TypeURL) {
		e.nack.due = time.Now().Add(s.fleet.cfg.Retry.delay(count))
		s.scheduleRetry(e.nack.due)
	}
	return count == 1
}

// scheduleRetry ensures that retryDue runs no later than the given time. mu must be held.
func (s *stream) scheduleRetry(at time.Time) {
	if !s.retryAt.IsZero() && !at.Before(s.retryAt) {
		return
	}
	s.retryAt = at
	if s.retryTimer == nil {
		s.retryTimer = time.AfterFunc(time.Until(at), func() { s.retryDue(time.Now()) })
	} else {
		s.retryTimer.Reset(time.Until(at))
	}
}

// retryDue resends every rejected resource whose retry delay has elapsed. It skips a resource if a newer
// version was sent after the rejection.
func (s *stream) retryDue(now time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ctx.Err() != nil {
		return
	}
	s.retryAt = time.Time{}
	var next time.Time
	for _, w := range s.watches {
		if w == nil {
			continue
		}
		due := 0
		for _, e := range w.entries.overrides { // entries with a NACK are always in overrides
			switch {
			case e == nil || e.nack == nil || e.nack.due.IsZero() || e.nack.Version != e.sent:
			case !e.nack.due.After(now):
				e.resend, e.isolate, e.nack.due = true, true, time.Time{}
				due++
			case next.IsZero() || e.nack.due.Before(next):
				next = e.nack.due
			}
		}
		if due > 0 {
			s.fleet.metrics.retries.WithLabelValues(typeLabel(w.typeURL)).Add(float64(due))
			w.sentGeneration = 0
			s.wakeHeldBack(w.typeURL)
		}
	}
	if !next.IsZero() {
		s.scheduleRetry(next)
	}
}

// stopRetries stops the retry timer. It is called when the stream ends.
func (s *stream) stopRetries() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.retryTimer != nil {
		s.retryTimer.Stop()
	}
}
