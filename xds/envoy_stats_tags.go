package xds

import (
	"maps"
	"slices"
	"strings"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	"google.golang.org/protobuf/types/known/structpb"
)

// This file names the traffic statistics and their tags, which clusters and TLS settings carry. The access logs that
// update the statistics are in telemetry_stats.go.

// These constants are the names of the statistics that count traffic.
const (
	// RequestsStat is a histogram of the microseconds until the response starts.
	RequestsStat = countPrefix + ".requests"
	// AbandonedStat is a histogram of the milliseconds until a request ends without a response.
	AbandonedStat = countPrefix + ".abandoned"
	// ConnectedStat counts the TCP connections that reach their destination.
	ConnectedStat = countPrefix + ".connected"
	// UnconnectedStat counts the connections that end before they reach their destination.
	UnconnectedStat = countPrefix + ".unconnected"
	// RequestBytesStat and ResponseBytesStat count the bytes of TCP connections that have ended. See also BytesLog.
	RequestBytesStat  = countPrefix + ".request_bytes"
	ResponseBytesStat = countPrefix + ".response_bytes"
	// OverflowStats is the prefix of Envoy's counters for the updates that exceeded the limit on statistics.
	OverflowStats = "server.stats_overflow."

	countPrefix = "zt_traffic"
	countTagKey = "key"
)

// Side tells which end of a call a proxy has counted, and whether another proxy counts the call too.
type Side string

// The values of Side. The value is empty for a call to a destination that the caller's proxy does not know.
const (
	SideCallee   Side = "in"
	SideCaller   Side = "out"      // the callee's proxy counts the requests or connections that reach it
	SideTunnel   Side = "tunnel"   // like SideCaller, but the port is a TCP port, so a request is a CONNECT tunnel
	SideExternal Side = "external" // the caller's side of an external service
	SidePlain    Side = "plain"    // the caller's proxy stands in for the missing sidecar of a pod
)

// Counted describes the requests or connections that one statistic counts. Fields that do not apply are empty. No
// field contains text from a request.
type Counted struct {
	Action     string // the RBAC action that the policy chose
	Status     string // the HTTP status
	GRPCStatus string // set only for gRPC calls; derived from the HTTP status if the response has no gRPC status
	Flags      string // Envoy's response flags, separated by commas
	Uncounted  string // not empty if the response has UncountedHeader, if the caller claims to count the requests of a denied connection, or if an egress gateway counts a connection
	Sent       string // not empty if the caller's proxy had a connection on which to send the request, or if a TCP port is server-first
	Details    string // Envoy's response code details or connection termination details
	Side       Side
	Port       string
	Peer       string // the caller's SPIFFE ID for SideCallee, and otherwise the service; see CutSubset
}

// tag returns the format of a tag, given the formats of its fields. Only the last field may contain spaces.
func (c Counted) tag() string {
	return strings.Join([]string{c.Action, c.Status, c.GRPCStatus, c.Flags, c.Uncounted, c.Sent, c.Details, string(c.Side), c.Port, c.Peer}, " ")
}

// ReadCounted parses the tag of a statistic that counts traffic, and reports whether the tag is valid.
func ReadCounted(tag string) (c Counted, ok bool) {
	var side string
	for _, field := range [...]*string{&c.Action, &c.Status, &c.GRPCStatus, &c.Flags, &c.Uncounted, &c.Sent, &c.Details, &side, &c.Port} {
		if *field, tag, ok = strings.Cut(tag, " "); !ok {
			return Counted{}, false
		}
		if *field == "-" { // some of Envoy's formats use "-" for a missing value
			*field = ""
		}
	}
	c.Side, c.Peer = Side(side), strings.TrimPrefix(tag, "-")
	return c, true
}

// HasFlag reports whether any of the given response flags is set.
func (c *Counted) HasFlag(flags ...string) bool {
	for flag := range strings.SplitSeq(c.Flags, ",") {
		if slices.Contains(flags, flag) {
			return true
		}
	}
	return false
}

