package api

import (
	"bytes"
	"context"
	"log/slog"
	"maps"
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc/codes"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/identity"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// automatic reports whether an automatic rotation created the root.
func (r clusterRoot) automatic() bool { return identity.IsAutomaticRoot(r.cert) }

// rotatesAutomatically reports whether the Mesh allows the leader to change the roots.
func rotatesAutomatically(v *view.View) bool { return v.Mesh().GetRootRotation() != "manual" }

// hasPartners reports whether the mesh federates with another trust domain.
func hasPartners(v *view.View) bool { return len(v.Mesh().GetFederation()) > 0 }

// activationDeadline returns the time at which the leader activates a prepared root, even if some clients do
// not trust the root yet.
//
// An automatic rotation waits for a quarter of the time that the signing root had left. Clients then have the
// other three quarters to renew their certificates. If an admin prepared the root, the leader steps in only
// when the abandoned rotation is about to let the signing root expire.
func activationDeadline(signing, prepared clusterRoot) time.Time {
	end := signing.cert.NotAfter
	left := end.Sub(prepared.Since.AsTime())
	if prepared.automatic() {
		return end.Add(-left / 4 * 3)
	}
	return end.Add(-min(left/4, nodeLife))
}

// scheduledStep returns the step that an automatic rotation runs next, and the time at which the step is due.
// The step is "" if there is nothing to do. The schedule depends only on the replicated state, so any leader
// can continue a rotation.
//
// An automatic rotation never taints a root, and it uses the "revoke" step only to remove an expired root.
func scheduledStep(roots []clusterRoot, now time.Time) (step string, due time.Time) {
	switch {
	case len(roots) == 0 || !now.Before(roots[0].cert.NotAfter):
		// After the signing root has expired, no client can learn about a new root. The cause may also be a
		// wrong clock, so the decision to replace the root is left to an operator.
	case len(roots) > 1 && !roots[1].Prepared:
		return "revoke", roots[1].cert.NotAfter
	case roots[0].Upstream != "":
	case len(roots) == 1:
		return "prepare", roots[0].cert.NotAfter.Add(-lastFifth(roots[0].cert))
	case !now.Before(roots[1].cert.NotBefore) && roots[1].cert.NotAfter.After(roots[0].cert.NotAfter):
		return "activate", activationDeadline(roots[0], roots[1])
	}
	return "", time.Time{}
}

// dueRootStep returns the rotation step that the leader must run now, or "" if there is none.
func (s *Server) dueRootStep(st *state.State) (string, error) {
	roots, now := clusterRoots(st), s.cfg.Now()
	step, due := scheduledStep(roots, now)
	early := now.Before(due)
	if step == "" || early && (step != "activate" || !roots[1].automatic()) {
		return "", nil
	}
	v, err := s.cfg.Views.At(st)
	switch {
	case err != nil || !rotatesAutomatically(v):
		return "", err
	case step == "revoke" && !now.After(due.Add(v.Mesh().GetReturnWithin().AsDuration())):
		// An instance can return with an expired certificate only while the cluster has that certificate's root.
		return "", nil
	case early && hasPartners(v):
		// A federation partner may have a copy of the bundle that only its operators can update. The servers
		// cannot observe that update, so they give partners all the time until the deadline.
		return "", nil
	case early:
		if affected, err := s.brokenByActivation(st, roots[1].Root); err != nil || len(affected) > 0 {
			return "", err
		}
	}
	return step, nil
}

// rotateRoot runs the step of an automatic rotation that is due, if any. The audit log attributes the step to
// this server.
func (s *Server) rotateRoot(ctx context.Context) error {
	if step, err := s.dueRootStep(s.cfg.Log.State()); step == "" {
		return err
	}
	if err := s.cfg.Cluster.Readable(state.Roots); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(context.WithValue(ctx, callKey{}, call{
		principal: Principal{Role: RoleServer, Name: s.cfg.ServerID}, method: ztv1.AdminService_ChangeCA_FullMethodName,
	}), s.cfg.Deadline)
	defer cancel()
	// Decide again on the newest state. A new leader may not have applied all committed entries yet, such as
	// one that turns the rotation off.
	st, err := s.read(ctx, false)
	if err != nil {
		return err
	}
	step, err := s.dueRootStep(st)
	if step == "" {
		return err
	}
	roots, err := s.rootsOf(st, nil)
	if err != nil {
		return err
	}
	req := &ztv1.ChangeCARequest{Step: step, Signer: identity.AutomaticSigner}
	next, _, err := s.changeRoots(st, roots, req)
	if err != nil {
		return err
	}
	if err := s.commitRoots(ctx, idempotency{}, st, next, req); err != nil {
		return err
	}
	s.cfg.Logger.Info(automaticStepText[step], "signing", clusterRoots(s.cfg.Log.State())[0].id())
	return nil
}

var automaticStepText = map[string]string{
	"prepare":  "a new root was prepared automatically",
	"activate": "the new root was activated automatically; the old root stays trusted until it expires",
	"revoke":   "the old root has expired and was removed",
}

// mayCancel returns an error if the prepared root belongs to an automatic rotation that is still enabled.
func (s *Server) mayCancel(st *state.State) error {
	v, err := s.cfg.Views.At(st)
	if err != nil {
		return err
	}
	if rotatesAutomatically(v) && slices.ContainsFunc(clusterRoots(st), func(r clusterRoot) bool { return r.Prepared && r.automatic() }) {
		return apierr.Errorf(codes.FailedPrecondition, "the prepared root belongs to an automatic rotation, which would immediately prepare another root; "+
			"set \"rootRotation: manual\" in the Mesh first")
	}
	return nil
}

const (
	// checkRootsEvery is the interval at which the leader checks whether a rotation step is due.
	checkRootsEvery = time.Second
	// reportRootsEvery is the longest interval between two updates of the warnings in the log and the metrics.
	reportRootsEvery = time.Minute
	// remindRootsEvery is the interval at which a server repeats a log message about the roots.
	remindRootsEvery = time.Hour
)

// rootWatcher holds the state of WatchRoots.
type rootWatcher struct {
	server   *Server
	expiry   prometheus.Gauge
	warnings *prometheus.GaugeVec

	reportedRoots []byte // the hash of the roots in the last report
	nextReport    time.Time
	logged        map[string]time.Time // when each recent log message was written
}

// WatchRoots reports expiring roots in this server's log and metrics until ctx is done. While this server is
// the leader, WatchRoots also rotates the root automatically. Call it at most once.
func (s *Server) WatchRoots(ctx context.Context) error {
	w := &rootWatcher{
		server: s, logged: map[string]time.Time{},
		expiry: prometheus.NewGauge(prometheus.GaugeOpts{
			Name: "zt_api_root_expiry_timestamp_seconds", Help: "Expiration time of the signing root, in seconds since the Unix epoch.",
		}),
		warnings: prometheus.NewGaugeVec(prometheus.GaugeOpts{
			Name: "zt_api_root_warnings", Help: "Number of warnings about roots and federated trust bundles, by code.",
		}, []string{"code"}),
	}
	tick := time.NewTicker(checkRootsEvery)
	defer tick.Stop()
	for {
		w.report(ctx)
		w.rotate(ctx)
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-tick.C:
		}
	}
}

