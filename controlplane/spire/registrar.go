package spire

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/spire-api-sdk/proto/spire/api/types"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

const (
	// listInterval is how often the registrar lists SPIRE's entries to detect changes made by other clients.
	listInterval = time.Minute
	// failurePause is how long to wait after a failure before the next attempt.
	failurePause = 5 * time.Second
	// maxProblems is the maximum number of problems listed in the status.
	maxProblems = 100
)

// Log is the part of this server's Raft log interface that a Registrar uses.
type Log interface {
	State() *state.State
	IsLeader() bool
	Propose(context.Context, *logv1.Entry) (state.Result, error)
}

// Config configures a Registrar.
type Config struct {
	Socket string // absolute path of the local SPIRE agent's socket, or empty if there is none
	Log    Log
	Views  *view.Cache
	// Readable returns an error if any server would be unable to read log entries that use a feature.
	Readable func(state.Feature) error
	Logger   *slog.Logger
	Now      func() time.Time
	Metrics  prometheus.Registerer
}

// Registrar syncs registration entries from the spec to SPIRE, and the trust bundle from SPIRE to the Raft
// log.
type Registrar struct {
	cfg     Config
	wake    chan struct{} // capacity 1
	metrics metrics

	session *session // used only by Run; nil unless this server is the leader and the mesh uses SPIRE

	mu     sync.Mutex
	status *ztv1.SPIREStatus // nil unless this server is the leader and the mesh uses SPIRE
}

// session holds the connections and cached state while this server manages a SPIRE server's entries.
type session struct {
	cancel  context.CancelFunc
	address string
	source  *source
	client  *client

	present   map[string]*types.Entry // this cluster's entries in SPIRE; nil if they must be listed again
	federated []string                // trust domains for which SPIRE has a bundle
	listed    time.Time
	failures  map[string]failure // failures since the last listing, by entry ID
	losses    int                // the number of consecutive listings from which entries had vanished
}

// replaceEntries stores a new listing of this cluster's entries, and notes whether another client has deleted any.
func (s *session) replaceEntries(listed map[string]*types.Entry) {
	if slices.ContainsFunc(slices.Collect(maps.Keys(s.present)), func(id string) bool { return listed[id] == nil }) {
		s.losses++
	} else {
		s.losses = 0
	}
	s.present = listed
}

// New returns a Registrar.
func New(cfg Config) *Registrar {
	return &Registrar{cfg: cfg, wake: make(chan struct{}, 1), metrics: newMetrics(cfg.Metrics)}
}

// Wake triggers a sync.
func (r *Registrar) Wake() {
	select {
	case r.wake <- struct{}{}:
	default:
	}
}

// OnState triggers a sync if a state change affects SPIRE. The store calls it.
func (r *Registrar) OnState(_ *state.State, changed state.Changes) error {
	if changed.Bundles || slices.ContainsFunc(changed.Keys, func(k state.Key) bool {
		return spec.HasInstances(k.Kind) || k.Kind == spec.KindMesh || k.Kind == spec.KindSegment
	}) {
		r.Wake()
	}
	return nil
}

// Status returns the sync status of the entries. It returns nil unless this server is the leader and the mesh
// uses SPIRE.
func (r *Registrar) Status() *ztv1.SPIREStatus {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.status
}

// Run syncs with SPIRE until ctx is done.
func (r *Registrar) Run(ctx context.Context) error {
	defer r.end()
	for {
		status, retry := r.step(ctx)
		if ctx.Err() != nil {
			return ctx.Err()
		}
		r.setStatus(status)
		pause := listInterval
		if retry {
			pause = failurePause
		}
		if err := wait.SleepUnless(ctx, pause, r.wake); err != nil {
			return err
		}
	}
}

// setStatus publishes a status. It also logs any problem that blocks all entries and requires operator
// action. Such a problem is logged only when it first appears or changes.
func (r *Registrar) setStatus(status *ztv1.SPIREStatus) {
	general := func(s *ztv1.SPIREStatus) string {
		if len(s.GetProblems()) == 0 || s.GetProblems()[0].GetWorkload() != "" {
			return ""
		}
		return s.GetProblems()[0].GetReason()
	}
	r.mu.Lock()
	old := r.status
	r.status = status
	r.mu.Unlock()
	r.metrics.entries.Set(float64(status.GetEntries()))
	r.metrics.problems.Set(float64(len(status.GetProblems()) + int(status.GetMore())))
	if reason := general(status); reason != "" && reason != general(old) && status.GetProblems()[0].GetHint() != "" {
		r.cfg.Logger.Error("registration entries of SPIRE do not follow the spec", "reason", reason, "hint", status.GetProblems()[0].GetHint())
	}
}

