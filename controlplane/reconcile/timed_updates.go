package reconcile

import (
	"context"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/internal/proxystatus"
	"github.com/ztmesh/ztmesh/xds/serve"
)

// Run performs the updates that time, DNS lookups and the readiness of applications cause, until ctx is canceled.
func (r *Reconciler) Run(ctx context.Context) error {
	status := proxystatus.From(ctx)
	r.status.Store(&status)
	tick := time.NewTicker(time.Second)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-tick.C:
			r.tick()
			r.followApplications(status)
		case <-r.cfg.Hosts.Results():
			r.onLookups()
		}
	}
}

// tick performs the time-based updates that are due:
//   - It reevaluates the served state if a document has taken effect or expired.
//   - It renews certificates.
//   - It reopens the connection gates that have been closed for long enough.
func (r *Reconciler) tick() {
	r.advancing.Lock()
	defer r.advancing.Unlock()
	if r.served == nil {
		return
	}
	now := r.now()
	if !r.nextChange.IsZero() && !now.Before(r.nextChange) {
		if err := r.advance(r.served.state, nil); err != nil {
			r.cfg.Logger.Error("documents that have begun or ended are not taken into account", "error", err)
			r.nextChange = now.Add(retryPause)
		}
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	for id, p := range r.connected {
		if !p.catchingUp.IsZero() && !now.Before(p.catchingUp) {
			p.catchingUp = time.Time{}
			r.send(id, serve.Parts{Gates: r.gatesOf(p.workload.String(), p)})
		}
		if !p.hasAgent && !now.Before(p.renewAt) {
			r.issueCertificate(id, p)
			r.pushSecrets(id, p)
		}
	}
	r.retryCertificates()
	for _, workload := range r.gates.expire(now) {
		r.pushGates(workload)
	}
}
