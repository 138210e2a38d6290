package xds

import (
	"net/netip"
	"regexp"
	"strings"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	setstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/common/set_filter_state/v3"
	tlsv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/transport_sockets/tls/v3"
	"google.golang.org/protobuf/types/known/anypb"
)

// An agent checks a destination before it lets an application's connect succeed. This file reads what the agent needs
// for that from its proxy's resources, so that the checks work without a server.

// DialedTargetsName is the name of the ECDS resource that maps virtual addresses to their destinations.
const DialedTargetsName = targetsName

// DialedPort is the destination of the intercepted connections to one address and port.
type DialedPort struct {
	Cluster string // the result of Destination.Cluster
	// Instance is the only address to which the proxy connects. It is the zero value for a virtual address.
	Instance netip.AddrPort
}

// DialingCluster returns the name of the cluster that carries the connections.
func (p DialedPort) DialingCluster() string {
	if p.Instance.IsValid() {
		return "peer/" + strings.TrimPrefix(p.Cluster, "svc/")
	}
	return p.Cluster
}

// proxylessKey is the filter state key, and the value, that mark the proxyless instances in a PeerList. Only agents read them.
const proxylessKey = "zt.proxyless"

func markProxyless(peers []Peer) []*setstatev3.FilterStateValue {
	var entries []lookupEntry
	for _, p := range peers {
		if p.Proxyless {
			entries = append(entries, lookupEntry{p.Address.String(), proxylessKey})
		}
	}
	return lookupDialed(proxylessKey, entries)
}

// lookupPair matches the entries of the map literals that lookupDialed generates.
var lookupPair = regexp.MustCompile(`[{,]'([^']+)':'([^']*)'`)

// ReadDialedPorts returns the addresses of the proxies in a PeersName resource, and those virtual addresses in a
// DialedTargetsName resource whose connections the proxy forwards as a whole. Both resources may be nil.
func ReadDialedPorts(peers, targets *anypb.Any) map[netip.AddrPort]DialedPort {
	out, detours := map[netip.AddrPort]DialedPort{}, map[netip.AddrPort]netip.AddrPort{}
	for _, v := range append(readListenerState(peers), readListenerState(targets)...) {
		for _, pair := range lookupPair.FindAllStringSubmatch(v.GetFormatString().GetTextFormatSource().GetInlineString(), -1) {
			dialed, err := netip.ParseAddrPort(pair[1])
			if err != nil {
				continue
			}
			if port, ok := strings.CutPrefix(strings.TrimPrefix(pair[2], httpTarget), "peer/"); ok {
				out[dialed] = DialedPort{"svc/" + port, dialed}
			} else if strings.HasPrefix(pair[2], "svc/") {
				out[dialed] = DialedPort{Cluster: pair[2]}
			} else if pair[2] == proxylessKey {
				delete(out, dialed)
			} else if via, err := netip.ParseAddrPort(pair[2]); err == nil {
				detours[dialed] = via
			}
		}
	}
	for dialed, via := range detours {
		if p, ok := out[dialed]; ok {
			out[dialed] = DialedPort{p.Cluster, via}
		}
	}
	return out
}

// PeerCheck describes the health check that a proxy sends to the instances of a destination.
type PeerCheck struct {
	Host       string // the request's authority
	ServerName string
	Protocols  []string // for ALPN
	OnlyP384   bool     // the handshake must offer no other curve, which keeps it away from the applications of older proxies
	IDs        []string // the identities that the instances may have
	AnySource  bool     // the proxy lets the kernel choose the source address, even if the instance's address is fixed
}

// ReadPeerCheck returns the health check of an encoded destination cluster, and false if there is none. The second
// argument is the DialingCluster, or nil.
func ReadPeerCheck(cluster, dialing *anypb.Any) (PeerCheck, bool) {
	var c, d clusterv3.Cluster
	if cluster.UnmarshalTo(&c) != nil || len(c.HealthChecks) == 0 {
		return PeerCheck{}, false
	}
	socket := c.TransportSocket
	for _, m := range c.TransportSocketMatches {
		if m.Name == "health" {
			socket = m.TransportSocket
		}
	}
	var tls tlsv3.UpstreamTlsContext
	if socket.GetTypedConfig().UnmarshalTo(&tls) != nil {
		return PeerCheck{}, false
	}
	common := tls.GetCommonTlsContext()
	out := PeerCheck{
		Host: c.HealthChecks[0].GetHttpHealthCheck().GetHost(), ServerName: tls.Sni, Protocols: common.GetAlpnProtocols(),
		OnlyP384: len(common.GetTlsParams().GetEcdhCurves()) > 0, AnySource: dialing.UnmarshalTo(&d) == nil && d.UpstreamBindConfig != nil,
	}
	for _, san := range common.GetCombinedValidationContext().GetDefaultValidationContext().GetMatchTypedSubjectAltNames() {
		out.IDs = append(out.IDs, san.GetMatcher().GetExact())
	}
	return out, true
}
