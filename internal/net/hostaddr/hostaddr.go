// Package hostaddr lists the IP addresses at which other hosts may call this host. The agent and "ztctl onboard" share
// it, so that they agree on a host's addresses.
package hostaddr

import (
	"net/netip"
	"slices"
	"strings"
)

// Address is an address of one of the host's interfaces.
type Address struct {
	Prefix    netip.Prefix // the address, with the prefix length of its network
	Interface string
	Dynamic   bool // the address has a lifetime, as addresses from DHCP and SLAAC do
	Secondary bool // the interface had another IPv4 address in the same network first
	Virtual   bool // the interface is the loopback interface or a dummy interface, and leads to no network
}

// link is a network interface.
type link struct {
	name, kind string
	master     uint32 // the index of the bridge that the interface belongs to, or 0
}

// containerInterfaces lists the name prefixes of the interfaces that container and VM runtimes create for themselves.
var containerInterfaces = []string{
	"docker", "podman", "cni", "virbr", "lxcbr", "lxdbr", "incusbr", "flannel", "cali", "vxlan.calico", "cilium_", "weave",
	"kube-", "nodelocaldns",
}

// forContainers reports whether an interface serves only the host's containers. Compose names its bridges "br-", but so
// does OpenStack, whose bridges have a port that leads to a real network.
func forContainers(links map[uint32]link, index uint32) bool {
	l := links[index]
	if slices.ContainsFunc(containerInterfaces, func(prefix string) bool { return strings.HasPrefix(l.name, prefix) }) {
		return true
	}
	if l.kind != "bridge" || !strings.HasPrefix(l.name, "br-") {
		return false
	}
	for _, port := range links {
		if port.master == index && port.kind != "veth" {
			return false
		}
	}
	return true
}

// Callable reports whether an IP address can identify a host to other hosts.
func Callable(a netip.Addr) bool { return a.IsGlobalUnicast() && !(a.Is4() && a.As4()[0] == 0) }