// step performs one sync. It returns the status and whether to retry soon.
func (r *Registrar) step(ctx context.Context) (status *ztv1.SPIREStatus, retry bool) {
	st := r.cfg.Log.State()
	if !r.cfg.Log.IsLeader() || !st.Initialized() {
		r.end()
		return nil, false
	}
	v, err := r.cfg.Views.At(st)
	if err != nil {
		return allFail(failure{reason: err.Error()}), true
	}
	address := v.Index.SPIREServer()
	if address == "" {
		r.leave(ctx, st)
		return nil, false
	}
	if r.cfg.Socket == "" {
		return allFail(failure{
			reason: "the leader has no SPIRE agent configured",
			hint:   "run a SPIRE agent next to every server, and specify its socket with --spire-socket",
		}), true
	}
	if r.session != nil && r.session.address != address {
		r.end()
	}
	if r.session == nil {
		if r.session, err = r.begin(ctx, st.TrustDomain(), address); err != nil {
			return allFail(failure{reason: err.Error()}), true
		}
	}
	s := r.session
	if f := s.source.problem(r.cfg.Socket); f != nil {
		return allFail(*f), true
	}
	bundle, unusable := s.source.bundle()
	if err := r.putBundle(ctx, st, bundle); err != nil {
		return allFail(failure{reason: "cannot store SPIRE's trust bundle: " + err.Error()}), true
	}
	wanted, err := r.follow(ctx, s, st.ClusterID(), v.Index)
	if err != nil {
		s.present = nil // some changes may have been applied, so list the entries again
		return allFail(explain(err, address, s.source)), true
	}
	status = s.status(wanted)
	if unusable != nil {
		status.Problems = append(status.Problems, &ztv1.SPIREProblem{
			Reason: "proxies trust only the valid certificates in SPIRE's trust bundle: " + unusable.Error(),
			Hint:   "remove the invalid certificate from the bundle; \"spire-server bundle show\" lists the certificates",
		})
	}
	return status, false
}

// allFail returns the status for a failure that blocks changes to all entries.
func allFail(f failure) *ztv1.SPIREStatus {
	return &ztv1.SPIREStatus{Problems: []*ztv1.SPIREProblem{{Reason: f.reason, Hint: f.hint}}}
}

// begin connects to the SPIRE agent and to the SPIRE server.
func (r *Registrar) begin(ctx context.Context, trustDomain, address string) (*session, error) {
	domain, err := spiffeid.TrustDomainFromString(trustDomain)
	if err != nil {
		return nil, err
	}
	s := &session{address: address, source: &source{domain: domain, changed: r.Wake}}
	if s.client, err = dial(address, s.source); err != nil {
		return nil, err
	}
	ctx, s.cancel = context.WithCancel(ctx)
	go func() {
		if err := s.source.follow(ctx, r.cfg.Socket); ctx.Err() == nil {
			s.source.OnX509ContextWatchError(err)
		}
	}()
	return s, nil
}

// end closes the current session, if any.
func (r *Registrar) end() {
	if r.session != nil {
		r.session.cancel()
		r.session.client.conn.Close()
		r.session = nil
	}
}

// leave cleans up after the spire field is removed from the Mesh document. It deletes this cluster's SPIRE
// entries and the stored SPIRE bundle.
//
// If this server became the leader after the field was removed, it cannot delete the entries, because it does
// not know the SPIRE server's address. The entries then remain in SPIRE, but the mesh does not trust the
// certificates that SPIRE issues for them.
func (r *Registrar) leave(ctx context.Context, st *state.State) {
	if s := r.session; s != nil {
		if _, err := r.follow(ctx, s, st.ClusterID(), policy.New(st.TrustDomain(), nil)); err != nil {
			r.cfg.Logger.Warn("registration entries stay in SPIRE; delete those whose id has this prefix", "prefix", idPrefix(st.ClusterID()), "error", err)
		}
		r.end()
	}
	if b, ok := st.Bundle(st.TrustDomain()); ok {
		if err := r.propose(ctx, &logv1.PutBundle{Bundle: b, Delete: true}); err != nil {
			r.cfg.Logger.Warn("the bundle of SPIRE stays in the log, where nothing uses it", "error", err)
		}
	}
}