// rotate advances the automatic rotation if this server is the leader.
func (w *rootWatcher) rotate(ctx context.Context) {
	if !w.server.cfg.Log.IsLeader() {
		return
	}
	if err := w.server.rotateRoot(ctx); err != nil && ctx.Err() == nil {
		w.remind(ctx, slog.LevelWarn, err.Error(), "the automatic root rotation has failed and will be retried", "error", err)
	}
}

// report updates the metrics and logs the current warnings, if a report is due or the roots have changed.
func (w *rootWatcher) report(ctx context.Context) {
	st, now := w.server.cfg.Log.State(), w.server.cfg.Now()
	if !st.Initialized() || now.Before(w.nextReport) && bytes.Equal(w.reportedRoots, st.RootsHash()) {
		return
	}
	v, err := w.server.cfg.Views.At(st)
	if err != nil {
		w.remind(ctx, slog.LevelWarn, err.Error(), "the roots were not checked for expiration", "error", err)
		return
	}
	end := state.RootEnd(st.RootList()[0])
	if w.reportedRoots == nil { // until now, an expiration time of zero would have triggered alerts
		defer w.server.cfg.Metrics.MustRegister(w.expiry, w.warnings)
	}
	w.reportedRoots, w.nextReport = st.RootsHash(), now.Add(min(reportRootsEvery, end.Sub(now).Abs()/10))
	w.expiry.Set(float64(end.Unix()))
	counts := map[string]float64{warnRootExpires: 0, warnRootPrepared: 0, warnOldRootExpires: 0, warnBundleExpires: 0}
	for _, x := range w.server.rootWarnings(st, v) {
		counts[x.Code]++
		level := slog.LevelWarn
		if x.Code == warnRootExpires && !now.Before(end) {
			level = slog.LevelError
		}
		w.remind(ctx, level, x.Code+x.Subject+x.Hint, x.Message, "code", x.Code, "hint", x.Hint)
	}
	for code, n := range counts {
		w.warnings.WithLabelValues(code).Set(n)
	}
}

// remind logs a message, unless it has recently logged a message with the same key.
func (w *rootWatcher) remind(ctx context.Context, level slog.Level, key, message string, args ...any) {
	now := w.server.cfg.Now()
	maps.DeleteFunc(w.logged, func(_ string, at time.Time) bool { return now.Sub(at) >= remindRootsEvery })
	if _, recent := w.logged[key]; !recent {
		w.logged[key] = now
		w.server.cfg.Logger.Log(ctx, level, message, args...)
	}
}
