package xds

import (
	"maps"
	"slices"
	"strconv"
	"strings"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/config/accesslog/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	grpclogv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/access_loggers/grpc/v3"
	setstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/common/set_filter_state/v3"
	networkstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/set_filter_state/v3"
	tcpproxyv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/tcp_proxy/v3"
	tracingv3 "github.com/envoyproxy/go-control-plane/envoy/type/tracing/v3"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// An egress gateway handles a tunnel in two stages. The first stage ends mTLS, and its gate terminates the tunnel when
// the caller loses access. The second stage is an internal listener that can inspect the application's ClientHello, and
// that decides whether and where to connect.
//
// The second stage authorizes the caller with CEL, because Envoy runs RBAC filters only after the client has sent data,
// and the client of a server-first protocol sends none.
const (
	forwardUninspected = "gateway/forward/none" // LDS and CDS
	forwardInspected   = "gateway/forward/tls"  // LDS and CDS
	inspectionsName    = "gateway/inspections"  // ECDS: chooses between these listeners
	tunnelVerdictName  = "gateway/verdict"      // ECDS

	gatewayCallerKey  = "zt.gateway.caller"
	gatewayHostKey    = "zt.gateway.host"      // the destination as the caller has named it
	gatewayActionKey  = "zt.gateway.action"    // the name of the equivalent RBAC action
	gatewayAllowedKey = "zt.gateway.allowed"   // set only if the action is a grant
	gatewayInspectKey = "zt.gateway.inspected" // set only by forwardInspected

	callerTag = "caller"
	actionTag = "action"
)

// gatewayTunnelFilters returns the filters of the first stage that follow the gate.
func (b *builder) gatewayTunnelFilters() []*listenerv3.Filter {
	host, port := stateText(gatewayHostKey), gatewayLabel(3)
	state := &networkstatev3.Config{
		OnNewConnection: []*setstatev3.FilterStateValue{
			shared(b.computed(gatewayPortKey, stateText(gatewayPortKey))),
			shared(b.computed(gatewayHostKey, stateText(gatewayNameKey)+".split('.',5)[4]")),
			// The second stage finds the port and any IP address in its local address. Envoy ignores an invalid address.
			forEnvoy(shared(b.computed(localAddressKey, "'0.0.0.0:'+"+port))),
			forEnvoy(shared(b.computed(localAddressKey, host+".matches('^[0-9.]+$')?"+host+"+':'+"+port+":"+
				host+".matches('^[0-9a-f]*-[0-9a-f]*-[0-9a-f-]*$')?'['+"+host+".replace('-',':')+']:'+"+port+":''"))),
			forEnvoy(shared(filterStateValue(remoteAddressKey, "%DOWNSTREAM_REMOTE_ADDRESS%"))),
		},
		OnDownstreamTlsHandshake: []*setstatev3.FilterStateValue{shared(filterStateValue(gatewayCallerKey, checkedCaller))},
	}
	proxy := relayProxy(forwardUninspected)
	proxy.StatPrefix = "zt.gateway"
	proxy.UpstreamConnectMode, proxy.MaxEarlyDataBytes = tcpproxyv3.UpstreamConnectMode_ON_DOWNSTREAM_TLS_HANDSHAKE, wrapperspb.UInt32(bufferLimit)
	proxy.MaxDownstreamConnectionDuration = b.maxTCPDuration(true)
	if b.host.Secrets == FromAgent {
		proxy.AccessLog, proxy.AccessLogOptions = []*accesslogv3.AccessLog{b.agentLog(nil, customTag(portTag, stateFormat(gatewayPortKey)))}, b.connectionLogOptions()
	}
	return []*listenerv3.Filter{
		b.networkFilter("envoy.filters.network.set_filter_state", state),
		stateByECDS(inspectionsName),
		b.networkFilter("envoy.filters.network.tcp_proxy", proxy),
	}
}

// gatewayTunnelListeners builds the listeners of the second stage and the clusters that connect to them.
func (b *builder) gatewayTunnelListeners() {
	for _, name := range []string{forwardUninspected, forwardInspected} {
		l := b.tunnelListener(name, b.forwardingProxy())
		filters := []*listenerv3.Filter{stateByECDS(tunnelVerdictName)}
		if name == forwardInspected {
			b.addTLSInspector(l, false) // a timeout closes the connection, so that a late ClientHello cannot evade the check
			l.ListenerFiltersTimeout = durationpb.New(headersTimeout)
			filters = slices.Insert(filters, 0, b.connectionState(filterStateValue(gatewayInspectKey, "true")))
		}
		l.ListenerFilters = append(b.restoreDestination(), l.ListenerFilters...)
		l.FilterChains[0].Filters = append(filters, l.FilterChains[0].Filters...)
		b.addListener(l, 0, false)
		b.add(name, b.internalCluster(name, name))
	}
}

// forwardingProxy returns the TCP proxy of the second stage, which logs and counts the tunnels.
func (b *builder) forwardingProxy() *tcpproxyv3.TcpProxy {
	proxy := closingProxy()
	proxy.StatPrefix, proxy.MaxConnectAttempts = "zt.gateway", wrapperspb.UInt32(2) // see outboundTCPListener
	granted := hasState(gatewayAllowedKey)
	c := Counted{Action: stateFormat(gatewayActionKey), Side: SideCallee, Port: stateFormat(gatewayPortKey), Peer: stateFormat(gatewayCallerKey)}
	b.countConnections(proxy, c)
	for _, l := range proxy.AccessLog {
		l.Filter = allFilters(l.Filter, b.celFilter(granted))
	}
	denied := allFilters(connectionEnded(), b.celFilter("!"+granted))
	if b.host.CountsTraffic {
		c.Action, c.Details = "", CutDetailsPrefix+c.Action+"]"
		proxy.AccessLog = append(proxy.AccessLog, b.statsLog(denied, maxUnconnected, c.counter(UnconnectedStat)))
	}
	proxy.AccessLogOptions = openConnectionOptions()
	proxy.AccessLog = append(append(proxy.AccessLog, b.accessLog("tcp")...), b.grpcLog(anyFilter(denied, allFilters(connectionOpen(), sampled())), &grpclogv3.CommonGrpcAccessLogConfig{
		LogName:             DecisionLog,
		GrpcService:         grpcService(XDSCluster),
		BufferFlushInterval: durationpb.New(decisionFlush),
		BufferSizeBytes:     wrapperspb.UInt32(decisionBuffer),
		CustomTags: []*tracingv3.CustomTag{
			customTag(callerTag, c.Peer), customTag(portTag, c.Port), customTag(actionTag, stateFormat(gatewayActionKey)),
			customTag(hostTag, stateFormat(gatewayHostKey)),
		},
	}))
	b.logConnectFailures(proxy)
	return proxy
}

// ForwardedConnection describes a tunnel in the DecisionLog of an egress gateway.
type ForwardedConnection struct {
	Caller  string // the SPIFFE ID
	Port    string // see GatewayPortOf
	Action  string // names the grant, or the reason for a denial
	Allowed bool
	Host    string // the name or address that the caller asked for
}

// ReadForwardedConnection reports whether a log entry describes a tunnel through an egress gateway.
func ReadForwardedConnection(common *accesslogdatav3.AccessLogCommon) (ForwardedConnection, bool) {
	tags := common.GetCustomTags()
	_, ok := tags[callerTag]
	return ForwardedConnection{
		Caller: tags[callerTag], Port: tags[portTag], Action: tags[actionTag], Allowed: strings.HasPrefix(tags[actionTag], actionGrant), Host: tags[hostTag],
	}, ok
}

// gatewayTunnelResources builds the ECDS resources of both stages. The verdict selects the destination in the same way
// as a caller's sorter does, but only among the hosts, addresses and ports of the service that the caller has named.
func (b *builder) gatewayTunnelResources() {
	const sni, sniKey, addressKey = "connection.requested_server_name", "zt.gateway.sni", "zt.gateway.address"
	values := []*setstatev3.FilterStateValue{
		filterStateValue(gatewayActionKey, ActionDefault),
		filterStateValue(originKey, originIntercepted), // see selectByAddress
		filterStateValue(selectionKey, refuseOther.String()),
		b.computed(dialedNameKey, plainName(stateText(gatewayHostKey))),
		b.computed(sniKey, plainName(sni)),
	}
	var inspected []lookupEntry
	var uninspected []string // conditions that select the server-first ports of inspected services
	for _, s := range b.c.Forwarded() {
		if len(s.TunnelGate) == 0 {
			continue
		}
		port := s.Service + tunnelPortSuffix
		if s.Passthrough && !s.ServerFirst && len(s.Hosts) > 0 {
			inspected = append(inspected, lookupEntry{port, forwardInspected})
			for _, number := range s.Ports {
				if (sortRule{Egress: &s.Egress, port: number}).serverFirst() {
					uninspected = append(uninspected, stateIs(gatewayPortKey, port)+"&&"+gatewayLabel(3)+"=='"+strconv.Itoa(int(number))+"'")
				}
			}
		}
		values = append(values, onlyWhen(stateIs(gatewayPortKey, port), append(b.admitCallers(&s), b.selectDestination(s.destination(), s.Excluded)...))...)
	}
	granted := stateText(gatewayActionKey) + ".startsWith('" + actionGrant + "')"
	deny := func(action, condition string) *setstatev3.FilterStateValue {
		return b.computed(gatewayActionKey, granted+"&&("+condition+")?'"+action+"':''")
	}
	kind, verdict := selected(kindField), selected(verdictField)
	sameName := hasState(sniKey) + "&&" + stateText(sniKey) + "==" + stateText(dialedNameKey)
	values = append(values,
		deny(VerdictForbidden, verdict+"=='"+VerdictForbidden+"'"),
		deny(ActionHost, verdict+"!='"+VerdictGrant+"'"),
		// The first condition is true only while the two stages have different versions of a service.
		deny(VerdictNotInspectable, selected(inspectionField)+"!='"+string(inspectNothing)+"'&&!"+hasState(gatewayInspectKey)+"||"+kind+"=='"+kindHTTP+"'&&"+sni+"==''"),
		deny(VerdictSNIMismatch, sni+"!=''&&!("+sameName+")"),
		filterStateValue(addressKey, "%DOWNSTREAM_LOCAL_ADDRESS_WITHOUT_PORT%"),
		b.computed(gatewayHostKey, kind+"=='"+kindAddress+"'?"+stateText(addressKey)+":"+stateText(dialedNameKey)),
		destinationState(stateFormat(gatewayHostKey)),
		forEnvoy(b.computed("envoy.tcp_proxy.per_connection_idle_timeout_ms", selected(idleField))),
		b.computed(gatewayAllowedKey, granted+"?'true':''"),
		forEnvoy(b.computed("envoy.tcp_proxy.cluster", granted+"?"+selected(clusterField)+":''")),
	)
	b.addExtension(tunnelVerdictName, &networkstatev3.Config{OnNewConnection: values})

	inspections := &networkstatev3.Config{}
	for _, expression := range lookupExpressions(stateText(gatewayPortKey), inspected, 64) {
		inspections.OnNewConnection = append(inspections.OnNewConnection, forEnvoy(b.computed("envoy.tcp_proxy.cluster", expression)))
	}
	for _, condition := range uninspected {
		inspections.OnNewConnection = append(inspections.OnNewConnection, forEnvoy(b.computed("envoy.tcp_proxy.cluster", condition+"?'"+forwardUninspected+"':''")))
	}
	b.addExtension(inspectionsName, inspections)
}

// admitCallers returns the filter state values that set the action for the callers in a service's TunnelGate.
func (b *builder) admitCallers(s *ForwardedService) (values []*setstatev3.FilterStateValue) {
	const perExpression = 200        // Envoy limits the size of an expression
	callers := map[string][]string{} // by action
	for _, g := range s.TunnelGate {
		if i := slices.IndexFunc(s.Blocks, func(k Block) bool { return k.Callers == nil || k.Callers.includes(b.c, g.ID) }); i >= 0 {
			callers[actionBlock+s.Blocks[i].Name] = append(callers[actionBlock+s.Blocks[i].Name], g.ID)
		} else if i := slices.IndexFunc(s.TunnelRules, func(r Rule) bool { return r.Callers.includes(b.c, g.ID) }); i >= 0 {
			callers[actionGrant+s.TunnelRules[i].Grant] = append(callers[actionGrant+s.TunnelRules[i].Grant], g.ID)
		}
	}
	for _, action := range slices.Sorted(maps.Keys(callers)) {
		for ids := range slices.Chunk(callers[action], perExpression) {
			// A search in one string is cheaper than a list, which CEL builds for every evaluation. An ID has no spaces.
			values = append(values, b.computed(gatewayActionKey, "' "+strings.Join(ids, " ")+" '.contains(' '+"+stateText(gatewayCallerKey)+"+' ')?'"+action+"':''"))
		}
	}
	return values
}

// selectDestination returns the filter state values that set the selection if one service has the destination.
// An excluded destination gets the selection of a service without a grant.
func (b *builder) selectDestination(e Egress, excluded []Egress) (values []*setstatev3.FilterStateValue) {
	b.withOnly(e, func(alone *builder) {
		alone.c.UngrantedEgress = slices.Clone(excluded)
		for i := range excluded {
			alone.c.UngrantedEgress[i].Protocol = TCP // an HTTP service would also exclude defaultHTTPPort
		}
		values = append(alone.selectByName(newHostRules(alone.c.serviceRules(false)), dialedNameKey), alone.selectByAddress()...)
	})
	return values
}

// onlyWhen makes the values from the computed method apply only if a CEL condition is true, and returns the values.
func onlyWhen(condition string, values []*setstatev3.FilterStateValue) []*setstatev3.FilterStateValue {
	for _, v := range values {
		source := v.GetFormatString().GetTextFormatSource()
		if expression, ok := strings.CutPrefix(source.GetInlineString(), "%CEL("); ok {
			source.Specifier = &corev3.DataSource_InlineString{InlineString: "%CEL(" + condition + "?(" + strings.TrimSuffix(expression, ")%") + "):'')%"}
		}
	}
	return values
}