// putBundle stores SPIRE's trust bundle if it has changed. Every proxy then accepts certificates from SPIRE.
func (r *Registrar) putBundle(ctx context.Context, st *state.State, b *logv1.TrustBundle) error {
	if old, _ := st.Bundle(st.TrustDomain()); b == nil || proto.Equal(old, b) {
		return nil
	}
	if err := r.cfg.Readable(state.Bundles); err != nil {
		return err
	}
	if err := r.propose(ctx, &logv1.PutBundle{Bundle: b}); err != nil {
		return err
	}
	r.cfg.Logger.Info("the bundle of SPIRE has changed", "authorities", len(b.GetX509Authorities()))
	return nil
}

func (r *Registrar) propose(ctx context.Context, op *logv1.PutBundle) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	result, err := r.cfg.Log.Propose(ctx, &logv1.Entry{Who: "spire", Method: "spire", Op: &logv1.Entry_PutBundle{PutBundle: op}})
	return cmp.Or(err, result.Err)
}

// follow updates SPIRE's entries to match ix and returns the desired entries.
func (r *Registrar) follow(ctx context.Context, s *session, cluster string, ix *policy.Index) (map[string]*types.Entry, error) {
	if now := r.cfg.Now(); s.present == nil || now.Sub(s.listed) >= listInterval || now.Before(s.listed) {
		var err error
		if s.federated, err = s.client.federated(ctx); err != nil {
			return nil, err
		}
		entries, err := s.client.list(ctx, idPrefix(cluster))
		if err != nil {
			return nil, err
		}
		s.replaceEntries(entries)
		s.listed, s.failures = now, map[string]failure{}
	}
	wanted := wantedEntries(cluster, ix, s.federated)
	maps.DeleteFunc(s.failures, func(id string, _ failure) bool { return wanted[id] == nil && s.present[id] == nil })
	ch := diff(s.present, wanted)
	failedBefore := func(e *types.Entry) bool {
		f, ok := s.failures[e.GetId()]
		return ok && proto.Equal(f.entry, e)
	}
	ch.create, ch.update = slices.DeleteFunc(ch.create, failedBefore), slices.DeleteFunc(ch.update, failedBefore)
	return wanted, s.client.apply(ctx, ch, func(done []result) {
		for _, d := range done {
			r.note(s, d, wanted[d.id])
		}
		r.setStatus(s.status(wanted)) // report progress, because thousands of entries take minutes
	})
}

// note records the result of changing a SPIRE entry. The desired entry is nil if the change was a deletion.
func (r *Registrar) note(s *session, done result, wanted *types.Entry) {
	delete(s.failures, done.id)
	code := codes.Code(done.status.GetCode())
	switch {
	case code == codes.OK && wanted != nil:
		s.present[done.id] = canonical(done.entry)
	case code == codes.OK, code == codes.NotFound && wanted == nil:
		delete(s.present, done.id)
	case code == codes.NotFound || code == codes.AlreadyExists && done.entry.GetId() == done.id:
		s.listed = time.Time{} // another client, such as a former leader, is changing entries
		r.Wake()
		return
	case code == codes.AlreadyExists && done.entry != nil:
		s.failures[done.id] = inTheWay(done.entry)
	default:
		s.failures[done.id] = failure{
			reason: fmt.Sprintf("SPIRE rejected the workload's entry: %s (%s)", done.status.GetMessage(), code),
			hint:   "correct attest.spire in the workload; the entry is retried every minute",
		}
	}
	if f, failed := s.failures[done.id]; failed {
		f.entry = wanted
		s.failures[done.id] = f
		return
	}
	r.metrics.changes.Inc()
}

// status returns the number of SPIRE entries that match the spec, and a problem for each entry that does not
// match.
func (s *session) status(wanted map[string]*types.Entry) *ztv1.SPIREStatus {
	out := &ztv1.SPIREStatus{}
	for id, e := range wanted {
		if proto.Equal(s.present[id], e) {
			out.Entries++
		}
	}
	failed := slices.Sorted(maps.Keys(s.failures))
	for _, id := range failed[:min(len(failed), maxProblems)] {
		out.Problems = append(out.Problems, &ztv1.SPIREProblem{Workload: workloadOf(id).String(), Reason: s.failures[id].reason, Hint: s.failures[id].hint})
	}
	out.More = uint32(len(failed) - len(out.Problems))
	if s.losses > 1 { // A single loss can be the work of an operator or a former leader.
		out.Problems = slices.Insert(out.Problems, 0, &ztv1.SPIREProblem{
			Reason: "another SPIRE client keeps deleting the mesh's registration entries",
			Hint:   "if you run spire-controller-manager, set its entryIDPrefix, so that it deletes only its own entries",
		})
	}
	return out
}
