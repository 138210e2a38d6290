package xds

import (
	"bytes"
	"net/netip"
	"slices"
	"strings"
	"time"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	extauthzv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/ext_authz/v3"
	filterchainv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/filter_chain/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	typev3 "github.com/envoyproxy/go-control-plane/envoy/type/v3"
	"google.golang.org/protobuf/types/known/anypb"
	"google.golang.org/protobuf/types/known/durationpb"
)

// A proxy with Features.ChecksListening fails its peers' health checks while the application has no listening socket.
// For each health check, Envoy asks the agent with an ext_authz call, and the agent reads the kernel's socket table.
//
// The agent does not push the state to Envoy, because pushed state lags behind an application that starts, and
// outlives an agent that stops. A call that fails leaves the health check as it is without the feature.

const (
	// NotListeningHeader reports that an application has no listening socket. The agent adds it to a health check, which
	// then fails. It is also in the response if the caller's host may refuse connections to the port.
	NotListeningHeader = "x-ztmesh-not-listening"
	// ListeningPortKey is the gRPC metadata that has the name of the port about which Envoy asks.
	ListeningPortKey = "zt-port"
	// RefusableKey is the gRPC metadata that is present if the response to the health check may have NotListeningHeader.
	RefusableKey = "zt-refusable"

	listeningFilter = "zt.listening"
	// listeningTimeout must be well below healthTimeout, so that a hanging agent fails no health check.
	listeningTimeout = 500 * time.Millisecond
)

func (b *builder) checksListening() bool {
	return b.host.ChecksListening && b.host.Secrets == FromAgent
}

// healthFilters returns the filters that respond to health checks. The one that asks the agent is disabled on all routes
// except that of addListeningRoute, so it costs ordinary requests nothing.
func (b *builder) healthFilters(in *Inbound) []*hcmv3.HttpFilter {
	if !b.checksListening() {
		return []*hcmv3.HttpFilter{b.healthFilter(in)}
	}
	ask := b.httpFilter(listeningFilter, emptyChain())
	ask.Disabled = true
	return []*hcmv3.HttpFilter{ask, b.healthFilter(in)}
}

// addListeningRoute adds the route that makes health checks depend on the application's socket, and returns rc. The
// refusable parameter is false if callers must reach the proxy in order to learn that a request is denied.
func (b *builder) addListeningRoute(rc *routev3.RouteConfiguration, in *Inbound, refusable bool) *routev3.RouteConfiguration {
	if !b.checksListening() {
		return rc
	}
	agent := grpcService(AgentCluster)
	agent.GetEnvoyGrpc().RetryPolicy, agent.Timeout = nil, durationpb.New(listeningTimeout)
	agent.InitialMetadata = []*corev3.HeaderValue{{Key: ListeningPortKey, Value: in.Name}}
	if refusable {
		agent.InitialMetadata = append(agent.InitialMetadata, &corev3.HeaderValue{Key: RefusableKey, Value: "true"})
	}
	ask := &extauthzv3.ExtAuthz{
		Services: &extauthzv3.ExtAuthz_GrpcService{GrpcService: agent}, TransportApiVersion: corev3.ApiVersion_V3,
		FailureModeAllow: true, StatPrefix: "zt_listening",
	}
	// A denial by the agent would be logged and counted as a request, whereas the response of a health filter is not.
	fail := healthResponder()
	fail.Headers = append(fail.Headers, &routev3.HeaderMatcher{
		Name: NotListeningHeader, HeaderMatchSpecifier: &routev3.HeaderMatcher_PresentMatch{PresentMatch: true},
	})
	fail.ClusterMinHealthyPercentages = map[string]*typev3.Percent{noCluster: {Value: 100}}
	match := everyPath()
	match.Headers = healthResponder().Headers
	route := &routev3.Route{
		Name: listeningFilter, Match: match,
		Action: &routev3.Route_DirectResponse{DirectResponse: &routev3.DirectResponseAction{Status: 404}}, // a health filter responds first
		TypedPerFilterConfig: map[string]*anypb.Any{listeningFilter: b.any(&filterchainv3.FilterChainConfigPerRoute{
			FilterChain: &filterchainv3.FilterChain{Filters: []*corev3.TypedExtensionConfig{b.filterConfig("ask", ask), b.filterConfig("fail", fail)}},
		})},
	}
	if len(rc.VirtualHosts) == 0 {
		rc.VirtualHosts = []*routev3.VirtualHost{{Name: listeningFilter, Domains: []string{"*"}}}
	}
	for _, host := range rc.VirtualHosts {
		host.Routes = slices.Insert(host.Routes, 0, route)
	}
	return rc
}

