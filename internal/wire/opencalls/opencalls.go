// Package opencalls describes the external servers to which a proxy may keep calls open. Servers put the description in the
// metadata of a proxy's routes as JSON, and the agent ends the calls that it no longer covers. Fields can only be added.
package opencalls

import (
	"net/netip"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/identity/names"
	"github.com/ztmesh/ztmesh/internal/net/egressaddr"
)

// Services holds the external services that a proxy may call, by namespace/name.
type Services map[string]Service

// A Service lists the servers of one external service.
type Service struct {
	Hosts       []string       `json:"hosts,omitempty"` // an entry may start with "*."
	Addresses   []netip.Prefix `json:"addresses,omitempty"`
	Ports       names.PortSet  `json:"ports"`
	Reserved    []netip.Prefix `json:"reserved,omitempty"`    // the reserved addresses that Exceptions allow
	Certificate string         `json:"certificate,omitempty"` // the Credential that the proxy presents, as namespace/name
	Connections bool           `json:"connections,omitempty"` // connections that the proxy cannot inspect are allowed
}

// A Call is an open request or connection to an external service.
type Call struct {
	Service    string `json:"service"`
	Host       string `json:"host,omitempty"` // a name or an IP address; empty if it is unknown
	Port       uint32 `json:"port,omitempty"` // 0 if it is unknown
	Connection bool   `json:"connection,omitempty"`
	Forwarded  bool   `json:"forwarded,omitempty"` // the proxy is the service's egress gateway
	// Reserved lists the reserved addresses that the call may be using. Check adds to it. The agent does not know to which
	// address the proxy has resolved a name, so a call to a name depends on every Exception that it has seen.
	Reserved []netip.Prefix `json:"reserved,omitempty"`
}

// NoteReserved records that Exceptions have allowed some reserved addresses while the call was open.
func (c *Call) NoteReserved(allowed []netip.Prefix) {
	if a, err := netip.ParseAddr(c.Host); err == nil {
		if !egressaddr.Contains(allowed, a) {
			return
		}
		allowed = []netip.Prefix{netip.PrefixFrom(a, a.BitLen())}
	}
	c.Reserved = append(slices.Clip(c.Reserved), egressaddr.Subtract(allowed, c.Reserved)...)
}

// Check returns why a call must end, or "" if it may stay open. The erased function reports whether a Credential has lost its value.
func (all Services) Check(c *Call, erased func(credential string) bool) string {
	s, listed := all[c.Service]
	if !listed || c.Connection && !s.Connections {
		return "the workload may no longer call the service"
	}
	host := strings.TrimSuffix(strings.ToLower(c.Host), ".")
	known := host == "" || slices.ContainsFunc(s.Hosts, func(entry string) bool {
		return entry == host || strings.HasPrefix(entry, "*.") && strings.HasSuffix(host, entry[1:])
	})
	if a, err := netip.ParseAddr(host); err == nil {
		known = known || egressaddr.Contains(s.Addresses, a)
	}
	switch c.NoteReserved(s.Reserved); {
	case !known || c.Port != 0 && !s.Ports.Contains(c.Port):
		return "the server no longer belongs to the service"
	case len(egressaddr.Subtract(c.Reserved, s.Reserved)) > 0:
		return "an Exception for the server's reserved address has ended"
	case s.Certificate != "" && erased(s.Certificate):
		return "the client certificate " + s.Certificate + " has been erased"
	}
	return ""
}
