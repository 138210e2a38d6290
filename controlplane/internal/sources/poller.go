package sources

import (
	"cmp"
	"context"
	"errors"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/internal/credentials"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// Limits on the load that the leader puts on one kind of source.
const (
	pollInterval   = 30 * time.Second
	pollJitter     = 0.1
	minPause       = time.Second           // before the first retry
	pausePerSecret = 20 * time.Millisecond // lengthens the pauses if there are many secrets
	concurrency    = 8
	readTimeout    = 10 * time.Second
)

// A source counts as failing after this many consecutive failures, if they span at least this time.
const (
	minFailures    = 3
	minFailingTime = 10 * time.Second
)

// The timing of derived Credentials. The servers may read such a Secret only after the gateway controller has seen it.
const (
	maxDerivedPause = 2 * time.Second // between reads that have a problem
	handoverTime    = time.Minute     // how long a listener keeps the certificate of its previous Secret
)

// handover is the time since which a Credential has had a value from a previous source.
type handover struct {
	version uint64
	since   time.Time
}

// inheritedFor returns how long a version of a value has outlived its source. Further changes of the source do not
// restart that time, because a Gateway could then keep a certificate that it may no longer use.
func (f *Follower) inheritedFor(credential spec.Ref, version uint64) time.Duration {
	if h, ok := f.handovers.Load(credential); ok && h.(handover).version == version {
		return time.Since(h.(handover).since)
	}
	f.handovers.Store(credential, handover{version, time.Now()})
	return 0
}

// outcome is the result of reading a source once.
type outcome struct {
	problem, hint string // empty if the source's value is stored
	failed        bool   // whether the previous value stays in place, although it may be outdated
	overtaken     bool   // whether the state changed during the read
}

// poller reads the source of one Credential, one read at a time.
type poller struct {
	f       *Follower
	ref     spec.Ref
	source  policy.CredentialSource
	derived bool
	system  *system
	inputs  inputs // only Follower.Run uses this field
	cancel  context.CancelFunc
	done    chan struct{}
	wake    chan struct{}

	// Only the poller's goroutine uses these fields.
	failures     int // the number of consecutive failed reads
	failingSince time.Time

	mu       sync.Mutex
	waiting  []chan<- outcome // the callers that wait for the next read
	hasValue bool             // whether the last read that did not fail stored a value
}

func (f *Follower) startPoller(ctx context.Context, c *policy.Credential) *poller {
	p := &poller{f: f, ref: c.Ref, source: c.Source, system: f.systems[c.Source.Kind], done: make(chan struct{}), wake: make(chan struct{}, 1)}
	p.derived = c.Derived
	ctx, p.cancel = context.WithCancel(ctx)
	p.system.secrets.Add(1)
	go func() {
		defer close(p.done)
		p.run(ctx)
		p.system.secrets.Add(-1)
		f.cfg.Failing(p.ref.String(), time.Time{})
		f.cfg.Report(p.ref.String(), "", "")
		f.cfg.Unrestricted(p.ref.String(), false)
	}()
	return p
}

// request causes a read that starts after the call. Unless result is nil, it receives the outcome.
func (p *poller) request(result chan<- outcome) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if result != nil {
		p.waiting = append(p.waiting, result)
	}
	wait.Wake(p.wake)
}

// takeRequests returns the callers that a read satisfies if it starts now.
func (p *poller) takeRequests() (waiting []chan<- outcome) {
	p.mu.Lock()
	defer p.mu.Unlock()
	select {
	case <-p.wake:
	default:
	}
	waiting, p.waiting = p.waiting, nil
	return waiting
}

func (p *poller) rejectRequests() { reject(p.takeRequests()) }

func reject(waiting []chan<- outcome) {
	for _, result := range waiting {
		close(result)
	}
}

// lostValue reports once that the value was erased by something other than a read. While an older server is a
// member, an edit that is undone at once has that effect, although it leaves the inputs unchanged.
func (p *poller) lostValue(st *state.State) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	lost := p.hasValue && st.CredentialValue(p.ref.String()).GetErased() != ""
	p.hasValue = p.hasValue && !lost
	return lost
}

// run reads the source at once, and then after each pause or request, until ctx is done.
func (p *poller) run(ctx context.Context) {
	var last outcome
	problems := 0 // the number of consecutive reads with a problem since the last request
	for urgent := true; ; {
		slots := p.acquire(ctx, urgent)
		if slots == nil {
			return
		}
		waiting, o := p.takeRequests(), outcome{overtaken: true}
		for attempt := 0; attempt < 3 && o.overtaken; attempt++ {
			o = p.sync(ctx)
		}
		if <-slots; ctx.Err() != nil {
			reject(waiting)
			return
		}
		p.report(last, o)
		for _, result := range waiting {
			result <- o
		}
		if last, problems = o, problems+1; o.problem == "" {
			problems = 0
		} else if slots == p.system.urgent {
			problems = 1
		}
		select {
		case <-ctx.Done():
			return
		case <-p.wake:
			urgent = true
		case <-time.After(p.pause(problems)):
			urgent = false
		}
	}
}

