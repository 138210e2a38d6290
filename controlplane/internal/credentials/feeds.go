package credentials

import (
	"context"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/util/broadcast"
	"github.com/ztmesh/ztmesh/store/state"
)

// Config configures Feeds.
type Config struct {
	Views   *view.Cache
	Keyring *Keyring
	// Current returns an error if this server's state may be too old to start serving an agent.
	Current  func() error
	IsLeader func() bool
	// Forbidden returns the CIDR ranges that no token endpoint may resolve to, unless an Exception allows them.
	Forbidden func(*state.State, *policy.Index) []string
	Logger    *slog.Logger
	Now       func() time.Time
}

// Feeds sends values to the agents that are connected to this server. It follows the state independently of the
// reconcile loop, so that a rotation does not wait for the compilation of a large change.
type Feeds struct {
	cfg      Config
	advanced *broadcast.Signal // sent after each new state

	mu           sync.Mutex // guards the fields below, and the fields of each audience and feed
	now          *snapshot  // nil until there is a state
	nextChange   time.Time  // when the next document takes effect or expires; zero if never
	byWorkload   map[spec.Ref]*audience
	byCredential map[string]map[*audience]bool
	byInstance   map[string][]*feed
}

// snapshot is a state with the documents that have not expired. It is immutable.
type snapshot struct {
	state *state.State
	index *policy.Index
	at    time.Time
}

// audience is a workload or gateway that has feeds.
type audience struct {
	needs []policy.CredentialUse // replaced, never modified
	feeds map[*feed]bool
}

func (a *audience) wake() {
	for f := range a.feeds {
		f.wake()
	}
}

// NewFeeds returns Feeds without a state.
func NewFeeds(cfg Config) *Feeds {
	return &Feeds{
		cfg: cfg, advanced: broadcast.New(),
		byWorkload: map[spec.Ref]*audience{}, byCredential: map[string]map[*audience]bool{}, byInstance: map[string][]*feed{},
	}
}

// OnState wakes the feeds that a new state affects. The store calls it. It always returns nil, because an error would
// stop the server.
func (fs *Feeds) OnState(st *state.State, changed state.Changes) error {
	if !st.Initialized() {
		return nil
	}
	defer fs.advanced.Send()
	fs.mu.Lock()
	defer fs.mu.Unlock()
	if fs.now == nil || fs.now.state.Revision() != st.Revision() || changed.Servers {
		fs.evaluate(st)
	} else {
		fs.now = &snapshot{st, fs.now.index, fs.now.at}
	}
	for _, credential := range changed.Credentials {
		for a := range fs.byCredential[credential] {
			a.wake()
		}
	}
	for _, id := range changed.InstanceIDs {
		for _, f := range fs.byInstance[id] {
			f.wake()
		}
	}
	return nil
}

// Run withdraws values whose last grant expires, and restores values whose Block expires, until ctx is done.
func (fs *Feeds) Run(ctx context.Context) error {
	tick := time.NewTicker(time.Second)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-tick.C:
		}
		fs.mu.Lock()
		if !fs.nextChange.IsZero() && !fs.cfg.Now().Before(fs.nextChange) {
			fs.evaluate(fs.now.state)
		}
		fs.mu.Unlock()
	}
}

// evaluate determines what each audience needs under the documents of a state. fs.mu must be held.
func (fs *Feeds) evaluate(st *state.State) {
	v, err := fs.cfg.Views.At(st)
	if err != nil {
		fs.cfg.Logger.Error("credential values are not delivered for the newest revision", "revision", st.Revision(), "error", err)
		return
	}
	next := &snapshot{state: st, index: v.Index, at: fs.cfg.Now()}
	fs.now, fs.nextChange = next, time.Time{}
	declared := false
	v.Index.Credentials(func(*policy.Credential) bool {
		declared = true
		return false
	})
	if !declared && len(fs.byCredential) == 0 {
		return
	}
	next.index, _ = v.Index.WithoutExpired(next.at)
	if at, ok := next.index.NextChange(next.at); ok {
		fs.nextChange = at
	}
	for workload, a := range fs.byWorkload {
		if needs := next.index.CredentialNeeds(workload, next.at); len(needs)+len(a.needs) > 0 {
			fs.setNeeds(a, needs)
			a.wake()
		}
	}
}

// setNeeds replaces the needs of an audience. fs.mu must be held.
func (fs *Feeds) setNeeds(a *audience, needs []policy.CredentialUse) {
	for _, use := range a.needs {
		name := use.Credential.String()
		if delete(fs.byCredential[name], a); len(fs.byCredential[name]) == 0 {
			delete(fs.byCredential, name)
		}
	}
	a.needs = needs
	for _, use := range needs {
		name := use.Credential.String()
		if fs.byCredential[name] == nil {
			fs.byCredential[name] = map[*audience]bool{}
		}
		fs.byCredential[name][a] = true
	}
}

// add registers a feed. fs.mu must be held.
func (fs *Feeds) add(f *feed) {
	a := fs.byWorkload[f.workload]
	if a == nil {
		a = &audience{feeds: map[*feed]bool{}}
		fs.byWorkload[f.workload] = a
		fs.setNeeds(a, fs.now.index.CredentialNeeds(f.workload, fs.cfg.Now()))
	}
	a.feeds[f] = true
	fs.byInstance[f.instance] = append(fs.byInstance[f.instance], f)
}

func (fs *Feeds) remove(f *feed) {
	fs.mu.Lock()
	defer fs.mu.Unlock()
	a := fs.byWorkload[f.workload]
	if delete(a.feeds, f); len(a.feeds) == 0 {
		fs.setNeeds(a, nil)
		delete(fs.byWorkload, f.workload)
	}
	if fs.byInstance[f.instance] = slices.DeleteFunc(fs.byInstance[f.instance], func(o *feed) bool { return o == f }); len(fs.byInstance[f.instance]) == 0 {
		delete(fs.byInstance, f.instance)
	}
}
