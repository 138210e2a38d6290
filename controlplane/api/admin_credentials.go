package api

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/internal/credentials"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// Credentials holds the components that handle the values of Credentials.
type Credentials struct {
	Keyring *credentials.Keyring
	Feeds   *credentials.Feeds
	Sources *credentials.Sources
	// Direct returns the holders on this server that do not get their values from an agent.
	Direct func() []*ztv1.CredentialHolder
	// Seen reports whether this server, as the leader, has seen an instance's proxy connected.
	Seen func(instance string) bool
	// Refresh reads a Credential's source on the leader, stores the value, and returns the problem with that read.
	Refresh func(context.Context, spec.Ref) (problem, hint string, err error)
	// Peers calls ListCredentialHolders on the other servers, and also returns the IDs of those that did not respond.
	Peers func(context.Context) (answers []*ztv1.ListCredentialHoldersResponse, unreachable []string)

	revokedAtPeers revokedAtPeers
}

// The values of the label "change" of zt_api_credential_changes_total.
const (
	changeSet    = "set"
	changeErased = "erased"
)

// valueChange is a change to the value of a Credential, based on the newest state.
type valueChange struct {
	state      *state.State
	index      *policy.Index
	credential *policy.Credential
	binding    policy.Binding // the settings for a new value
}

// changeValue looks up the Credential whose value a call changes. An admin must have the right to its namespace.
func (s *Server) changeValue(ctx context.Context, name string) (valueChange, error) {
	ref, err := spec.ParseRef(name, "")
	if err != nil {
		// The name is not quoted, because a user may have passed the value in its place.
		return valueChange{}, apierr.Errorf(codes.InvalidArgument, "the credential must be written as namespace/name")
	}
	st, err := s.read(ctx, false)
	if err != nil {
		return valueChange{}, err
	}
	if callOf(ctx).principal.Role != RoleServer {
		if err := s.may(ctx, st, ref.Namespace); err != nil {
			return valueChange{}, err
		}
	}
	v, err := s.cfg.Views.At(st)
	if err != nil {
		return valueChange{}, err
	}
	c, ok := v.Index.Credential(ref)
	if !ok {
		return valueChange{}, apierr.Errorf(codes.NotFound, "credential %s does not exist; apply a Credential document with this name first", ref)
	}
	binding, _ := v.Index.Binding(ref)
	return valueChange{st, v.Index, c, binding}, s.cfg.Cluster.Readable(state.CredentialValues)
}

// byHand returns an error if the servers read the Credential's value from a source.
func (c valueChange) byHand() error {
	if c.credential.Derived {
		return apierr.Errorf(codes.FailedPrecondition, "credential %s is derived from a Gateway; %s", c.credential.Ref, credentials.DerivedHint(c.credential))
	}
	if c.credential.Source.Kind == spec.SourceSet {
		return nil
	}
	return apierr.Errorf(codes.FailedPrecondition, "the value of credential %s comes from %s; change the value there, or remove the source field from the Credential",
		c.credential.Ref, c.credential.Source)
}

func (c valueChange) parse(raw []byte, now time.Time) ([]byte, error) {
	value, err := credentials.Parse(c.credential, raw, now)
	if err != nil {
		return nil, apierr.Errorf(codes.InvalidArgument, "credential %s: %s", c.credential.Ref, err)
	}
	return value, nil
}

// operation returns an operation that erases the value. Server.putValue can add a new value to it.
func (c valueChange) operation(by string) *logv1.PutCredential {
	ref := c.credential.Ref
	return &logv1.PutCredential{Value: &logv1.CredentialValue{Credential: ref.String(), SetBy: by}, Base: c.state.NamespaceRevision(ref.Namespace)}
}

