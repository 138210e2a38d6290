package reconcile

import (
	"cmp"
	"log/slog"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/ztmesh/ztmesh/controlplane/internal/credentials"
	"github.com/ztmesh/ztmesh/controlplane/internal/proxystatus"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/resolve"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/identity"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
	"github.com/ztmesh/ztmesh/xds"
	"github.com/ztmesh/ztmesh/xds/serve"
)

// Reconciler keeps the connected proxies up to date with the replicated state. Five sources trigger its
// work:
//   - The store reports a new state.
//   - The fleet reports that a proxy has connected or disconnected.
//   - A DNS lookup has a new result.
//   - An agent reports that the application behind a route has become ready or unready.
//   - A timer fires when documents, certificates or gates are due for a change.
//
// Updates run one at a time, but do most of their work without the lock that a connecting proxy needs. A proxy that connects
// during an update gets the served state, and is then updated as if it had connected earlier. Blocks and logouts wait for
// neither lock; see OnBlocks and OnEndedLogins.
//
// A Reconciler always serves a single state that compiled completely. If a newer state fails to compile, the
// Reconciler reports the failure and keeps serving the last good state. If only the resources of some proxies
// cannot be built, the Reconciler disconnects those proxies and serves the state to all others.
// It sends nothing until it has built the whole update, so building and sending do not overlap.
type Reconciler struct {
	cfg    Config
	stuck  prometheus.Gauge
	index  atomic.Pointer[policy.Index] // policy index of the served state; atomic so that proxy reports do not wait for compilation
	latest atomic.Pointer[servedState]  // the served state, for readers that must not wait for mu
	pushed atomic.Pointer[state.State]  // the served state, once the fleet has all of its changes
	ended  endedLogins
	outbox outbox

	advancing    sync.Mutex    // held for a whole update; taken before mu
	unserved     state.Changes // instance changes that the served state does not include yet; guarded by advancing
	nextChange   time.Time     // when the next served document takes effect or expires; zero if never; guarded by advancing
	applications applications  // guarded by advancing

	pushedCeilings atomic.Pointer[map[place]ceiling]  // those that the fleet has
	status         atomic.Pointer[proxystatus.Source] // set by Run

	// Writing these fields requires both locks, so either lock allows reading them.
	served     *servedState // the last state that compiled; nil until there is one
	gates      gates        // the closed gates
	gatesUntil time.Time    // the time to which the gates have been advanced

	mu                sync.Mutex // guards the fields below; held while updates are sent to the fleet
	updating          bool       // whether an update is in progress
	failed            bool       // whether the last update failed
	connectionChanges uint64     // incremented whenever a proxy connects or disconnects
	pool              *pool
	trust             map[string][]byte
	bundle            *xds.Resource               // the Envoy secret that contains the trusted roots
	configs           map[spec.Ref]*configuration // only for workloads with a connected instance
	hadPermits        bool                        // whether any of the configs has ever had a permit
	connected         map[string]*proxy           // by instance
	peers             peerLists                   // the instance addresses that the connected proxies may call
	newState          chan struct{}               // closed and replaced after each update, even a failed one
	staged            map[string]serve.Parts      // by instance: the changes for the next call of sendStaged; nil if none is planned
	// The direct field lists the connected proxies that need credentials and have no agent that supplies them. It is
	// keyed by instance and Credential.
	direct map[string]map[string]*ztv1.CredentialHolder
}

// Config configures a Reconciler.
type Config struct {
	Fleet     *serve.Fleet
	Hosts     *resolve.Hosts
	Views     *view.Cache
	Authority *identity.Authority
	// Credentials decrypts the values that agentless proxies need. It may be nil if the spec has no Credentials.
	Credentials *credentials.Keyring
	// ForgetShadow discards the shadow policy results that a workload's proxies have reported.
	ForgetShadow func(workload string)
	// MayIssue returns nil if this server may currently issue certificates. Otherwise it returns the reason,
	// such as ErrNoLeaderHeard.
	MayIssue func() error
	// AppliedState returns the newest state that this server has applied. That state may be newer than the
	// last state passed to OnState. Leave the field nil if the applied state is not available.
	AppliedState func() *state.State
	// RevisionElsewhere returns the newest revision that an instance's proxy is known to have had from another server, or 0.
	// The field may be nil.
	RevisionElsewhere func(instance string) uint64
	Logger            *slog.Logger
	Now               func() time.Time
	Metrics           prometheus.Registerer
}

