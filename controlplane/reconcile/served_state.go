package reconcile

import (
	"log/slog"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/internal/networks"
	"github.com/ztmesh/ztmesh/controlplane/internal/quota"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/resolve"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/util/parallel"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
	"github.com/ztmesh/ztmesh/xds"
)

// servedState is a replicated state evaluated at a specific time. It is immutable.
type servedState struct {
	state *state.State
	view  *view.View // all documents of the state
	mesh  *ztv1.Mesh // may be nil
	at    time.Time  // the evaluation time

	// instances returns the instances in the state. The list is computed lazily, because only workloads that
	// accept plaintext need it.
	instances func() []policy.Instance
	byAddress func() map[netip.Addr][]policy.Instance // also computed lazily
	seenFrom  compile.Memo                            // caches the results of instancesSeenBy

	gateways map[string]networks.Gateway // by network
	former   map[spec.Ref][]formerName   // by workload

	blockedPeers func() map[spec.Ref][]blockedPeer // caches findBlockedPeers

	ceilings map[place]ceiling    // see applications
	backends compile.Memo         // caches the results of readinessOf, editedOnce, buildFormer and withTargets
	divided  func() dividedRules  // caches findDivided
	lifted   func() *policy.Index // caches findLifted

	collectors struct { // caches the result of collectorServices
		once     sync.Once
		services []*logv1.KubernetesService
	}
	namedServices struct { // caches the results of kubernetesServicesNamed
		once   sync.Once
		byName map[string][]*logv1.KubernetesService
	}

	// These functions cache externalHosts and index.HasDynamicHosts, which every connecting proxy needs.
	hosts           func() map[string]resolve.Host
	hasDynamicHosts func() bool

	index   *policy.Index // the documents that have not expired at the evaluation time
	expired []spec.Key    // the documents that have expired, sorted

	// proposal is the policy index that would result from applying every proposed spec. It is nil if no spec
	// is proposed.
	proposal          *policy.Index
	proposed          []spec.Key // the documents that the proposals change, sorted by key
	expiredInProposal []spec.Key

	batch    *compile.Batch // compiles the index and the proposal
	compiled *view.Compiled // results of the batch that validation has already computed; may be nil
}

// emptyState returns a state without documents, which is the starting point for the first update.
func emptyState(trustDomain string) *servedState {
	v := view.New(trustDomain)
	s := &servedState{state: state.New(), view: v, index: v.Index, backends: parallel.NewMemo(), batch: compile.NewBatch(v.Index, nil, nil, parallel.NewMemo())}
	s.blockedPeers = s.findBlockedPeers
	return s
}

// newServedState evaluates a replicated state at the given time. If any proposed spec is unreadable by this
// software version, newServedState ignores all proposals.
func newServedState(views *view.Cache, st *state.State, at time.Time, log *slog.Logger) (*servedState, error) {
	v, err := views.At(st)
	if err != nil {
		return nil, err
	}
	s := &servedState{state: st, view: v, mesh: v.Mesh(), at: at, instances: sync.OnceValue(func() []policy.Instance {
		return slices.Collect(view.Instances(st))
	})}
	s.byAddress = sync.OnceValue(func() map[netip.Addr][]policy.Instance { return view.InstancesByAddress(st) })
	s.index, s.expired = v.Index.WithoutExpired(at)
	s.gateways, s.seenFrom = networks.Gateways(st, s.index), parallel.NewMemo()
	s.backends, s.divided = parallel.NewMemo(), sync.OnceValue(s.findDivided)
	s.blockedPeers = sync.OnceValue(s.findBlockedPeers)
	s.lifted = sync.OnceValue(s.findLifted)
	s.hosts, s.hasDynamicHosts = sync.OnceValue(s.externalHosts), sync.OnceValue(s.index.HasDynamicHosts)
	proposal, proposed, err := withProposals(v, st)
	if err != nil {
		log.Error("proposal not judged", "error", err)
	}
	if len(proposed) > 0 {
		s.proposed = proposed
		s.proposal, s.expiredInProposal = proposal.Index.WithoutExpired(at)
	} else {
		s.compiled = views.Compiled(v, s.expired)
	}
	s.batch = compile.NewBatch(s.index, s.proposal, st.VirtualAddress, parallel.NewMemo())
	return s, nil
}

// nextChange returns the next time at which a document takes effect or expires, or false if there is none.
func (s *servedState) nextChange() (time.Time, bool) {
	first, ok := s.index.NextChange(s.at)
	if s.proposal != nil {
		if t, also := s.proposal.NextChange(s.at); also && (!ok || t.Before(first)) {
			first, ok = t, true
		}
	}
	return first, ok
}

// touched returns, in sorted order, the workloads whose configuration may have changed since the old state.
// The documents parameter lists the keys of the documents that changed.
func (s *servedState) touched(old *servedState, documents []spec.Key) []spec.Ref {
	if old.state.NextVirtualAddress() == 1 && s.state.NextVirtualAddress() > 1 || // first assignment of virtual addresses
		old.trustsSPIRE() != s.trustsSPIRE() || !quota.SameBudgets(old.mesh, s.mesh) {
		return s.index.AllWorkloads(old.index)
	}
	keys := slices.Concat(documents, onlyIn(old.expired, s.expired), onlyIn(s.expired, old.expired))
	out := s.index.Touched(old.index, keys)
	if s.proposal == nil && old.proposal == nil {
		return out
	}
	keys = slices.Concat(keys, s.expired, old.proposed, s.proposed, old.expiredInProposal, s.expiredInProposal)
	out = append(out, s.shadowIndex().Touched(old.shadowIndex(), keys)...)
	slices.SortFunc(out, spec.Ref.Compare)
	return slices.Compact(out)
}

