package spec

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strconv"
	"strings"

	"github.com/ztmesh/ztmesh/internal/net/wellknown"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// ExternalPorts returns the ports of an external service, sorted and without duplicates.
func ExternalPorts(e *ztv1.External) []uint32 {
	if len(e.GetPorts()) == 0 {
		return []uint32{e.GetPort()}
	}
	return slices.Compact(slices.Sorted(slices.Values(e.GetPorts())))
}

// DefaultExternalPort returns the port that receives a request that names none of the given sorted ports.
func DefaultExternalPort(ports []uint32) uint32 {
	const https = 443
	if slices.Contains(ports, https) {
		return https
	}
	return ports[0]
}

// PortsOverlap reports whether two lists have a port in common.
func PortsOverlap(a, b []uint32) bool {
	return slices.ContainsFunc(a, func(port uint32) bool { return slices.Contains(b, port) })
}

// ExternalProtocol returns the protocol of an external service, with the default filled in.
func ExternalProtocol(e *ztv1.External) string {
	if len(e.GetAddresses()) > 0 || e.GetTls().GetPassthrough() && slices.ContainsFunc(ExternalPorts(e), wellknown.LateTLS) {
		return cmp.Or(e.GetProtocol(), "tcp")
	}
	return cmp.Or(e.GetProtocol(), "http")
}

// IsWildcard reports whether an entry of an external service's hosts stands for the subdomains of a name.
func IsWildcard(host string) bool { return strings.HasPrefix(host, "*.") }

// HostCovers reports whether an entry of an external service's hosts matches a host. If the host is itself a wildcard,
// the entry must match all of the names that the host matches.
func HostCovers(entry, host string) bool {
	return entry == host || IsWildcard(entry) && len(host) >= len(entry) && strings.HasSuffix(host, entry[1:])
}

// ParseAddresses parses an entry of an external service's addresses, which is an IP address or a CIDR range.
func ParseAddresses(s string) (netip.Prefix, error) {
	if strings.Contains(s, "/") {
		return ParseCIDR(s)
	}
	a, err := netip.ParseAddr(s)
	switch {
	case err != nil || a.Zone() != "":
		return netip.Prefix{}, fmt.Errorf("%s is not an IP address or a CIDR range such as 10.0.0.0/8", quote(s))
	case a.Unmap().String() != s:
		return netip.Prefix{}, fmt.Errorf("%s is not in canonical form; use %s", quote(s), a.Unmap())
	}
	return netip.PrefixFrom(a, a.BitLen()), nil
}

// addressRanges returns the valid entries of an external service's addresses, each as a CIDR range.
func addressRanges(e *ztv1.External) []string {
	var out []string
	for _, s := range e.GetAddresses() {
		if p, err := ParseAddresses(s); err == nil {
			out = append(out, p.String())
		}
	}
	return out
}

// isOneServer reports whether an external service has exactly one exact host and one port. Only such a service can be
// reached through a local port, which conveys neither a host nor a port.
func isOneServer(e *ztv1.External) bool {
	return len(e.GetHosts()) == 1 && !IsWildcard(e.GetHosts()[0]) && len(ExternalPorts(e)) == 1
}

// hostsNeedEgressFormat reports whether a server that predates wildcards would misread an external service's hosts.
func hostsNeedEgressFormat(e *ztv1.External) bool {
	return slices.ContainsFunc(e.GetHosts(), IsWildcard) || e.GetProtocol() == "tcp" && len(e.GetHosts()) > 1
}

func externalSummary(e *ztv1.External) string {
	var ports []string
	for _, p := range ExternalPorts(e) {
		ports = append(ports, strconv.Itoa(int(p)))
	}
	noun := "port"
	if len(ports) > 1 {
		noun = "ports"
	}
	words := []string{shortList(slices.Concat(e.GetHosts(), e.GetAddresses())), noun, shortList(ports) + "/" + ExternalProtocol(e)}
	if e.GetTls().GetPassthrough() {
		words = append(words, "passthrough")
	}
	if e.GetCredential() != "" {
		words = append(words, "credential", e.GetCredential())
	}
	if e.GetVia() != "" {
		words = append(words, "via", e.GetVia())
	}
	return strings.Join(words, " ")
}