// acquire takes a place in one of the system's channels, and returns that channel, or nil if ctx is done.
func (p *poller) acquire(ctx context.Context, urgent bool) chan struct{} {
	slots, wake := p.system.routine, p.wake
	if urgent {
		slots, wake = p.system.urgent, nil
	}
	select {
	case slots <- struct{}{}:
		return slots
	case <-wake:
		return p.acquire(ctx, true)
	case <-ctx.Done():
		return nil
	}
}

// pause returns the time until the next read. A problem shortens it at first, because a failure is often brief, and a
// missing secret is often about to be created.
func (p *poller) pause(problems int) time.Duration {
	pause := pollInterval
	if problems > 0 {
		pause = wait.Backoff{First: minPause, Max: pollInterval}.Delay(problems)
		if p.derived {
			pause = min(pause, maxDerivedPause)
		}
	}
	return wait.Jitter(max(pause, time.Duration(p.system.secrets.Load())*pausePerSecret), pollJitter)
}

// report publishes the outcome of a read, and logs it if it differs from the previous outcome.
func (p *poller) report(last, o outcome) {
	cfg, credential := p.f.cfg, p.ref.String()
	switch {
	case o.problem == last.problem, o.failed && last.failed: // the text of a network error varies
	case o.problem == "":
		cfg.Logger.Info("the source of a credential is usable again", "credential", credential)
	default:
		cfg.Logger.Warn("cannot use the source of a credential", "credential", credential, "problem", o.problem, "hint", o.hint)
	}
	if !o.failed {
		p.failures = 0
		cfg.Failing(credential, time.Time{})
	} else if p.failures++; p.failures == 1 {
		p.failingSince = time.Now()
	}
	cfg.Report(credential, o.problem, o.hint)
	if p.failures >= minFailures && time.Since(p.failingSince) >= minFailingTime {
		cfg.Failing(credential, p.failingSince)
	}
}

// sync reads the source, and stores or withdraws the value.
func (p *poller) sync(ctx context.Context) outcome {
	ctx, cancel := context.WithTimeout(ctx, readTimeout)
	defer cancel()
	cfg, credential := p.f.cfg, p.ref.String()
	st := cfg.State()
	v, err := cfg.Views.At(st)
	if err != nil {
		return p.failure("read", "the leader cannot compile the spec")
	}
	c, ok := v.Index.Credential(p.ref)
	if !ok || c.Source != p.source {
		<-ctx.Done() // the Follower is about to stop this poller
		return p.failure("read", "the Credential has changed")
	}
	binding, _ := v.Index.Binding(p.ref)
	got, err := p.system.read(ctx, v.Mesh(), c, binding)
	withdrawn, definite := errors.AsType[*withdrawal](err)
	f := credentials.FitOf(st, v.Index, p.ref)
	if definite && f.Reason != "" && f.Bound.Type != "" {
		// An edit must not cost the value, so a source withdraws it only by rejecting the settings for which it was read.
		kept := outcome{problem: withdrawn.problem, hint: withdrawn.hint}
		if f.Bound.Source != binding.Source || f.Bound.Type != binding.Type {
			return kept
		}
		binding = f.Bound
		if got, err = p.system.read(ctx, v.Mesh(), c, binding); err == nil && f.Suspended {
			return kept
		}
		_, definite = errors.AsType[*withdrawal](err)
	}
	stored := st.CredentialValue(credential)
	inherited := c.Derived && stored.GetVersion() > 0 && stored.GetSetBy() != c.Source.String()
	overdue := inherited && p.f.inheritedFor(p.ref, stored.GetVersion()) >= handoverTime
	if !inherited {
		p.f.handovers.Delete(p.ref)
	}
	if err != nil && (!definite || inherited && !overdue) {
		return p.failure("read", err.Error())
	}
	cfg.Unrestricted(credential, got.unrestricted)
	req := &ztv1.StoreCredentialRequest{Credential: credential, Value: got.value, Binding: binding.Token(), Replaces: stored.GetVersion()}
	if !got.changed.IsZero() {
		req.ChangedAt = timestamppb.New(got.changed)
	}
	if err := cfg.Store(ctx, req); err != nil {
		if overdue && status.Code(err) == codes.InvalidArgument {
			req.Value = nil
			err = cmp.Or(cfg.Store(ctx, req), err)
		} else if status.Code(err) == codes.InvalidArgument && len(f.Unbound) > 0 && !f.Suspended {
			req.Binding = f.Bound.Token() // a certificate that lacks an added host must still be renewed for the earlier ones
			_ = cfg.Store(ctx, req)       // the first error needs the operator's attention
		}
		o := p.failure("store the value of", status.Convert(err).Message())
		o.overtaken = status.Code(err) == codes.Aborted
		return o
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.hasValue = !definite; withdrawn != nil {
		return outcome{problem: withdrawn.problem, hint: withdrawn.hint}
	}
	return outcome{}
}

func (p *poller) failure(action, cause string) outcome {
	return outcome{failed: true, problem: "cannot " + action + " " + p.source.String() + ": " + cause, hint: "any stored value stays in use; see " + Manual}
}
