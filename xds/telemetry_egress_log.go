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
	setstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/common/set_filter_state/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	tcpproxyv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/tcp_proxy/v3"
	tracingv3 "github.com/envoyproxy/go-control-plane/envoy/type/tracing/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/ztmesh/ztmesh/identity/names"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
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

const (
	// classifiedChain names the filter chain that passes or refuses the intercepted requests that match no external service.
	classifiedChain = "requests"
	// clientUpgradeHeader keeps the client's Upgrade header while that chain works with its own.
	clientUpgradeHeader = "x-ztmesh-upgrade"
)

// The verdicts about calls that leave the mesh. They do not name a Grant or Block, so that listeners do not depend on
// those names. The servers look the names up.
const (
	VerdictGrant          = reason.Grant          // forwarded to an external service
	VerdictPassed         = reason.Passed         // forwarded to the dialed address, because no service matches
	VerdictRefused        = reason.Refused        // denied, because no service matches and other destinations are refused
	VerdictNoGrant        = ReasonNoGrant         // denied, because the workload has no grant for the service
	VerdictNotInspectable = reason.NotInspectable // denied, because the service or its grants allow only plain requests
	VerdictSNIMismatch    = reason.SNIMismatch    // denied, because the SNI is not a host of the dialed service
	VerdictNotAccepted    = ActionNotAccepted     // denied, because the workload has not accepted the service
	VerdictBlock          = reason.Block          // denied by a Block
)

// The protocols of calls that leave the mesh.
const (
	DialedTLS  = "tls"
	DialedHTTP = "http"
	DialedUDP  = "udp"
	DialedTCP  = "tcp" // anything else

	dialedH2C = "h2c" // DialedHTTP with Outgoing.HTTP2
)

// otherUpgrade is the Outgoing.Upgrade for every protocol but WebSocket, because applications choose the names.
const otherUpgrade = "other"

const (
	verdictTag  = "verdict"
	serviceTag  = "service"
	hostTag     = "host"
	addressTag  = "address"
	dialedTag   = "dialed" // the port
	protocolTag = "protocol"
	sniTag      = "sni"
	versionTag  = "version" // of HTTP

	clientUpgradeTag = "client-upgrade" // the Upgrade header before the classifier has replaced it
)

// logClassifiedConnections makes a TCP proxy report the connections with VerdictGrant or VerdictPassed when they start
// and then once a minute. If findsSender is true, it also reports who has sent first, and the end of each passed
// connection. Call it after the proxy's other logs are set up.
func (b *builder) logClassifiedConnections(proxy *tcpproxyv3.TcpProxy, findsSender bool) {
	if proxy.AccessLogOptions == nil {
		proxy.AccessLogOptions = openConnectionOptions()
	}
	// Logging at the start also reports the destinations that the proxy then fails to reach.
	proxy.AccessLogOptions.FlushAccessLogOnStart = true
	open := anyFilter(logType(accesslogdatav3.AccessLogType_TcpConnectionStart), logType(accesslogdatav3.AccessLogType_TcpPeriodic))
	filter, tags := allFilters(open, b.hasVerdict(true)), []*tracingv3.CustomTag(nil)
	if findsSender {
		filter = anyFilter(filter, allFilters(connectionEnded(), b.celFilter(stateIs(classifiedVerdictKey, VerdictPassed))))
		tags = append(tags, firstDataCustomTag())
	}
	proxy.AccessLog = append(proxy.AccessLog, b.egressLog(filter, tags...))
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
	plain, tags := b.decisionLog(), []*tracingv3.CustomTag{customTag(authorityTag, "%REQ(:AUTHORITY)%"), customTag(methodTag, "%REQ(:METHOD)%")}
	denied := classifiedTags()
	if b.reportsSenders() {
		version := customTag(versionTag, "%PROTOCOL%")
		tags = append(tags, customTag(upgradeTag, "%REQ(UPGRADE)%"), version)
		denied = append(denied, customTag(clientUpgradeTag, "%REQ("+clientUpgradeHeader+")%"), version)
	}
	hcm.AccessLog = append(slices.DeleteFunc(hcm.AccessLog, func(l *accesslogv3.AccessLog) bool { return proto.Equal(l, plain) }),
		b.decisionLog(denied...), b.egressLog(b.hasVerdict(true), tags...))
	if b.reportsSenders() {
		offerLongRequests(hcm)
		hcm.AccessLog = append(hcm.AccessLog, b.egressLog(longRequest(b.hasVerdict(true)), tags...))
	}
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

	SentFirst  string // SentByServer, SentByClient, SentByClientShort, or "" if unknown; only for DialedTCP
	Upgrade    string // "websocket", "other" or ""; set only for a request
	HTTP2      bool   // only for DialedHTTP
	Unresolved bool   // the application has sent Host to an address that it had not resolved from that name
	Ended      bool   // the entry only tells who has sent first on a connection that has been counted already

	OtherHost    bool // the request has named another server than the dialed one, which the other fields describe
	ChosenSource bool // the application has chosen another source address than the host's routes select
}

