package xds

import (
	"time"

	mutationv3 "github.com/envoyproxy/go-control-plane/envoy/config/common/mutation_rules/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	headermutationv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/header_mutation/v3"
	routerv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/router/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// Connection and stream limits.
const (
	headersTimeout   = time.Minute // from the first byte of a request to the end of its headers
	handshakeTimeout = 10 * time.Second
	idleTimeout      = 5 * time.Minute // for a connection with no active requests
	drainTime        = 5 * time.Second // between sending GOAWAY and closing the connection

	maxStreams       = 256 // concurrent streams that a listener accepts on an HTTP/2 connection
	minServerStreams = 100 // concurrent streams that every server should accept (RFC 9113, 6.5.2)
	pingInterval     = 2 * time.Second
	pingTimeout      = 5 * time.Second
)

// plainStatPrefix identifies the connection manager that stands in for a missing sidecar. It creates no spans,
// because the listener that received the call has already created one.
const plainStatPrefix = "out_plain"

// connectionManager returns the HTTP connection manager used by both inbound and outbound listeners. Each of
// its settings for paths, hosts and headers prevents a known way to bypass path-based rules.
func (b *builder) connectionManager(statPrefix string, filters ...*hcmv3.HttpFilter) *hcmv3.HttpConnectionManager {
	hcm := &hcmv3.HttpConnectionManager{
		CodecType:   hcmv3.HttpConnectionManager_AUTO,
		StatPrefix:  statPrefix,
		HttpFilters: append(filters, b.router()),

		// The application receives the path unchanged. The policy compares a normalized copy (see form.lua).
		NormalizePath:                wrapperspb.Bool(false),
		PathWithEscapedSlashesAction: hcmv3.HttpConnectionManager_KEEP_UNCHANGED,

		// Prevent clients from setting headers that only the proxy may set. No address counts as internal, so
		// Envoy removes the client's x-envoy-* headers. Envoy also overwrites the header that carries the
		// caller's identity.
		UseRemoteAddress:            wrapperspb.Bool(true),
		InternalAddressConfig:       noInternalAddresses(),
		ForwardClientCertDetails:    hcmv3.HttpConnectionManager_SANITIZE_SET,
		SetCurrentClientCertDetails: &hcmv3.HttpConnectionManager_SetCurrentClientCertDetails{Uri: true},
		// Keep the request ID, so that the caller's proxy and the callee's proxy log the same ID.
		PreserveExternalRequestId: true,

		RequestHeadersTimeout: durationpb.New(headersTimeout),
		StreamIdleTimeout:     durationpb.New(idleTimeout), // routes override this timeout
		DrainTimeout:          durationpb.New(drainTime),
		CommonHttpProtocolOptions: &corev3.HttpProtocolOptions{
			IdleTimeout: durationpb.New(idleTimeout),
		},
		// Only the stream limit is set here. Envoy also applies its default limits on control frames, empty
		// frames and resets.
		//
		// AllowConnect (HTTP/2 extended CONNECT) stays off, which is the default. Envoy presents an extended
		// CONNECT request to filters as a GET. If AllowConnect were on, a rule that allows GET could
		// therefore also authorize a protocol upgrade.
		Http2ProtocolOptions: &corev3.Http2ProtocolOptions{
			MaxConcurrentStreams: wrapperspb.UInt32(maxStreams),
		},
	}
	b.listenerWindows(hcm, localStreamWindow, localConnectionWindow)
	passUnchanged(hcm)
	return hcm
}

// The router method returns the last filter of a connection manager. The filter suppresses its x-envoy-* headers, so
// that the application does not see them.
func (b *builder) router() *hcmv3.HttpFilter {
	router := &routerv3.Router{SuppressEnvoyHeaders: true}
	if b.c.BasicStats {
		router.DynamicStats = wrapperspb.Bool(false)
	}
	return b.httpFilter("envoy.filters.http.router", router)
}

// keepsListeners reports whether the proxy must keep the HTTP listeners of earlier releases, so that upgrading
// the servers does not drain its connections. That requirement ends when the proxy's agent is upgraded or when
// the mesh routes by address.
func (b *builder) keepsListeners() bool { return !b.host.Transparent && !b.c.ByAddress }

// noInternalAddresses configures Envoy to treat no peer as internal, because Envoy honors the x-envoy-* retry
// and timeout headers of internal peers and forwards those headers to the application.
//
// The list of internal address ranges contains one range from which no connection can originate. An empty
// list would not work, because Envoy would then treat loopback and private addresses as internal, and most
// peers have such addresses.
func noInternalAddresses() *hcmv3.HttpConnectionManager_InternalAddressConfig {
	return &hcmv3.HttpConnectionManager_InternalAddressConfig{CidrRanges: []*corev3.CidrRange{
		{AddressPrefix: "255.255.255.255", PrefixLen: wrapperspb.UInt32(32)},
	}}
}

func (b *builder) httpFilter(name string, m proto.Message) *hcmv3.HttpFilter {
	return &hcmv3.HttpFilter{Name: name, ConfigType: &hcmv3.HttpFilter_TypedConfig{TypedConfig: b.any(m)}}
}

func (b *builder) networkFilter(name string, m proto.Message) *listenerv3.Filter {
	return &listenerv3.Filter{Name: name, ConfigType: &listenerv3.Filter_TypedConfig{TypedConfig: b.any(m)}}
}

// allowWebSockets lets WebSocket upgrade requests reach the policy filter, including upgrades that use HTTP/2
// extended CONNECT (RFC 8441). It does not authorize them. The policy still denies an upgrade unless the port
// enables WebSockets.
func allowWebSockets(hcm *hcmv3.HttpConnectionManager) {
	hcm.UpgradeConfigs = []*hcmv3.HttpConnectionManager_UpgradeConfig{{UpgradeType: "websocket"}}
	hcm.Http2ProtocolOptions.AllowConnect = true
}

// routesByRDS configures a connection manager to load its routes through RDS, because RDS updates also apply
// to open connections.
func routesByRDS(name string) *hcmv3.HttpConnectionManager_Rds {
	return &hcmv3.HttpConnectionManager_Rds{Rds: &hcmv3.Rds{ConfigSource: adsSource(), RouteConfigName: name}}
}

// removeClaimHeaders returns a filter that removes the headers that carry verified claims, because only the
// proxy may set them.
func (b *builder) removeClaimHeaders() proto.Message {
	m := &headermutationv3.Mutations{}
	for _, h := range b.c.StripHeaders {
		m.RequestMutations = append(m.RequestMutations, &mutationv3.HeaderMutation{Action: &mutationv3.HeaderMutation_Remove{Remove: h}})
	}
	return &headermutationv3.HeaderMutation{Mutations: m}
}