// replace makes an operation keep the stored value for a day, if all servers support that. A value from a source is not
// kept when a source replaces it, because the source's owner decides which values exist.
func (s *Server) replace(c valueChange, op *logv1.PutCredential) {
	ref := c.credential.Ref
	stored := c.state.CredentialValue(ref.String())
	if stored.GetVersion() == 0 || s.cfg.Cluster.Readable(credentials.KeptValues) != nil ||
		c.credential.Source.Kind != spec.SourceSet && credentials.FitOf(c.state, c.index, ref).Bound.Source != spec.SourceSet {
		return
	}
	op.Replaces, op.ReplacedBinding = new(stored.GetVersion()), credentials.CompleteBinding(stored, c.binding)
}

// putValue commits an operation with the given value, which is nil for an erasure. It returns the resulting state.
func (s *Server) putValue(ctx context.Context, w idempotency, c valueChange, op *logv1.PutCredential, value []byte) (*state.State, error) {
	change := changeErased
	if value != nil {
		s.replace(c, op)
		change, op.Value.Binding = changeSet, credentials.EncodeBinding(c.binding)
		if err := s.cfg.Credentials.Keyring.Seal(c.state, op, value); err != nil {
			return nil, apierr.Errorf(codes.FailedPrecondition, "the leader cannot encrypt the value: %s; run \"ztctl key status\"", err)
		}
	}
	r, err := s.proposeOnce(ctx, w, putEntry(op))
	if err != nil {
		return nil, err
	}
	s.metrics.credentials.WithLabelValues(change).Inc()
	return r.After, nil
}

func putEntry(op *logv1.PutCredential) *logv1.Entry {
	return &logv1.Entry{Op: &logv1.Entry_PutCredential{PutCredential: op}}
}

// SetCredential implements AdminService.SetCredential. It stores a new version even if the value is the same, because
// the response would otherwise confirm a guess.
func (s *Server) SetCredential(ctx context.Context, req *ztv1.SetCredentialRequest) (*ztv1.SetCredentialResponse, error) {
	c, err := s.changeValue(ctx, req.Credential)
	if err != nil {
		return nil, err
	}
	value, err := c.parse(req.Value, s.cfg.Now())
	if err = cmp.Or(c.byHand(), err); err != nil {
		return nil, err
	}
	early := s.beforeProxies(c)
	if !req.DryRun {
		// The log must not contain a hash of the value.
		w := idempotencyOf(ctx, &ztv1.SetCredentialRequest{Credential: req.Credential}, req.IdempotencyKey)
		if c.state, err = s.putValue(ctx, w, c, c.operation(callOf(ctx).principal.String()), value); err != nil {
			return nil, err
		}
	}
	return &ztv1.SetCredentialResponse{Credential: s.credentialStatus(c.state, c.index, c.credential), BeforeProxies: early}, nil
}

// beforeProxies reports whether a Credential has no value, and none of the proxies that need it is known to have run.
func (s *Server) beforeProxies(c valueChange) bool {
	seen := s.cfg.Credentials.Seen
	return seen != nil && c.state.CredentialValue(c.credential.Ref.String()) == nil &&
		!slices.ContainsFunc(s.instancesNeeding(c.state, c.index, c.credential), func(i *logv1.Instance) bool { return seen(i.Id) })
}

// UndoCredential implements AdminService.UndoCredential.
func (s *Server) UndoCredential(ctx context.Context, req *ztv1.UndoCredentialRequest) (*ztv1.UndoCredentialResponse, error) {
	c, err := s.changeValue(ctx, req.Credential)
	if err != nil {
		return nil, err
	}
	if err := cmp.Or(c.byHand(), s.cfg.Cluster.Readable(credentials.KeptValues)); err != nil {
		return nil, err
	}
	if s.previousUntil(c.state, c.credential.Ref) == nil {
		return nil, apierr.Errorf(codes.FailedPrecondition, "credential %s has no previous value, because none was replaced within the last day, "+
			"or because the value was erased since; run \"ztctl credential set %[1]s\"", c.credential.Ref)
	}
	op := c.operation(callOf(ctx).principal.String())
	op.Undo = true
	s.replace(c, op)
	var r state.Result
	if e := putEntry(op); req.DryRun {
		e.Format = state.FormatOf(e)
		_, r = state.Apply(c.state, c.state.Index()+1, e)
		err = r.Err
	} else if r, err = s.proposeOnce(ctx, idempotencyOf(ctx, req, req.IdempotencyKey), e); err == nil && !r.Replayed {
		s.metrics.credentials.WithLabelValues(changeSet).Inc()
	}
	if err != nil {
		return nil, err
	}
	return &ztv1.UndoCredentialResponse{Credential: s.credentialStatus(r.After, c.index, c.credential)}, nil
}

