package egressaddr

import (
	"net/netip"
	"slices"
	"strings"
)

// Bypasses reports whether a forward proxy's noProxy list matches a host. A DNS name in the list matches itself and
// its subdomains, and a CIDR range matches hosts that are IP addresses. A wildcard host such as "*.a.example" matches
// only if all of its subdomains do.
func Bypasses(noProxy []string, host string) bool {
	if a, err := netip.ParseAddr(host); err == nil {
		return Contains(Parse(noProxy), a.Unmap())
	}
	host = "." + strings.ToLower(strings.TrimSuffix(host, "."))
	return slices.ContainsFunc(noProxy, func(name string) bool { return strings.HasSuffix(host, "."+name) })
}
