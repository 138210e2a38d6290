package hostdns

import (
	"net"
	"net/netip"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/internal/util/wait"
)

// watchServers starts to track the addresses at which this machine reaches the control plane. Under split DNS or behind a
// load balancer, they differ from those in an xds.HostLookup. The caller must hold r.mu.
func (r *Resolver) watchServers() {
	r.serversPending = true
	time.AfterFunc(firstWait, func() { r.setServers(nil) })
	r.lookups.Go(func() {
		known := map[string][]netip.Addr{}
		for {
			var all []netip.Prefix
			for _, server := range r.cfg.Servers() {
				name, _, _ := net.SplitHostPort(server)
				if a, err := netip.ParseAddr(name); err == nil {
					known[name] = usable([]netip.Addr{a}, netip.Prefix{})
				} else if found := r.settings().lookUp(r.ctx, r.cfg.Dial, name, netip.Prefix{}); found.failure == "" {
					known[name] = found.withFailedFamily(known[name])
				}
				for _, a := range known[name] {
					all = append(all, netip.PrefixFrom(a, a.BitLen()))
				}
			}
			if r.setServers(all); wait.Sleep(r.ctx, maxRefresh) != nil {
				return
			}
		}
	})
}

// setServers ends the wait for the servers' addresses, and replaces them unless the list is empty.
func (r *Resolver) setServers(all []netip.Prefix) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(all) == 0 {
		all = r.servers
	}
	if r.serversPending || !slices.Equal(all, r.servers) {
		r.servers, r.serversPending = all, false
		r.changed.Send()
	}
}
