package api

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/apply"
	"github.com/ztmesh/ztmesh/controlplane/internal/rootrotation"
	"github.com/ztmesh/ztmesh/controlplane/internal/warnings"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// revocationDelay is the time allowed for the last replaced certificates to take effect. A certificate counts as
// replaced once it is issued, but it must still reach the proxy, and handshakes with the old one must finish.
const revocationDelay = time.Second

// ChangeCA implements AdminService.ChangeCA.
func (s *Server) ChangeCA(ctx context.Context, req *ztv1.ChangeCARequest) (*ztv1.ChangeCAResponse, error) {
	if req.Step == "revoke" && !req.DryRun && !req.Force {
		check := proto.CloneOf(req)
		check.DryRun = true
		// Errors are left to the call below, which recognizes the retry of a revocation that has succeeded.
		if resp, err := s.changeCA(ctx, check); err == nil && len(resp.Affected) > 0 {
			return resp, nil
		} else if err == nil {
			if err := wait.Sleep(ctx, revocationDelay); err != nil {
				return nil, err
			}
		}
	}
	resp, err := s.changeCA(ctx, req)
	if req.Step == "revoke" && resp.GetDone() {
		resp.Change = &ztv1.LogChange{Index: s.cfg.Log.State().Index(), Everywhere: true}
	}
	return resp, err
}

func (s *Server) changeCA(ctx context.Context, req *ztv1.ChangeCARequest) (*ztv1.ChangeCAResponse, error) {
	st, err := s.read(ctx, false)
	if err != nil {
		return nil, err
	}
	w := idempotency{}
	if !req.DryRun {
		w = idempotencyOf(ctx, req, req.IdempotencyKey)
		if done, err := s.replayed(ctx, w); err != nil {
			return nil, err
		} else if done {
			roots, err := s.rootsOf(st, nil)
			return &ztv1.ChangeCAResponse{Done: true, Roots: roots}, err
		}
	}
	if err := s.cfg.Cluster.Readable(state.Roots); err != nil {
		return nil, err
	}
	if req.Step == "cancel" {
		if err := s.mayCancel(st); err != nil {
			return nil, err
		}
	}
	var intermediates []*ztv1.GetIntermediateResponse
	if req.Step == "revoke" {
		intermediates = s.cfg.CA.Intermediates(ctx, "", false)
	}
	roots, err := s.rootsOf(st, intermediates)
	if err != nil {
		return nil, err
	}
	next, changes, err := s.changeRoots(st, roots, req)
	if err != nil {
		return nil, err
	}
	resp := &ztv1.ChangeCAResponse{Roots: roots}
	if changes >= 0 && (req.Step == "activate" || req.Step == "revoke") {
		resp.Affected = roots[changes].Affected
	}
	if req.DryRun || len(resp.Affected) > 0 && !req.Force {
		return resp, nil
	}
	if err := s.commitRoots(ctx, w, st, next, req); err != nil {
		return nil, err
	}
	resp.Done = true
	resp.Roots, err = s.rootsOf(s.cfg.Log.State(), intermediates)
	return resp, err
}

// commitRoots replaces the roots of the given state with the result of changeRoots. For the "prepare" step, it
// also creates the new root.
func (s *Server) commitRoots(ctx context.Context, w idempotency, st *state.State, next []*logv1.Root, req *ztv1.ChangeCARequest) error {
	// Hold the lock to prevent a concurrent rotation of the key-encryption key. That rotation stores
	// re-encrypted root keys in the list of roots, and this call replaces the same list, so the two changes
	// would conflict.
	s.membership.Lock()
	defer s.membership.Unlock()
	if req.Step == "prepare" {
		root, err := s.cfg.CA.NewRoot(ctx, req.Signer)
		if err != nil {
			return err
		}
		root.Prepared, root.Since = true, timestamppb.New(s.cfg.Now())
		next = append(next, root)
	}
	op := &logv1.ChangeRoots{Roots: next, Replaces: st.RootsHash()}
	_, err := s.proposeOnce(ctx, w, &logv1.Entry{Op: &logv1.Entry_ChangeRoots{ChangeRoots: op}})
	return err
}

