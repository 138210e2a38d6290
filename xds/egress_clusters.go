package xds

import (
	"net/netip"
	"strings"
	"time"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	endpointv3 "github.com/envoyproxy/go-control-plane/envoy/config/endpoint/v3"
	"google.golang.org/protobuf/types/known/durationpb"
)

// externalIdleTimeout is the idle timeout for HTTP/1.1 connections to external servers. Like appIdleTimeout, it must
// be shorter than the server's own idle timeout, such as the 5 s that Apache and Node use.
const externalIdleTimeout = 4 * time.Second

// A proxy tries the next address of an external host every 300 ms until a connection succeeds (RFC 8305).
// hostAddresses is the maximum number of addresses to try.
const hostAddresses = 8

// externalCluster returns the cluster for an external server that has an exact host name. The cluster uses the forward
// proxy, if there is one for that host.
func (b *builder) externalCluster(name string, o externalServer) *clusterv3.Cluster {
	c := b.directCluster(name, o)
	if b.c.ForwardProxy.covers(o.host) {
		b.throughForwardProxy(c, o)
	} else if o.dialedPort {
		b.throughFirstAddress(c, o)
	}
	return c
}

// directCluster returns a cluster that connects directly to an external server. The control plane resolves the
// server's host name, removes the forbidden addresses, and sends the others to the proxy. See also HostLookup.
func (b *builder) directCluster(name string, o externalServer) *clusterv3.Cluster {
	c := &clusterv3.Cluster{
		Name:                      name,
		ClusterDiscoveryType:      &clusterv3.Cluster_Type{Type: clusterv3.Cluster_EDS},
		EdsClusterConfig:          &clusterv3.Cluster_EdsClusterConfig{EdsConfig: adsSource()},
		ConnectTimeout:            durationpb.New(hostTimeout),
		CircuitBreakers:           circuitBreakers(o.protocol, o.maxConnections),
		UpstreamBindConfig:        anySourceAddress(),
		UpstreamConnectionOptions: &clusterv3.UpstreamConnectionOptions{TcpKeepalive: tcpKeepalive()},
	}
	switch o.protocol {
	case HTTP:
		c.TypedExtensionProtocolOptions = b.httpOptions(http1(), b.retryUnsent, closeIdleAfter(externalIdleTimeout))
	case HTTP2, GRPC:
		c.TypedExtensionProtocolOptions = b.httpOptions(http2(nil), b.retryUnsent, isolateStreams(localStreamWindow, minServerStreams))
	case TCP:
	}
	if !o.plaintext {
		c.TransportSocket = b.externalTLS(o)
	}
	return c
}

// externalClusters adds the clusters behind e.requestCluster and e.connectionCluster.
func (b *builder) externalClusters(e *Egress) {
	if e.Gateway != nil {
		b.egressGatewayClusters(e)
		return
	}
	b.dynamicResources(e)
	b.firstAddressResources(e)
	for _, host := range e.hostEntries() {
		for _, port := range e.clusterPorts() {
			if e.Protocol.IsHTTP() {
				c := b.serviceCluster(e, e.requestCluster(host, port), e.requestServer(host, port))
				b.addCredential(c, e, host)
				if e.Credential != nil && e.Credential.Type == OAuthCredential {
					b.reportRejectedTokens(c, CredentialSecretName(e.Credential.Name, e.Credential.forHost(host).Binding))
				}
				b.add(c.Name, c)
			}
			if e.forwardsConnections() {
				c := b.serviceCluster(e, e.connectionCluster(host, port), e.connectionServer(host, port))
				b.add(c.Name, c)
			}
		}
	}
}

// connected returns the external services to which the proxy connects itself, instead of through a gateway.
func (c *Config) connected() (out []*Egress) {
	for i := range c.Egress {
		if c.Egress[i].Gateway == nil {
			out = append(out, &c.Egress[i])
		}
	}
	for i := range c.Forwarded() {
		out = append(out, &c.Forwarded()[i].Egress)
	}
	for i := range c.Targets() {
		out = append(out, &c.Targets()[i].Egress)
	}
	return out
}

