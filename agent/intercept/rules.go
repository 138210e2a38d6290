// Package intercept uses nftables rules to redirect the connections of unmodified applications through their
// workload's Envoy proxy. Each workload on a host has its own table.
//
// The package encodes nftables messages itself, so that one description of a rule yields both its nft syntax
// and its kernel encoding. The tables do not use the kernel's owner flag. That flag protects a table from
// "nft flush ruleset", but it also makes the kernel reject every saved ruleset that contains the table.
package intercept

import (
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
)

// Rules specifies which connections on this host are redirected through one workload's proxy. To shut down
// gracefully, a workload applies Rules with empty Users and Served fields. Such Rules stop redirecting new
// connections but keep existing connections open.
type Rules struct {
	Workload string   // namespace/name, such as "shop/web"
	Users    []uint32 // Unix users whose outbound connections are intercepted

	// Exempt lists the Unix users of the workload's proxy and agent. The outbound connections of these
	// users are never intercepted, because Envoy would then connect to itself.
	//
	// Inbound redirection still applies to exempt users. If an exempt user connects to a served port on this
	// host, the connection is redirected to the proxy for that port. Connections from 127.0.0.0/8 and ::1 are
	// not redirected, because Envoy uses those addresses to reach its application.
	Exempt []uint32

	// ProxyGroups lists the primary Unix groups of other proxies on this host. Their connections to a served port
	// are redirected like those of exempt users, so that workloads on one host can call each other. Unlike exempt
	// users, these proxies cannot use the workload's outbound listeners.
	ProxyGroups []uint32 `json:",omitempty"`

	// Virtual is the IPv4 range of the services' virtual addresses. HTTP services use the lower half, and TCP
	// services use the upper half.
	Virtual netip.Prefix
	HTTP    netip.AddrPort // redirect target for the lower half
	TCP     netip.AddrPort // redirect target for the upper half

	// ByAddress makes TCP the redirect target for both halves of Virtual.
	ByAddress bool `json:",omitempty"`

	// Peers lists the addresses of the instances that the workload may call. IPv4 connections to these addresses
	// are redirected to TCP, and IPv6 connections to the port TCP6 on ::1. Connections to the workload's own
	// ports on this host are not redirected. If Isolation is nil, no connection to this host is redirected.
	Peers []netip.AddrPort `json:",omitempty"`
	TCP6  uint16           `json:",omitempty"`

	// The Other and Other6 fields are the catch-all redirect targets for TCP connections that leave the host.
	// The Other field applies to IPv4. Other6 applies to IPv6 and is a port on ::1. A zero value disables the
	// redirect.
	Other  netip.AddrPort
	Other6 uint16
	// PassOther6 lets the IPv6 connections that cannot be redirected to Other6 go directly to their destinations.
	// These are the connections of containers, and those to link-local addresses.
	PassOther6 bool `json:",omitempty"`

	// Probes applies to the connections that only Other and Other6 would receive. It may be nil.
	Probes *Probes `json:",omitempty"`

	// External selects the connections to external services. It may be nil.
	External *External `json:",omitempty"`

	// Datagrams restricts the protocols other than TCP. A nil value permits all their packets.
	Datagrams *Datagrams `json:",omitempty"`
	// RecordsUDP makes the rules record destinations for Table.PassedUDP. It has no effect unless Datagrams is nil.
	RecordsUDP bool `json:",omitempty"`

	// Resolver and Resolver6 are the redirect targets for DNS queries over IPv4 and IPv6 respectively.
	// Resolver6 is a port on ::1. A zero value disables the redirect.
	// The redirect is permanent, so queries fail while nothing serves these targets. Agents use DNS instead.
	Resolver  netip.AddrPort
	Resolver6 uint16

	// DNS redirects DNS queries to an agent while that agent is running. A nil value leaves queries alone.
	DNS *DNS `json:",omitempty"`

	// Served maps each port that peers connect to onto the port on which Envoy listens. The
	// redirect does not change the IP address.
	Served map[uint16]uint16

	// Excepted lists the served ports that accept callers from outside the mesh. If such a caller closes a new
	// connection before Envoy has responded, the rules delay the close, because Envoy would discard the data.
	Excepted []uint16 `json:",omitempty"`

	// Down lists the redirect targets on which Envoy is not listening. The rules reject the connections that they
	// would otherwise redirect to these targets, and other programs may use the ports. The listener of a served
	// port is listed with the address 0.0.0.0.
	Down []netip.AddrPort `json:",omitempty"`
	// AtBoot means that the host may not have its addresses yet. While a served port is down, the rules then reject
	// every inbound connection to that port that another program's NAT rules translate, regardless of its original address.
	AtBoot bool `json:"-"`

	// EnvoyUsers lists the Unix users that may run Envoy. A program of another user cannot accept redirected
	// connections, even if it takes over one of Envoy's ports. An empty list disables this check.
	EnvoyUsers []uint32 `json:",omitempty"`

	// FirewallPorts maps a served port to the port that the host's firewall sees as the destination of an inbound
	// connection. Without an entry, the firewall sees the port on which Envoy listens.
	FirewallPorts map[uint16]uint16 `json:",omitempty"`

	// Isolation keeps the workloads of one host from bypassing each other's proxies. It may be nil.
	Isolation *Isolation `json:",omitempty"`

	// Containers selects the containers that belong to the workload. It may be nil.
	Containers *Containers `json:",omitempty"`

	// Applications maps a port to the address of the application on that port, for applications that listen
	// only on a specific non-loopback address. Envoy always connects to applications at 127.0.0.1, so the
	// rules redirect Envoy's connections to the address in this map.
	Applications map[uint16]netip.Addr

	// CallerSource and Listening let applications see their callers' addresses. Envoy connects from the loopback
	// address CallerSource, or from ::1, to a caller's address and a served port. The rules deliver the connection
	// to the port's address in Listening, and make the caller's address its source. If CallerSource is the zero
	// value, there are no such rules.
	CallerSource netip.Addr            `json:",omitzero"`
	Listening    map[uint16]netip.Addr `json:",omitempty"`
	// Aliases maps further ports that Envoy may dial in this way to the address and port at which to deliver them.
	Aliases map[uint16]netip.AddrPort `json:",omitempty"`

	// Closed lists served ports at single addresses of the host where the rules reject new connections.
	Closed []netip.AddrPort `json:",omitempty"`

	// ClosedFamily rejects new connections to the served ports in one IP family. It may be nil.
	ClosedFamily *ClosedFamily `json:",omitempty"`
	// DualStack is false in the rules of a host that has only ever accepted one IP family. It is a note for the agent's
	// next run, and has no effect on the kernel's rules.
	DualStack bool `json:",omitempty"`

	// EnvoyLifeline identifies a result of OpenLifeline that Envoy has inherited. If it is set, the rules keep redirecting
	// connections after the agent has ended, until Envoy has ended too.
	EnvoyLifeline LeasePorts `json:",omitzero"`

	// The following two fields depend on a running agent, so they are not saved, and they have no effect without
	// Table.CheckConnects. Checked lists the destinations whose connections wait for a check before they are redirected to
	// TCP or TCP6. NotListening has the served ports whose applications are not listening, and the callers to refuse there.
	Checked      []netip.AddrPort    `json:"-"`
	NotListening map[uint16]Admitted `json:"-"`
	checks       *ConnectChecks

	// A Table fills in the following fields from the state of the host.
	bridges     []bridge // the interfaces that Containers selects
	opened      []string // the bridges on which the Table enables route_localnet
	rejected    []Flow   // see Table.Reject
	cannotProbe bool     // the kernel lacks a feature that Probes needs
	lacksLabels bool     // the kernel has no connection tracking labels
	exempted    exemptions
	neighbors   neighbors
	beforeScan  bool // the direct connections are not known yet, so the table filters only SYNs

	addresses []netip.Prefix // see hostSet
	lifeline  *lifeline      // nil unless Table.EndWithProcess was called
}

