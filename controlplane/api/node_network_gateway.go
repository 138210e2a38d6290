package api

import (
	"context"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/internal/networks"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
	"github.com/ztmesh/ztmesh/xds"
	"google.golang.org/grpc/codes"
)

// confirmEvery is how often the leader looks for newly confirmed ports. A new instance receives no calls from other
// networks until then.
const confirmEvery = 250 * time.Millisecond

// ConfirmPorts records the ports on which the proxies in networks with a gateway listen, until ctx is canceled. A gateway
// dials no other port, so declaring port 22 exposes no SSH server. The log holds the result, so that every server
// configures the gateways alike, also after a restart. The method acts only while this server is the leader.
func (s *Server) ConfirmPorts(ctx context.Context) error {
	ctx = context.WithValue(ctx, callKey{}, call{
		principal: Principal{Role: RoleServer, Name: s.cfg.ServerID}, method: ztv1.NodeService_Confirm_FullMethodName,
	})
	tick := time.NewTicker(confirmEvery)
	defer tick.Stop()
	var idle uint64 // the last revision without gateways at which no instance had confirmed ports
	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-tick.C:
		}
		st := s.cfg.Log.State()
		if st.Revision() == idle || !s.cfg.Log.IsLeader() || s.cfg.Log.Full() {
			continue
		}
		v, err := s.cfg.Views.At(st)
		if err != nil {
			continue // the reconciler reports it
		}
		op := &logv1.Endpoints{Confirmed: s.newlyConfirmed(st, v)}
		if len(op.Confirmed) > 0 {
			proposing, cancel := context.WithTimeout(ctx, s.cfg.Deadline)
			if _, err := s.propose(proposing, &logv1.Entry{Op: &logv1.Entry_Endpoints{Endpoints: op}}); err != nil && ctx.Err() == nil {
				s.cfg.Logger.Warn("the confirmed ports of instances were not recorded; the server will try again", "error", err)
			}
			cancel()
		} else if v.Index.Networks() == nil {
			idle = st.Revision()
		}
	}
}

// newlyConfirmed returns the instances whose confirmed ports differ from the recorded ones.
func (s *Server) newlyConfirmed(st *state.State, v *view.View) (out []*logv1.ConfirmedPorts) {
	const perEntry = 1000
	for i := range st.Instances() {
		relayed := networks.Ports(v.Index, i)
		if len(relayed)+len(i.ConfirmedPorts) == 0 { // saves computing the status of every proxy after each change
			continue
		}
		var ports []uint32
		h, served := s.cfg.Proxies.Status(i.Id)
		for _, p := range relayed {
			var rejected, unbound bool // after any other rejection, Envoy keeps the previous version of the listener
			for _, n := range h.GetProxy().GetNacks() {
				if n.Resource == p.Listener {
					rejected, unbound = true, unbound || xds.BindHint(n.Message) != ""
				}
			}
			if h.GetProxy().GetIntercepts() && !i.Intercepts { // the port is the application's until the rules are loaded
				break
			}
			if !unbound && slices.Contains(i.ConfirmedPorts, p.Number) || !rejected && listens(h, served, neededRevision(st, v, i)) {
				ports = append(ports, p.Number)
			}
		}
		unconfirmed := func(port uint32) bool { return !slices.Contains(i.ConfirmedPorts, port) }
		if len(out) < perEntry && slices.ContainsFunc(ports, unconfirmed) && s.limits.Move(i.Id+"/ports") != nil { // only additions wait
			ports = slices.DeleteFunc(ports, unconfirmed)
		}
		if !slices.Equal(ports, i.ConfirmedPorts) && len(out) < perEntry {
			out = append(out, &logv1.ConfirmedPorts{Instance: i.Id, Address: i.Address, Ports: ports})
		}
	}
	return out
}

// neededRevision returns the first revision that has both the current ports of an instance and the Mesh's networks.
func neededRevision(st *state.State, v *view.View, i *logv1.Instance) (revision uint64) {
	documents := slices.Collect(v.OfKind(spec.KindMesh))
	if d, ok := v.Workload(view.Instance(i).Workload); ok {
		documents = append(documents, d)
	}
	for _, d := range documents {
		if stored, ok := st.Document(state.Key(d.Key())); ok {
			revision = max(revision, stored.Revision)
		}
	}
	return revision
}

// listens reports whether a proxy has activated the listeners of a revision, apart from those that it rejects by name. The
// proxies of the first two releases do not count, because they cannot tell that a connection has come through a gateway.
func listens(h *ztv1.HeldProxy, served, revision uint64) bool {
	p := h.GetProxy()
	progress := []*ztv1.Progress{h.GetAcked(), h.GetRestAcked()}
	if p.GetAgent() {
		progress = []*ztv1.Progress{h.GetEnforced(), h.GetRestEnforced()}
	}
	return (p.GetTransparent() || p.GetCrossesNetworks()) && max(upTo(progress[0], served), upTo(progress[1], served)) >= revision &&
		!slices.ContainsFunc(p.GetNacks(), func(n *ztv1.Nack) bool { return n.Resource == "" })
}

// announceDrain makes the callers of a network gateway replace their pooled connections.
func (s *Server) announceDrain(ctx context.Context, i *logv1.Instance) error {
	if n := s.networks().Of(i); n == nil || !networks.IsGateway(n, i) {
		return apierr.Errorf(codes.FailedPrecondition, "only a network gateway can announce a drain")
	}
	if err := s.mayChange(ctx, i, i); err != nil {
		return err
	}
	if err := s.limits.Move(i.Id + "/drain"); err != nil {
		return err
	}
	_, err := s.propose(ctx, &logv1.Entry{Op: &logv1.Entry_Endpoints{Endpoints: &logv1.Endpoints{Drained: []string{i.Id}}}})
	return err
}

// hasOtherGateways reports whether an instance belongs to a network gateway that can do without it.
func (s *Server) hasOtherGateways(i *logv1.Instance) bool {
	if n := s.networks().Of(i); n == nil || !networks.IsGateway(n, i) {
		return false
	}
	for other := range s.cfg.Log.State().InstancesOf(i.Workload) {
		if other.Id != i.Id && state.Serving(other) && len(other.ConfirmedPorts) > 0 && s.reportedProxy(other.Id).GetConnected() {
			return true
		}
	}
	return false
}

// reportedProxy returns what the servers know about a connected proxy, or nil. The caller must not modify the result.
func (s *Server) reportedProxy(instance string) *ztv1.Proxy {
	h, _ := s.cfg.Proxies.Status(instance)
	return h.GetProxy()
}
