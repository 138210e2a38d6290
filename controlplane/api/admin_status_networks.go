package api

import (
	"fmt"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/internal/networks"
	"github.com/ztmesh/ztmesh/controlplane/view"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// The codes of the warnings about networks and addresses.
const (
	warnUnreachable    = "network-unreachable"
	warnForeignAddress = "foreign-address"
)

// networkWarnings returns a warning for each network gateway that has instances to forward to but none of its own, and for
// each port that granted callers cannot reach. The "sees" function limits the latter to the admin's namespaces.
func (s *Server) networkWarnings(st *state.State, v *view.View, proxies []*ztv1.Proxy, sees func(...string) bool) (out []*ztv1.Warning) {
	ix, _ := v.Index.WithoutExpired(s.cfg.Now())
	for _, n := range ix.Networks() {
		if n.Gateway == nil {
			continue
		}
		name := n.Gateway.Ref.String()
		running := slices.ContainsFunc(proxies, func(p *ztv1.Proxy) bool { return p.Workload == name && p.Connected && !p.Withdrawn })
		if !running && slices.ContainsFunc(proxies, func(p *ztv1.Proxy) bool { return p.Network == n.Name && p.Workload != name }) {
			out = append(out, &ztv1.Warning{
				Code: warnGatewayDown, Subject: name, Hint: networks.StartHint(n),
				Message: fmt.Sprintf("the gateway of network %s has no connected instance in service, so calls from other networks may fail", n.Name),
			})
		}
	}
	for _, g := range networks.Gaps(st, ix, s.reportedProxy, sees) {
		out = append(out, &ztv1.Warning{Code: warnUnreachable, Subject: g.Service.String(), Message: g.Message(), Hint: g.Hint})
	}
	return out
}

// addressWarnings returns a warning for each instance with ports that is registered with the address of a NAT or a load
// balancer. Enrollment rejects such an address, except for older agents and for workloads that had no ports yet.
func (s *Server) addressWarnings(st *state.State, v *view.View) (out []*ztv1.Warning) {
	for i := range st.Instances() {
		w, declared := v.Index.Workload(view.Instance(i).Workload)
		if !declared || len(w.Ports) == 0 || !i.Agent || i.Pod != nil || i.Address != i.ProvenAddress || i.DialAddress != "" {
			continue
		}
		if slices.ContainsFunc(s.cfg.Claims.Holders(i), func(h *ztv1.Claimant) bool { return h.Session != "" && h.Address == "" && h.Source == i.Address }) {
			out = append(out, &ztv1.Warning{
				Code: warnForeignAddress, Subject: i.Id, Hint: foreignAddressFix(i.Address, i.Workload),
				Message: fmt.Sprintf("instance %s of %s is registered with the address %s, which does not belong to its host", i.Id, i.Workload, i.Address),
			})
		}
	}
	return out
}
