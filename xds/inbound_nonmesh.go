package xds

import (
	"fmt"
	"maps"
	"math"
	"net/netip"
	"regexp"
	"slices"
	"strings"
	"time"

	matcherv3 "github.com/cncf/xds/go/xds/type/matcher/v3"
	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/config/accesslog/v3"
	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	rbacv3 "github.com/envoyproxy/go-control-plane/envoy/config/rbac/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	extprocv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/ext_proc/v3"
	filterchainv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/filter_chain/v3"
	httprbacv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/rbac/v3"
	routerv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/router/v3"
	listenerstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/listener/set_filter_state/v3"
	inspectorv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/listener/tls_inspector/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	tcpproxyv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/tcp_proxy/v3"
	networkinputv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/matching/common_inputs/network/v3"
	ipv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/matching/input_matchers/ip/v3"
	upstreamhttpv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/upstreams/http/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// A proxy with Features.Transparent has the same listener for a port whether or not an Exception opens the port, so
// changing an Exception drains no connection. A listener filter, which is an ECDS resource, marks the connections
// from the Exceptions' peers. The listener then selects one of two filter chains:
//
//   - A marked connection goes to the plaintext chain, unless it starts a TLS handshake that is meant for the proxy.
//   - Every other connection goes to the mTLS chain. The handshake denies an outsider without revealing anything,
//     and a mesh caller is never mistaken for an outsider, however late its handshake starts.

// These constants define how long a TCP port waits for the five bytes that distinguish TLS from plaintext. A caller
// outside the mesh that sends fewer bytes is delayed by that long. The wait is shorter on a server-first port,
// because every such caller is delayed there. Both waits must be shorter than holdTime in agent/intercept.
const (
	clientFirstWait = time.Second
	serverFirstWait = 500 * time.Millisecond
)

// opensPlaintext reports whether the port's listener has a plaintext chain. A listener without marks cannot open a
// server-first port, because it enforces Blocks and expiration only when the client sends data.
func (b *builder) opensPlaintext(in *Inbound) bool {
	return b.marksPeers() || len(in.Plaintext) > 0 && !in.ServerFirst
}

// exceptionResources builds the resources that enforce a port's Exceptions.
func (b *builder) exceptionResources(in *Inbound) {
	if !b.opensPlaintext(in) {
		return
	}
	w := b.c.Workload
	if in.Protocol.IsHTTP() {
		b.addExtension(PlaintextBlockName(w, in.Name), b.plaintextBlocks(in))
	}
	if in.Protocol.IsHTTP() || !b.marksPeers() {
		b.addExtension(ExceptionsName(w, in.Name), b.exceptions(in))
	}
	if b.marksPeers() {
		b.addExtension(MarksName(w, in.Name), b.marks(in))
	}
	if b.marksPeers() && len(in.Plaintext) > 0 && in.Protocol.IsHTTP() {
		b.recheckResources(in)
	}
}

// selectByMark completes a listener whose first filter chain is the mTLS chain and whose last filter chain is the
// plaintext chain. The chains in between must match on an application protocol.
func (b *builder) selectByMark(l *listenerv3.Listener, in *Inbound) {
	b.addTLSInspector(l, true)
	if in.ServerFirst {
		l.ListenerFiltersTimeout = durationpb.New(serverFirstWait)
	} else if !in.Protocol.IsHTTP() {
		l.ListenerFiltersTimeout = durationpb.New(clientFirstWait)
	}
	// The marks come first, because Envoy skips the remaining listener filters if the TLS inspector times out.
	none := &listenerstatev3.Config{}
	l.ListenerFilters = slices.Insert(l.ListenerFilters, 0, &listenerv3.ListenerFilter{
		Name:       MarksName(b.c.Workload, in.Name),
		ConfigType: &listenerv3.ListenerFilter_ConfigDiscovery{ConfigDiscovery: b.extensionByECDS(none, typeURL(none))},
	})

	var fields []*fieldMatch
	for _, c := range l.FilterChains {
		for _, protocol := range c.GetFilterChainMatch().GetApplicationProtocols() {
			offered := &matcherv3.StringMatcher{MatchPattern: &matcherv3.StringMatcher_Contains{Contains: "'" + protocol + "'"}}
			fields = append(fields, &fieldMatch{Predicate: b.matches(b.typedConfig("alpn", &networkinputv3.ApplicationProtocolInput{}), offered), OnMatch: b.useChain(c.Name)})
		}
		c.FilterChainMatch = nil
	}
	marked := func(mark string) *predicate { return b.matches(b.filterStateInput(markKey), equals(mark)) }
	tls := b.matches(b.typedConfig("transport", &networkinputv3.TransportProtocolInput{}), equals("tls"))
	mesh := b.matches(b.typedConfig("sni", &networkinputv3.ServerNameInput{}), &matcherv3.StringMatcher{MatchPattern: &matcherv3.StringMatcher_Suffix{Suffix: meshSuffix}})
	fields = append(fields, &fieldMatch{
		Predicate: anyOf(allOf(marked(markPlaintext), not(tls)), allOf(marked(markAnything), not(mesh))),
		OnMatch:   b.useChain(l.FilterChains[len(l.FilterChains)-1].Name),
	})
	l.FilterChainMatcher = matcherList(b.useChain(l.FilterChains[0].Name), fields...)
	l.AccessLog = append(l.AccessLog, b.refusedLog(in)...)
}

// nonMeshTCPFilters returns the filters that connect a marked TCP client to the application. The proxy connects
// without waiting for the client's data, because the mark has already authorized the client.
//
// The agent learns of the connection from the ConnectionLog, and terminates the connection when the marks no longer
// allow its address (see ReadMarks). Without such an agent, the maximum connection age applies.
func (b *builder) nonMeshTCPFilters(in *Inbound) []*listenerv3.Filter {
	logs := []*accesslogv3.AccessLog{b.plaintextLog(connectionOpen()), b.allowedConnectionLog()}
	return append(b.dialFilters(in), b.networkFilter("envoy.filters.network.tcp_proxy", b.countServedConnections(&tcpproxyv3.TcpProxy{
		StatPrefix:                      "in_" + in.Name,
		ClusterSpecifier:                &tcpproxyv3.TcpProxy_Cluster{Cluster: AppCluster(in.Name)},
		MaxDownstreamConnectionDuration: b.maxTCPDuration(true),
		IdleTimeout:                     durationpb.New(in.IdleTimeout),
		AccessLog:                       append(append(b.accessLog("tcp"), logs...), b.connectionLog(in)...),
		AccessLogOptions:                b.connectionLogOptions(),
	}, in)))
}

// inspectTimeout is how long the proxy waits for the first five bytes of a connection, which distinguish TLS
// from plaintext. TLS clients send those bytes immediately, so a client that misses the deadline is treated
// as plaintext.
const inspectTimeout = 2 * time.Second

// addTLSInspector adds a TLS inspector, so that filter chains can match on the transport (TLS or plaintext)
// and on the application protocol. The acceptPlaintext parameter is true if the listener accepts plaintext.
func (b *builder) addTLSInspector(l *listenerv3.Listener, acceptPlaintext bool) {
	l.ListenerFilters = []*listenerv3.ListenerFilter{{
		Name:       "envoy.filters.listener.tls_inspector",
		ConfigType: &listenerv3.ListenerFilter_TypedConfig{TypedConfig: b.any(&inspectorv3.TlsInspector{})},
	}}
	l.ListenerFiltersTimeout = durationpb.New(handshakeTimeout)
	if acceptPlaintext {
		l.ListenerFiltersTimeout = durationpb.New(inspectTimeout)
		l.ContinueOnListenerFiltersTimeout = true
	}
}

// plaintextChain returns the filter chain for plaintext clients. An Exception allows such clients from
// specific addresses for a limited time. Plaintext clients have no identity, so the connection gate and the
// port's rules do not apply to them. The chain still denies malformed requests, verifies JWTs and calls the
// external authorizer. It also enforces Blocks (see plaintextBlocks).
func (b *builder) plaintextChain(in *Inbound) *listenerv3.FilterChain {
	match := &listenerv3.FilterChainMatch{TransportProtocol: "raw_buffer"}
	var prefixes []string
	for _, p := range in.Plaintext {
		prefixes = append(prefixes, p.CIDRs...)
	}
	match.SourcePrefixRanges = ranges(sortedSet(prefixes))
	chain := &listenerv3.FilterChain{
		Name:                          InboundListener(in.Name) + "/plaintext",
		FilterChainMatch:              match,
		TransportSocketConnectTimeout: durationpb.New(handshakeTimeout),
	}
	w := b.c.Workload
	if !in.Protocol.IsHTTP() && b.marksPeers() {
		chain.Filters = b.nonMeshTCPFilters(in)
		return chain
	}
	if !in.Protocol.IsHTTP() {
		chain.Filters = append([]*listenerv3.Filter{b.networkFilterByECDS(ExceptionsName(w, in.Name), denyAllTCP())}, b.inboundTCPFilters(in, false)...)
		return chain
	}
	filters := []*hcmv3.HttpFilter{
		b.httpFilterByECDS(PlaintextBlockName(w, in.Name), b.denyAllChain()),
		// Check Exceptions before the health check filter runs. Otherwise, any plaintext client could reach
		// the health check.
		b.httpFilterByECDS(ExceptionsName(w, in.Name), b.denyAllChain()),
		b.healthFilter(in),
	}
	filters = append(filters, b.markReported()...)
	filters = append(filters,
		b.httpFilterByECDS(TokensName(w, in.Name), b.denyAllChain()),
		b.httpFilterByECDS(UserBlockName(w, in.Name), b.denyAllChain()),
	)
	chain.Filters = []*listenerv3.Filter{b.inboundConnectionManager(in, false, filters, b.plaintextLog(b.notReported()))}
	return chain
}

// exceptions returns the filter that decides which addresses may connect without TLS, and until when.
func (b *builder) exceptions(in *Inbound) proto.Message {
	if !in.Protocol.IsHTTP() {
		rbac := denyAllTCP()
		rbac.Rules.Policies = b.exceptionPolicies(in)
		return rbac
	}
	if len(in.Plaintext) == 0 { // only connections that an earlier Exception allowed reach the filter
		return b.policyChain(inputs{}, &httprbacv3.RBAC{Matcher: asMatcher(b.action(ActionDefault, rbacv3.RBAC_DENY)), RulesStatPrefix: RBACStatPrefix})
	}
	policy := b.policyChain(inputs{path: true}.withHeaders(in.ProtectedHeaders), &httprbacv3.RBAC{Matcher: asMatcher(b.exceptionMatcher(in)), RulesStatPrefix: RBACStatPrefix})
	if b.marksPeers() {
		b.addRecheck(in, policy)
	}
	return policy
}

// exceptionMatcher returns the matcher that authorizes plaintext requests. It allows a well-formed request if
// an unexpired Exception lists the source address. It allows only the upgrades that the port lists.
//
// It also denies requests from the address of an instance that intercepts its outbound traffic. Such an
// instance sends its calls through its own proxy, so a plaintext request from its address must have bypassed
// that proxy.
func (b *builder) exceptionMatcher(in *Inbound) *onMatch {
	denyMalformed := b.action(ActionForm, rbacv3.RBAC_DENY)
	unlisted := []*predicate{b.matches(b.headerInput("upgrade"), fullMatch(".+"))}
	for _, u := range in.Upgrades {
		unlisted = append(unlisted, not(b.matches(b.headerInput("upgrade"), ignoringCase(equals(u)))))
	}
	fields := []*fieldMatch{
		{Predicate: b.malformed(in.EncodedSlashes), OnMatch: denyMalformed},
		{Predicate: allOf(unlisted...), OnMatch: denyMalformed},
	}
	for _, r := range in.Refusals {
		if r.Block == "" {
			fields = append(fields, &fieldMatch{Predicate: b.sourcePredicate(r.Addresses), OnMatch: b.action(ActionIntercepts, rbacv3.RBAC_DENY)})
		}
	}
	for _, p := range in.Plaintext {
		fields = append(fields, &fieldMatch{
			Predicate: allOf(b.conditions(p.conditions())...),
			OnMatch:   b.action(actionException+p.Exception, rbacv3.RBAC_ALLOW),
		})
	}
	return asOnMatch(matcherList(b.action(ActionDefault, rbacv3.RBAC_DENY), fields...))
}

// exceptionPolicies is the equivalent of exceptionMatcher for TCP connections. It uses RBAC policies, because
// network matchers do not support CEL.
func (b *builder) exceptionPolicies(in *Inbound) map[string]*rbacv3.Policy {
	out := map[string]*rbacv3.Policy{}
	if _, blocked := in.blockedForAll(); blocked {
		return out
	}
	var refused []*rbacv3.Principal
	for _, r := range in.Refusals {
		refused = append(refused, sourcePrincipals(r.Addresses)...)
	}
	for _, p := range in.Plaintext {
		until, err := parseCEL(p.conditions().timeExpr())
		if err != nil {
			b.errs = append(b.errs, fmt.Errorf("exception %s: %w", p.Exception, err))
			continue
		}
		callers := sourcePrincipals(p.CIDRs)
		if refused != nil {
			callers = []*rbacv3.Principal{allPrincipals(anyPrincipal(callers), &rbacv3.Principal{Identifier: &rbacv3.Principal_NotId{NotId: anyPrincipal(refused)}})}
		}
		out[actionException+p.Exception] = &rbacv3.Policy{
			Permissions: []*rbacv3.Permission{{Rule: &rbacv3.Permission_Any{Any: true}}},
			Principals:  callers,
			Condition:   until,
		}
	}
	return out
}

// plaintextBlocks returns the filter that enforces Blocks for plaintext callers. A Block on all callers
// always applies. A Block on a specific workload applies if the source address belongs to an instance of that
// workload.
//
// The callerBlocks filter is not reused here, because it identifies callers by their client certificate.
// Plaintext callers have no certificate, so callerBlocks would deny their requests without reporting which
// Block applies.
func (b *builder) plaintextBlocks(in *Inbound) proto.Message {
	deny := func(m *onMatch) proto.Message {
		return b.policyChain(inputs{}, &httprbacv3.RBAC{Matcher: asMatcher(m), RulesStatPrefix: blockStatPrefix})
	}
	if block, blocked := in.blockedForAll(); blocked {
		return deny(b.denyByBlock(block))
	}
	var fields []*fieldMatch
	for _, r := range in.Refusals {
		if r.Block != "" {
			fields = append(fields, &fieldMatch{Predicate: b.sourcePredicate(r.Addresses), OnMatch: b.denyByBlock(r.Block)})
		}
	}
	if fields == nil {
		return emptyChain()
	}
	return deny(asOnMatch(matcherList(b.action(actionNoBlock, rbacv3.RBAC_ALLOW), fields...)))
}

// blockedForAll returns the name of the Block that denies all callers, if there is one.
func (in *Inbound) blockedForAll() (block string, ok bool) {
	for _, k := range in.Blocks {
		if k.Callers == nil && k.Users == nil {
			return k.Name, true
		}
	}
	return "", false
}

// sourcePrincipals returns one RBAC principal for each prefix. The principals match the TCP peer's address.
func sourcePrincipals(prefixes []string) []*rbacv3.Principal {
	var out []*rbacv3.Principal
	for _, r := range ranges(prefixes) {
		out = append(out, &rbacv3.Principal{Identifier: &rbacv3.Principal_DirectRemoteIp{DirectRemoteIp: r}})
	}
	return out
}

func (p *Plaintext) conditions() *Conditions {
	return &Conditions{Sources: p.CIDRs, Until: p.Until}
}

// MarksName returns the name of the ECDS resource that marks the connections from the peers of a port's Exceptions.
func MarksName(workload, port string) string { return ExceptionsName(workload, port) + "/peers" }

// marks returns the listener filter that marks the connections from the peers of a port's Exceptions.
//
// On a TCP port, the mark is the authorization, so it also depends on expiration, Blocks and interception. An HTTP
// port checks those for each request, which lets it respond with the reason for a denial.
func (b *builder) marks(in *Inbound) *listenerstatev3.Config {
	m := &marker{prefixKeys: map[int]bool{}}
	if in.Protocol.IsHTTP() {
		for _, p := range in.Plaintext {
			m.mark(markPlaintext, p.CIDRs, "true")
		}
		return &m.Config
	}
	if _, blocked := in.blockedForAll(); blocked || len(in.Plaintext) == 0 {
		return &m.Config
	}
	for _, p := range in.Plaintext {
		m.mark(markAnything, p.CIDRs, p.conditions().timeExpr())
	}
	m.mark(markPlaintext, b.spiffeClients(in), fmt.Sprintf("'%s' in filter_state", markKey))
	for _, r := range in.Refusals {
		if r.Block == "" {
			m.mark(markIntercepts, r.Addresses, "true")
		} else {
			m.mark(markBlocked, r.Addresses, "true")
		}
	}
	return &m.Config
}

// spiffeClients returns the address ranges from which a caller with a grant may start a handshake with the proxy
// under any server name. Such a caller is a proxyless instance or belongs to a federated trust domain. Its handshake
// looks like one for the application, so the proxy keeps all TLS connections from these ranges for itself.
func (b *builder) spiffeClients(in *Inbound) []string {
	federated := func(id string) bool {
		return slices.ContainsFunc(b.c.Federated, func(td string) bool { return strings.HasPrefix(id, domainPrefix(td)) })
	}
	out := slices.Clone(in.Proxyless)
	for i := range in.Rules {
		r := &in.Rules[i]
		if len(r.Callers.Domains) == 0 && !slices.ContainsFunc(r.Callers.IDs, federated) && !slices.ContainsFunc(r.Callers.Prefixes, federated) {
			continue
		}
		if r.Sources == nil {
			return []string{"0.0.0.0/0", "::/0"}
		}
		out = append(out, r.Sources...)
	}
	return out
}

// A marker builds the listener filter that sets markKey.
type marker struct {
	listenerstatev3.Config
	prefixKeys map[int]bool // the prefix lengths for which the filter already stores the caller's network
}

// mark sets the mark of the connections that come from the given ranges and meet a CEL condition. The mark replaces
// any earlier mark.
//
// Envoy's CEL has no functions for address ranges. The filter therefore stores the caller's network for each prefix
// length, as in "10.1.0.0/16", and compares that text.
//
// Agents parse the expression with markPattern, so its form must stay compatible with released agents.
func (m *marker) mark(mark string, cidrs []string, condition string) {
	const perExpression = 500 // stays within the limits of Envoy's CEL parser
	byLength := map[int][]string{}
	for _, c := range cidrs {
		p, _ := netip.ParsePrefix(c) // already checked by Validate
		byLength[p.Bits()] = append(byLength[p.Bits()], p.Masked().String())
	}
	for _, bits := range slices.Sorted(maps.Keys(byLength)) {
		key := fmt.Sprintf("%s/%d", markKey, bits)
		if !m.prefixKeys[bits] {
			m.prefixKeys[bits] = true
			m.OnAccept = append(m.OnAccept, filterStateValue(key, fmt.Sprintf("%%DOWNSTREAM_DIRECT_REMOTE_ADDRESS_WITHOUT_PORT(%d)%%", bits)))
		}
		for some := range slices.Chunk(sortedSet(byLength[bits]), perExpression) {
			value := filterStateValue(markKey, fmt.Sprintf("%%CEL(filter_state['%s'] in [b'%s'] && %s ? '%s' : '')%%", key, strings.Join(some, "',b'"), condition, mark))
			value.SkipIfEmpty = true
			m.OnAccept = append(m.OnAccept, value)
		}
	}
}

// markPattern extracts the ranges, the expiration time if there is one, and the mark from a result of marker.mark.
var markPattern = regexp.MustCompile(` in \[b'(.*)'\] && (?:request\.time < timestamp\("(.*)"\)|.*) \? '(\w+)' : ''`)

// Marks describes the addresses that may keep their connections to a TCP port.
type Marks struct {
	until   map[netip.Prefix]time.Time // when the last Exception for each range expires
	blocked map[netip.Addr]bool
}

// HasMarks reports whether a port's MarksName resource marks any caller, which means that the port has an Exception.
// The resource may be nil.
func HasMarks(resource *anypb.Any) bool {
	extension, filter := &corev3.TypedExtensionConfig{}, &listenerstatev3.Config{}
	return resource.UnmarshalTo(extension) == nil && extension.GetTypedConfig().UnmarshalTo(filter) == nil && len(filter.OnAccept) > 0
}

// ReadMarks decodes the MarksName resource of a TCP port.
func ReadMarks(resource *anypb.Any) (*Marks, error) {
	extension, filter := &corev3.TypedExtensionConfig{}, &listenerstatev3.Config{}
	if err := resource.UnmarshalTo(extension); err != nil {
		return nil, err
	}
	if err := extension.GetTypedConfig().UnmarshalTo(filter); err != nil {
		return nil, err
	}
	m := &Marks{until: map[netip.Prefix]time.Time{}, blocked: map[netip.Addr]bool{}}
	for _, v := range filter.OnAccept {
		if v.GetObjectKey() != markKey {
			continue
		}
		if err := m.read(v.GetFormatString().GetTextFormatSource().GetInlineString()); err != nil {
			return nil, fmt.Errorf("%s: %w", extension.Name, err)
		}
	}
	return m, nil
}

// read adds the ranges of one expression.
func (m *Marks) read(expression string) error {
	match := markPattern.FindStringSubmatch(expression)
	if match == nil {
		return fmt.Errorf("the expression %q has an unknown form; upgrade the agent", expression)
	}
	for c := range strings.SplitSeq(match[1], "',b'") {
		p, err := netip.ParsePrefix(c)
		if err != nil {
			return err
		}
		switch match[3] {
		case markBlocked:
			m.blocked[p.Addr()] = true
		case markAnything:
			until, err := time.Parse(time.RFC3339Nano, match[2])
			if err != nil {
				return err
			}
			if until.After(m.until[p]) {
				m.until[p] = until
			}
		}
	}
	return nil
}

// Keeps reports whether an address may keep its open connections at the given time. An unexpired Exception must list
// the address, and no Block may cover it.
func (m *Marks) Keeps(a netip.Addr, now time.Time) bool {
	for p, until := range m.until {
		if p.Contains(a) && now.Before(until) {
			return !m.blocked[a]
		}
	}
	return false
}

// An HTTP request from outside the mesh, which may be a WebSocket or a stream, lasts as long as an Exception allows
// its address. Envoy authorizes a stream only once, so each stream has a companion that is authorized repeatedly.
//
// The companion is the gRPC call of an ext_proc filter that only observes the stream. The call goes to an internal
// listener, which checks the caller's address against the current Exceptions and Blocks. The listener responds with
// UNAVAILABLE while the address is allowed, and Envoy retries the call after a pause. Any other outcome fails the
// call, and the filter then resets the stream. The check needs no data from the caller, no capability and no server.
//
// The gate's runtime keys cannot do this job. A stream reads only the keys that were configured when it started,
// but a Block may later cover any single address of an Exception's range.
const (
	// recheckInterval is the longest pause between two checks. Envoy picks each pause at random.
	recheckInterval = 3 * time.Second

	// addressHeader passes the caller's address to the internal listener. Callers cannot reach that listener.
	addressHeader = "x-ztmesh-address"

	// recheckStreams limits the total number of streams on one internal connection. Every check ends with a stream
	// reset, and Envoy's HTTP/2 server treats more than a few hundred resets as an attack.
	recheckStreams = 200
)

// recheckTarget returns the name of a port's internal listener and of the cluster that connects to that listener. Both
// exist only while the port has an Exception.
func recheckTarget(port string) string { return "recheck/" + port }

// recheckName returns the name of the ECDS resource that authorizes the requests on a port's internal listener.
func recheckName(workload, port string) string { return ExceptionsName(workload, port) + "/recheck" }

// recheckFilter returns the HTTP filter that resets a stream when its caller is no longer allowed.
func recheckFilter(in *Inbound) *extprocv3.ExternalProcessor {
	return &extprocv3.ExternalProcessor{
		StatPrefix:           "zt_recheck",
		ObservabilityMode:    true,
		DeferredCloseTimeout: durationpb.New(time.Millisecond),
		ProcessingMode:       &extprocv3.ProcessingMode{ResponseHeaderMode: extprocv3.ProcessingMode_SKIP},
		// Envoy retries only calls that are small enough to buffer, so the call omits the request's headers.
		ForwardRules: &extprocv3.HeaderForwardingRules{AllowedHeaders: &typematcherv3.ListStringMatcher{
			Patterns: exactMatchers(":method"),
		}},
		GrpcService: &corev3.GrpcService{
			TargetSpecifier: &corev3.GrpcService_EnvoyGrpc_{EnvoyGrpc: &corev3.GrpcService_EnvoyGrpc{ClusterName: recheckTarget(in.Name), Authority: "recheck"}},
			InitialMetadata: []*corev3.HeaderValue{{Key: addressHeader, Value: "%DOWNSTREAM_DIRECT_REMOTE_ADDRESS_WITHOUT_PORT%"}},
			RetryPolicy: &corev3.RetryPolicy{
				RetryOn:      "unavailable,refused-stream",
				NumRetries:   wrapperspb.UInt32(math.MaxUint32),
				RetryBackOff: &corev3.BackoffStrategy{BaseInterval: durationpb.New(recheckInterval), MaxInterval: durationpb.New(recheckInterval)},
			},
		},
	}
}

// recheckResources builds a port's internal listener, the listener's policy and the cluster that connects to it.
func (b *builder) recheckResources(in *Inbound) {
	b.addExtension(recheckName(b.c.Workload, in.Name), b.policyChain(inputs{}, &httprbacv3.RBAC{Matcher: asMatcher(b.recheckMatcher(in))}))
	b.add(recheckTarget(in.Name), b.recheckCluster(in))
	b.addListener(b.recheckListener(in), 0, false)
}

// recheckMatcher returns the matcher that allows an address while an Exception lists it and no Block covers it. It
// ignores interception, so that a host keeps its open connections when it joins the mesh.
func (b *builder) recheckMatcher(in *Inbound) *onMatch {
	if block, blocked := in.blockedForAll(); blocked {
		return b.denyByBlock(block)
	}
	from := func(cidrs []string) *predicate {
		return b.customMatch(b.headerInput(addressHeader), "envoy.matching.matchers.ip", &ipv3.Ip{CidrRanges: ranges(cidrs), StatPrefix: "zt"})
	}
	var fields []*fieldMatch
	for _, r := range in.Refusals {
		if r.Block != "" {
			fields = append(fields, &fieldMatch{Predicate: from(r.Addresses), OnMatch: b.denyByBlock(r.Block)})
		}
	}
	for _, p := range in.Plaintext {
		fields = append(fields, &fieldMatch{
			Predicate: allOf(from(p.CIDRs), b.celPredicate(p.conditions().timeExpr())),
			OnMatch:   b.action(actionException+p.Exception, rbacv3.RBAC_ALLOW),
		})
	}
	return asOnMatch(matcherList(b.action(ActionDefault, rbacv3.RBAC_DENY), fields...))
}

// recheckCluster returns the cluster of a port's internal listener. The cluster must never change, because Envoy
// fails the calls of a cluster that it replaces.
func (b *builder) recheckCluster(in *Inbound) *clusterv3.Cluster {
	name := recheckTarget(in.Name)
	c := staticCluster(name, internalAddress(name, ""))
	unlimited := wrapperspb.UInt32(math.MaxUint32) // the limits of the application's cluster apply
	c.UpstreamBindConfig, c.CircuitBreakers = nil, &clusterv3.CircuitBreakers{Thresholds: []*clusterv3.CircuitBreakers_Thresholds{{
		MaxConnections: unlimited, MaxPendingRequests: unlimited, MaxRequests: unlimited, MaxRetries: unlimited,
	}}}
	c.TypedExtensionProtocolOptions = b.httpOptions(http2(nil), func(o *upstreamhttpv3.HttpProtocolOptions) {
		o.CommonHttpProtocolOptions.MaxRequestsPerConnection = wrapperspb.UInt32(recheckStreams)
	})
	return c
}

// recheckListener returns a port's internal listener, which responds to checks.
func (b *builder) recheckListener(in *Inbound) *listenerv3.Listener {
	name := recheckTarget(in.Name)
	check := &routev3.Route{
		Match:  everyPath(),
		Action: &routev3.Route_DirectResponse{DirectResponse: &routev3.DirectResponseAction{Status: 503}},
	}
	hcm := &hcmv3.HttpConnectionManager{
		CodecType:  hcmv3.HttpConnectionManager_HTTP2,
		StatPrefix: "recheck." + in.Name, // the dot keeps a draining agent from counting these streams
		HttpFilters: []*hcmv3.HttpFilter{
			b.httpFilterByECDS(recheckName(b.c.Workload, in.Name), b.denyAllChain()),
			b.httpFilter("envoy.filters.http.router", &routerv3.Router{}),
		},
		RouteSpecifier: &hcmv3.HttpConnectionManager_RouteConfig{RouteConfig: &routev3.RouteConfiguration{
			Name: name, VirtualHosts: []*routev3.VirtualHost{{Name: name, Domains: []string{"*"}, Routes: []*routev3.Route{check}}},
		}},
		InternalAddressConfig: noInternalAddresses(),
		GenerateRequestId:     wrapperspb.Bool(false),
	}
	return makeInternal(&listenerv3.Listener{Name: name, FilterChains: []*listenerv3.FilterChain{b.httpChain(name, hcm)}})
}

// addRecheck appends recheckFilter to a result of policyChain that authorizes a port's plaintext requests.
func (b *builder) addRecheck(in *Inbound, policy proto.Message) {
	chain := policy.(*filterchainv3.FilterChainConfig).DefaultFilterChain
	chain.Filters = append(chain.Filters, b.filterConfig("recheck", recheckFilter(in)))
}

// liftAgeLimits configures the connection manager of a plaintext chain whose streams are rechecked. Such streams
// need neither a maximum age nor pings, and they use the same routes as streams that the gate can terminate.
func (b *builder) liftAgeLimits(hcm *hcmv3.HttpConnectionManager) {
	b.limitConnectionAge(hcm, true)
	hcm.CommonHttpProtocolOptions.MaxConnectionDuration, hcm.CommonHttpProtocolOptions.MaxStreamDuration = nil, nil
	hcm.Http2ProtocolOptions.ConnectionKeepalive = nil
}