// previousUntil returns the time until which a Credential's previous value can be restored, or nil if it cannot.
func (s *Server) previousUntil(st *state.State, credential spec.Ref) *timestamppb.Timestamp {
	if until := st.CredentialValue(credential.String()).GetPrevious().GetUntil(); s.cfg.Now().Before(until.AsTime()) {
		return until
	}
	return nil
}

// UnsetCredential implements AdminService.UnsetCredential.
func (s *Server) UnsetCredential(ctx context.Context, req *ztv1.UnsetCredentialRequest) (*ztv1.UnsetCredentialResponse, error) {
	c, err := s.changeValue(ctx, req.Credential)
	if err != nil {
		return nil, err
	}
	// A value from a source cannot be unset, because the servers would read it again. A suspended value is the exception,
	// because unsetting it may be the only way to erase it.
	if err := c.byHand(); err != nil && !credentials.FitOf(c.state, c.index, c.credential.Ref).Suspended {
		return nil, err
	}
	if !req.DryRun {
		if c.state, err = s.putValue(ctx, idempotency{}, c, c.operation(callOf(ctx).principal.String()), nil); err != nil {
			return nil, err
		}
	}
	return &ztv1.UnsetCredentialResponse{Credential: s.credentialStatus(c.state, c.index, c.credential)}, nil
}

// RefreshCredential implements AdminService.RefreshCredential.
func (s *Server) RefreshCredential(ctx context.Context, req *ztv1.RefreshCredentialRequest) (*ztv1.RefreshCredentialResponse, error) {
	before, err := s.changeValue(ctx, req.Credential)
	if err != nil {
		return nil, err
	}
	ref := before.credential.Ref
	if before.credential.Source.Kind == spec.SourceSet {
		return nil, cmp.Or(before.byHand(),
			apierr.Errorf(codes.FailedPrecondition, "credential %s has no source to read; to change its value, run \"ztctl credential set %[1]s\"", ref))
	}
	if err := s.limits.Question(callOf(ctx).principal.Name); err != nil { // all namespaces share the source
		return nil, err
	}
	problem, hint, err := s.cfg.Credentials.Refresh(ctx, ref)
	if err != nil {
		return nil, cmp.Or(ctx.Err(), apierr.Errorf(codes.Unavailable, "credential %s: %s; try again", ref, err))
	}
	after, err := s.changeValue(ctx, req.Credential)
	if err != nil {
		return nil, err
	}
	status := s.credentialStatus(after.state, after.index, after.credential)
	status.Problem, status.Hint = cmp.Or(problem, status.Problem), cmp.Or(hint, status.Hint)
	previous := credentials.Usable(before.state, before.index, ref).GetVersion()
	return &ztv1.RefreshCredentialResponse{Credential: status, Changed: status.Version != previous}, nil
}

