// Package sources keeps the values of Credentials in sync with Vault and with Kubernetes Secrets.
//
// Only the leader reads the sources, and it stores each changed value in the Raft log. A value is stored only if its
// source authorizes every destination to which the spec would send it.
package sources

import (
	"context"
	"errors"
	"log/slog"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/internal/vault"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// Manual is the page that describes how to set up the sources.
const Manual = "docs/guides/remove-api-key.md#read-credentials-from-vault-or-kubernetes"

// Limits on the load that the leader puts on one kind of source.
const (
	minPause       = time.Second // between two reads of a secret
	pausePerSecret = 20 * time.Millisecond
	concurrency    = 8
	readTimeout    = 10 * time.Second
	pollInterval   = 30 * time.Second
)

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
	// Unrestricted records whether a Credential's Secret allows every header, OAuth client and AWS service.
	Unrestricted func(credential string, unrestricted bool)
	Logger       *slog.Logger
}

// Follower reads the sources of Credentials.
type Follower struct{ cfg Config }

// New returns a Follower.
func New(cfg Config) *Follower { return &Follower{cfg} }

type readFunc func(context.Context, *ztv1.Mesh, *policy.Credential, policy.Binding) (reading, error)

// Run follows the sources until ctx is done. An outage of one kind of source does not delay the other.
func (f *Follower) Run(ctx context.Context) error {
	var tasks sync.WaitGroup
	tasks.Go(func() { f.follow(ctx, spec.SourceVault, f.readVault) })
	tasks.Go(func() { f.follow(ctx, spec.SourceKubernetes, f.readKubernetes) })
	if f.cfg.Vault != nil {
		tasks.Go(func() { f.renewToken(ctx) })
	}
	tasks.Wait()
	return ctx.Err()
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

// follow repeatedly reads the Credentials that have one kind of source.
func (f *Follower) follow(ctx context.Context, kind string, read readFunc) {
	var reported map[string]*withdrawal
	for {
		problems := f.syncAll(ctx, kind, read)
		if ctx.Err() != nil {
			return
		}
		for credential := range reported {
			if problems[credential] == nil {
				f.cfg.Report(credential, "", "")
			}
			if _, read := problems[credential]; !read {
				f.cfg.Unrestricted(credential, false)
			}
		}
		for credential, p := range problems {
			if p == nil {
				continue
			}
			if before := reported[credential]; before == nil || before.problem != p.problem {
				f.cfg.Logger.Warn("cannot use the source of a credential", "credential", credential, "problem", p.problem, "hint", p.hint)
			}
			f.cfg.Report(credential, p.problem, p.hint)
		}
		reported = problems
		if wait.Sleep(ctx, max(minPause, time.Duration(len(problems))*pausePerSecret)) != nil {
			return
		}
	}
}

// syncAll reads each Credential with one kind of source once. The result has an entry for each, which is nil unless
// the Credential has a problem.
func (f *Follower) syncAll(ctx context.Context, kind string, read readFunc) map[string]*withdrawal {
	if !f.cfg.IsLeader() {
		return nil
	}
	st := f.cfg.State()
	v, err := f.cfg.Views.At(st)
	if err != nil { // the reconciler reports this error
		return nil
	}
	var mu sync.Mutex
	var g errgroup.Group
	g.SetLimit(concurrency)
	problems := map[string]*withdrawal{}
	v.Index.Credentials(func(c *policy.Credential) bool {
		if c.Source.Kind == kind {
			g.Go(func() error {
				problem := f.sync(ctx, st, v, c, read)
				mu.Lock()
				defer mu.Unlock()
				problems[c.Ref.String()] = problem
				return nil
			})
		}
		return true
	})
	_ = g.Wait() // the tasks return no errors
	return problems
}

// sync reads one Credential's source, and stores or withdraws its value. It returns the problem to report, if any.
func (f *Follower) sync(ctx context.Context, st *state.State, v *view.View, c *policy.Credential, read readFunc) *withdrawal {
	ctx, cancel := context.WithTimeout(ctx, readTimeout)
	defer cancel()
	binding, _ := v.Index.Binding(c.Ref)
	got, err := read(ctx, v.Mesh(), c, binding)
	problem, definite := errors.AsType[*withdrawal](err)
	if err != nil && !definite {
		return &withdrawal{"cannot read " + c.Source.String() + ": " + err.Error(), "any stored value stays in use; see " + Manual}
	}
	f.cfg.Unrestricted(c.Ref.String(), got.unrestricted)
	req := &ztv1.StoreCredentialRequest{
		Credential: c.Ref.String(), Value: got.value, Binding: binding.Token(), Replaces: st.CredentialValue(c.Ref.String()).GetVersion(),
	}
	if !got.changed.IsZero() {
		req.ChangedAt = timestamppb.New(got.changed)
	}
	if err := f.cfg.Store(ctx, req); err != nil && status.Code(err) != codes.Aborted { // the next read uses the new state
		return &withdrawal{"cannot store the value of " + c.Source.String() + ": " + status.Convert(err).Message(), "any stored value stays in use"}
	}
	return problem
}