// changeRoots returns the list of roots that results from a rotation step. It also returns the index, in the
// current list, of the root that the step affects.
//
// The "prepare" step affects no existing root, so its index is -1. For that step, the caller must create the
// new root and append it to the returned list.
func (s *Server) changeRoots(st *state.State, roots []*ztv1.Root, req *ztv1.ChangeCARequest) (next []*logv1.Root, about int, err error) {
	now := timestamppb.New(s.cfg.Now())
	for _, r := range st.RootList() {
		r = proto.CloneOf(r)
		if r.Since == nil {
			r.Since = now
		}
		next = append(next, r)
	}
	with := func(wanted string) int {
		return slices.IndexFunc(roots, func(r *ztv1.Root) bool { return r.State == wanted && strings.HasPrefix(r.Id, req.Root) })
	}
	switch prepared, old := with(rootPrepared), with(rootOld); req.Step {
	case "prepare":
		if len(roots) > 1 {
			return nil, 0, apierr.Errorf(codes.FailedPrecondition, "root %.16s is still in state %s; run \"ztctl ca rotate\" to finish the current rotation first", roots[1].Id, roots[1].State)
		}
		return next, -1, nil
	case "activate", "cancel":
		if prepared < 0 {
			return nil, 0, apierr.Errorf(codes.FailedPrecondition, "no root is prepared; run \"ztctl ca rotate\" to prepare one")
		}
		root := next[prepared]
		next = slices.Delete(next, prepared, prepared+1)
		if req.Step == "activate" {
			root.Prepared, root.Since, next[0].Since = false, now, now
			next = slices.Insert(next, 0, root)
		}
		return next, prepared, nil
	default: // taint, revoke
		switch signing := with(rootSigning); {
		case old < 0 && signing >= 0:
			return nil, 0, apierr.Errorf(codes.FailedPrecondition, "root %.16s is the signing root; run \"ztctl ca rotate\" to replace it first", roots[signing].Id)
		case old < 0 && prepared >= 0:
			return nil, 0, apierr.Errorf(codes.FailedPrecondition, "root %.16s has not signed anything yet; run \"ztctl ca rotate --cancel\" to remove it", roots[prepared].Id)
		case old < 0:
			return nil, 0, apierr.Errorf(codes.NotFound, "no root has an ID that starts with %q; run \"ztctl ca status\" to list the roots", req.Root)
		}
		if req.Step == "revoke" {
			return slices.Delete(next, old, old+1), old, nil
		}
		next[old].Tainted = true
		return next, old, nil
	}
}

const (
	// The lifetimes of node and admin certificates. See package identity.
	nodeLife, adminLife = 30 * 24 * time.Hour, 365 * 24 * time.Hour
	loginLife           = 24 * time.Hour // the maximum lifetime allowed in Mesh.adminLogins
	// bundleRefresh is the time allowed for federation partners to download a published bundle. The value is
	// three times the bundle's refresh hint.
	bundleRefresh = 15 * time.Minute
	// trustRefresh is the time allowed for a proxyless application's agent to download the trust bundle. The
	// value is twice the agent's polling interval.
	trustRefresh = time.Minute
)

// brokenByActivation returns the instances and federation partners that would fail if a prepared root started
// signing, because they do not trust that root yet. It omits an instance that has been disconnected long
// enough for all of its workload certificates to expire.
func (s *Server) brokenByActivation(st *state.State, r *logv1.Root) (out []*ztv1.Affected, err error) {
	v, err := s.cfg.Views.At(st)
	if err != nil {
		return nil, err
	}
	now, since := s.cfg.Now(), r.GetSince().AsTime()
	trust, life := s.cfg.CA.Trust(st), apply.LongestRecentLifetime(st, now)
	for i := range st.Instances() {
		h, _ := s.cfg.Proxies.Status(i.Id)
		fetched := i.Proxyless && !now.Before(since.Add(trustRefresh))
		if h != nil && (fetched || trust != "" && h.Trust == trust) {
			continue
		}
		a := &ztv1.Affected{Kind: "instance", Name: i.Id, Workload: i.Workload, Reason: "its proxy has not accepted the new root yet"}
		if i.Proxyless {
			a.Reason, a.Until = "its application may not have fetched the new root yet", timestamppb.New(since.Add(trustRefresh))
		}
		if h == nil {
			ref, err := spec.ParseRef(i.Workload, "")
			if err != nil {
				return nil, err
			}
			end := apply.CertificatesEnd(v.Index, ref, life, since)
			if !now.Before(end) {
				continue
			}
			a.Reason, a.Until = "the instance is not connected", timestamppb.New(end)
		}
		for _, n := range h.GetProxy().GetNacks() {
			if strings.HasSuffix(n.TypeUrl, ".Secret") {
				a.Reason = "its proxy rejected the new root: " + n.Message
			}
		}
		out = append(out, a)
	}
	if end := since.Add(bundleRefresh); (s.cfg.Publishes || len(v.Index.Trust().Bundles) > 0) && now.Before(end) {
		out = append(out, &ztv1.Affected{Kind: "federation", Name: "partners", Reason: "federation partners may not have fetched the new root yet", Until: timestamppb.New(end)})
	}
	return out, nil
}