// StoreCredential implements PeerService.StoreCredential. The request's binding is the token of the policy.Binding
// that the source authorized. The code Aborted means that the caller must read the state and the source again. A request
// that would change nothing writes no log entry, so a server may repeat it after each read of the source.
func (s *Server) StoreCredential(ctx context.Context, req *ztv1.StoreCredentialRequest) (*ztv1.StoreCredentialResponse, error) {
	c, err := s.changeValue(ctx, req.Credential)
	if err != nil {
		return nil, err
	}
	ref := c.credential.Ref
	if f := credentials.FitOf(c.state, c.index, ref); f.Reason != "" && f.Bound.Source == c.binding.Source && f.Bound.Token() == req.Binding {
		earlier := *c.credential // the source has rejected an edit, and decides only about the earlier settings
		earlier.Hosts = f.Bound.Hosts
		c.credential, c.binding = &earlier, f.Bound
	}
	stored := c.state.CredentialValue(ref.String())
	switch {
	case c.credential.Source.Kind == spec.SourceSet || c.binding.Token() != req.Binding:
		return nil, apierr.Errorf(codes.Aborted, "the source or the destinations of credential %s have changed", ref)
	case stored.GetVersion() != req.Replaces:
		return nil, apierr.Errorf(codes.Aborted, "the value of credential %s has changed", ref)
	case len(req.Value) == 0 && stored.GetVersion() == 0:
		return &ztv1.StoreCredentialResponse{}, nil
	}
	op := c.operation(cmp.Or(req.Origin, c.credential.Source.String()))
	op.Replaces, op.Value.SetAt = &req.Replaces, req.ChangedAt
	var value []byte
	if len(req.Value) > 0 {
		if value, err = c.parse(req.Value, s.cfg.Now()); err != nil {
			return nil, err
		}
		if usable := credentials.Usable(c.state, c.index, ref); usable != nil {
			if old, err := s.cfg.Credentials.Keyring.Open(c.state, usable); err == nil && bytes.Equal(old, value) {
				if bytes.Equal(usable.GetBinding(), credentials.EncodeBinding(c.binding)) {
					return &ztv1.StoreCredentialResponse{}, nil
				}
				op.Value.SetAt = usable.GetSetAt() // store the narrower binding, which may be all that the source still authorizes
			}
		}
	}
	_, err = s.putValue(ctx, idempotency{}, c, op, value)
	return &ztv1.StoreCredentialResponse{}, err
}

// StoreOwnCredential calls StoreCredential on the leader, for a value that this server read from a source.
func (s *Server) StoreOwnCredential(ctx context.Context, req *ztv1.StoreCredentialRequest) error {
	if !s.cfg.Log.IsLeader() {
		conn, err := s.cfg.Cluster.LeaderConn()
		if err != nil {
			return err
		}
		_, err = ztv1.NewPeerServiceClient(conn).StoreCredential(ctx, req)
		return err
	}
	ctx = s.asOwnCall(ctx)
	for {
		if _, err := s.StoreCredential(ctx, req); !errors.Is(err, state.ErrRevalidate) {
			return err
		}
	}
}

// asOwnCall returns a context for a change that this server makes to a value in its own name.
func (s *Server) asOwnCall(ctx context.Context) context.Context {
	return context.WithValue(ctx, callKey{}, call{
		principal: Principal{Role: RoleServer, Name: s.cfg.ServerID}, method: ztv1.PeerService_StoreCredential_FullMethodName,
	})
}

// WatchCredentials implements NodeService.WatchCredentials.
func (s *Server) WatchCredentials(stream ztv1.NodeService_WatchCredentialsServer) error {
	c := callOf(stream.Context())
	i, enrolled := s.cfg.Log.State().Instance(c.principal.Name)
	switch {
	case !enrolled || c.forwarded:
		return s.notEnrolled(c)
	case !i.Agent:
		return apierr.Errorf(codes.FailedPrecondition, "this instance was enrolled without an agent")
	}
	// The stream itself checks the caller's key against the newest state before each message.
	return s.cfg.Credentials.Feeds.Serve(stream, i, func(st *state.State) error {
		if _, ok := st.Instance(i.Id); !ok {
			return s.notEnrolled(c)
		}
		return s.mayConfirm(i.Id, c.key)
	})
}

