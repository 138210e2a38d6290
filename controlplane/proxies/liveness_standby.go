package proxies

import (
	"cmp"
	"context"
	"log/slog"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/internal/standby"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store"
	"github.com/ztmesh/ztmesh/store/state"
)

// noteRevisions records the revisions that the connected instances have ACKed, because a proxy's status ends with its connection.
func (c *livenessCheck) noteRevisions(newest uint64, instances []*logv1.Instance, connected map[string]bool) {
	acked := make(map[string]uint64, len(c.acked))
	for _, i := range instances {
		revision := c.acked[i.Id]
		if i.Pod == nil && connected[i.Id] && revision < newest {
			h, served := c.Status(i.Id)
			if revision = max(revision, h.GetAcked().GetRevision()); h.GetAcked().GetCurrent() {
				revision = max(revision, served)
			}
		}
		if revision > 0 {
			acked[i.Id] = revision
		}
	}
	c.acked = acked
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
		revision := c.acked[id]
		if revision == 0 {
			revision = standby.AssumedRevision(st, i, c.elected, c.rule.Withdraw+c.rule.Grace)
		}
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
