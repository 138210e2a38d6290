package reconcile

import (
	"context"
	"errors"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/store/state"
	"github.com/ztmesh/ztmesh/xds"
	"github.com/ztmesh/ztmesh/xds/serve"
)

// ErrNotEnrolled is returned for an instance that is not in the replicated state.
var ErrNotEnrolled = errors.New("not enrolled")

// enrollmentWait is how long a newly enrolled proxy waits for this server to serve a state that contains its
// instance. The proxy can connect before that state is served, because the server must sync its disk before
// it serves a new state.
const enrollmentWait = 2 * time.Second

// AwaitUpdate delays a connecting proxy while the served state may be too old for it, and an update is in progress or about to
// start. It fails only if ctx ends. The xDS server (serve.Fleet) calls AwaitUpdate before OnConnect.
//
// A proxy that comes from another server may also have changes without a revision, such as an expired Grant or a revoked root.
// It therefore waits for the update in progress even if its revision is served, unless a Block would have to wait too.
func (r *Reconciler) AwaitUpdate(ctx context.Context, id string) error {
	mayBeAhead := r.revisionElsewhere(id) > 0
	for {
		r.mu.Lock()
		served, updating, failed, ended := r.served, r.updating, r.failed, r.newState
		r.mu.Unlock()
		var blocked <-chan struct{}
		var timeout <-chan time.Time
		switch {
		case served != nil && r.suits(served.state, id):
			if !updating || !mayBeAhead {
				return nil
			}
			if blocked = r.outbox.nextOvertaking(); blocked == nil {
				return nil
			}
		case updating:
		case !failed && r.cfg.AppliedState != nil && r.suits(r.cfg.AppliedState(), id):
			timeout = time.After(enrollmentWait) // the next update never starts if the disk has failed
		default:
			return nil
		}
		select {
		case <-ended:
			mayBeAhead = false
		case <-blocked:
		case <-timeout:
			if !r.isUpdating() {
				return nil
			}
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

func (r *Reconciler) isUpdating() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.updating
}

// suits reports whether a state has an instance and would not undo a revision that its proxy already has.
func (r *Reconciler) suits(st *state.State, id string) bool {
	if _, enrolled := st.Instance(id); !enrolled {
		return false
	}
	if r.cfg.AppliedState != nil {
		if i, enrolled := r.cfg.AppliedState().Instance(id); enrolled && isAnotherInstance(st, i) {
			return false
		}
	}
	return r.revisionElsewhere(id) <= st.Revision()
}

func (r *Reconciler) revisionElsewhere(id string) uint64 {
	if r.cfg.RevisionElsewhere == nil {
		return 0
	}
	return r.cfg.RevisionElsewhere(id)
}

// OnConnect sends an instance's proxy its complete configuration. The xDS server (serve.Fleet) calls
// OnConnect when the proxy connects.
func (r *Reconciler) OnConnect(id string) {
	built := r.prebuild(id)
	r.mu.Lock()
	defer r.mu.Unlock()
	err := r.connect(id, built)
	if errors.Is(err, ErrNotEnrolled) && r.awaitEnrollment(id) {
		err = r.connect(id, built)
	}
	if err != nil {
		r.cfg.Logger.Error("proxy not served", "instance", id, "error", err)
		r.cfg.Fleet.SetResources(r.cfg.Fleet.Revision(), map[string]*xds.Resources{id: nil})
	}
}

// awaitEnrollment waits for a newly enrolled instance to appear in the served state, and reports whether it
// appeared. r.mu must be held; it is released while waiting.
func (r *Reconciler) awaitEnrollment(id string) bool {
	if r.cfg.AppliedState == nil {
		return false
	}
	timeout := time.NewTimer(enrollmentWait)
	defer timeout.Stop()
	for {
		if _, served := r.served.state.Instance(id); served {
			return true
		}
		if _, enrolled := r.cfg.AppliedState().Instance(id); !enrolled {
			return false
		}
		newState := r.newState
		r.mu.Unlock()
		timedOut := false
		select {
		case <-newState:
		case <-timeout.C:
			timedOut = true
		}
		r.mu.Lock()
		if timedOut {
			return false
		}
	}
}

func (r *Reconciler) connect(id string, built *prebuilt) error {
	if r.served == nil {
		return errors.New("this server has not loaded any state yet")
	}
	i, ok := r.served.state.Instance(id)
	if !ok {
		return ErrNotEnrolled
	}
	ref, err := spec.ParseRef(i.Workload, "")
	if err != nil {
		return err
	}
	c := r.configs[ref]
	if c == nil {
		if c, err = r.firstConfiguration(ref, built); err != nil {
			return err
		}
	}
	status, _ := r.cfg.Fleet.StatusOf(id)
	p := &proxy{id: id, workload: ref, hasAgent: i.Agent, features: status.Features, checksSocket: status.ChecksSocket}
	var resources *xds.Resources
	own := r.served.configurationOf(i, c)
	if resources, p.listeners, err = own.resources(i, p.features, boundListeners{}, r.pool); err != nil {
		return err
	}
	resources = r.withFormerNames(r.served, i, p, own.Config, r.withPeers(r.served, i, p, c, resources))
	r.setConfiguration(ref, c)
	r.connectionChanges++
	r.connected[id], r.staged = p, map[string]serve.Parts{}
	r.followEndedLogins(r.served.state, id, p, c)
	r.issueCertificate(id, p) // on failure, the listeners stay closed but the rest of the configuration is still sent
	r.pushSecrets(id, p)
	r.cfg.Fleet.SetZone(id, i.Zone)
	p.catchingUp, p.lifted = r.now().Add(reconnectHold), r.served.liftedAt(ref)
	r.pushFilter(id)
	r.send(id, serve.Parts{Gates: r.gatesOf(i.Workload, p)})
	r.sendStaged(map[string]*xds.Resources{id: resources})
	return nil
}

// OnDisconnect drops the state kept for a proxy. The xDS server (serve.Fleet) calls OnDisconnect when an
// instance's last stream ends.
func (r *Reconciler) OnDisconnect(id string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.connected[id] != nil {
		r.forget(id)
	}
}

// forget removes a connected proxy. It also removes the workload's configuration if this was the workload's
// last connected proxy.
func (r *Reconciler) forget(id string) {
	ref := r.connected[id].workload
	r.connectionChanges++
	delete(r.connected, id)
	delete(r.direct, id)
	r.ended.forget(id, ref)
	r.outbox.forget(id)
	for i := range r.served.state.InstancesOf(ref.String()) {
		if r.connected[i.Id] != nil {
			return
		}
	}
	r.dropConfiguration(ref)
}
