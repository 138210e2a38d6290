package xds

import (
	"cmp"
	"fmt"
	"math"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/config/accesslog/v3"
	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	grpclogv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/access_loggers/grpc/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	tcpproxyv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/tcp_proxy/v3"
	tracingv3 "github.com/envoyproxy/go-control-plane/envoy/type/tracing/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/ztmesh/ztmesh/identity/names"
)

// EgressLog is the log_name of the access log (ALS) in which a proxy reports where the workload's calls leave the
// mesh. An application can cause any number of entries, so the log goes to the agent, which adds the names from DNS
// answers and sends the servers a summary of limited size. A proxy without such an agent reports to the servers.
const EgressLog = "ztmesh.egress"

// These filter state keys describe a classified connection or request to the EgressLog. Their values are strings (see
// filterStateValue). Only the verdict is required.
const (
	classifiedVerdictKey  = "zt.egress.verdict"  // one of the Verdict constants
	classifiedServiceKey  = "zt.egress.service"  // the external service, as namespace/name
	classifiedHostKey     = "zt.egress.host"     // the name, optionally with a port; default: the SNI or the Host header
	classifiedAddressKey  = "zt.egress.address"  // the dialed address, optionally with a port; default: the local address
	classifiedPortKey     = "zt.egress.port"     // the dialed port; default: the port of the address, or else of the name
	classifiedProtocolKey = "zt.egress.protocol" // DialedTLS, DialedHTTP or DialedTCP; default: derived from the entry
)

// The verdicts about calls that leave the mesh. They do not name a Grant or Block, so that listeners do not depend on
// those names. The servers look the names up.
const (
	VerdictGrant          = "grant"           // forwarded to an external service
	VerdictPassed         = "passed"          // forwarded to the dialed address, because no service matches
	VerdictRefused        = "refused"         // denied, because no service matches and other destinations are refused
	VerdictNoGrant        = ReasonNoGrant     // denied, because the workload has no grant for the service
	VerdictNotInspectable = "not-inspectable" // denied, because the service or its grants allow only plain requests
	VerdictSNIMismatch    = "sni-mismatch"    // denied, because the SNI is not a host of the dialed service
	VerdictNotAccepted    = ActionNotAccepted // denied, because the workload has not accepted the service
	VerdictBlock          = "block"           // denied by a Block
)

// The protocols of calls that leave the mesh.
const (
	DialedTLS  = "tls"
	DialedHTTP = "http"
	DialedUDP  = "udp"
	DialedTCP  = "tcp" // anything else
)

const (
	verdictTag  = "verdict"
	serviceTag  = "service"
	hostTag     = "host"
	addressTag  = "address"
	dialedTag   = "dialed" // the port
	protocolTag = "protocol"
	sniTag      = "sni"
)

// logClassifiedConnections makes a TCP proxy report the connections with VerdictGrant or VerdictPassed when they start
// and then once a minute. Call it after the proxy's other logs are set up.
func (b *builder) logClassifiedConnections(proxy *tcpproxyv3.TcpProxy) {
	if proxy.AccessLogOptions == nil {
		proxy.AccessLogOptions = openConnectionOptions()
	}
	// Logging at the start also reports the destinations that the proxy then fails to reach.
	proxy.AccessLogOptions.FlushAccessLogOnStart = true
	open := anyFilter(logType(accesslogdatav3.AccessLogType_TcpConnectionStart), logType(accesslogdatav3.AccessLogType_TcpPeriodic))
	proxy.AccessLog = append(proxy.AccessLog, b.egressLog(allFilters(open, b.hasVerdict(true))))
	b.logConnectFailures(proxy)
}

// deniedConnectionsLog returns the listener access log that reports the connections with any other verdict. A
// connection whose requests have verdicts must not have a verdict of its own.
func (b *builder) deniedConnectionsLog() *accesslogv3.AccessLog {
	return b.egressLog(b.hasVerdict(false))
}

// logClassifiedRequests makes a connection manager report the requests that have a verdict. Denied requests stay in the
// decision log, because they have a decision ID.
func (b *builder) logClassifiedRequests(hcm *hcmv3.HttpConnectionManager) {
	plain := b.decisionLog()
	hcm.AccessLog = append(slices.DeleteFunc(hcm.AccessLog, func(l *accesslogv3.AccessLog) bool { return proto.Equal(l, plain) }),
		b.decisionLog(classifiedTags()...),
		b.egressLog(b.hasVerdict(true), customTag(authorityTag, "%REQ(:AUTHORITY)%"), customTag(methodTag, "%REQ(:METHOD)%")))
}