// erasePoll is how often the leader looks for values to erase.
const erasePoll = 250 * time.Millisecond

// EraseExceededValues erases the previous values whose day has passed, and the values that an older leader has kept after a
// change to their use (see policy.BoundUse), until ctx is done.
func (s *Server) EraseExceededValues(ctx context.Context) error {
	var done *state.State // the last state that had no such value
	var due time.Time     // when a previous value of that state expires; zero if it has none
	for wait.Sleep(ctx, erasePoll) == nil {
		switch st := s.cfg.Log.State(); {
		case !s.cfg.Log.IsLeader() || !st.Initialized():
			done = nil
		case done != nil && done.Revision() == st.Revision() && len(state.DiffCredentials(done, st)) == 0 && (due.IsZero() || s.cfg.Now().Before(due)):
		case s.eraseExceeded(ctx, st):
			done, due = st, s.expirePrevious(ctx, st)
		}
	}
	return ctx.Err()
}

// expirePrevious erases the previous values whose day has passed. It returns the earliest time at which a previous value of
// st expires, which is in the past if an erasure was necessary, so that a failed one is repeated.
func (s *Server) expirePrevious(ctx context.Context, st *state.State) (due time.Time) {
	ctx, cancel := context.WithTimeout(s.asOwnCall(ctx), s.cfg.Deadline)
	defer cancel()
	for d := range st.Documents(spec.KindCredential, "") {
		ref := spec.Ref{Namespace: d.Key.Namespace, Name: d.Key.Name}
		previous := st.CredentialValue(ref.String()).GetPrevious()
		if previous == nil {
			continue
		}
		if until := previous.Until.AsTime(); due.IsZero() || until.Before(due) {
			due = until
		}
		if s.previousUntil(st, ref) == nil {
			op := &logv1.PutCredential{Value: &logv1.CredentialValue{Credential: ref.String()}, Base: st.NamespaceRevision(ref.Namespace), Expire: true}
			if _, err := s.propose(ctx, putEntry(op)); err != nil {
				s.cfg.Logger.Debug("cannot erase a previous credential value", "credential", ref.String(), "error", err)
			}
		}
	}
	return due
}

// eraseExceeded proposes the erasures that a state needs, and reports whether it needs none. Once all servers support
// it, such a value is suspended like any other.
func (s *Server) eraseExceeded(ctx context.Context, st *state.State) bool {
	if s.cfg.Cluster.Readable(credentials.KeptValues) == nil {
		return true
	}
	v, err := s.cfg.Views.At(st)
	if err != nil {
		return false // the reconciler reports the error
	}
	ctx, complete := s.asOwnCall(ctx), true
	v.Index.Credentials(func(c *policy.Credential) bool {
		stored := st.CredentialValue(c.Ref.String())
		reason := credentials.UseExceeded(stored, c)
		if reason == "" {
			return true
		}
		op := valueChange{state: st, credential: c}.operation(callOf(ctx).principal.String())
		op.Replaces, complete = new(stored.GetVersion()), false
		return s.eraseValue(ctx, op, reason)
	})
	return complete
}

// eraseValue commits an erasure, and reports whether it is worth proposing another.
func (s *Server) eraseValue(ctx context.Context, op *logv1.PutCredential, reason string) bool {
	limited, cancel := context.WithTimeout(ctx, s.cfg.Deadline)
	defer cancel()
	_, err := s.propose(limited, putEntry(op))
	switch credential := op.GetValue().GetCredential(); {
	case err == nil:
		s.metrics.credentials.WithLabelValues(changeErased).Inc()
		s.cfg.Logger.Warn("erased a credential value that an older server kept after a change; rotate the secret", "credential", credential, "change", reason)
	case errors.Is(err, state.ErrRevalidate): // the next round uses the new state
		return true
	case ctx.Err() == nil:
		s.cfg.Logger.Debug("cannot erase a credential value", "credential", credential, "error", err)
	}
	return err == nil
}
