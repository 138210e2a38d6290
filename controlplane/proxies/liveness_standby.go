package proxies

import (
	"cmp"
	"context"
	"encoding/json"
	"log/slog"
	"maps"
	"os"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"github.com/ztmesh/ztmesh/controlplane/datadir"
	"github.com/ztmesh/ztmesh/controlplane/internal/standby"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store"
	"github.com/ztmesh/ztmesh/store/state"
)

// watchRevisions keeps t.acked up to date until the returned function is called. A proxy's status ends with its connection, and
// the leader that later puts the instance on standby may be another server, or may have restarted. Every server therefore
// remembers the revisions, also on disk. A missing or old entry is safe, because the instance then counts as further behind.
func (t *Tracker) watchRevisions(ctx context.Context, every time.Duration, s *store.Store, log *slog.Logger) (stop func()) {
	if t.cfg.Views == nil {
		return func() {}
	}
	var saved map[string]uint64
	if b, err := os.ReadFile(t.cfg.AckedFile); err != nil || json.Unmarshal(b, &saved) != nil {
		saved = nil
	}
	t.acked.Store(new(saved))
	ctx, cancel := context.WithCancel(ctx)
	var done sync.WaitGroup
	done.Go(func() {
		warning := rate.Sometimes{Interval: time.Hour}
		for wait.Sleep(ctx, every) == nil {
			acked := t.ackedRevisions(s.State())
			if t.acked.Store(&acked); maps.Equal(acked, saved) {
				continue
			}
			if err := datadir.WriteJSON(t.cfg.AckedFile, acked); err != nil {
				warning.Do(func() { log.Warn("cannot save the proxies' revisions; the server will try again", "error", err) })
			} else {
				saved = acked
			}
		}
	})
	return func() {
		cancel()
		done.Wait()
	}
}

// ackedRevisions returns the newest revision that each instance is known to have ACKed. It omits pods.
func (t *Tracker) ackedRevisions(st *state.State) map[string]uint64 {
	before := *t.acked.Load()
	acked := make(map[string]uint64, len(before))
	for id, revision := range before {
		if revision >= st.Revision() { // after a restart, the state may not have the instance yet
			acked[id] = revision
		}
	}
	for i := range st.Instances() {
		revision := before[i.Id]
		if i.Pod == nil && revision < st.Revision() {
			h, served := t.Status(i.Id)
			if revision = max(revision, h.GetAcked().GetRevision()); h.GetAcked().GetCurrent() {
				revision = max(revision, served)
			}
		}
		if revision > 0 {
			acked[i.Id] = revision
		}
	}
	return acked
}

// beginStandby returns the standby records for the instances that are being withdrawn. There are none until all servers can
// read them.
func (c *livenessCheck) beginStandby(ids []string) (out []*logv1.InstanceStandby) {
	if len(ids) == 0 || c.cfg.Views == nil || c.store.Readable(state.Standby) != nil {
		return nil
	}
	st := c.store.State()
	v, err := c.cfg.Views.At(st)
	if err != nil {
		return nil // the reconciler reports it
	}
	for _, id := range ids {
		i, enrolled := st.Instance(id)
		if !enrolled {
			continue
		}
		revision := cmp.Or((*c.acked.Load())[id], standby.RevisionAtEnrollment(st, i))
		if record := standby.Begin(v.Index, i, cmp.Or(c.seen[id], c.elected), revision); record != nil {
			out = append(out, record)
		}
	}
	return out
}

// reviewStandby ends and resumes the standby of instances, after each revision and periodically, until ctx is canceled. It is
// separate from the liveness checks, which must not wait for a comparison of policies.
func (t *Tracker) reviewStandby(ctx context.Context, every time.Duration, s *store.Store, log *slog.Logger) {
	if t.cfg.Views == nil {
		return
	}
	reviewer := standby.Reviewer{Views: t.cfg.Views}
	tick := time.NewTicker(every)
	defer tick.Stop()
	for {
		revised := t.served.Next()
		changes, err := reviewer.Review(s.State(), t.cfg.Now(), ctx.Err)
		if err == nil && changes != nil {
			err = proposeEndpoints(ctx, s, &logv1.Endpoints{Standby: changes})
		}
		if err == nil {
			for _, c := range changes {
				log.Info("standby changed", "instance", c.Instance, "ended", c.Standby.Ended)
			}
		} else if ctx.Err() == nil {
			log.Warn("cannot review the standby instances; the server will try again", "error", err)
		}
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		case <-revised:
		}
	}
}
