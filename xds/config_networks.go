package xds

import (
	"net/netip"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/ztmesh/ztmesh/identity/names"
)

// A caller reaches an instance in another network through that network's gateway. It wraps its usual mutual TLS
// connection in a second one to the gateway, whose server name selects the instance and the port:
//
//	caller ══ outer TLS, SNI = TunnelName ══▶ gateway ── TCP ──▶ callee
//	       └────────── inner TLS, SNI ends in remoteSuffix ──────┘
//
// The callee sees the gateway's address. So that this address grants nothing, the gateway forwards only connections that
// start with a TLS handshake whose server name ends in remoteSuffix. A callee never treats such a connection as
// plaintext or as TLS for its application, and never lets it match Conditions.Sources.
//
// Each connection has its own TLS tunnel. HTTP/2 CONNECT tunnels would truncate the download of a half-closed client, and
// stalled clients would block the others.
const remoteSuffix = ".zt--remote" + meshSuffix

const (
	// egressTunnelExpr matches the server name of a connection through an egress gateway. That name ends in the host, so it
	// cannot have remoteSuffix. No call to a workload has such a name.
	egressTunnelExpr = tunnelName + "[.][^.]+[.][^.]+[.][0-9]+[.].*"
	// remoteExpr matches every server name that a network gateway forwards.
	remoteExpr = ".*[.]zt--remote[.]mesh|" + egressTunnelExpr
)

var remoteName = regexp.MustCompile("^(" + remoteExpr + ")$")

// IsRemoteServerName reports whether a connection with an SNI may have come through a network gateway.
func IsRemoteServerName(sni string) bool { return remoteName.MatchString(sni) }

// RelayPort is the name of the port on which a network gateway accepts tunnels.
const RelayPort = "relay"

// Network is a network that has a gateway.
type Network struct {
	Name      string   `yaml:"name"`
	ID        string   `yaml:"id"`        // the gateway's SPIFFE ID
	Addresses []string `yaml:"addresses"` // host:port
}

// Relay describes the connections that a network gateway forwards.
type Relay struct {
	Port    uint32        `yaml:"port"`
	Callers []string      `yaml:"callers,omitempty"` // the identities that may open tunnels
	Targets []RelayTarget `yaml:"targets,omitempty"` // the only destinations that the gateway dials
}

// RelayTarget is a port of an instance.
type RelayTarget struct {
	Name    string `yaml:"name"`    // see TunnelName
	Address string `yaml:"address"` // an IP address and a port
}

// The first letter of a TunnelName.
const (
	toWorkload      = "i"
	toEgressGateway = "e"
)

// TunnelName returns the name with which callers ask a network's gateway for a port of an instance.
func TunnelName(network, instance string, port uint32, egressGateway bool) string {
	kind := toWorkload
	if egressGateway {
		kind = toEgressGateway
	}
	return kind + instance + "-" + portText(port) + "." + network
}

// ReadTunnelName is the inverse of TunnelName.
func ReadTunnelName(name string) (network, instance string, port uint32, ok bool) {
	label, network, _ := strings.Cut(name, ".")
	instance, digits, _ := strings.Cut(label, "-")
	number, err := strconv.ParseUint(digits, 10, 16)
	if err != nil || len(instance) < 2 || !names.Label(label) || !names.Label(network) {
		return "", "", 0, false
	}
	return network, instance[1:], uint32(number), true
}

// NetworkCluster returns the name of the cluster that leads to a network's gateway.
func NetworkCluster(network string) string { return "network/" + network }

// Relay returns the configuration of a network gateway, or nil for any other workload.
func (c *Config) Relay() *Relay {
	if c.Gateway == nil {
		return nil
	}
	return c.Gateway.Relay
}

func (v *validation) networks(c *Config) {
	v.distinct(len(c.Networks), func(i int) string { return c.Networks[i].Name })
	for _, n := range c.Networks {
		v.location = location{"network", n.Name, ""}
		v.check(names.Label(n.Name) && v.isID(n.ID) && len(n.Addresses) > 0, "a network requires a name, the ID of its gateway and an address")
		for _, address := range n.Addresses {
			colon := strings.LastIndexByte(address, ':')
			_, err := strconv.ParseUint(address[colon+1:], 10, 16)
			v.check(err == nil && colon > 0, "address %q must have the form host:port", address)
		}
	}
	v.location = location{}
	r := c.Relay()
	if r == nil {
		return
	}
	v.check(r.Port > 0 && r.Port < 1<<16, "the relay port %d is not a valid port", r.Port)
	for _, id := range r.Callers {
		v.checkText(!strings.ContainsAny(id, "'\\%\n"), "relay caller %q is not a SPIFFE ID", id) // it becomes part of a CEL expression
	}
	v.distinct(len(r.Targets), func(i int) string { return r.Targets[i].Name })
	for _, t := range r.Targets { // both values become part of a CEL expression
		_, _, _, named := ReadTunnelName(t.Name)
		address, err := netip.ParseAddrPort(t.Address)
		v.checkText(named && err == nil && address.Addr().Zone() == "", "relay target %q at %q is not valid", t.Name, t.Address)
	}
}

func canonicalNetworks(list []Network) []Network {
	out := sortedBy(list, func(a, b Network) int { return strings.Compare(a.Name, b.Name) })
	for i := range out {
		out[i].Addresses = sortedSet(out[i].Addresses)
	}
	return out
}

// canonical returns a copy of r with every list in canonical order. The receiver may be nil.
func (r *Relay) canonical() *Relay {
	if r == nil {
		return nil
	}
	targets := slices.SortedFunc(slices.Values(r.Targets), func(a, b RelayTarget) int { return strings.Compare(a.Name, b.Name) })
	return &Relay{Port: r.Port, Callers: sortedSet(r.Callers), Targets: targets}
}
