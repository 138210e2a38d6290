package xds

import (
	"maps"
	"slices"
	"strings"
	"time"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/config/accesslog/v3"
	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	streamlogv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/access_loggers/stream/v3"
	tcpproxyv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/tcp_proxy/v3"
	secretformatterv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/formatter/generic_secret/v3"
	tlsv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/transport_sockets/tls/v3"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/structpb"
)

// ForwardProxyPrefix is the prefix of ForwardProxy.Cluster.
const ForwardProxyPrefix = "forward-proxy/"

// forwardProxyListener is the name of the internal listener that opens the tunnels to exact hosts.
const forwardProxyListener = "out/forward-proxy"

// tunnelTimeout limits the time to connect to a server through an internal listener. It includes the lookup of the
// server's name, the connection to the forward proxy and the TLS handshake.
const tunnelTimeout = 15 * time.Second

// Cluster returns the name of the cluster (CDS) and endpoints (EDS) of the forward proxy. Each address has its own
// name, so that a proxy never combines the settings for one forward proxy with the endpoints of another.
func (p *ForwardProxy) Cluster() string {
	return ForwardProxyPrefix + bracketed(p.Host) + ":" + portText(p.Port)
}

// ProxiedClusters returns the names of the clusters that reach an exact host through the forward proxy, sorted.
func (c *Config) ProxiedClusters() (out []string) {
	for _, e := range c.connected() {
		for _, host := range e.Hosts {
			if !isWildcard(host) && c.ForwardProxy.covers(host) {
				out = slices.AppendSeq(out, maps.Keys(e.HostClusters(host)))
			}
		}
	}
	for i := range c.Providers {
		if p := &c.Providers[i]; p.KeysURI != "" && c.ForwardProxy.covers(p.keysServer().host) {
			out = append(out, JWKSCluster(p.Name))
		}
	}
	if t := c.Tracing; t != nil && t.Cluster != "" && t.To == nil && c.ForwardProxy.covers(t.Host) {
		out = append(out, t.Cluster)
	}
	return sortedSet(out)
}

// UsesForwardProxy reports whether the proxy's resources refer to the forward proxy.
func (c *Config) UsesForwardProxy() bool {
	return c.ForwardProxy != nil && (c.HasDynamicHosts() || c.ProxiedClusters() != nil)
}

// forwardProxyResources builds the cluster and the listener for the forward proxy, if the workload needs them.
func (b *builder) forwardProxyResources() {
	p := b.c.ForwardProxy
	if !b.c.UsesForwardProxy() || !b.host.InternalListeners {
		return
	}
	b.add(p.Cluster(), b.directCluster(p.Cluster(), externalServer{host: p.Host, ca: p.CA, plaintext: !p.TLS, protocol: HTTP}))
	b.addListener(b.tunnelListener(forwardProxyListener, b.forwardProxyTunnel(tunnelAuthority)), 0, true)
	if slices.ContainsFunc(b.c.connected(), (*Egress).hasPortRanges) {
		b.addListener(b.tunnelListener(forwardProxyListener+rangesSuffix, b.forwardProxyTunnel(tunnelHostFormat+":"+dialedPortFormat)), 0, true)
	}
}

// forwardProxyTunnel returns a TCP proxy that asks the forward proxy for a tunnel, given the format of the destination.
func (b *builder) forwardProxyTunnel(authority string) *tcpproxyv3.TcpProxy {
	proxy := relayProxy(b.c.ForwardProxy.Cluster())
	logged := tunnelAuthority
	if strings.HasSuffix(authority, dialedPortFormat) {
		logged = authority
	}
	proxy.StatPrefix, proxy.AccessLog = "forward_proxy", b.failedTunnelLog(logged)
	proxy.TunnelingConfig = &tcpproxyv3.TcpProxy_TunnelingConfig{Hostname: authority}
	if c := b.c.ForwardProxy.Credential; c != nil && b.cannotHold(c) == "" {
		// Envoy omits the header while the secret is empty. The forward proxy then decides whether to admit the call.
		proxy.TunnelingConfig.HeadersToAdd = []*corev3.HeaderValueOption{setHeader(c.Header, "%SECRET(value)%")}
		proxy.TunnelingConfig.Formatters = []*corev3.TypedExtensionConfig{b.filterConfig("envoy.formatter.generic_secret", &secretformatterv3.GenericSecret{
			SecretConfigs: map[string]*tlsv3.SdsSecretConfig{"value": sdsSecret(CredentialSecretName(c.Name, c.Binding), b.credentialSource())},
		})}
	}
	b.logTunnelFailures(proxy, authority)
	return proxy
}

// failedTunnelLog returns an access log for the tunnels that the forward proxy did not open. The entry of the call
// itself shows only a closed connection, so this log adds the forward proxy's response.
func (b *builder) failedTunnelLog(authority string) []*accesslogv3.AccessLog {
	logs := b.accessLog("tcp")
	b.changeLogFields(logs[0], func(fields map[string]*structpb.Value) {
		fields["authority"], fields["details"] = structpb.NewStringValue(authority), structpb.NewStringValue("%UPSTREAM_TRANSPORT_FAILURE_REASON%")
	})
	logs[0].Filter = allFilters(logs[0].Filter, connectFailed())
	return logs
}

// changeLogFields modifies the JSON fields of a log that accessLog has built.
func (b *builder) changeLogFields(l *accesslogv3.AccessLog, change func(map[string]*structpb.Value)) {
	stdout := &streamlogv3.StdoutAccessLog{}
	if err := l.GetTypedConfig().UnmarshalTo(stdout); err != nil {
		b.errs = append(b.errs, err)
		return
	}
	change(stdout.GetLogFormat().GetJsonFormat().GetFields())
	l.ConfigType = &accesslogv3.AccessLog_TypedConfig{TypedConfig: b.any(stdout)}
}

// throughForwardProxy makes the cluster of an exact host connect through the forward proxy.
func (b *builder) throughForwardProxy(c *clusterv3.Cluster, o externalServer) {
	listener := forwardProxyListener
	if o.dialedPort {
		listener += rangesSuffix
	}
	b.throughOwnListener(c, listener, o)
	if slices.Contains(b.c.ForwardProxy.Withheld, c.Name) {
		c.LoadAssignment.Endpoints = nil
	}
}

// throughOwnListener is throughListener for an external server. If the bootstrap does not allow internal listeners,
// the cluster gets no endpoints, so that it never connects directly.
func (b *builder) throughOwnListener(c *clusterv3.Cluster, listener string, o externalServer) {
	b.throughListener(c, listener, o.host, o.port)
	c.ConnectTimeout = durationpb.New(tunnelTimeout)
	if !b.host.InternalListeners {
		c.LoadAssignment.Endpoints = nil
	}
}