// deniesRequests reports whether an HTTP port's rules or Blocks may deny some requests of a caller that may connect.
func (in *Inbound) deniesRequests() bool {
	narrow := func(r Rule) bool {
		return r.Methods != nil || r.Paths != nil || r.Users != nil || r.Headers != nil || r.Windows != nil || r.Sources != nil ||
			r.CEL != "" || r.Except != nil || r.Preflight
	}
	return in.Protocol.IsHTTP() && (slices.ContainsFunc(in.Rules, narrow) || slices.ContainsFunc(in.Blocks, func(k Block) bool { return k.Users != nil }))
}

// Application describes where a proxy reaches the application behind a served port. Both fields are zero for a Unix socket.
type Application struct {
	Target netip.AddrPort // the loopback address that the proxy dials
	Port   uint16         // set instead of Target if the interception rules lead the proxy to any listener on this port
}

// ReadApplication returns the application behind a served port, and false if the port is unknown. The function
// argument returns an encoded cluster by name, or nil.
func ReadApplication(port string, cluster func(name string) *anypb.Any) (Application, bool) {
	var c clusterv3.Cluster
	if cluster(AppHealthCluster(port)).UnmarshalTo(&c) != nil && cluster(AppCluster(port)).UnmarshalTo(&c) != nil {
		return Application{}, false
	}
	if d, ok := ParseDial(c.GetEdsClusterConfig().GetServiceName()); ok {
		return Application{Port: d.Port}, true
	}
	if endpoints, _ := readEndpoints(c.LoadAssignment); len(endpoints) == 1 {
		return Application{Target: endpoints[0]}, true
	}
	return Application{}, true
}

// AsksAgent reports whether the health checks of an encoded inbound listener depend on the application's socket. They do
// not if an older server has built the listener.
func AsksAgent(listener *anypb.Any) bool {
	return bytes.Contains(listener.GetValue(), []byte(listeningFilter))
}

// ServedPortOf returns the name of the served port that an inbound listener belongs to, and false for other listeners.
func ServedPortOf(listener string) (string, bool) {
	port, ok := strings.CutPrefix(listener, InboundListener(""))
	return port, ok && !strings.Contains(port, "/")
}

// admittedKey is the filter state key of the marks that only the agent reads.
const admittedKey = "zt.admitted"

// markAdmitted extends the marks of an HTTP port with the callers that its Exceptions admit. The marks that Envoy reads
// also cover the callers that get a 403.
func (b *builder) markAdmitted(m *marker, in *Inbound) {
	if _, blocked := in.blockedForAll(); blocked || len(in.Plaintext) == 0 || !b.checksListening() || !b.host.Intercepts {
		return
	}
	own := &marker{prefixKeys: m.prefixKeys}
	for _, p := range in.Plaintext {
		own.mark(markAnything, p.CIDRs, p.conditions().timeExpr())
	}
	for _, r := range in.Refusals {
		own.mark(markBlocked, r.Addresses, "true")
	}
	for _, v := range own.OnAccept {
		if v.GetObjectKey() == markKey {
			v.Key = filterStateValue(admittedKey, "").Key
		}
	}
	m.OnAccept = append(m.OnAccept, own.OnAccept...)
}

// ReadAdmitted returns the ranges from which a port's Exceptions admit callers at the given time, and the addresses
// that are denied nevertheless. The resource is the port's MarksName. An unreadable resource admits nobody.
func ReadAdmitted(resource *anypb.Any, now time.Time) (ranges []netip.Prefix, denied []netip.Addr) {
	for _, v := range readListenerState(resource) {
		if key := v.GetObjectKey(); key != markKey && key != admittedKey {
			continue
		}
		match := markPattern.FindStringSubmatch(v.GetFormatString().GetTextFormatSource().GetInlineString())
		if match == nil {
			return nil, nil
		}
		until, _ := time.Parse(time.RFC3339Nano, match[2]) // only markAnything has a time
		for text := range strings.SplitSeq(match[1], "',b'") {
			switch p, err := netip.ParsePrefix(text); {
			case err != nil:
				return nil, nil
			case match[3] == markAnything && now.Before(until):
				ranges = append(ranges, p)
			case match[3] == markBlocked, match[3] == markIntercepts:
				denied = append(denied, p.Addr())
			}
		}
	}
	return ranges, denied
}
