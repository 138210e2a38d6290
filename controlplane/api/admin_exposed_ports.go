package api

import (
	"context"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/internal/sockets"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// ListExposedPorts implements AdminService.ListExposedPorts.
func (s *Server) ListExposedPorts(ctx context.Context, _ *ztv1.ListExposedPortsRequest) (*ztv1.ListExposedPortsResponse, error) {
	st, v, _, err := s.readExpensive(ctx, false)
	if err != nil {
		return nil, err
	}
	sees, err := s.sees(ctx, st)
	if err != nil {
		return nil, err
	}
	resp := &ztv1.ListExposedPortsResponse{WithoutSidecar: podsWithoutSidecar(st, v.Index, s.cfg.Now(), sees)}
	reported, unreachable, outdated := s.cfg.Proxies.Sockets(ctx)
	var instances []sockets.Instance // includes instances hidden from the caller, because they may share a host with visible instances
	for d := range v.OfKind(spec.KindWorkload) {
		w, ok := v.Index.Workload(spec.Ref{Namespace: d.Key().Namespace, Name: d.Key().Name})
		if !ok {
			continue
		}
		for i := range st.InstancesOf(w.Ref.String()) {
			in := sockets.Instance{ID: i.Id, Workload: w, Address: i.Address, Proxyless: i.Proxyless, Sockets: reported[i.Id]}
			if instances = append(instances, in); !sees(w.Ref.Namespace) {
				resp.Hidden++
				continue
			}
			if reason := s.whyUnchecked(i, in.Sockets, unreachable, outdated); reason != "" {
				resp.Unchecked = append(resp.Unchecked, &ztv1.UncheckedHost{Instance: i.Id, Workload: i.Workload, Reason: reason})
			}
			if i.Intercepts || i.Pod != nil {
				held, _ := s.cfg.Proxies.Status(i.Id)
				resp.Loopback = append(resp.Loopback, sockets.LoopbackPorts(in, v.Index.RoutesByAddress(), held.GetProxy())...)
			}
		}
	}
	var servers []string
	for m := range st.Servers() {
		servers = append(servers, m.AdminAddress, m.NodeAddress, m.ClusterAddress)
	}
	resp.Ports = slices.DeleteFunc(sockets.ExposedPorts(instances, servers), func(p *ztv1.ExposedPort) bool { return !sees(namespaceOf(p.Workload)) })
	return resp, nil
}

// whyUnchecked returns the reason why an instance's host could not be fully inspected, or "" if it was fully
// inspected.
func (s *Server) whyUnchecked(i *logv1.Instance, sockets *ztv1.HostSockets, unreachable, outdated []string) string {
	h, _ := s.cfg.Proxies.Status(i.Id)
	server := h.GetProxy().GetServer()
	switch {
	case sockets.GetTruncated():
		return "the host has more listening sockets than an agent can report"
	case sockets != nil:
		return sockets.Error
	case !i.Agent:
		return "the instance has no agent"
	case slices.Contains(outdated, server):
		return "the agent's server " + server + " runs an older version that cannot query agents"
	case slices.Contains(unreachable, server):
		return "the agent's server " + server + " is not responding"
	case len(unreachable) > 0:
		return "the agent is not connected to a reachable server"
	}
	return "the agent is not connected"
}

// ListHostSockets implements PeerService.ListHostSockets.
func (s *Server) ListHostSockets(ctx context.Context, _ *ztv1.ListHostSocketsRequest) (*ztv1.ListHostSocketsResponse, error) {
	return s.cfg.Proxies.LocalSockets(ctx), nil
}

// podsWithoutSidecar returns the pods that meshed callers may reach in plaintext, for each port and Kubernetes
// Service. The result covers only the namespaces for which the "sees" function returns true.
func podsWithoutSidecar(st *state.State, ix *policy.Index, now time.Time, sees func(namespaces ...string) bool) (out []*ztv1.PodsWithoutSidecar) {
	if !ix.RoutesByAddress() {
		return nil
	}
	for _, p := range ix.PlaintextPorts(now) {
		if !sees(p.Workload.Namespace) {
			continue
		}
		w, _ := ix.Workload(p.Workload) // PlaintextPorts lists only ports that exist
		number := w.Ports[slices.IndexFunc(w.Ports, func(served policy.Port) bool { return served.Name == p.Port })].Number
		workload := p.Workload.String()
		for s := range st.KubernetesServices() {
			var addresses []string
			for e := range view.PodsWithoutSidecar(s) {
				if e.Workload == workload && e.Target == number {
					addresses = append(addresses, e.Address)
				}
			}
			if addresses == nil {
				continue
			}
			slices.Sort(addresses)
			pods := &ztv1.PodsWithoutSidecar{Workload: workload, Port: p.Port, Service: state.KubernetesServiceKey(s), Addresses: slices.Compact(addresses)}
			for _, e := range p.Exceptions {
				pods.Exceptions = append(pods.Exceptions, e.Exception.String())
			}
			out = append(out, pods)
		}
	}
	return out
}
