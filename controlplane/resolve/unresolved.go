package resolve

import (
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Unresolved returns the hosts for which this server has no addresses or only stale addresses. Each result
// includes the reason and a suggested fix. Agents may still resolve the hosts themselves.
func (h *Hosts) Unresolved() []*ztv1.UnresolvedHost {
	h.mu.Lock()
	defer h.mu.Unlock()
	var out []*ztv1.UnresolvedHost
	for _, cluster := range slices.Sorted(maps.Keys(h.hosts)) {
		host := h.hosts[cluster]
		u := h.problem(host)
		if u == nil {
			continue
		}
		u.Host = host.Name
		// Merge duplicates, because several documents may refer to the same host.
		same := slices.IndexFunc(out, func(v *ztv1.UnresolvedHost) bool { return v.Host == u.Host && v.Reason == u.Reason })
		if same < 0 {
			same, out = len(out), append(out, u)
		}
		if by := host.NamedBy.String(); !slices.Contains(out[same].NamedBy, by) { // a host has a cluster for each port
			out[same].NamedBy = append(out[same].NamedBy, by)
		}
	}
	slices.SortStableFunc(out, func(a, b *ztv1.UnresolvedHost) int { return strings.Compare(a.Host, b.Host) })
	return out
}

// The problem method explains why a host's addresses are unusable or out of date. It returns nil if the
// addresses are fine. h.mu must be held.
func (h *Hosts) problem(host Host) *ztv1.UnresolvedHost {
	l := h.names[host.Name]
	if l == nil || l.failure == nil && l.addresses == nil {
		return nil // the first lookup has not finished
	}
	if host.Proxied && l.addresses == nil {
		return nil // the forward proxy resolves the name
	}
	if l.failure != nil && !host.Proxied {
		machines := "every server"
		if h.onAgents(host) {
			machines = "the machines that call it or of every server"
		}
		u := &ztv1.UnresolvedHost{
			Reason: l.failure.Error(),
			Hint: "add the host to DNS or to the hosts file of " + machines + ", or correct its name; the lookup is retried every " +
				h.cfg.Resolution.Interval.String(),
		}
		if len(l.addresses) > 0 {
			u.Reason += "; calls still use the last known addresses: " + join(l.addresses)
		}
		return u
	}
	if refused := h.reserved[host.Cluster]; len(refused) == len(l.addresses) {
		return &ztv1.UnresolvedHost{
			Reason: "the host resolves only to reserved addresses: " + join(refused),
			Hint:   "if these addresses are intended, allow them with an Exception (finding: reserved-address) in the namespace whose machine connects",
		}
	}
	if host.Proxied {
		return nil
	}
	for _, s := range h.servers {
		if _, err := netip.ParseAddr(s); err == nil {
			continue
		}
		if l := h.names[s]; l != nil && l.failure != nil && l.addresses == nil {
			return &ztv1.UnresolvedHost{
				Reason: fmt.Sprintf("workloads cannot call external hosts until the host name of control plane server %s can be resolved: %v", s, l.failure),
				Hint:   "add " + s + " to DNS or to the hosts file of every server",
			}
		}
	}
	return nil
}

func join(addresses []netip.Addr) string {
	var out []string
	for _, a := range addresses {
		out = append(out, a.String())
	}
	return strings.Join(out, ", ")
}
