package intercept

import (
	"errors"
	"net"
	"net/netip"
	"slices"
	"syscall"
	"time"
)

// PodEgress holds the settings of a pod's rules that depend on the spec. The rules start with the zero value, so that
// they also work with a sidecar that predates these settings.
type PodEgress struct {
	IPv6      bool       // redirect outbound IPv6 TCP connections to the port Pod.Outbound on ::1
	Datagrams *Datagrams // nil permits all packets
	DNS       *PodDNS    // nil permits UDP packets to port 53 of any address
}

// PodDNS lists the servers to which a pod may send DNS queries over UDP.
type PodDNS struct {
	Resolvers []netip.Addr // the pod's own resolvers, which stay permitted for the life of the pod
	Servers   []netip.Addr // further servers, which expire like the destinations of Datagrams
}

// PodAllowanceTime is how long a pod's rules allow a UDP destination after its last announcement. The sidecar cannot
// read the rules, so without the limit, a restarted sidecar could not withdraw the destinations of its previous run.
const PodAllowanceTime = 30 * time.Second

// ErrOldPodRules is returned if a pod's rules come from a version that does not support the requested feature.
var ErrOldPodRules = errors.New("the pod's rules come from an older version; upgrade ztmesh-cni on the node, then delete the pod")

// A command changes a pod's rules. The sidecar has no capability to edit the rules, so it sends a UDP datagram, as in
// Announce. The command is the length of the payload, and its argument is the datagram's destination. All commands
// are shorter than a DNS query, which is the only other datagram that the sidecar sends.
type command int

const (
	doNothing command = iota + 1
	redirectIPv6
	passIPv6
	refuseOthers
	passOthers
	allowAddress
	withdrawAddress
	allowRange // the argument is the result of rangeKey
	withdrawRange
	allowResolver
	restrictDNS
	passDNS
	confine
	release
	requireProbe
	skipProbe
	expectFilter // only detects the rules of earlier releases, which lack the filter
)

// noArgument is the destination of the commands that have no argument. Its port is that of the discard service.
var noArgument = netip.AddrPortFrom(loopback4, 9)

// send sends a command. The rules drop each datagram that they understand, which the sender observes as EPERM.
func (c command) send(argument netip.AddrPort) error {
	conn, err := net.DialUDP("udp", nil, net.UDPAddrFromAddrPort(argument))
	if err != nil {
		return err
	}
	defer conn.Close()
	switch _, err := conn.Write(make([]byte, c)); {
	case errors.Is(err, syscall.EPERM):
		return nil
	case err != nil:
		return err
	}
	return ErrOldPodRules
}

// CheckPodEgress returns an error unless the pod's rules support PodEgress.
func CheckPodEgress() error { return doNothing.send(noArgument) }

// CheckPodFilter returns an error unless the pod's rules stop the application's packets that they have not redirected.
func CheckPodFilter() error { return expectFilter.send(noArgument) }

// ConfinePod makes the pod's rules refuse all traffic that the application starts and that would leave the pod, or
// lifts that restriction. It takes precedence over PodEgress, and must be called as the sidecar's user.
func ConfinePod(confined bool) error {
	if confined {
		return confine.send(noArgument)
	}
	return release.lift()
}

// lift sends a command that lifts a restriction. Rules that do not know the command never had the restriction.
func (c command) lift() error {
	if err := c.send(noArgument); !errors.Is(err, ErrOldPodRules) {
		return err
	}
	return nil
}

// Announce passes the settings to the pod's rules, which have the given previous settings. It must be called as the
// sidecar's user, needs no capability, and must be repeated well within PodAllowanceTime.
func (e PodEgress) Announce(previous PodEgress) error {
	if err := CheckPodEgress(); err != nil { // older rules would let the commands leave the pod
		return err
	}
	var errs []error
	for _, r := range e.allowed() {
		errs = append(errs, r.send(allowAddress, allowRange))
	}
	ipv6, others := passIPv6, passOthers
	if e.IPv6 {
		ipv6 = redirectIPv6
	}
	if e.Datagrams != nil {
		others = refuseOthers
	}
	errs = append(errs, ipv6.send(noArgument), others.send(noArgument), e.DNS.announce())
	for _, r := range previous.allowed() {
		if !slices.Contains(e.allowed(), r) {
			errs = append(errs, r.send(withdrawAddress, withdrawRange))
		}
	}
	return errors.Join(errs...)
}

func (e PodEgress) allowed() (all []Range) {
	if e.Datagrams != nil {
		all = slices.Clone(e.Datagrams.Allowed)
	}
	if e.DNS != nil {
		for _, server := range e.DNS.Servers {
			all = append(all, dnsPortOf(server))
		}
	}
	return all
}

// announce restricts DNS queries, or lifts the restriction if d is nil.
func (d *PodDNS) announce() error {
	if d == nil {
		return passDNS.lift()
	}
	if err := allowResolver.send(noArgument); err != nil { // older rules would let the next commands leave the pod
		return err
	}
	var errs []error
	for _, resolver := range d.Resolvers {
		errs = append(errs, dnsPortOf(resolver).send(allowResolver, allowResolver))
	}
	return errors.Join(append(errs, restrictDNS.send(noArgument))...)
}

func dnsPortOf(server netip.Addr) Range { return Range{netip.PrefixFrom(server, server.BitLen()), 53} }

// send sends the command that fits the size of r. It ignores a destination that the pod cannot reach anyway, such as
// an IPv6 address in a pod without IPv6, and a link-local IPv6 address, for which a command would need an interface.
func (r Range) send(forAddress, forRange command) error {
	c, key := forAddress, r.Addresses.Addr()
	if !r.Addresses.IsSingleIP() {
		c, key = forRange, rangeKey(r.Addresses)
	}
	err := c.send(netip.AddrPortFrom(key, r.Port))
	for _, unreachable := range []error{syscall.ENETUNREACH, syscall.EHOSTUNREACH, syscall.EADDRNOTAVAIL, syscall.EAFNOSUPPORT, syscall.EINVAL} {
		if errors.Is(err, unreachable) {
			return nil
		}
	}
	return err
}

// rangeKey returns the address that represents a range of several addresses in a set. A set that rules can change
// cannot hold ranges. The key is the range's first address with the bit after the prefix set, so it differs for each
// range.
func rangeKey(p netip.Prefix) netip.Addr {
	raw := p.Addr().AsSlice()
	raw[p.Bits()/8] |= 0x80 >> (p.Bits() % 8)
	key, _ := netip.AddrFromSlice(raw)
	return key
}