// Forwarded reports whether the proxy allowed the calls.
func (o Outgoing) Forwarded() bool { return o.Verdict == VerdictGrant || o.Verdict == VerdictPassed }

// Only the agent sets these tags.
const (
	stillOpenTag    = "open"
	unresolvedTag   = "unresolved"
	otherHostTag    = "other-host"
	chosenSourceTag = "chosen-source"
)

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
	authority, passed := tag(authorityTag), tag(verdictTag) == VerdictPassed
	unmatched := passed || tag(verdictTag) == VerdictRefused && strings.HasSuffix(tag(chainTag), "/"+classifiedChain)
	otherHost := unmatched && authority != "" && namesOtherServer(tag(methodTag), ParseDialed(authority), dialed)
	if otherHost { // the dialed server is probably a proxy, and the authority is a destination behind it
		authority = ""
	}
	o = ParseDialed(cmp.Or(tag(hostTag), tag(sniTag), authority))
	o.OtherHost, o.ChosenSource = otherHost || tag(otherHostTag) != "", tag(chosenSourceTag) != ""
	if !o.Address.IsValid() || passed && dialed.Address.IsValid() {
		o.Address = dialed.Address
	}
	o.Port = cmp.Or(parsePort(tag(dialedTag)), dialed.Port, o.Port)
	o.Verdict, o.Service, o.Method = tag(verdictTag), tag(serviceTag), tag(methodTag)
	kind := common.GetAccessLogType()
	o.StillOpen = kind == accesslogdatav3.AccessLogType_TcpPeriodic || kind == accesslogdatav3.AccessLogType_DownstreamPeriodic || tag(stillOpenTag) != ""
	o.SentFirst, o.Ended = readSentFirst(common), kind == accesslogdatav3.AccessLogType_TcpConnectionEnd && tag(firstDataTag) != ""
	o.Upgrade, o.HTTP2, o.Unresolved = readUpgrade(tag(upgradeTag)), tag(versionTag) == "HTTP/2", tag(unresolvedTag) != ""
	switch protocol := tag(protocolTag); {
	case protocol == dialedH2C:
		o.Protocol, o.HTTP2 = DialedHTTP, true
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

// namesOtherServer reports whether a request is evidently not meant for the dialed server itself. Envoy turns an absolute
// URL into an authority and a path, so only the agent can tell more, from the application's lookups.
func namesOtherServer(method string, named, dialed Outgoing) bool {
	return method == "CONNECT" || dialed.Address.IsValid() &&
		(named.Port != 0 && named.Port != dialed.Port || named.Address.IsValid() && named.Address != dialed.Address)
}

// readUpgrade converts an Upgrade header to an Outgoing.Upgrade. It omits the upgrades that a server may ignore without
// harm.
func readUpgrade(header string) string {
	switch header = strings.ToLower(header); {
	case header == "", header == "h2c", strings.HasPrefix(header, "tls/"):
		return ""
	case header == "websocket":
		return "websocket"
	}
	return otherUpgrade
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

// loggedTag returns a custom tag of an entry.
func loggedTag(common *accesslogdatav3.AccessLogCommon, name string) string {
	return loggedValue(common.GetCustomTags()[name])
}

// loggedValue returns "" instead of the "-" that Envoy logs for a missing value.
func loggedValue(value string) string {
	if value != "-" {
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
	if o.HTTP2 {
		tags[versionTag] = "HTTP/2"
	}
	if o.Unresolved {
		tags[unresolvedTag] = "true"
	}
	if o.OtherHost {
		tags[otherHostTag] = "true"
	}
	if o.ChosenSource {
		tags[chosenSourceTag] = "true"
	}
	if o.SentFirst+o.Upgrade != "" {
		tags[sentFirstTag], tags[upgradeTag] = o.SentFirst, o.Upgrade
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

// The classifier waits for a client's first bytes before it connects to some services, which stalls the protocols that
// start differently. The proxy therefore reports who sends first on passed connections, so that their services can be declared
// correctly, and reports the connections that stall.

// The values of Outgoing.SentFirst.
const (
	SentByServer      = "server"
	SentByClient      = "client"
	SentByClientShort = "client-short" // the client's first message was too short for an inspection
)

// FailureNoData is the Attempt.Failure of a connection that the proxy has not opened, because it has been waiting for the
// application's first bytes.
// "ztctl why" does not find this failure for a service behind an egress gateway.
const FailureNoData = "no data from the application"

const (
	// inspectedBytes is the size of a TLS record's header. Envoy's TLS inspector waits for that many bytes.
	inspectedBytes = 5
	// stallInterval is how often the classifier's first stage checks whether a connection is stalled.
	stallInterval = 5 * time.Second

	firstDataKey = "zt.egress.first"   // the bytes sent to and received from the client when its first data arrives
	awaitedKey   = "zt.egress.awaited" // the cluster that a connection reaches only after an inspection without a short timeout

	firstDataTag = "first-data" // firstDataKey, followed by the bytes sent to the client so far
	sentFirstTag = "sent-first" // set only by the agent
	stalledTag   = "stalled"
)

// reportsSenders reports whether the proxy reports who sends first, and which connections stall.
func (b *builder) reportsSenders() bool { return b.host.ReportsSenders && b.agentCollectsEgress() }

// firstDataState returns the filter state values to set when a client's first data, or its FIN, arrives.
func firstDataState() []*setstatev3.FilterStateValue {
	return []*setstatev3.FilterStateValue{filterStateValue(firstDataKey, "%BYTES_SENT%,%BYTES_RECEIVED%")}
}

func firstDataCustomTag() *tracingv3.CustomTag {
	return customTag(firstDataTag, stateFormat(firstDataKey)+" %BYTES_SENT%")
}

// readSentFirst returns the Outgoing.SentFirst of an entry in the EgressLog.
func readSentFirst(common *accesslogdatav3.AccessLogCommon) string {
	switch who := loggedTag(common, sentFirstTag); who {
	case SentByServer, SentByClient, SentByClientShort:
		return who
	}
	atFirstData, sent, _ := strings.Cut(loggedTag(common, firstDataTag), " ")
	received := ""
	if before, size, arrived := strings.Cut(atFirstData, ","); arrived {
		sent, received = before, size
	}
	fromServer, _ := strconv.ParseUint(sent, 10, 64)
	switch fromClient, _ := strconv.ParseUint(received, 10, 64); {
	case fromServer > 0:
		return SentByServer
	case fromClient >= inspectedBytes:
		return SentByClient
	case fromClient > 0:
		return SentByClientShort
	}
	return ""
}

// logStalledConnections makes the classifier's first stage report the connections that have awaitedKey, and whose clients
// have sent too little for at least a second. The second stage cannot report them while it is waiting. The host is the
// format of the dialed name.
func (b *builder) logStalledConnections(proxy *tcpproxyv3.TcpProxy, host string) {
	if !b.reportsSenders() {
		return
	}
	proxy.AccessLogOptions = &tcpproxyv3.TcpProxy_TcpAccessLogOptions{AccessLogFlushInterval: durationpb.New(stallInterval)}
	lasted := func(op accesslogv3.ComparisonFilter_Op, d time.Duration) *accesslogv3.AccessLogFilter {
		return durationFilter(op, d, "zt_log.stalled."+d.String())
	}
	once := anyFilter(
		allFilters(logType(accesslogdatav3.AccessLogType_TcpPeriodic), lasted(accesslogv3.ComparisonFilter_LE, 2*stallInterval-time.Second)),
		allFilters(connectionEnded(), lasted(accesslogv3.ComparisonFilter_GE, time.Second), lasted(accesslogv3.ComparisonFilter_LE, stallInterval)),
	)
	stalled := b.celFilter(fmt.Sprintf("%s&&request.total_size<%d", hasState(awaitedKey), inspectedBytes))
	proxy.AccessLog = append(proxy.AccessLog, b.failureLog(allFilters(once, stalled), stateFormat(awaitedKey), customTag(stalledTag, host)))
}
