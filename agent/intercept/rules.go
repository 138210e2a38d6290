// Package intercept leads the connections of unchanged applications through the Envoy of their workload, by
// nftables rules. Each workload of a host has a table of its own.
package intercept

import (
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
)

// Rules say which connections of this host lead through the Envoy of one workload. Without Users and Served,
// nothing is led there, but connections that are open stay open: this is how a workload leaves.
type Rules struct {
	Workload string   // "shop/web"
	Users    []uint32 // Unix users whose calls are intercepted

	// Exempt are the Unix users of all Envoys and agents on this host. Their calls are never intercepted, because
	// an Envoy would call itself. What they call on this host's own addresses is led through the Envoy that
	// serves it, except from 127.0.0.0/8 and ::1: from there, an Envoy calls its application.
	Exempt []uint32

	// Virtual is the IPv4 range of the services' virtual addresses: HTTP has its lower half, tcp the upper one.
	Virtual netip.Prefix
	HTTP    netip.AddrPort // where calls to the lower half go
	TCP     netip.AddrPort // where calls to the upper half go

	// Where all other tcp connections go that leave the host, the second one a port on ::1. Without them, they
	// are not intercepted.
	Other  netip.AddrPort
	Other6 uint16

	// Where DNS questions go, the second one a port on ::1. Without them, they are not intercepted.
	Resolver  netip.AddrPort
	Resolver6 uint16

	// Served are the ports on which others call the application, and for each the port where its Envoy listens
	// instead, on the same addresses.
	Served map[uint16]uint16

	// Applications are the addresses of applications that listen on neither all addresses nor loopback, by port.
	// Their Envoy calls them at 127.0.0.1.
	Applications map[uint16]netip.Addr
}

// Pod describes the rules of a pod, which has a network of its own. They name no service and no served port, so they
// never change.
type Pod struct {
	Sidecar  uint32 // the Unix user of agent and Envoy
	Outbound uint16 // the port on 127.0.0.1 for all calls by tcp and IPv4 that leave the pod
	Inbound  uint16 // the port for all calls by tcp to the pod
	Open     uint16 // the only port that others reach directly
}

// prefix begins the names of all tables of this package.
const prefix = "ztmesh/"

// Check returns an error if the rules can't work. Apply checks them, too.
func (r Rules) Check() error {
	fail := func(format string, args ...any) error {
		return fmt.Errorf("interception for %q: "+format, append([]any{r.Workload}, args...)...)
	}
	const letters = "abcdefghijklmnopqrstuvwxyz0123456789-./"
	if r.Workload == "" || len(r.Workload) > 200 || strings.Trim(r.Workload, letters) != "" {
		return fail("a workload's name has up to 200 of the characters %s", letters)
	}
	for _, user := range r.Users {
		if slices.Contains(r.Exempt, user) {
			return fail("Unix user %d runs an Envoy or an agent, whose calls can't be intercepted: run the application as another user", user)
		}
	}
	if r.Virtual.IsValid() && (!r.Virtual.Addr().Is4() || r.Virtual.Bits() > 31 || r.Virtual != r.Virtual.Masked()) {
		return fail("the range of virtual addresses is %s: it has to be an IPv4 range of two addresses or more, such as 240.77.0.0/16", r.Virtual)
	}
	for _, to := range []netip.AddrPort{r.HTTP, r.TCP, r.Other, r.Resolver} {
		if to.IsValid() && (!to.Addr().Is4() || to.Port() == 0) {
			return fail("connections can't be led to %s: it has to be an IPv4 address and a port", to)
		}
	}
	for _, served := range slices.Sorted(maps.Keys(r.Served)) {
		if listener := r.Served[served]; listener == 0 || r.Served[listener] != 0 {
			return fail("port %d is served by port %d, which has to be another port than 0 and those that are served", served, listener)
		}
	}
	return nil
}

// halves returns the lower and the upper half of the virtual addresses.
func (r Rules) halves() (lower, upper netip.Prefix) {
	first, bits := r.Virtual.Addr().As4(), r.Virtual.Bits()
	lower = netip.PrefixFrom(r.Virtual.Addr(), bits+1)
	first[bits/8] |= 0x80 >> (bits % 8)
	return lower, netip.PrefixFrom(netip.AddrFrom4(first), bits+1)
}

// Errors that Open returns, with what to do about them.
var (
	errNotPermitted = errors.New("loading nftables rules needs CAP_NET_ADMIN: run as root, or add " +
		"AmbientCapabilities=CAP_NET_ADMIN to the systemd unit, --cap-add=NET_ADMIN to the container, or NET_ADMIN to securityContext.capabilities of the pod")
	errNoNftables = errors.New("this kernel has no nftables: load the module on the host (modprobe nf_tables), or switch interception off")
)