// requestServer describes the server behind e.requestCluster.
func (e *Egress) requestServer(host string, port uint32) externalServer {
	return externalServer{
		host: host, port: port, ca: e.CA, plaintext: e.Plaintext, certificate: e.ClientCertificate.forHost(host),
		protocol: e.Protocol, maxConnections: e.MaxConnections,
	}
}

// connectionServer describes the server behind e.connectionCluster.
func (e *Egress) connectionServer(host string, port uint32) externalServer {
	o := e.requestServer(host, port)
	o.protocol, o.plaintext, o.dialedPort = TCP, e.Plaintext || e.Passthrough, e.hasPortRanges()
	return o
}

// serviceCluster returns the cluster for one host entry and port of an external service.
func (b *builder) serviceCluster(e *Egress, name string, o externalServer) *clusterv3.Cluster {
	var c *clusterv3.Cluster
	if isDynamic(o.host) {
		c = b.dynamicCluster(e, name, o)
	} else {
		c = b.externalCluster(name, o)
	}
	b.nameDestination(c, SideExternal, e.Service, ExternalPort)
	b.markCluster(c, serverFirstKey, e.ServerFirst)
	return c
}

// NewHostAssignment returns the Assignment for an external host. Calls are distributed across the host's
// addresses. If one address does not respond, the proxy tries the others. The calls to a service with port ranges
// prefer one address instead, and keep their dialed port.
func NewHostAssignment(cluster string, addresses []netip.Addr, port uint32) *Assignment {
	cla := &endpointv3.ClusterLoadAssignment{ClusterName: cluster}
	if len(addresses) > 0 {
		cla.Endpoints = append(cla.Endpoints, hostEndpoints(cluster, addresses, port))
	}
	return UniformAssignment(mustResource(cluster, cla))
}

// hostEndpoints returns an endpoint for each address of an external host, unless the host's service has port ranges.
func hostEndpoints(cluster string, addresses []netip.Addr, port uint32) *endpointv3.LocalityLbEndpoints {
	if strings.HasSuffix(cluster, anyPortSuffix) && len(addresses) > 0 {
		return firstAddressEndpoint(cluster, addresses)
	}
	group := &endpointv3.LocalityLbEndpoints{}
	for i := range addresses {
		ep := lbEndpoint(socketAddress(addresses[i].String(), port))
		tried := []string{addresses[i].String()}
		for _, a := range alternatives(addresses, i) {
			ep.GetEndpoint().AdditionalAddresses = append(ep.GetEndpoint().AdditionalAddresses,
				&endpointv3.Endpoint_AdditionalAddress{Address: socketAddress(a.String(), port)})
			tried = append(tried, a.String())
		}
		// Put the address list in the hostname. Envoy identifies an endpoint by its first address, and
		// ignores changes to the additional addresses unless the hostname changes too.
		ep.GetEndpoint().Hostname = strings.Join(tried, ",")
		group.LbEndpoints = append(group.LbEndpoints, ep)
	}
	return group
}

// The alternatives function returns the fallbacks for addresses[first]. The fallbacks are the subsequent
// addresses in the list, reordered to alternate between IPv4 and IPv6.
func alternatives(addresses []netip.Addr, first int) []netip.Addr {
	var same, other, out []netip.Addr
	for i := 1; i < len(addresses); i++ {
		a := addresses[(first+i)%len(addresses)]
		if a.Is4() == addresses[first].Is4() {
			same = append(same, a)
		} else {
			other = append(other, a)
		}
	}
	for len(out) < hostAddresses-1 && len(same)+len(other) > 0 {
		if len(other) > 0 {
			out, other = append(out, other[0]), other[1:]
		}
		same, other = other, same
	}
	return out
}

// jwksCluster returns the cluster from which a provider's keys are fetched.
func (b *builder) jwksCluster(p *Provider) *clusterv3.Cluster {
	return b.externalCluster(JWKSCluster(p.Name), p.keysServer())
}