// onlyIn returns the keys of the first list that the second list lacks. The second list must be sorted.
func onlyIn(keys, others []spec.Key) []spec.Key {
	return slices.DeleteFunc(slices.Clone(keys), func(k spec.Key) bool {
		_, found := slices.BinarySearchFunc(others, k, spec.Key.Compare)
		return found
	})
}

// shadowIndex returns the documents that shadow policies are compiled from.
func (s *servedState) shadowIndex() *policy.Index {
	if s.proposal != nil {
		return s.proposal
	}
	return s.index
}

// compile returns the configuration of a workload.
func (s *servedState) compile(ref spec.Ref) (*xds.Config, error) {
	c := s.compiled.Take(ref, s.state.VirtualAddress)
	if c == nil {
		var err error
		if c, err = s.batch.Workload(ref); err != nil {
			return nil, err
		}
	}
	c = quota.WithinBudget(c, s.mesh)
	s.addCertificates(c, ref)
	s.chooseTokens(c)
	c.SPIRE = c.SPIRE && s.trustsSPIRE()
	s.addNetworks(c, ref)
	compile.RefusePlaintext(c, s.index, ref, s.instancesSeenBy(ref))
	if w, ok := s.index.Workload(ref); ok && s.index.HasPlaintextPort(w) {
		compile.AddFurtherAddresses(c, s.index, ref, s.instancesSeenBy(ref), view.KnownAddresses(s.state, w), view.JoiningAddresses(s.state, ref))
	}
	s.addLoginKeys(c)
	compile.AddPermits(c, s.index, s.at)
	cluster := s.clusterOf(ref)
	s.batch.AddKubernetes(c, cluster, s.state.KubernetesServices())
	s.batch.AddExposedPorts(c, cluster, s.state.KubernetesNodes(cluster), s.state.KubernetesServices())
	compile.AddCollector(c, cluster, s.collectorServices())
	s.avoidUnreadyBackends(c)
	return c, nil
}

// trustsSPIRE reports whether the trust bundle sent to proxies includes SPIRE's roots. Proxies are configured
// to use SPIRE certificates only after the bundle includes those roots.
func (s *servedState) trustsSPIRE() bool {
	_, known := s.state.Bundle(s.state.TrustDomain())
	return known
}

// trust returns the root certificates that proxies accept, as PEM, by trust domain.
func (s *servedState) trust() map[string][]byte {
	out := map[string][]byte{}
	domains, _ := view.UsableTrust(s.state, s.index) // "ztctl status" reports the problems
	for _, d := range domains {
		out[d.Name] = identity.EncodeDER(d.X509Authorities)
	}
	return out
}

// Served returns the revision that this server is serving, or false if it is not serving one yet.
func (r *Reconciler) Served() (uint64, bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.served == nil {
		return 0, false
	}
	return r.served.state.Revision(), true
}

// Behind reports whether a state, or the start of an instance, has effects that have not been passed to the fleet yet.
func (r *Reconciler) Behind(st *state.State) bool {
	pushed := r.pushed.Load()
	// The store does not report entries that change nothing, so the indexes alone do not decide.
	return pushed == nil || pushed.Index() < st.Index() && !state.Diff(pushed, st).Empty() || r.missesStart()
}

// Index returns the policy index of the served documents, or nil if no state is being served yet.
func (r *Reconciler) Index() *policy.Index { return r.index.Load() }

// InstancesAt returns the instances that have an address in the served state. The caller must not modify the result.
func (r *Reconciler) InstancesAt(address netip.Addr) []policy.Instance {
	if s := r.latest.Load(); s != nil {
		return s.byAddress()[address]
	}
	return nil
}

// Destination returns the service and port that a reported request was addressed to, or false if there is no
// match. The "local" parameter is the proxy port that received the request. That port is either the egress
// port or a port that the workload serves. For the egress port, the request's authority identifies an
// external HTTP service.
//
// A proxy can report requests to any server, so Destination does not require that the proxy gets its
// configuration from this server.
func (r *Reconciler) Destination(workload string, local uint32, authority string) (service, port string, ok bool) {
	ref, err := spec.ParseRef(workload, "")
	ix := r.Index()
	if err != nil || ix == nil {
		return "", "", false
	}
	if w, ok := ix.Workload(ref); ok {
		var numbers []uint32
		for _, p := range w.Ports {
			numbers = append(numbers, p.Number)
		}
		for _, p := range w.Ports {
			if p.Number == local || xds.ListenPort(p.Number, numbers) == local {
				return workload, p.Name, true
			}
		}
	}
	if local != xds.EgressPort {
		return "", "", false
	}
	called, _, known := ix.ServiceOfCall(ref, authority)
	if !known || !slices.ContainsFunc(ix.Externals(ref), func(e policy.External) bool { return e.Service == called && e.Protocol != policy.TCP }) {
		return "", "", false
	}
	return called.String(), xds.ExternalPort, true
}
