package xds

import (
	_ "embed" // gateway_targets.lua
	"fmt"
	"slices"
	"strings"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/ztmesh/ztmesh/internal/wire/leasecall"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
)

// A Target has no proxy, so the gateway runs the filter chain that such a proxy would have, on an internal listener:
//
//	public port → the service's cluster → internal listener → the external cluster → the server
//
// The first two steps are those for any workload, including mutual TLS, so the filters that authorize a request see the
// same caller, marks and tokens as at a workload. Each Target has its own listener, routes and ECDS resources, so a change
// to one Target affects no other connections.
//
// The public routes put the server's host and port in two headers, which the agent includes in the stream's lease. Only a
// lease can end a stream to a Target, so a proxy without Features.ReachesTargets gets none of these resources and denies the requests.

// targetMetadata is the namespace in which gateway_targets.lua saves the public host of a request.
const targetMetadata = "zt.target"

//go:embed gateway_targets.lua
var targetScript string

func (b *builder) reachesTargets() bool { return b.host.ReachesTargets && b.leasesResponses() }

// targetParts returns the parts for a gateway's targets. The common parameter holds the settings that all parts share.
func targetParts(c *Config, common Config) (all []part) {
	for _, t := range c.Ingress().budgetedTargets() {
		callee := t.asCallee(common)
		callee.Gateway = &Gateway{Ingress: &GatewayIngress{Targets: []Target{t}, Ports: c.Ingress().plainPorts()}}
		all = append(all, part{"target " + t.Service, callee, (*builder).targetResources})
		if slices.ContainsFunc(c.Forwarded(), func(s ForwardedService) bool { return s.Service == t.Service }) {
			continue // see egressGatewayParts
		}
		clusters := common
		clusters.Egress = []Egress{t.Egress}
		all = append(all, part{"target clusters " + t.Service, &clusters, func(b *builder) {
			if b.reachesTargets() {
				b.externalClusters(&b.c.Egress[0])
			}
		}})
	}
	return all
}

// withoutPolicies returns the targets without the fields that change with their grants.
func withoutPolicies(targets []Target) (out []Target) {
	for i := range targets {
		out = append(out, Target{Egress: targets[i].Egress, retryBudget: targets[i].retryBudget})
	}
	return out
}

// target returns the Target with the given name, or nil if the proxy does not reach it.
func (b *builder) target(service string) *Target {
	targets := b.c.Targets()
	i, found := slices.BinarySearchFunc(targets, service, func(t Target, name string) int { return strings.Compare(t.Service, name) })
	if !found || !b.reachesTargets() {
		return nil
	}
	return &targets[i]
}

// targetDestination describes a Target's internal listener as the public routes call it.
func (b *builder) targetDestination(t *Target) *Destination {
	return &Destination{
		Service: t.Service, Port: ExternalPort, ID: b.c.ID, Protocol: t.Protocol, Host: TunnelHost(t.Service), PortNumber: t.Port,
		Upgrades: t.upgrades(), Limits: t.Limits, RetryBudget: t.retryBudget,
	}
}

// nameServer makes a public route tell the Target's listener and the agent where it leads. The host is a format, or empty.
func nameServer(r *routev3.Route, host string, port uint32) {
	r.RequestHeadersToAdd = append(r.RequestHeadersToAdd, setHeader(leasecall.TargetPortHeader, portText(port)))
	if host != "" {
		r.RequestHeadersToAdd = append(r.RequestHeadersToAdd, setHeader(leasecall.TargetHostHeader, host))
	}
}

// targetResources builds everything for the only Target of a part, except for its external clusters.
func (b *builder) targetResources() {
	if !b.reachesTargets() {
		return
	}
	t := &b.c.Targets()[0]
	in := &t.Access
	b.cache, b.host.CallerAddress, b.host.ChecksListening = nil, false, false // the server is not an application on this host
	l := makeInternal(newListener(InboundListener(in.Name)))
	b.addTLSInspector(l, false)
	if t.Protocol == TCP {
		l.FilterChains = []*listenerv3.FilterChain{b.targetTunnelChain(t)}
	} else {
		l.FilterChains = []*listenerv3.FilterChain{b.targetRequestChain(t)}
	}
	b.addListener(l, 0, false)
	c := b.targetCluster(t, l.Name)
	b.add(c.Name, c)
}

