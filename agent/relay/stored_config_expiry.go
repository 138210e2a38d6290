package relay

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/internal/util/wait"
)

// confirmation records when a server last confirmed that the stored configuration was current.
type confirmation struct {
	Instance  string    `json:"instance"`
	Confirmed time.Time `json:"confirmed"` // zero if never confirmed
	Lifetime  int64     `json:"lifetime"`  // lifetime of the workload certificate at that time, in seconds
	Written   time.Time `json:"written"`
}

// The confirm method records that Envoy's configuration is up to date with the server. It does nothing if the
// last confirmation is more recent than the given interval.
func (s *store) confirm(interval time.Duration) error {
	s.writing.Lock()
	defer s.writing.Unlock()
	now := s.now()
	if since := now.Sub(s.confirmation.Confirmed); since >= 0 && since < interval {
		return nil
	}
	return s.setConfirmation(confirmation{s.confirmation.Instance, now, int64(s.lifetime() / time.Second), now})
}

// setConfirmation writes a confirmation. It rewrites the whole file if the file has many obsolete records or
// an earlier write failed. The caller must hold s.writing.
func (s *store) setConfirmation(c confirmation) error {
	if s.closed {
		return fs.ErrClosed
	}
	s.mu.Lock()
	s.confirmation = c
	s.mu.Unlock()
	used := int64(0)
	for _, byName := range s.types {
		for _, e := range byName {
			used += int64(proto.Size(e.Resource))
		}
	}
	if s.file == nil || s.file.size > 2*used+maxGarbage {
		old := s.file
		if s.rewrite(); s.file == nil || s.file != old {
			return nil
		}
		// The disk has no room for a compacted copy, but it may have room for one more record.
	}
	body, err := json.Marshal(c)
	if err != nil {
		return err
	}
	return s.append(confirmationRecord, body)
}

// The interval method returns how often the store records that its configuration is still current. The
// configuration expires one certificate lifetime after the last such record, so the interval is at most a
// quarter of that lifetime.
func (s *store) interval() time.Duration { return min(confirmInterval, s.lifetime()/4) }

// watchClock saves the current time to disk while no server is reachable. The checkUsable method rejects the
// stored configuration if the clock is more than clockTolerance behind the saved time. Setting the clock back
// therefore cannot postpone the configuration's expiration.
func (s *store) watchClock() error {
	s.writing.Lock()
	defer s.writing.Unlock()
	c := s.confirmation
	if now := s.now(); now.After(c.Written) {
		c.Written = now
		return s.setConfirmation(c)
	}
	return nil
}

// checkUsable returns an error if the stored configuration must not be used.
func (s *store) checkUsable() error {
	s.mu.RLock()
	c := s.confirmation
	s.mu.RUnlock()
	now, lifetime := s.now(), time.Duration(c.Lifetime)*time.Second
	text := func(t time.Time) string { return t.UTC().Format(time.RFC3339) }
	switch {
	case c.Confirmed.IsZero():
		return errors.New("no server has sent a complete configuration yet")
	case now.Before(c.Written.Add(-clockTolerance)):
		return fmt.Errorf("the configuration was stored at %s, but this host's clock shows an earlier time; correct the clock", text(c.Written))
	case now.Sub(c.Confirmed) > lifetime:
		return fmt.Errorf("the stored configuration has expired: a server last confirmed it at %s, "+
			"more than %s ago (the lifetime of the workload certificate)",
			text(c.Confirmed), lifetime)
	}
	return nil
}

// usableUntil returns the time at which the stored configuration expires unless a server confirms it again.
// It returns the zero time if no usable configuration is on disk.
func (s *store) usableUntil() time.Time {
	s.writing.Lock()
	defer s.writing.Unlock()
	until := s.stored.Confirmed.Add(time.Duration(s.stored.Lifetime) * time.Second)
	if s.file == nil || s.checkUsable() != nil || until.Before(s.now()) {
		return time.Time{}
	}
	return until
}

const (
	// confirmInterval is the maximum period at which the relay records that the stored configuration is still
	// current. The relay writes these records only while Envoy is connected to a server.
	confirmInterval = time.Minute
	// clockTolerance is how far this host's clock may move backward before the stored configuration is
	// rejected. Small corrections are normal.
	clockTolerance = time.Minute
)

// StoredUntil returns the deadline for starting Envoy from the stored configuration. It returns the zero time
// if there is no usable stored configuration.
func (r *Relay) StoredUntil() time.Time { return r.store.usableUntil() }

// keepConfirming periodically records that the stored configuration is current, as long as Envoy is connected
// to a server. After Envoy opens a new ADS stream, keepConfirming waits at least one full period before it
// records anything, because a busy server may be slow to send pending updates.
func (r *Relay) keepConfirming(ctx context.Context) error {
	for last := (*stream)(nil); ; {
		interval := r.store.interval()
		if wait.Sleep(ctx, interval) != nil {
			return nil
		}
		s, complete, settled := r.liveStream()
		var err error
		switch {
		case s == nil:
			err = r.store.watchClock()
		case s != last || !complete:
		case settled:
			err = errors.Join(r.store.clean(s.id), r.store.confirm(interval/2))
		default:
			err = r.store.confirm(interval / 2)
		}
		if err != nil {
			r.cfg.Logger.Error("the configuration of the Envoy is not stored; check the disk", "error", err)
		}
		last = s
	}
}
