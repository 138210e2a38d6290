package api

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/apply"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

var epoch = time.Date(2026, 11, 1, 12, 0, 0, 0, time.UTC)

// fakeLog is the log of a single server. Unless autoCommit is set, it commits entries only when the test
// calls commit.
type fakeLog struct {
	mu         sync.Mutex // guards the other fields
	st         *state.State
	queue      []*fakeEntry // submitted, not committed
	steps      []step       // entries that changed documents, in order
	submitted  chan struct{}
	autoCommit bool          // commit each submitted entry immediately
	interval   time.Duration // the time between two entries
}

type fakeEntry struct {
	entry  *logv1.Entry
	done   chan struct{}
	result state.Result
	err    error
}

// step is an entry that changed documents, with the states before and after it.
type step struct {
	before, after *state.State
	entry         *logv1.Entry
}

func newFakeLog(t testing.TB) *fakeLog {
	l := &fakeLog{st: state.New(), submitted: make(chan struct{}, 1<<16)}
	l.put(t, &logv1.Entry{Op: &logv1.Entry_Init{Init: &logv1.Init{
		TrustDomain: "shop.example", ClusterId: "c", Roots: [][]byte{[]byte("root")}, SealedRootKey: []byte("sealed"), Admin: &logv1.Admin{Name: "root", Role: "admin"},
	}}})
	return l
}

// put commits all pending entries and then commits e directly, bypassing the server.
func (l *fakeLog) put(t testing.TB, e *logv1.Entry) {
	t.Helper()
	l.commit(len(l.waiting()))
	l.mu.Lock()
	defer l.mu.Unlock()
	if e.GetApply() != nil {
		e.GetApply().ValidatedAt = l.st.Revision()
	}
	if r := l.apply(e); r.Err != nil {
		t.Errorf("%v: %v", e, r.Err)
	}
}

func (l *fakeLog) apply(e *logv1.Entry) state.Result {
	e = proto.CloneOf(e) // copy the entry as the store does, because the submitter may still read it
	before := l.st
	e.Format, e.When = state.FormatOf(e), timestamppb.New(l.nowLocked())
	var r state.Result
	l.st, r = state.Apply(before, before.Index()+1, e)
	if r.Err == nil && len(r.Changed.Keys) > 0 {
		l.steps = append(l.steps, step{before, l.st, e})
	}
	return r
}

// now returns the time of the next entry.
func (l *fakeLog) now() time.Time {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.nowLocked()
}

func (l *fakeLog) nowLocked() time.Time {
	return epoch.Add(time.Duration(l.st.Index()) * l.interval)
}

func (l *fakeLog) waiting() []*fakeEntry {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.queue
}

// commit commits the first n pending entries.
func (l *fakeLog) commit(n int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, e := range l.queue[:min(n, len(l.queue))] {
		e.result = l.apply(e.entry)
		close(e.done)
	}
	l.queue = l.queue[min(n, len(l.queue)):]
}

// lose simulates the loss of leadership. The first n pending entries are committed and the others are lost,
// but the callers of all of them are told only that the outcome is unknown.
func (l *fakeLog) lose(n int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for i, e := range l.queue {
		if i < n {
			l.apply(e.entry)
		}
		e.err = fmt.Errorf("%w: leadership lost", apierr.ErrUnknown)
		close(e.done)
	}
	l.queue = nil
}

func (l *fakeLog) Submit(_ context.Context, e *logv1.Entry) (apply.Submitted, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	f := &fakeEntry{entry: e, done: make(chan struct{})}
	if l.autoCommit {
		f.result = l.apply(e)
		l.steps = nil
		close(f.done)
		return f, nil
	}
	l.queue = append(l.queue, f)
	l.submitted <- struct{}{}
	return f, nil
}

func (f *fakeEntry) Done() <-chan struct{} { return f.done }

func (f *fakeEntry) Wait(ctx context.Context) (state.Result, error) {
	select {
	case <-f.done:
		return f.result, f.err
	case <-ctx.Done():
		return state.Result{}, fmt.Errorf("%w: %w", apierr.ErrUnknown, ctx.Err())
	}
}

func (l *fakeLog) Propose(ctx context.Context, e *logv1.Entry) (state.Result, error) {
	f, err := l.Submit(ctx, e)
	if err != nil {
		return state.Result{}, err
	}
	return f.Wait(ctx)
}

func (l *fakeLog) State() *state.State {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.st
}

func (l *fakeLog) Barrier(context.Context) error { return nil }

func (l *fakeLog) IsLeader() bool { return true }

func (l *fakeLog) Full() bool { return false }

func (l *fakeLog) LastContact() time.Time { return epoch }

func (l *fakeLog) Watch(context.Context, func(*state.State, state.Changes) error) error {
	return errors.New("fakeLog cannot be watched")
}

func newServer(l Log) *Server {
	return New(Config{
		Log: l, Views: view.NewCache(), Metrics: prometheus.NewRegistry(), Logger: slog.New(slog.DiscardHandler),
		Now: func() time.Time { return epoch }, Issuer: fakeIssuer{},
		Cluster: fakeCluster{},
		Proxies: fleet{},
	})
}

// fakeCluster is a cluster whose members all run the current version.
type fakeCluster struct{ Cluster }

func (fakeCluster) Readable(state.Feature) error { return nil }

// fakeIssuer signs nothing.
type fakeIssuer struct{ Issuer }

func (fakeIssuer) TrustDomain() string { return "shop.example" }

// as returns the context of a call by an admin.
func as(ctx context.Context, admin string) context.Context {
	return context.WithValue(ctx, callKey{}, call{principal: Principal{Role: RoleAdmin, Name: admin}})
}

func files(yaml string) []*ztv1.File {
	return []*ztv1.File{{Name: "a.yaml", Content: []byte(yaml)}}
}

func workloadYAML(namespace, name string) string {
	return fmt.Sprintf("---\napiVersion: ztmesh.dev/v1alpha1\nkind: Workload\nmetadata: {namespace: %s, name: %s}\n"+
		"spec: {serves: [{name: http, port: 8080, protocol: http}]}\n", namespace, name)
}

func grantYAML(namespace, name, from, to, path string) string {
	return fmt.Sprintf("---\napiVersion: ztmesh.dev/v1alpha1\nkind: Grant\nmetadata: {namespace: %s, name: %s}\n"+
		"spec: {from: {workloads: [%s]}, to: {services: [%s], methods: [GET], paths: [%s]}}\n", namespace, name, from, to, path)
}

func keyOf(d *spec.Document) *logv1.Key {
	k := d.Key()
	return &logv1.Key{Kind: k.Kind, Namespace: k.Namespace, Name: k.Name}
}