// hasVerdict matches the entries with a verdict that forwards the call, or those with a verdict that denies it.
func (b *builder) hasVerdict(forwarded bool) *accesslogv3.AccessLogFilter {
	return b.celFilter(fmt.Sprintf(`'%[1]s' in filter_state && (filter_state['%[1]s'] in [b'%s', b'%s']) == %t`,
		classifiedVerdictKey, VerdictGrant, VerdictPassed, forwarded))
}

func (b *builder) egressLog(filter *accesslogv3.AccessLogFilter, tags ...*tracingv3.CustomTag) *accesslogv3.AccessLog {
	cluster, flush := XDSCluster, decisionFlush
	if b.agentCollectsEgress() {
		cluster, flush = AgentCluster, connectionFlush
	}
	return b.grpcLog(filter, &grpclogv3.CommonGrpcAccessLogConfig{
		LogName:             EgressLog,
		GrpcService:         grpcService(cluster),
		BufferFlushInterval: durationpb.New(flush),
		BufferSizeBytes:     wrapperspb.UInt32(decisionBuffer),
		CustomTags:          append(classifiedTags(), tags...),
	})
}

// agentCollectsEgress reports whether the proxy has an agent that reads the EgressLog and the FailureLog.
func (b *builder) agentCollectsEgress() bool {
	return b.host.SortsEgress && b.host.Secrets == FromAgent
}

func classifiedTags() []*tracingv3.CustomTag {
	state := func(tag, key string) *tracingv3.CustomTag { return customTag(tag, "%FILTER_STATE("+key+":PLAIN)%") }
	return []*tracingv3.CustomTag{
		state(verdictTag, classifiedVerdictKey), state(serviceTag, classifiedServiceKey), state(hostTag, classifiedHostKey),
		state(addressTag, classifiedAddressKey), state(dialedTag, classifiedPortKey), state(protocolTag, classifiedProtocolKey),
		customTag(sniTag, "%REQUESTED_SERVER_NAME%"),
	}
}

// Outgoing describes calls that left the mesh or tried to.
type Outgoing struct {
	Verdict   string     // one of the Verdict constants
	Service   string     // the external service that matched, or ""
	Host      string     // a valid DNS name in lowercase, or ""
	Address   netip.Addr // the dialed address, if known
	Port      uint16
	Protocol  string // DialedTLS, DialedHTTP, DialedUDP or DialedTCP
	Method    string // set only for a request
	StillOpen bool   // the entry is a periodic report about an open connection
}

// Forwarded reports whether the proxy allowed the calls.
func (o Outgoing) Forwarded() bool { return o.Verdict == VerdictGrant || o.Verdict == VerdictPassed }

const stillOpenTag = "open" // set only by the agent

// ReadOutgoing returns the calls that an entry from Envoy or from Outgoing.Entry describes, and their number. The
// number is 0 if the entry describes something else. Applications choose the names, so ReadOutgoing drops a name that
// is not a valid DNS name.
func ReadOutgoing(common *accesslogdatav3.AccessLogCommon) (o Outgoing, count uint32) {
	tag := func(name string) string { return loggedTag(common, name) }
	if tag(verdictTag) == "" {
		return Outgoing{}, 0
	}
	dialed := ParseDialed(tag(addressTag))
	if !dialed.Address.IsValid() {
		local := common.GetDownstreamLocalAddress().GetSocketAddress()
		dialed = ParseDialed("[" + local.GetAddress() + "]:" + strconv.FormatUint(uint64(local.GetPortValue()), 10))
	}
	o = ParseDialed(cmp.Or(tag(hostTag), tag(sniTag), tag(authorityTag)))
	if !o.Address.IsValid() {
		o.Address = dialed.Address
	}
	o.Port = cmp.Or(parsePort(tag(dialedTag)), dialed.Port, o.Port)
	o.Verdict, o.Service, o.Method = tag(verdictTag), tag(serviceTag), tag(methodTag)
	o.StillOpen = common.GetAccessLogType() == accesslogdatav3.AccessLogType_TcpPeriodic || tag(stillOpenTag) != ""
	switch protocol := tag(protocolTag); {
	case protocol == DialedTLS, protocol == DialedHTTP, protocol == DialedUDP, protocol == DialedTCP:
		o.Protocol = protocol
	case tag(sniTag) != "":
		o.Protocol = DialedTLS
	case o.Method != "":
		o.Protocol = DialedHTTP
	default:
		o.Protocol = DialedTCP
	}
	n, err := strconv.ParseUint(tag(countTag), 10, 32)
	if err != nil {
		n = 1
	}
	return o, uint32(n)
}