// brokenByRevocation returns the servers, instances, admins and join tokens that would stop working if an old
// root were revoked. They depend on the old root either because it signed their certificate or because they
// trust no other root.
func (s *Server) brokenByRevocation(st *state.State, r *logv1.Root, intermediates []*ztv1.GetIntermediateResponse) (out []*ztv1.Affected) {
	now, since := s.cfg.Now(), r.GetSince().AsTime()
	signing := st.SigningRoot()
	add := func(kind, name, workload, reason string, until time.Time) {
		if now.Before(until) || until.IsZero() {
			a := &ztv1.Affected{Kind: kind, Name: name, Workload: workload, Reason: reason}
			if !until.IsZero() {
				a.Until = timestamppb.New(until)
			}
			out = append(out, a)
		}
	}
	byOldRoot := map[string]bool{} // instances without an agent
	for _, answer := range intermediates {
		switch i := answer.Intermediate; {
		case i.Error != "":
			add("server", i.Server, "", i.Error+"; if this server does not receive the new root, it will have to rejoin the cluster", time.Time{})
		case i.Root != fmt.Sprintf("%x", signing):
			add("server", i.Server, "", "its intermediate certificate has not been renewed yet", i.NotAfter.AsTime())
		}
		for _, id := range answer.ByOtherRoots {
			byOldRoot[id] = true
		}
	}
	for i := range st.Instances() {
		h, _ := s.cfg.Proxies.Status(i.Id)
		switch {
		case !bytes.Equal(i.Root, signing):
			reason := "its agent has not renewed its certificate yet"
			switch {
			case !i.Agent:
				reason = "its certificate was issued by the old root; run \"ztctl bootstrap --renew\" on its host"
			case h == nil:
				reason = "the instance is not connected, and its certificate was issued by the old root"
			}
			add("instance", i.Id, i.Workload, reason, since.Add(nodeLife))
		case byOldRoot[i.Id] || !i.Agent && h != nil && h.Trust == "":
			add("instance", i.Id, i.Workload, "its proxy has not received a new workload certificate yet", time.Time{})
		case i.OtherRootsUntil != nil:
			add("instance", i.Id, i.Workload, "it may still have a workload certificate issued by the old root", i.OtherRootsUntil.AsTime())
		}
	}
	for a := range st.Admins() {
		renewed := 0
		for _, k := range a.KeyHashes {
			if certifiedBy(a, k, signing) {
				renewed++
			}
		}
		if renewed == 0 || renewed < len(a.KeyHashes) {
			until, command := since.Add(adminLife), "any ztctl command"
			if a.Expires != nil { // a new login extends the admin record, but not the certificates from earlier logins
				until, command = since.Add(loginLife), "\"ztctl login\""
				if end := a.Expires.AsTime(); end.Before(until) {
					until = end
				}
			}
			add("admin", a.Name, "", fmt.Sprintf("%d of this admin's %d keys have a new certificate; the admin can renew the others by running %s with each key", renewed, max(1, len(a.KeyHashes)), command), until)
		}
	}
	for t := range st.Tokens() {
		if !bytes.Equal(t.Root, signing) {
			add("token", t.Id, cmp.Or(t.Workload, "a server"), "the join token pins the old root; run \"ztctl token delete\" or wait for the "+
				"token to expire. Create a new token if you still need one", t.Expires.AsTime())
		}
	}
	return out
}

// dueRootStep returns the rotation step that the leader must run now, or "" if there is none.
func (s *Server) dueRootStep(st *state.State) (string, error) {
	roots, now := rootrotation.Roots(st), s.cfg.Now()
	step, due := rootrotation.ScheduledStep(roots, now)
	early := now.Before(due)
	if step == "" || early && (step != "activate" || !roots[1].Automatic()) {
		return "", nil
	}
	v, err := s.cfg.Views.At(st)
	switch {
	case err != nil || !rootrotation.Enabled(v):
		return "", err
	case step == "revoke" && !now.After(due.Add(v.Mesh().GetReturnWithin().AsDuration())):
		// An instance can return with an expired certificate only while the cluster has that certificate's root.
		return "", nil
	case early && rootrotation.HasPartners(v):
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
	s.cfg.Logger.Info(automaticStepText[step], "signing", rootrotation.Roots(s.cfg.Log.State())[0].ID())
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
	if rootrotation.Enabled(v) && slices.ContainsFunc(rootrotation.Roots(st), func(r rootrotation.Root) bool { return r.Prepared && r.Automatic() }) {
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
	counts := map[string]float64{}
	for _, x := range warnings.ListCA(w.server.snapshot(st, v)) {
		counts[x.Code]++
		level := slog.LevelWarn
		if x.Code == warnings.RootExpires && !now.Before(end) {
			level = slog.LevelError
		}
		w.remind(ctx, level, x.Code+x.Subject+x.Hint, x.Message, "code", x.Code, "hint", x.Hint)
	}
	for _, code := range warnings.CACodes() {
		w.warnings.WithLabelValues(code).Set(counts[code])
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
