package credentials

import (
	"cmp"
	"context"
	"errors"
	"io"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"time"
	"unicode"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/util/broadcast"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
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

// maxProblem limits the length of a problem that an agent reports.
const maxProblem = 512

// catchUp is how long a new stream waits for this server to catch up with the agent.
const catchUp = 2 * time.Second

var errBehind = apierr.Errorf(codes.Unavailable, "this server is catching up with the cluster; try another server")

// feed is the stream of one agent.
type feed struct {
	instance string
	workload spec.Ref
	changed  chan struct{}                     // capacity 1
	held     map[string]*ztv1.CredentialHolder // the agent's latest report, by Credential
}

func (f *feed) wake() {
	select {
	case f.changed <- struct{}{}:
	default:
	}
}

// Serve sends an instance the values that it needs, until the stream ends or the instance loses its right to them.
// The allowed function must return an error unless the caller is the instance's agent in the given state.
//
// The agent must send the first message. That message lists the versions that the agent has, which are log indexes, so
// a server that has not applied one of them does not replace the value with an older one.
func (fs *Feeds) Serve(stream ztv1.NodeService_WatchCredentialsServer, instance *logv1.Instance, allowed func(*state.State) error) error {
	first, err := stream.Recv()
	if err != nil {
		return apierr.Errorf(codes.Canceled, "the stream ended before the agent listed its values")
	}
	f, err := fs.open(stream.Context(), instance, first)
	if err != nil {
		return err
	}
	defer fs.remove(f)
	ctx, end := context.WithCancelCause(stream.Context())
	defer end(nil)
	go func() {
		for {
			report, err := stream.Recv()
			if errors.Is(err, io.EOF) {
				return // the agent has nothing more to report, but still receives
			}
			if err != nil {
				end(err)
				return
			}
			fs.note(f, report)
		}
	}()
	return fs.send(ctx, f, allowed, stream.Send)
}

// open registers a feed as soon as this server's state is at least as new as the agent's values.
func (fs *Feeds) open(ctx context.Context, instance *logv1.Instance, first *ztv1.WatchCredentialsRequest) (*feed, error) {
	workload, err := spec.ParseRef(instance.GetWorkload(), "")
	if err != nil {
		return nil, err
	}
	var newest uint64
	for _, h := range first.GetHeld() {
		newest = max(newest, h.GetVersion())
	}
	f := &feed{instance: instance.GetId(), workload: workload, changed: make(chan struct{}, 1)}
	// The store publishes a state shortly after applying it, so an instance that has just enrolled may be missing.
	timeout := time.After(catchUp)
	for {
		next := fs.advanced.Next()
		if err := fs.cfg.Current(); err != nil {
			return nil, apierr.Errorf(codes.Unavailable, "%s; try another server", err)
		}
		if fs.addIfCurrent(f, newest) {
			fs.note(f, first)
			return f, nil
		}
		select {
		case <-next:
		case <-timeout:
			if newest == 0 || !fs.cfg.IsLeader() {
				return nil, errBehind
			}
			newest, timeout = 0, time.After(catchUp) // the leader lacks a version only if a restore has discarded it
		case <-ctx.Done():
			return nil, context.Cause(ctx)
		}
	}
}

func (fs *Feeds) addIfCurrent(f *feed, index uint64) bool {
	fs.mu.Lock()
	defer fs.mu.Unlock()
	if fs.now == nil || fs.now.state.Index() < index {
		return false
	}
	_, enrolled := fs.now.state.Instance(f.instance)
	if enrolled {
		fs.add(f)
	}
	return enrolled
}

// send sends the feed's values whenever they change.
func (fs *Feeds) send(ctx context.Context, f *feed, allowed func(*state.State) error, send func(*ztv1.WatchCredentialsResponse) error) error {
	var sent *ztv1.WatchCredentialsResponse
	withdraw := func(cause error) error {
		if len(sent.GetCredentials()) > 0 {
			_ = send(&ztv1.WatchCredentialsResponse{}) // the cause matters more to the agent than a failure to send
		}
		return cause
	}
	for {
		fs.mu.Lock()
		now, needs := fs.now, fs.byWorkload[f.workload].needs
		fs.mu.Unlock()
		if err := allowed(now.state); err != nil {
			return withdraw(err)
		}
		i, _ := now.state.Instance(f.instance)
		if i.GetWorkload() != f.workload.String() { // another instance has taken over the ID
			return withdraw(apierr.Errorf(codes.PermissionDenied, "not enrolled"))
		}
		if i.GetProxyless() {
			needs = nil // only a proxy may hold a value, never an application
		}
		if _, blocked := now.index.InstanceBlock(i.GetWorkload(), f.instance, now.at); blocked {
			needs = nil
		}
		values, err := fs.values(now, f.workload, needs)
		if err != nil {
			fs.cfg.Logger.Error("credential values are not delivered", "instance", f.instance, "error", err)
			return apierr.Errorf(codes.Unavailable, "this server cannot decrypt credential values; try another server")
		}
		if next := (&ztv1.WatchCredentialsResponse{Credentials: values}); sent == nil || !proto.Equal(sent, next) {
			if err := send(next); err != nil {
				return err
			}
			sent = next
		}
		select {
		case <-f.changed:
		case <-ctx.Done():
			if cause := context.Cause(ctx); status.Code(cause) == codes.Aborted { // another machine has displaced the agent
				return withdraw(cause)
			}
			return context.Cause(ctx)
		}
	}
}

// values returns the messages for the needs of a workload or gateway.
func (fs *Feeds) values(now *snapshot, holder spec.Ref, needs []policy.CredentialUse) (out []*ztv1.CredentialValue, err error) {
	for _, use := range needs {
		v := &ztv1.CredentialValue{Credential: use.Credential.String(), Binding: use.Token}
		out = append(out, v)
		if !Sends(now.state, now.index, use) {
			continue
		}
		stored := now.state.CredentialValue(v.Credential)
		value, err := fs.cfg.Keyring.Open(now.state, stored)
		if err != nil {
			return nil, err
		}
		v.Version = stored.GetVersion()
		switch c, _ := now.index.Credential(use.Credential); c.Type {
		case spec.CredentialHeader:
			v.Kind = &ztv1.CredentialValue_Header{Header: header(c, value)}
		case spec.CredentialClientCertificate:
			v.Kind = &ztv1.CredentialValue_ClientCertificate{ClientCertificate: value}
		case spec.CredentialOAuth:
			client, err := fs.oauthClient(now, holder, c, value)
			if err != nil {
				return nil, err
			}
			v.Kind = &ztv1.CredentialValue_Oauth{Oauth: client}
		case spec.CredentialAWS:
			key := &ztv1.AWSKey{}
			if err := proto.Unmarshal(value, key); err != nil {
				return nil, errors.New("the stored AWS key is unreadable")
			}
			v.Kind = &ztv1.CredentialValue_Aws{Aws: key}
		}
	}
	// An agent takes a Credential's version from its last message, and drops the tokens that Envoy still uses if that is 0.
	slices.SortStableFunc(out, func(a, b *ztv1.CredentialValue) int {
		return cmp.Or(strings.Compare(a.Credential, b.Credential), cmp.Compare(a.Version, b.Version))
	})
	return out, nil
}

func (fs *Feeds) oauthClient(now *snapshot, holder spec.Ref, c *policy.Credential, secret []byte) (*ztv1.OAuthClient, error) {
	client := &ztv1.OAuthClient{
		TokenUrl: c.OAuth.TokenURL, ClientId: c.OAuth.ClientID, ClientSecret: secret, Scopes: c.OAuth.Scopes, Parameters: c.OAuth.Parameters, Ca: c.OAuth.CA,
		ForbiddenAddresses: fs.cfg.Forbidden(now.state, now.index),
	}
	for _, allowed := range now.index.TokenAddresses(c.Ref, holder) {
		client.AllowedAddresses = append(client.AllowedAddresses, allowed.String())
	}
	if !now.index.ProxiesTokenRequests(c.Ref) {
		return client, nil
	}
	proxy := now.index.ForwardProxy()
	login, err := fs.cfg.Keyring.ProxyAuthorization(now.state, now.index)
	client.ProxyUrl, client.ProxyCa, client.ProxyAuthorization = proxy.URL, proxy.CA, login
	return client, err
}

// note records an agent's report. It ignores unknown Credentials, which limits the memory that a report can take.
func (fs *Feeds) note(f *feed, report *ztv1.WatchCredentialsRequest) {
	fs.mu.Lock()
	defer fs.mu.Unlock()
	f.held = map[string]*ztv1.CredentialHolder{}
	for _, h := range report.GetHeld() {
		if _, declared := fs.now.index.Credential(refOf(h.GetCredential())); !declared {
			continue
		}
		problem := strings.Map(func(r rune) rune {
			if unicode.IsPrint(r) {
				return r
			}
			return ' '
		}, phrase.Truncate(h.GetProblem(), maxProblem, "..."))
		f.held[h.GetCredential()] = &ztv1.CredentialHolder{
			Credential: h.GetCredential(), Workload: f.workload.String(), Instance: f.instance, Version: h.GetVersion(), Problem: problem,
			TokensRevoked: h.GetTokensRevoked(),
		}
	}
}

// refOf parses a name. The result for an invalid name matches no document.
func refOf(name string) spec.Ref {
	ref, _ := spec.ParseRef(name, "")
	return ref
}

// Holders returns the versions that the agents of this server report, in no particular order. The caller must not
// modify the elements.
func (fs *Feeds) Holders() (out []*ztv1.CredentialHolder) {
	fs.mu.Lock()
	defer fs.mu.Unlock()
	for credential, audiences := range fs.byCredential {
		for a := range audiences {
			for f := range a.feeds {
				if h := f.held[credential]; h != nil {
					out = append(out, h)
				}
			}
		}
	}
	return out
}
