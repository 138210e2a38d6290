package xds

import (
	"cmp"
	"net/netip"
	"slices"
	"strings"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	endpointv3 "github.com/envoyproxy/go-control-plane/envoy/config/endpoint/v3"
	tlsv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/transport_sockets/tls/v3"
	"google.golang.org/protobuf/types/known/structpb"
)

// crossingListener is the internal listener that opens the tunnels to network gateways.
const crossingListener = "out/network"

// Vantage describes how a proxy reaches the instances of other networks. With the zero value, it dials all of them.
type Vantage struct {
	Network string         // the proxy's own network
	Ranges  []netip.Prefix // the addresses of that network
	Direct  []string       // the other networks to which the proxy has a route
	// ChecksSocket is the result of ChecksSocketOf. If it is empty, the proxy cannot use gateways.
	ChecksSocket string
}

// Equal reports whether two proxies reach the same endpoints in the same way.
func (v Vantage) Equal(o Vantage) bool {
	return v.Network == o.Network && v.ChecksSocket == o.ChecksSocket && slices.Equal(v.Ranges, o.Ranges) && slices.Equal(v.Direct, o.Direct)
}

// shadows reports whether the address of an endpoint in another network leads to a host in the proxy's own network.
func (v Vantage) shadows(e Endpoint) bool {
	a, _ := netip.ParseAddr(e.Address) // no range contains an invalid address
	return e.InRanges && slices.ContainsFunc(v.Ranges, func(p netip.Prefix) bool { return p.Contains(a) })
}

// Dials reports whether the proxy has a route to an endpoint.
func (v Vantage) Dials(e Endpoint) bool {
	return v.Network == "" || e.Network == "" || e.Network == v.Network || slices.Contains(v.Direct, e.Network) && !v.shadows(e)
}

// route decides how the proxy reaches each endpoint. If it has neither a route nor a tunnel to any of them, it dials them
// anyway, so that declaring a network breaks no call before the network's gateway is running.
func (v Vantage) route(eps []Endpoint) []Endpoint {
	var reached, others []Endpoint
	for _, e := range eps {
		e.remote = v.Network != "" && e.Network != "" && e.Network != v.Network
		switch {
		case v.Dials(e):
			reached = append(reached, e)
		case e.Tunnel != "" && v.ChecksSocket != "":
			e.checksSocket = v.ChecksSocket
			reached = append(reached, e)
		case !v.shadows(e):
			others = append(others, e)
		}
	}
	if reached == nil {
		return others
	}
	return reached
}

// markAmbiguous returns the endpoints with the ambiguous field set.
func markAmbiguous(eps []Endpoint) []Endpoint {
	if !slices.ContainsFunc(eps, func(e Endpoint) bool { return e.Network != eps[0].Network }) {
		return eps
	}
	first, shared := map[string]string{}, map[string]bool{}
	for _, e := range eps {
		if network, seen := first[e.Address]; seen && network != e.Network {
			shared[e.Address] = true
		}
		first[e.Address] = e.Network
	}
	out := slices.Clone(eps)
	for i := range out {
		out[i].ambiguous = shared[out[i].Address]
	}
	return out
}

// tunnelEndpoint returns the endpoint of an instance behind a gateway. Its host name is the server name of its health
// checks; see addChecksListener.
func tunnelEndpoint(e Endpoint) *endpointv3.LbEndpoint {
	out := lbEndpoint(internalAddress(crossingListener, e.Tunnel))
	check := &endpointv3.Endpoint_HealthCheckConfig{DisableActiveHealthCheck: true} // an egress gateway would not recognize the name
	if strings.HasPrefix(e.Tunnel, toWorkload) {
		check = &endpointv3.Endpoint_HealthCheckConfig{Address: targetAddress("unix:" + e.checksSocket)}
		out.GetEndpoint().Hostname = healthCaller + e.Tunnel + remoteSuffix
	}
	setEndpointMetadata(out, socketMatchKey, remoteSocketMatch())
	out.GetEndpoint().HealthCheckConfig = check
	return out
}

func (b *builder) crossesNetworks() bool { return b.host.CrossesNetworks && len(b.c.Networks) > 0 }

// allowTunnels lets the cluster of a destination connect to the endpoints that tunnelEndpoint returns. Call it when the
// cluster's TLS settings are final.
func (b *builder) allowTunnels(c *clusterv3.Cluster, d *Destination) {
	if !b.crossesNetworks() {
		return
	}
	if b.choosesGateways() { // the health checks may pass another instance of the gateway than the calls
		b.renewUnchecked(c, d)
	}
	for _, m := range c.TransportSocketMatches {
		if m.Name == "health" {
			tls := &tlsv3.UpstreamTlsContext{}
			if err := m.TransportSocket.GetTypedConfig().UnmarshalTo(tls); err != nil {
				b.errs = append(b.errs, err)
			}
			tls.AutoHostSni = true // only the endpoints of tunnels have a host name
			m.TransportSocket = b.tlsSocket(tls)
		}
	}
	tls := b.clusterTLS(c)
	tls.Sni += remoteSuffix
	c.TransportSocketMatches = append(c.TransportSocketMatches, &clusterv3.Cluster_TransportSocketMatch{
		Name: "remote", Match: remoteSocketMatch(), TransportSocket: b.tlsSocket(tls),
	})
	if d.Affinity != (Affinity{}) && b.c.Drained != "" { // see Endpoint.Drained
		c.Metadata = cmp.Or(c.Metadata, &corev3.Metadata{FilterMetadata: map[string]*structpb.Struct{}})
		c.Metadata.FilterMetadata["ztmesh.drained"] = &structpb.Struct{Fields: map[string]*structpb.Value{"at": structpb.NewStringValue(b.c.Drained)}}
	}
}

// choosesGateways reports whether the proxy may know several addresses of one network's gateway. Behind a single address,
// the load balancer must reset the connections of a lost instance.
func (b *builder) choosesGateways() bool {
	return slices.ContainsFunc(b.c.Networks, func(n Network) bool {
		return len(n.Addresses) > 1 || len(n.Addresses) == 1 && !isAddr(targetAddress(n.Addresses[0]).GetSocketAddress().GetAddress())
	})
}

func remoteSocketMatch() *structpb.Struct {
	return &structpb.Struct{Fields: map[string]*structpb.Value{"remote": structpb.NewBoolValue(true)}}
}

// setHashKey makes the callers in all networks hash an endpoint in the same way. Envoy's default is the dialed address.
func setHashKey(ep *endpointv3.LbEndpoint, e Endpoint) {
	key := joinPort(e.Address, e.Port)
	if e.ambiguous {
		key += "/" + e.Network
	} else if e.checksSocket == "" {
		return
	}
	setEndpointMetadata(ep, balancerMetadata, &structpb.Struct{Fields: map[string]*structpb.Value{"hash_key": structpb.NewStringValue(key)}})
}

func setEndpointMetadata(ep *endpointv3.LbEndpoint, key string, value *structpb.Struct) {
	if ep.Metadata == nil {
		ep.Metadata = &corev3.Metadata{FilterMetadata: map[string]*structpb.Struct{}}
	}
	ep.Metadata.FilterMetadata[key] = value
}