// ClosedFamily is an IP family in which only some callers may connect to the served ports.
type ClosedFamily struct {
	IPv6     bool                // false means IPv4
	Admitted map[uint16]Admitted `json:",omitempty"` // the callers that may connect, by served port
}

// Isolation separates a workload from the other workloads on its host. It takes effect between two workloads
// if the rules of both have an Isolation.
type Isolation struct {
	// Users lists the Unix users of the workload's application, even if their calls are not intercepted.
	Users []uint32
	// Targets lists the addresses on which the application listens, apart from the served ports. The address
	// 0.0.0.0 stands for every local address.
	Targets []netip.AddrPort `json:",omitempty"`
	// Egress lists the listeners on which Envoy accepts the application's calls.
	Egress []netip.AddrPort `json:",omitempty"`
	// RootGroup is the primary Unix group of every proxy on the host that runs as root. Root's other processes then
	// reach local applications directly, even if Rules.Exempt lists root. If RootGroup is 0, they count as proxies.
	RootGroup uint32 `json:",omitempty"`
}

// Containers selects containers by the bridge network that connects them to the host. The rules treat their
// connections like the connections of Rules.Users.
type Containers struct {
	Interfaces []string       `json:",omitempty"` // names of the host's interfaces, which need not exist yet
	Subnets    []netip.Prefix `json:",omitempty"` // IPv4 ranges; only bridges with an address in the range count
}