// ParseDialed parses a name or an address with an optional port. It sets only Host, Address and Port, and omits the
// parts that are missing or invalid.
func ParseDialed(authority string) (o Outgoing) {
	host, port := authority, ""
	if i := strings.LastIndexByte(authority, ':'); i >= 0 && (strings.Count(authority, ":") == 1 || strings.HasSuffix(authority[:i], "]")) {
		host, port = authority[:i], authority[i+1:]
	}
	host = strings.Trim(host, "[]")
	o.Port = parsePort(port)
	if address, err := netip.ParseAddr(host); err == nil {
		o.Address = address.Unmap().WithZone("")
	} else if host = strings.ToLower(strings.TrimSuffix(host, ".")); names.Host(host) {
		o.Host = strings.Clone(host) // a substring would keep the whole message in memory
	}
	return o
}

func parsePort(text string) uint16 {
	port, err := strconv.ParseUint(text, 10, 16)
	if err != nil {
		return 0
	}
	return uint16(port)
}

// loggedTag returns a custom tag of an entry. Envoy logs "-" for a missing value.
func loggedTag(common *accesslogdatav3.AccessLogCommon, name string) string {
	if value := common.GetCustomTags()[name]; value != "-" {
		return value
	}
	return ""
}

// Entry returns the log entry with which an agent reports a number of calls. Servers of earlier releases ignore the
// entry.
func (o Outgoing) Entry(count uint32) *accesslogdatav3.TCPAccessLogEntry {
	tags := map[string]string{
		verdictTag: o.Verdict, serviceTag: o.Service, hostTag: o.Host, dialedTag: strconv.Itoa(int(o.Port)),
		protocolTag: o.Protocol, methodTag: o.Method, countTag: strconv.FormatUint(uint64(count), 10),
	}
	if o.Address.IsValid() {
		tags[addressTag] = o.Address.String()
	}
	if o.StillOpen {
		tags[stillOpenTag] = "true"
	}
	return &accesslogdatav3.TCPAccessLogEntry{CommonProperties: &accesslogdatav3.AccessLogCommon{CustomTags: tags}}
}

// These constants limit the entries of each class in an OutgoingCounts.
const (
	maxNamedEgress   = 256
	maxUnnamedEgress = 64
	maxEgressPerHost = 32 // one entry for each port and method
)

// OutgoingCounts counts a bounded number of distinct calls that leave the mesh. Each verdict has separate limits for
// named destinations, for addresses and for UDP, so an application that scans addresses or ports cannot hide the other
// calls of its workload.
//
// The zero value is ready to use. An OutgoingCounts is not safe for concurrent use.
type OutgoingCounts struct {
	counts map[Outgoing]uint32
	used   map[egressClass]int
}

// egressClass identifies the entries that share a limit. The limit applies to one server if host or address is set.
type egressClass struct {
	verdict                string
	named, udp, onlyReport bool
	host                   string
	address                netip.Addr
}

// Add counts calls. It returns false if they need a new entry and their class is full.
func (c *OutgoingCounts) Add(o Outgoing, count uint32) bool {
	if c.counts == nil {
		c.counts, c.used = map[Outgoing]uint32{}, map[egressClass]int{}
	}
	if _, known := c.counts[o]; !known {
		class := egressClass{verdict: o.Verdict, named: o.Host != "", udp: o.Protocol == DialedUDP, onlyReport: o.StillOpen}
		server, limit := class, maxNamedEgress
		if server.host = o.Host; !class.named {
			server.address, limit = o.Address, maxUnnamedEgress
		}
		if c.used[class] >= limit || c.used[server] >= maxEgressPerHost {
			return false
		}
		if c.used[class]++; server != class {
			c.used[server]++
		}
	}
	c.counts[o] += min(count, math.MaxUint32-c.counts[o])
	return true
}

// All returns the counts. The caller must not modify the result.
func (c *OutgoingCounts) All() map[Outgoing]uint32 { return c.counts }

// FailureLog is the log_name of the access log (ALS) in which a proxy tells its agent whether its connections to
// external services succeed. Envoy's statistics cannot replace the log, because they tell neither which check of a
// certificate failed nor whether the latest attempt succeeded.
const FailureLog = "ztmesh.failures"

const (
	attemptTag = "attempt" // the cluster
	flagsTag   = "flags"
	serverTag  = "server"
)

// connectFailed matches a connection that failed, a cluster without addresses, and a name that did not resolve.
func connectFailed() *accesslogv3.AccessLogFilter { return responseFlags("UF", "UH", "DF") }

// logConnectFailures makes a TCP proxy that may connect to an external service report the outcome of each attempt.
func (b *builder) logConnectFailures(proxy *tcpproxyv3.TcpProxy) {
	if b.agentCollectsEgress() {
		b.logOutcomes(proxy, upstreamCluster, b.celFilter(toExternal))
	}
}

