// Package sources keeps the values of Credentials in sync with Vault and with Kubernetes Secrets.
//
// Only the leader reads the sources, and it stores each changed value in the Raft log. A value is stored only if its
// source authorizes every destination to which the spec would send it.
//
// Kubernetes Secrets are polled like Vault. A watch would need permission to list the Secrets of a namespace.
package sources

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/internal/vault"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/manual"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// Manual is the page that describes how to set up the sources.
var Manual = manual.URL("docs/guides/remove-api-key.md#read-credentials-from-vault-or-kubernetes")

// statePoll is how often a Follower checks its own server for a changed spec and for leadership.
const statePoll = 250 * time.Millisecond

// Config configures a Follower.
type Config struct {
	Vault    *vault.Client // nil if the server has no Vault
	Secrets  SecretReader
	State    func() *state.State
	IsLeader func() bool
	Views    *view.Cache
	// Store stores or withdraws a value, unless the stored value is already the same.
	Store func(context.Context, *ztv1.StoreCredentialRequest) error
	// Report records why a Credential's source cannot be used. An empty problem removes the record.
	Report func(credential, problem, hint string)
	// Failing records since when a Credential's value cannot be updated, once the failure has outlasted the first
	// retries. The zero time removes the record.
	Failing func(credential string, since time.Time)
	// Unrestricted records whether a Credential's Secret allows every header, OAuth client and AWS service.
	Unrestricted func(credential string, unrestricted bool)
	Logger       *slog.Logger
}

// Follower reads the sources of Credentials.
type Follower struct {
	cfg       Config
	systems   map[string]*system // by the kind of source
	refreshes chan refresh

	// Only Run uses these fields.
	pollers  map[spec.Ref]*poller
	examined *state.State // the state to which the pollers were last matched

	handovers sync.Map // of the type handover, by Credential
}

// system is one kind of source. Each has its own limits, so that an outage of one does not delay the other.
type system struct {
	read    func(context.Context, *ztv1.Mesh, *policy.Credential, policy.Binding) (reading, error)
	secrets atomic.Int64
	// Each read holds a place in one of these channels. The reads that a person is waiting for do not queue behind the polls.
	routine, urgent chan struct{}
}

// refresh is a request to read one source now. The channel has a buffer for the single result.
type refresh struct {
	credential spec.Ref
	result     chan outcome
}

// New returns a Follower.
func New(cfg Config) *Follower {
	f := &Follower{cfg: cfg, refreshes: make(chan refresh), pollers: map[spec.Ref]*poller{}}
	f.systems = map[string]*system{spec.SourceVault: {read: f.readVault}, spec.SourceKubernetes: {read: f.readKubernetes}}
	for _, s := range f.systems {
		s.routine, s.urgent = make(chan struct{}, concurrency), make(chan struct{}, concurrency)
	}
	return f
}

// Run follows the sources until ctx is done.
func (f *Follower) Run(ctx context.Context) error {
	var renewal sync.WaitGroup
	defer renewal.Wait()
	if f.cfg.Vault != nil {
		renewal.Go(func() { f.renewToken(ctx) })
	}
	tick := time.NewTicker(statePoll)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			f.stopPollers(nil)
			return ctx.Err()
		case <-tick.C:
			f.matchPollers(ctx)
		case r := <-f.refreshes:
			f.matchPollers(ctx)
			if p := f.pollers[r.credential]; p != nil {
				p.request(r.result)
			} else {
				close(r.result)
			}
		}
	}
}

// ErrNotFollowed means that the server is no longer the leader, or that the Credential no longer has its source.
var ErrNotFollowed = errors.New("the leader or the Credential changed before the source was read")

// Refresh reads a Credential's source now, and stores or withdraws its value. It returns the problem with that read, if any.
func (f *Follower) Refresh(ctx context.Context, credential spec.Ref) (problem, hint string, err error) {
	r := refresh{credential, make(chan outcome, 1)}
	select {
	case f.refreshes <- r:
	case <-ctx.Done():
		return "", "", ctx.Err()
	}
	select {
	case o, ok := <-r.result:
		if !ok {
			return "", "", ErrNotFollowed
		}
		return o.problem, o.hint, nil
	case <-ctx.Done():
		return "", "", ctx.Err()
	}
}

// renewToken keeps this server's Vault token valid, because any server can become the leader.
func (f *Follower) renewToken(ctx context.Context) {
	defer f.cfg.Vault.CloseIdleConnections()
	for failing, pause := false, pollInterval; ; {
		lifetime, err := f.cfg.Vault.RenewToken(ctx)
		if err != nil && !failing && ctx.Err() == nil {
			f.cfg.Logger.Warn("cannot renew the Vault token", "error", err)
		}
		if lifetime > 0 {
			pause = min(pollInterval, max(lifetime/5, minPause))
		} else if err == nil {
			pause = pollInterval
		}
		if failing = err != nil; wait.Sleep(ctx, pause) != nil {
			return
		}
	}
}

// matchPollers gives each Credential with a source a poller while this server is the leader, and wakes the pollers
// whose next read may have another result because of a change to the state.
func (f *Follower) matchPollers(ctx context.Context) {
	if !f.cfg.IsLeader() {
		f.examined = nil
		f.stopPollers(nil)
		return
	}
	st := f.cfg.State()
	if f.examined != nil && f.examined.Revision() == st.Revision() && len(state.DiffCredentials(f.examined, st)) == 0 {
		return
	}
	v, err := f.cfg.Views.At(st)
	if err != nil { // the reconciler reports this error
		return
	}
	f.examined = st
	wanted := map[spec.Ref]*policy.Credential{}
	v.Index.Credentials(func(c *policy.Credential) bool {
		if f.systems[c.Source.Kind] != nil {
			wanted[c.Ref] = c
		}
		return true
	})
	f.stopPollers(wanted)
	for ref, c := range wanted {
		now := inputsOf(st, v, c)
		p := f.pollers[ref]
		switch {
		case p == nil:
			p = f.startPoller(ctx, c)
			f.pollers[ref] = p
		case p.inputs != now, p.lostValue(st):
			p.request(nil)
		}
		p.inputs = now
	}
}

// stopPollers stops the pollers whose source is not that of a wanted Credential, and waits for them.
func (f *Follower) stopPollers(wanted map[spec.Ref]*policy.Credential) {
	var stopped []*poller
	for ref, p := range f.pollers {
		if c := wanted[ref]; c == nil || c.Source != p.source || c.Derived != p.derived {
			p.cancel()
			stopped = append(stopped, p)
			if delete(f.pollers, ref); c == nil {
				f.handovers.Delete(ref)
			}
		}
	}
	for _, p := range stopped {
		<-p.done
		p.rejectRequests()
	}
}

// inputs has the parts of the spec on which the result of a read depends.
type inputs struct {
	revision uint64 // of the Credential's document
	binding  string
	mesh     string // whether the Mesh authorizes the source
}

func inputsOf(st *state.State, v *view.View, c *policy.Credential) inputs {
	document, _ := st.Document(state.Key{Kind: spec.KindCredential, Namespace: c.Ref.Namespace, Name: c.Ref.Name})
	binding, _ := v.Index.Binding(c.Ref)
	in := inputs{revision: document.Revision, binding: binding.Token()}
	if c.Source.Kind == spec.SourceVault {
		in.mesh = fmt.Sprint(checkVaultPaths(v.Mesh(), c, binding))
	} else {
		in.mesh = spec.PodsBelongTo(v.Mesh(), c.Source.Cluster, c.Ref.Namespace)
	}
	return in
}