// A bridge is an interface behind which containers of the workload run.
type bridge struct {
	name     string
	index    int            // 0 if the interface does not exist
	sources  []netip.Prefix // the containers' addresses; nil means all
	networks []netip.Prefix // the IPv4 networks on the interface
	routes   []netip.Prefix // the destinations that the host reaches through the interface
}

// neighbors describes the other isolated workloads on the host, as their tables show them.
type neighbors struct {
	users   []uint32 // of their applications and proxies
	served  []uint16
	bridges []bridge
}

// Check returns an error if an interface name or a subnet is invalid.
func (c Containers) Check() error {
	const letters = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-._"
	for _, name := range c.Interfaces {
		if name == "" || name == "lo" || len(name) > 15 || strings.Trim(name, letters) != "" {
			return fmt.Errorf("interface %q must be the name of a container bridge, such as br-shop, with at most 15 characters", name)
		}
	}
	for _, s := range c.Subnets {
		if !s.Addr().Is4() || s.Bits() < 8 || s != s.Masked() || s.Addr().IsLoopback() {
			return fmt.Errorf("subnet %s must be the IPv4 network of a container bridge, such as 172.18.0.0/16", s)
		}
	}
	return nil
}

// WithoutEnvoy returns a copy of the rules for a proxy that is not running. The copy lists every redirect target
// in Down.
func (r Rules) WithoutEnvoy() Rules {
	r.Down, r.EnvoyLifeline = r.outboundTargets(), LeasePorts{}
	for _, served := range slices.Sorted(maps.Keys(r.Served)) {
		r.Down = append(r.Down, everywhere(r.Served[served]))
	}
	return r
}

// outboundTargets returns the redirect targets of the workload's calls.
func (r Rules) outboundTargets() []netip.AddrPort {
	return distinct(append([]netip.AddrPort{r.HTTP, r.TCP, onLoopback6(r.TCP6)}, r.otherTargets()...))
}

// otherTargets returns the redirect targets from which Envoy may connect to a call's original destination.
func (r Rules) otherTargets() []netip.AddrPort {
	all := []netip.AddrPort{r.Other, onLoopback6(r.Other6)}
	if e := r.External; e != nil {
		all = append(all, e.Target, onLoopback6(e.Target6))
	}
	return distinct(all)
}

// distinct returns the valid addresses of a list without repetitions, in their original order.
func distinct(all []netip.AddrPort) (out []netip.AddrPort) {
	for _, a := range all {
		if a.IsValid() && !slices.Contains(out, a) {
			out = append(out, a)
		}
	}
	return out
}

// isDown reports whether Envoy is not listening on a redirect target.
func (r Rules) isDown(target netip.AddrPort) bool { return slices.Contains(r.Down, target) }

// listening returns the entries of Served on whose ports Envoy is listening.
func (r Rules) listening() map[uint16]uint16 {
	served := maps.Clone(r.Served)
	maps.DeleteFunc(served, func(_, listener uint16) bool { return r.isDown(everywhere(listener)) })
	return served
}

