package hostnet

import (
	"net/netip"
	"os"
	"syscall"

	"github.com/ztmesh/ztmesh/agent/internal/envoyproc"
	"github.com/ztmesh/ztmesh/xds"
)

// groupOfRootProxies returns envoyproc.RootProxyGroup if the agent runs as root and every proxy on the host that runs
// as root has that group. Otherwise, it returns 0. An external Envoy or the Envoy of an older agent lacks the group.
func groupOfRootProxies() uint32 {
	if os.Getuid() != 0 {
		return 0
	}
	sockets, err := acceptingSockets()
	proxies := map[netip.AddrPort]bool{}
	for _, s := range sockets {
		if s.UID == 0 && s.Address.Port() == xds.EgressPort {
			proxies[s.Address] = true
		}
	}
	if err != nil || countRootProxyGroup() < len(proxies) {
		return 0
	}
	return envoyproc.RootProxyGroup
}

// countRootProxyGroup returns the number of root's processes in this network namespace that have envoyproc.RootProxyGroup.
func countRootProxyGroup() (count int) {
	// Each namespace has its own net/dev file. Unlike ns/net, it is accessible without CAP_SYS_PTRACE.
	own, _ := os.Stat("/proc/self/net/dev") // on error, no process matches
	processes, _ := os.ReadDir("/proc")
	for _, p := range processes {
		info, err := p.Info()
		if err != nil {
			continue // the process has ended
		}
		if owner := info.Sys().(*syscall.Stat_t); owner.Uid == 0 && owner.Gid == envoyproc.RootProxyGroup {
			if theirs, err := os.Stat("/proc/" + p.Name() + "/net/dev"); err == nil && os.SameFile(own, theirs) {
				count++
			}
		}
	}
	return count
}
