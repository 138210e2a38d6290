package intercept

import "net/netip"

// DNS specifies how the rules treat DNS queries.
//
// Queries are redirected only while the agent holds a Lease. At other times they go directly to their servers,
// except for queries for mesh names, which are rejected.
type DNS struct {
	// Hosts lists the names of the services that the workload may call, in the format of /etc/hosts.
	Hosts string

	// HostUsers lists the Unix users that resolve names on behalf of the workload without belonging to it, such
	// as root. The rules redirect only their recursive queries.
	HostUsers []uint32

	// If Restricted is set, the workload's users can query only Resolvers and Servers.
	Restricted bool         `json:",omitempty"`
	Resolvers  []netip.Addr `json:",omitempty"` // the host's resolvers
	Servers    []netip.Addr `json:",omitempty"` // the servers that the spec lists

	// Agent holds the ports of the running agent. It is never saved, because the ports end with the process.
	Agent *DNSAgent `json:"-"`
}

// DNSAgent holds the loopback ports on which a running agent serves DNS.
type DNSAgent struct {
	Workload DNSPorts // receives the queries of Rules.Users
	Host     DNSPorts // receives the queries of DNS.HostUsers
	Lease    LeasePorts
}

// DNSPorts holds a port on 127.0.0.1 and a port on ::1. The IPv6 port is 0 on a host without IPv6.
type DNSPorts struct{ IPv4, IPv6 uint16 }

var loopback4 = netip.AddrFrom4([4]byte{127, 0, 0, 1})