// proxy is a connected instance.
type proxy struct {
	id           string
	workload     spec.Ref
	listeners    boundListeners // the proxy's current listeners
	features     xds.Features
	checksSocket string          // see xds.Vantage
	neighbors    []xds.Peer      // the peers that the proxy reaches at localhost
	permits      []string        // see xds.EndpointFilter
	hasAgent     bool            // if true, the agent manages the certificate; if false, this server manages it in the fields below
	svid         *xds.Resource   // nil if not issued yet
	lifetimes    *ztv1.Lifetimes // expiration and renewal times of svid
	root         []byte          // key ID of the root that svid chains to
	renewAt      time.Time
	// catchingUp is the time at which a newly connected proxy's catch-up period ends. The field is zero after
	// that time. During the catch-up period, recently reopened connection gates stay closed for this proxy,
	// because the proxy may have been disconnected when they closed.
	catchingUp time.Time
	lifted     xds.BlockSet // the Blocks that the proxy may have had when it connected
}

// New returns a Reconciler.
func New(cfg Config) *Reconciler {
	r := &Reconciler{
		cfg: cfg, gates: gates{}, pool: newPool(), configs: map[spec.Ref]*configuration{}, connected: map[string]*proxy{},
		newState: make(chan struct{}), direct: map[string]map[string]*ztv1.CredentialHolder{},
		stuck: prometheus.NewGauge(prometheus.GaugeOpts{
			Name: "zt_controlplane_stuck", Help: "1 if this server failed to compile the newest revision and is serving an older one, otherwise 0.",
		}),
	}
	r.outbox.cfg, r.outbox.manyGates, r.outbox.outlets = &r.cfg, manyGates, map[string]*outlet{}
	cfg.Metrics.MustRegister(r.stuck)
	return r
}

// OnState starts serving a new state. It is called by the store, and always returns nil because an error
// would stop the server.
func (r *Reconciler) OnState(st *state.State, changed state.Changes) error {
	if !st.Initialized() {
		return nil
	}
	r.outbox.overtake(st) // the state's Blocks do not wait for its other changes either
	r.advancing.Lock()
	defer r.advancing.Unlock()
	r.unserved = r.unserved.Union(state.Changes{InstanceIDs: changed.InstanceIDs})
	if err := r.advance(st, r.unserved.InstanceIDs); err != nil {
		r.stuck.Set(1)
		r.cfg.Logger.Error("revision not served; the last good one still is", "revision", st.Revision(), "error", err)
		return nil
	}
	r.unserved = state.Changes{}
	r.stuck.Set(0)
	return nil
}

// advance starts serving a state, evaluated at the current time. The caller lists the instances that may have
// changed, because comparing all instances on every change would be too slow for a large fleet. On error, the
// served state is unchanged. r.advancing must be held, and r.mu must not be.
func (r *Reconciler) advance(st *state.State, instances []string) (err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.updating = true
	defer func() {
		close(r.newState)
		r.updating, r.failed, r.newState = false, err != nil, make(chan struct{})
	}()
	var u *update
	if r.unlocked(func() { u, err = r.evaluate(st, instances) }); err != nil {
		return err
	}
	if err := r.complete(u); err != nil {
		return err
	}
	r.push(u)
	r.pushedCeilings.Store(new(u.next.ceilings))
	r.pushed.Store(st)
	return nil
}

// unlocked releases r.mu while it calls a function.
func (r *Reconciler) unlocked(do func()) {
	r.mu.Unlock()
	defer r.mu.Lock()
	do()
}

// update describes the transition from the served state to the next state.
type update struct {
	old, next  *servedState
	documents  []spec.Key                 // documents that differ between old and next
	instances  []string                   // instances that may differ
	reblocked  []string                   // those among them that are blocked or unblocked
	services   []*logv1.KubernetesService // old and new versions of the Services that differ
	workloads  []spec.Ref                 // sorted workloads that the document changes may affect
	gates      gates
	gatesUntil time.Time
	configs    map[spec.Ref]*configuration // new configurations, for workloads with a connected instance
	resources  map[string]*xds.Resources   // new resources by instance; nil terminates the instance's streams
	failed     map[string]error            // the connected instances whose resources cannot be built
}