// everywhere returns the address 0.0.0.0:port.
func everywhere(port uint16) netip.AddrPort { return netip.AddrPortFrom(netip.IPv4Unspecified(), port) }

// onLoopback6 returns the address [::1]:port, or the zero value if port is 0.
func onLoopback6(port uint16) netip.AddrPort {
	if port == 0 {
		return netip.AddrPort{}
	}
	return netip.AddrPortFrom(netip.IPv6Loopback(), port)
}

// Pod describes the interception rules for a pod, which has its own network namespace. The rules redirect
// connections regardless of service or port, so they never need to be replaced when the spec changes. The sidecar
// announces the few settings that depend on the spec; see PodEgress.
type Pod struct {
	Sidecar  uint32 // the Unix user that runs the agent and Envoy
	Outbound uint16 // port on 127.0.0.1 that receives all outbound IPv4 TCP connections
	Inbound  uint16 // port that receives all inbound TCP connections
	Open     uint16 // the only port that is reachable without the proxy

	// CallerSource has the same meaning as in Rules. The sidecar calls Announce to set the address of each port.
	CallerSource netip.Addr
}

// Check returns an error if the rules are invalid. Apply also calls Check.
func (r Rules) Check() error {
	fail := func(format string, args ...any) error {
		return fmt.Errorf("interception for %q: "+format, append([]any{r.Workload}, args...)...)
	}
	const letters = "abcdefghijklmnopqrstuvwxyz0123456789-./"
	if r.Workload == "" || len(r.Workload) > 200 || strings.Trim(r.Workload, letters) != "" {
		return fail("the workload name must consist of 1 to 200 characters from %s", letters)
	}
	for _, user := range r.Users {
		if slices.Contains(r.Exempt, user) {
			return fail("Unix user %d runs Envoy or an agent, so its connections cannot be intercepted; run the application as a different user", user)
		}
	}
	if r.Virtual.IsValid() && (!r.Virtual.Addr().Is4() || r.Virtual.Bits() > 31 || r.Virtual != r.Virtual.Masked()) {
		return fail("virtual address range %s must be an IPv4 network with at least two addresses, such as 240.77.0.0/16", r.Virtual)
	}
	targets := []netip.AddrPort{r.HTTP, r.TCP, r.Other, r.Resolver}
	if r.External != nil {
		targets = append(targets, r.External.Target)
	}
	for _, to := range targets {
		if to.IsValid() && (!to.Addr().Is4() || to.Port() == 0) {
			return fail("redirect target %s must be an IPv4 address with a nonzero port", to)
		}
	}
	for _, served := range slices.Sorted(maps.Keys(r.Served)) {
		if listener := r.Served[served]; listener == 0 || r.Served[listener] != 0 {
			return fail("port %d cannot be redirected to listener port %d: the listener port must be "+
				"nonzero and must differ from every port that the workload serves", served, listener)
		}
	}
	if r.Containers != nil {
		if err := r.Containers.Check(); err != nil {
			return fail("%w", err)
		}
	}
	return nil
}

// halves returns the lower and upper halves of the virtual address range.
func (r Rules) halves() (lower, upper netip.Prefix) {
	first, bits := r.Virtual.Addr().As4(), r.Virtual.Bits()
	lower = netip.PrefixFrom(r.Virtual.Addr(), bits+1)
	first[bits/8] |= 0x80 >> (bits % 8)
	return lower, netip.PrefixFrom(netip.AddrFrom4(first), bits+1)
}

// Errors returned by Open. Each message includes the fix.
var (
	errNotPermitted = errors.New("loading nftables rules requires CAP_NET_ADMIN. Run as root, or grant the capability: " +
		"AmbientCapabilities=CAP_NET_ADMIN in a systemd unit, --cap-add=NET_ADMIN for a " +
		"container, or NET_ADMIN in a pod's securityContext.capabilities")
	errNoNftables = errors.New("nftables is not available in this kernel; run \"modprobe nf_tables\" on the host, or disable interception")
)

// ErrAnotherAgent is returned when a running agent maintains the rules that another process tries to load.
var ErrAnotherAgent = errors.New("another agent on this host owns the interception rules")