// targetCluster returns the cluster through which the public routes reach a Target's listener.
func (b *builder) targetCluster(t *Target, listener string) *clusterv3.Cluster {
	d := b.targetDestination(t)
	c := b.gatewayAccessCluster(d)
	b.throughListener(c, listener, d.Host, t.Port)
	// Envoy runs health checks on its main thread, which cannot connect to internal listeners.
	c.HealthChecks, c.OutlierDetection, c.TransportSocketMatches = nil, nil, nil
	return c
}

// targetRequestChain returns the filter chain of an HTTP Target, and adds its routes and ECDS resources.
func (b *builder) targetRequestChain(t *Target) *listenerv3.FilterChain {
	in := &t.Access
	b.addGate(in)
	b.addExtension(PolicyName(b.c.Workload, in.Name), b.policy(in))
	b.addRequestFilters(in, filterChain(b.filterConfig("target", t.requestFilter(b.c.Ingress().plainPorts() != nil))))

	rc := b.inboundRoutes(in)
	rc.RequestHeadersToRemove = append(rc.RequestHeadersToRemove, "x-forwarded-host", "x-forwarded-client-cert")
	rc.RequestHeadersToAdd = []*corev3.HeaderValueOption{setHeader("x-forwarded-proto", t.scheme())}
	for _, host := range rc.VirtualHosts {
		for _, r := range host.Routes {
			r.GetRoute().ClusterSpecifier = &routev3.RouteAction_Cluster{Cluster: t.requestCluster(t.Hosts[0], t.Port)}
			r.GetRoute().HostRewriteSpecifier = &routev3.RouteAction_HostRewriteLiteral{HostRewriteLiteral: t.authority()}
		}
		host.Routes = b.credentialRoutes(&t.Egress, host.Routes)
	}
	b.add(rc.Name, rc)
	return &listenerv3.FilterChain{
		Name: InboundListener(in.Name), TransportSocket: b.serverTLS(in), TransportSocketConnectTimeout: durationpb.New(handshakeTimeout),
		Filters: []*listenerv3.Filter{
			b.networkFilterByECDS(GateName(b.c.Workload, in.Name), denyAllNetwork()),
			b.inboundHTTPFilter(in, b.requestFailureLogs()...),
		},
	}
}

func (t *Target) scheme() string {
	if t.Plaintext {
		return "http"
	}
	return "https"
}

// authority returns the Host header of the requests to an HTTP Target.
func (t *Target) authority() string {
	if t.Plaintext && t.Port == 80 || !t.Plaintext && t.Port == 443 {
		return t.Hosts[0]
	}
	return t.Hosts[0] + ":" + portText(t.Port)
}

// requestFilter returns the filter that runs gateway_targets.lua. That script uses the JWT parser of authz_block.lua, and
// replaces its handler. The parameter is true if clients can use plain HTTP.
func (t *Target) requestFilter(plain bool) proto.Message {
	set := func(values []string) string {
		var entries []string
		for _, v := range values {
			entries = append(entries, "["+luaString(v)+"] = true")
		}
		return "{" + strings.Join(entries, ", ") + "}"
	}
	settings := fmt.Sprintf("local namespace, own_host, own_port, own_origin, login_issuer = %q, %s, %q, %s, %q\nlocal issuers, user_headers = %s, %s\n",
		targetMetadata, luaString(t.Hosts[0]), portText(t.Port), luaString(t.scheme()+"://"+t.authority()), logintoken.Issuer(""),
		set(t.Issuers), set(append(userClaimHeaders(), logintoken.ProviderHeader, logintoken.OmittedHeader)))
	if plain {
		return luaFilter(settings + userBlockScript + targetScript + plainTargetScript)
	}
	return luaFilter(settings + userBlockScript + targetScript)
}

// LoggedTarget returns the external service of an entry returned by LoggedRequest, and the host that the client requested.
// It returns false unless a gateway has evaluated the request or the tunnel for one of its targets.
func LoggedTarget(e *accesslogdatav3.HTTPAccessLogEntry) (service, host string, ok bool) {
	common := e.GetCommonProperties()
	port, served := strings.CutPrefix(loggedTag(common, chainTag), InboundListener(""))
	if service, ok = TargetOfPort(strings.TrimSuffix(port, tunnelChainSuffix)); !ok || !served {
		return "", "", false
	}
	if host = common.GetMetadata().GetFilterMetadata()[targetMetadata].GetFields()["host"].GetStringValue(); host == "" {
		host = e.GetRequest().GetAuthority()
	}
	return service, host, true
}