// evaluate computes the parts of an update that do not depend on the connected proxies.
func (r *Reconciler) evaluate(st *state.State, instances []string) (*update, error) {
	next, err := newServedState(r.cfg.Views, st, r.now(), r.cfg.Logger)
	if err != nil {
		return nil, err
	}
	u := &update{
		old: r.served, next: next, instances: instances,
		configs: map[spec.Ref]*configuration{}, resources: map[string]*xds.Resources{}, failed: map[string]error{},
	}
	if u.old == nil {
		u.old = emptyState(st.TrustDomain())
	}
	for _, k := range state.DiffDocuments(u.old.state, st) {
		u.documents = append(u.documents, spec.Key(k))
	}
	if r.served != nil && len(u.documents) == 0 && slices.Equal(u.old.expired, next.expired) {
		next.divided, next.lifted = u.old.divided, u.old.lifted
	}
	if status := r.status.Load(); len(u.documents) > 0 && status != nil && *status != nil {
		r.applications.endStarts(*status, next.at) // a new weight must not wait for the next tick, because its receipt does not
	}
	u.addBlockedInstances()
	r.applications.noteStarts(u)
	next.ceilings = r.applications.ceilings(next)
	u.workloads = next.touched(u.old, u.documents)
	u.services = state.DiffKubernetesServices(u.old.state, st)
	u.gates = r.gates.clone()
	u.gatesUntil = u.gates.replay(st, u.old.view, next.view, u.old.state.Revision(), u.documents, r.gatesUntil, next.at)
	next.former = u.gates.formerNames()
	return u, nil
}

// complete adds the resources of the connected proxies to an update, without sending anything to the fleet. r.mu must be
// held, and is released for some of the time. On success, the caller must push the update before it releases r.mu.
func (r *Reconciler) complete(u *update) error {
	if err := r.compile(u); err != nil {
		return err
	}
	r.rebind(u)
	r.updatePeers(u)
	return nil
}

// The "now" method returns the time at which documents are evaluated. The result never moves backward.
func (r *Reconciler) now() time.Time {
	now := r.cfg.Now()
	if r.served != nil && now.Before(r.served.at) {
		return r.served.at
	}
	return now
}

// compile builds the configuration of each workload that an update affects. It also builds the xDS resources
// for those workloads' connected proxies.
//
// A failure to build resources does not fail the update. The resources depend on what each proxy says about
// its host, which no apply has validated, so one instance could otherwise stop all changes to the mesh.
func (r *Reconciler) compile(u *update) error {
	defer u.next.compiled.Clear()
	lookups := r.lookups(u.next)
	rebuilt, err := r.rebuildAll(u.next, lookups, func() []spec.Ref { return r.affected(u, lookups) })
	if err != nil {
		return err
	}
	for _, b := range rebuilt {
		if b.failure == nil {
			u.configs[b.ref] = b.next
		}
		for i := range u.next.state.InstancesOf(b.ref.String()) {
			switch p := r.connected[i.Id]; {
			case p == nil:
			case b.failure != nil:
				u.failed[i.Id] = b.failure
			default:
				r.buildResources(u, i, p, b.next)
			}
		}
	}
	return nil
}

// affected returns the sorted workloads whose configuration an update may change. r.mu must be held.
func (r *Reconciler) affected(u *update, lookups lookups) []spec.Ref {
	workloads := slices.Concat(u.workloads, u.plaintextAffected(), r.affectedByKubernetes(u), r.affectedByCollector(u), r.affectedByLookups(lookups))
	workloads = append(workloads, r.affectedByCertificates(u)...)
	workloads = append(workloads, r.affectedByTokens(u)...)
	workloads = append(workloads, r.affectedByLoginKeys(u)...)
	workloads = append(workloads, r.affectedByNetworks(u)...)
	workloads = append(workloads, r.affectedByReadiness(u)...)
	slices.SortFunc(workloads, spec.Ref.Compare)
	return slices.Compact(workloads)
}

// rebind rebuilds the resources of connected proxies whose instance address or network has changed, because their
// listeners are bound to that address, and their peers depend on the network. It also rebuilds those of the instances that
// are blocked or unblocked.
func (r *Reconciler) rebind(u *update) {
	for _, id := range u.instances {
		p := r.connected[id]
		i, enrolled := u.next.state.Instance(id)
		if old, _ := u.old.state.Instance(id); p == nil || u.resources[id] != nil || !enrolled ||
			old.GetAddress() == i.Address && old.GetPod().GetSecondAddress() == i.GetPod().GetSecondAddress() && !u.changesNetworkOf(id) &&
				!slices.Contains(u.reblocked, id) {
			continue
		}
		if c := cmp.Or(u.configs[p.workload], r.configs[p.workload]); c != nil {
			r.buildResources(u, i, p, c)
		}
	}
}

// ServiceAt returns the service and port that a workload's intercepted request was meant for; see
// view.View.ServiceAt. The service is empty if the dialed address selects none.
func (r *Reconciler) ServiceAt(workload string, dialed netip.AddrPort, authority string) (service, port string) {
	served := r.latest.Load()
	caller, err := spec.ParseRef(workload, "")
	if served == nil || err != nil {
		return "", ""
	}
	ref, port := served.view.ServiceAt(served.state, caller, dialed, authority)
	if ref == (spec.Ref{}) {
		return "", ""
	}
	return ref.String(), port
}
