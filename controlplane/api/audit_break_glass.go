package api

import (
	"context"
	"encoding/hex"
	"sync"
	"time"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

const (
	// breakGlassEvery is the minimum interval between the audit records that report the use of a long-lived
	// admin certificate. The interval is tracked separately for each combination of admin, key and source
	// address.
	breakGlassEvery = time.Hour
	// breakGlassWait is how long a call with a long-lived admin certificate waits for its audit record to be
	// committed. The call proceeds even if there is no leader to commit the record, because admins need
	// long-lived certificates most during an outage.
	breakGlassWait = 3 * time.Second
)

// breakGlass tracks which uses of long-lived admin certificates have been logged recently.
type breakGlass struct {
	mu       sync.Mutex           // guards recorded
	recorded map[string]time.Time // keyed by admin name, key and address
}

// due reports whether a use of a long-lived certificate needs a new audit record.
func (b *breakGlass) due(use string, now time.Time) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	at, known := b.recorded[use]
	return !known || now.Sub(at) >= breakGlassEvery
}

func (b *breakGlass) done(use string, now time.Time) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for other, at := range b.recorded {
		if now.Sub(at) >= breakGlassEvery {
			delete(b.recorded, other)
		}
	}
	b.recorded[use] = now
}

// recordBreakGlass writes an audit record if an admin uses a long-lived certificate while admin logins are
// enabled.
func (s *Server) recordBreakGlass(ctx context.Context) {
	c := callOf(ctx)
	if c.admin == nil || c.admin.GetExpires() != nil {
		return
	}
	v, err := s.cfg.Views.At(s.cfg.Log.State())
	if err != nil || len(v.Index.LoginProviders()) == 0 {
		return
	}
	use, now := c.principal.Name+" "+hex.EncodeToString(c.key)+" "+c.address, s.cfg.Now()
	if !s.breakGlass.due(use, now) {
		return
	}
	s.metrics.breakGlass.Inc()
	ctx, cancel := context.WithTimeout(ctx, breakGlassWait)
	defer cancel()
	if err := s.recordAccess(ctx, &logv1.Access{Kind: "BreakGlass", Name: c.principal.Name}); err != nil {
		s.cfg.Logger.Warn("use of a long-lived certificate not in the audit log; the next call tries again",
			"admin", c.principal.Name, "from", c.address, "method", c.method, "error", err)
		return
	}
	s.breakGlass.done(use, now)
}
