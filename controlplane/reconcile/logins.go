package reconcile

import (
	"slices"
	"sync"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/store/state"
	"github.com/ztmesh/ztmesh/xds"
)

// verifiesLogins reports whether the proxies of a configuration verify login tokens.
func verifiesLogins(c *xds.Config) bool {
	if in := c.Ingress(); in != nil && in.Login != nil {
		return true
	}
	return slices.ContainsFunc(c.Inbound, func(in xds.Inbound) bool {
		return slices.ContainsFunc(in.Entrances, func(e xds.Entrance) bool { return e.LoginProvider != "" })
	})
}

func (s *servedState) addLoginKeys(c *xds.Config) {
	if verifiesLogins(c) {
		c.LoginKeys = view.LoginKeySet(s.state)
	}
}

// affectedByLoginKeys returns the workloads that verify login tokens if the keys have changed.
func (r *Reconciler) affectedByLoginKeys(u *update) (out []spec.Ref) {
	if u.old.state.LoginKeys().GetVersion() == u.next.state.LoginKeys().GetVersion() {
		return nil
	}
	for ref, c := range r.configs {
		if verifiesLogins(c.Config) {
			out = append(out, ref)
		}
	}
	return out
}

// endedLogins holds the ended logins of the gateways that have a connected proxy. It has its own lock and its own
// watcher, so a logout does not wait for a compilation, and takes effect even if the newest state does not compile.
type endedLogins struct {
	mu       sync.Mutex // guards the fields below; taken after Reconciler.mu
	state    *state.State
	gateways map[spec.Ref]*endedList
}

type endedList struct {
	hash      state.Hash
	resource  *xds.Resource
	instances map[string]bool
}

// update rebuilds the resource if a state has another list, and reports whether it did.
func (l *endedList) update(st *state.State, gateway string) bool {
	count, hash := st.EndedLoginsSummary(gateway)
	if l.resource != nil && hash == l.hash {
		return false
	}
	ended := make([]xds.EndedLogin, 0, count)
	for e := range st.EndedLogins(gateway) {
		ended = append(ended, xds.EndedLogin{Key: e.GetKey(), Sequence: e.GetSequence()})
	}
	l.hash, l.resource = hash, xds.EndedLogins(gateway, ended)
	return true
}

// OnEndedLogins sends the ended logins in a new state to the gateways. It is called by the store, independently of
// OnState, and always returns nil.
func (r *Reconciler) OnEndedLogins(st *state.State, _ state.Changes) error {
	r.ended.mu.Lock()
	defer r.ended.mu.Unlock()
	r.pushEndedLogins(st)
	return nil
}

// HasPassedOn reports whether the fleet has all effects of a log entry, given the server's newest state.
func (r *Reconciler) HasPassedOn(st *state.State, index uint64) bool {
	_ = r.OnEndedLogins(st, state.Changes{}) // its own watcher may be behind
	pushed := r.pushed.Load()
	// The store does not report entries that change nothing, so the indexes alone do not decide.
	return pushed != nil && (pushed.Index() >= index || st.Index() >= index && state.Diff(pushed, st).Empty())
}

// pushEndedLogins updates the lists, unless they are based on a newer state. r.ended.mu must be held.
func (r *Reconciler) pushEndedLogins(st *state.State) {
	if r.ended.state != nil && st.Index() <= r.ended.state.Index() {
		return
	}
	r.ended.state = st
	for gateway, l := range r.ended.gateways {
		if l.update(st, gateway.String()) {
			for id := range l.instances {
				r.cfg.Fleet.SetEndedLogins(id, l.resource)
			}
		}
	}
}

// followEndedLogins sends a gateway's proxy the ended logins, now and after each change. It must precede the resources
// of the configuration, which accept no login by themselves.
func (r *Reconciler) followEndedLogins(st *state.State, id string, p *proxy, c *configuration) {
	if c.Ingress() == nil {
		return
	}
	r.ended.mu.Lock()
	defer r.ended.mu.Unlock()
	r.pushEndedLogins(st)
	l := r.ended.gateways[p.workload]
	if l == nil {
		l = &endedList{instances: map[string]bool{}}
		l.update(r.ended.state, p.workload.String())
		if r.ended.gateways == nil {
			r.ended.gateways = map[spec.Ref]*endedList{}
		}
		r.ended.gateways[p.workload] = l
	}
	l.instances[id] = true
	r.cfg.Fleet.SetEndedLogins(id, l.resource)
}

func (e *endedLogins) forget(id string, gateway spec.Ref) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if l := e.gateways[gateway]; l != nil {
		if delete(l.instances, id); len(l.instances) == 0 {
			delete(e.gateways, gateway)
		}
	}
}