// logRequestFailures is logConnectFailures for a connection manager. Of the successful requests, it reports only those
// that waited for a new connection and a sample of the others.
func (b *builder) logRequestFailures(hcm *hcmv3.HttpConnectionManager) {
	if !b.agentCollectsEgress() {
		return
	}
	hcm.AccessLog = append(hcm.AccessLog, b.failureLog(allFilters(
		// Calls within the mesh have no result, so this cheap check rules them out.
		rbacResult(RBACStatPrefix+"enforced_engine_result", "allowed"),
		anyFilter(connectFailed(), sampled(), b.celFilter(`upstream.cx_pool_ready_duration > duration('50us')`)),
		b.celFilter(toExternal),
	), upstreamCluster, customTag(authorityTag, "%REQ(:AUTHORITY)%")))
}

// ForwardProxyFailures is the FailureQuery.Service of the tunnels that the forward proxy did not open. The tunnels of
// all services share one listener.
const ForwardProxyFailures = "-/forward-proxy"

// logTunnelFailures is logConnectFailures for the TCP proxy that opens tunnels through the forward proxy. The authority
// is the format of a tunnel's host and port.
func (b *builder) logTunnelFailures(proxy *tcpproxyv3.TcpProxy, authority string) {
	if b.agentCollectsEgress() {
		b.logOutcomes(proxy, ExternalCluster(ForwardProxyFailures, authority))
	}
}

func (b *builder) logOutcomes(proxy *tcpproxyv3.TcpProxy, cluster string, filters ...*accesslogv3.AccessLogFilter) {
	if proxy.AccessLogOptions == nil {
		proxy.AccessLogOptions = openConnectionOptions()
	}
	filter := anyFilter(logType(accesslogdatav3.AccessLogType_TcpUpstreamConnected), allFilters(connectionEnded(), connectFailed()))
	for _, f := range filters {
		filter = allFilters(filter, f)
	}
	proxy.AccessLog = append(proxy.AccessLog, b.failureLog(filter, cluster))
}

const upstreamCluster = "%UPSTREAM_CLUSTER_RAW%"

// toExternal is a CEL expression that matches the calls to external services.
const toExternal = `xds.cluster_name.startsWith('ext/')`

func (b *builder) failureLog(filter *accesslogv3.AccessLogFilter, cluster string, tags ...*tracingv3.CustomTag) *accesslogv3.AccessLog {
	return b.grpcLog(filter, &grpclogv3.CommonGrpcAccessLogConfig{
		LogName:             FailureLog,
		GrpcService:         grpcService(AgentCluster),
		BufferFlushInterval: durationpb.New(connectionFlush),
		CustomTags: append(tags,
			customTag(attemptTag, cluster),
			customTag(flagsTag, "%RESPONSE_FLAGS%"),
			customTag(serverTag, "%FILTER_STATE(envoy.upstream.dynamic_host:PLAIN)%"),
			customTag(detailsTag, "%RESPONSE_CODE_DETAILS%"),
		),
	})
}

// Attempt describes an entry of the FailureLog.
type Attempt struct {
	FailureQuery        // the server; the Port is 0 if the service has only one
	Failure      string // Envoy's response flags and its description of the failure; empty after a success
	Started      time.Time
}

// ReadAttempt reports whether an entry belongs to the FailureLog. The Service is empty if the entry shows neither a
// success nor a failure, for example because the application canceled its call.
func ReadAttempt(common *accesslogdatav3.AccessLogCommon) (a Attempt, ok bool) {
	tag := func(name string) string { return loggedTag(common, name) }
	_, ok = common.GetCustomTags()[attemptTag]
	cluster := strings.SplitN(strings.TrimSuffix(tag(attemptTag), rawSuffix), "/", 4)
	if len(cluster) < 4 || strings.HasPrefix(cluster[3], "@") { // health checks show whether a gateway is reachable
		return Attempt{}, ok
	}
	switch flags := common.GetResponseFlags(); {
	case tag(detailsTag) == viaUpstream, common.GetAccessLogType() == accesslogdatav3.AccessLogType_TcpUpstreamConnected:
	case flags.GetUpstreamConnectionFailure(), flags.GetNoHealthyUpstream(), flags.GetDnsResolutionFailure():
		detail := cmp.Or(common.GetUpstreamTransportFailureReason(), tag(detailsTag))
		if detail == "" && common.GetDuration().AsDuration() >= hostTimeout { // a TCP proxy logs no reason for a timeout
			detail = "connection_timeout"
		}
		a.Failure = tag(flagsTag) + " " + detail
	default:
		return Attempt{}, true
	}
	server := ParseDialed(cluster[3])
	a.Service, a.Port, a.Started = cluster[1]+"/"+cluster[2], server.Port, common.GetStartTime().AsTime()
	if server.Host == "" { // the cluster belongs to a wildcard or to addresses
		server = ParseDialed(cmp.Or(tag(serverTag), tag(authorityTag)))
	}
	if a.Host = server.Host; server.Address.IsValid() {
		a.Host = server.Address.String()
	}
	_, a.Requests = common.GetCustomTags()[authorityTag]
	return a, true
}