// countMetadata is the namespace of the cluster metadata that names a cluster's destination.
const countMetadata = "zt.traffic"

// subsetSeparator precedes the subset in a Counted.Peer. A field of its own would change the listeners, and older agents
// would not report it.
const subsetSeparator = "#"

// withSubset returns the Counted.Peer of the calls to a service. The subset may be empty.
func withSubset(service, subset string) string {
	if subset == "" {
		return service
	}
	return service + subsetSeparator + subset
}

// withoutSubset returns the service in a result of withSubset.
func withoutSubset(peer string) string {
	service, _ := CutSubset(peer)
	return service
}

// CutSubset splits the Counted.Peer of an outbound call into the service, as namespace/name, and the subset that a route
// has chosen, if any.
func CutSubset(peer string) (service, subset string) {
	service, subset, _ = strings.Cut(peer, subsetSeparator)
	return service, subset
}

// nameDestination records a cluster's destination for toDestination. Listeners are shared by many destinations and
// must not change with them, and the name of a cluster does not always contain the names from the spec.
func (b *builder) nameDestination(c *clusterv3.Cluster, side Side, service, port string) {
	if !b.host.CountsTraffic {
		return
	}
	maps.Copy(countFields(c), map[string]*structpb.Value{
		"side": structpb.NewStringValue(string(side)), "service": structpb.NewStringValue(service), "port": structpb.NewStringValue(port),
	})
}

// countFields returns the fields of a cluster's countMetadata, which it creates if necessary.
func countFields(c *clusterv3.Cluster) map[string]*structpb.Value {
	if c.Metadata == nil {
		c.Metadata = &corev3.Metadata{FilterMetadata: map[string]*structpb.Struct{}}
	}
	if c.Metadata.FilterMetadata[countMetadata] == nil {
		c.Metadata.FilterMetadata[countMetadata] = &structpb.Struct{Fields: map[string]*structpb.Value{}}
	}
	return c.Metadata.FilterMetadata[countMetadata].Fields
}

// These fields of countMetadata mark the cluster of a server-first port, and a cluster whose connections an egress gateway counts.
const serverFirstKey, forwardedKey = "serverFirst", "forwarded"

// markCluster sets one of those fields if a condition holds.
func (b *builder) markCluster(c *clusterv3.Cluster, key string, condition bool) {
	if b.host.CountsAnswers && condition {
		countFields(c)[key] = structpb.NewStringValue("true")
	}
}

// The caller's proxy may retry a request whose response has RetryHeader. If the callee's proxy counted such responses,
// one request could count twice, and a failure that the retry hides from the client would count as an error. The
// callee's proxy therefore leaves these responses to the caller's proxy, which counts one only if it is final.
const (
	// UncountedHeader marks an error response that the callee's proxy generated and did not count. Unlike RetryHeader,
	// this header reaches the client, because an access log cannot see the headers that a route has removed. A filter
	// could move it to metadata, but would cost CPU time in every request. The flag URX cannot replace it, because Envoy
	// sets no flag if a request is too large to retry.
	UncountedHeader = "x-ztmesh-uncounted"

	// countingCaller starts the server name (SNI) of a connection whose caller counts the requests that fail. All other
	// callers, such as proxyless clients, are counted by the callee alone. A request header would cost CPU time in
	// every request.
	countingCaller = "zt--counts."
	// isCountingCaller is a CEL expression.
	isCountingCaller = "connection.requested_server_name.startsWith('" + countingCaller + "')"
	// ifCountingCaller is a format that is empty for all other callers.
	ifCountingCaller = "%CEL(" + isCountingCaller + " ? 'true' : '')%"
)

// serverName returns the SNI for connections to a destination.
func (b *builder) serverName(d *Destination) string {
	if b.host.CountsTraffic && !d.forwardsConnections() {
		return countingCaller + d.Host
	}
	return d.Host
}
