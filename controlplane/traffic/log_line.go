package traffic

import (
	"errors"
	"fmt"
	"net/netip"
	"strconv"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
)

// logLine is the common representation of an entry in any access log format. Missing fields are empty.
type logLine struct {
	time                    string
	method, path, authority string
	protocol, upgrade       string
	status, flags, details  string
	grpcStatus              string // a number or a name
	caller, peer, local     string
	cluster, serverName     string
	upstream                string // the address to which the proxy forwarded the request

	listener string // the listener name, set only for mesh proxies
	reason   string // for example "grant:shop/web-reads-orders"
	sampled  bool
}

// entry converts the line to an Entry.
func (l logLine) entry() (Entry, error) {
	if (l.method == "") != (l.path == "") && l.method != "CONNECT" {
		return Entry{}, errors.New("the entry has a method or a path, but not both")
	}
	if l.method == "" && (strings.HasPrefix(l.protocol, "HTTP") || l.status != "" && l.status != "0") {
		return Entry{}, errors.New("the HTTP entry has no method or path") // otherwise it would be mistaken for a TCP connection
	}
	at, err := parseTime(l.time)
	if err != nil {
		return Entry{}, err
	}
	e := Entry{Request: Request{
		Caller: spiffeID(l.caller), Source: addressOf(l.peer), Host: l.authority,
		TCP: l.method == "", Method: l.method, Path: l.path,
		First: at, Last: at, Count: 1, Sampled: l.sampled, Verdict: l.verdict(),
	}, FromProxy: l.listener != ""}
	if e.Verdict == Allowed {
		e.Grant = grantOf(l.reason)
	}
	e.NotFound = l.status == "404" || l.grpcStatus == "12" || strings.EqualFold(l.grpcStatus, "unimplemented")
	if l.status == "101" || strings.EqualFold(l.upgrade, "websocket") {
		e.Upgrade = "websocket"
	}
	if l.local != "" {
		if local, err := netip.ParseAddrPort(l.local); err == nil {
			e.Number = uint32(local.Port())
		}
	}
	if !e.FromProxy {
		e.upstreamPort = portOfHost(l.upstream) // in ambient mode, the address is envoy://connect_originate/IP:PORT
	}
	e.inbound = strings.HasPrefix(l.cluster, "inbound|")
	l.addTarget(&e)
	return e, nil
}

// verdict reports whether the proxy allowed or denied the request. If the log line has no response code
// details, status 401 or 403 counts as a denial, even though that status may have come from the application.
// The same applies to the log of a caller's Istio sidecar, in which a denial by the callee's sidecar looks like
// a response from the application.
func (l logLine) verdict() Verdict {
	if _, denied := reason.ParseDetails(l.details); denied {
		return Denied
	}
	fromApplication := l.details == reason.DetailsUpstream && !strings.HasPrefix(l.cluster, "outbound|")
	switch {
	case strings.Contains(l.flags, "UAEX"), (l.status == "401" || l.status == "403") && !fromApplication:
		return Denied
	case l.status == "" && l.reason == "" && l.listener == "":
		return NotRecorded
	}
	return Allowed
}

// addTarget adds information about the called service to e, based on the listener name, the cluster name, and
// the TLS server name.
func (l logLine) addTarget(e *Entry) {
	// Istio uses cluster names such as "outbound|8080|v1|orders.shop.svc.cluster.local" and "inbound|8080||",
	// and TLS server names such as "outbound_.8080_.v1_.orders.shop.svc.cluster.local".
	istio := false
	for _, parts := range [][]string{fourParts(l.serverName, "_."), fourParts(strings.TrimSuffix(l.cluster, ";"), "|")} {
		if parts == nil {
			continue
		}
		istio = true
		if n, err := strconv.ParseUint(parts[1], 10, 16); err == nil {
			e.Number = uint32(n)
		}
		if parts[3] != "" {
			e.Hosts = append(e.Hosts, parts[3])
		}
	}
	if !istio && l.serverName != "" {
		e.Hosts = append(e.Hosts, l.serverName)
	}
	// ztmesh uses listener names such as "in/http" and "in/http/plaintext", and cluster names such as
	// "svc/shop/orders/http" and "ext/shop/stripe/api.stripe.com".
	if port, inbound := strings.CutPrefix(l.listener, "in/"); inbound {
		e.Port, e.Plaintext = strings.CutSuffix(port, "/plaintext")
		if port, tunnel := strings.CutSuffix(port, "/tunnel"); tunnel { // a gateway's CONNECT request to a TCP port
			e.Port, e.TCP, e.Method, e.Path = port, true, "", ""
		}
	}
	// For a tunnel to a selected instance, the cluster's name has a suffix, and its name in statistics has a prefix.
	cluster := strings.TrimPrefix(strings.TrimSuffix(l.cluster, "/_instances"), "instances/")
	if backend, routed := strings.CutPrefix(cluster, "backend/"); routed { // such as "backend/shop/orders/http+subset=canary"
		backend, _, _ = strings.Cut(backend, "+")
		cluster = "svc/" + backend
	}
	if parts := fourParts(cluster, "/"); parts != nil && (parts[0] == "svc" || parts[0] == "ext") {
		e.Service = spec.Ref{Namespace: parts[1], Name: parts[2]}
		if parts[0] == "svc" {
			e.Port = parts[3]
		}
	}
	e.Foreign = !strings.HasPrefix(l.listener, "in/")
}

// fourParts splits s, or returns nil if s does not have exactly four parts.
func fourParts(s, separator string) []string {
	if strings.Count(s, separator) != 3 {
		return nil
	}
	return strings.Split(s, separator)
}

// spiffeID returns the first SPIFFE ID in a comma-separated list of URIs, which is how Envoy logs a
// certificate's URI SANs.
func spiffeID(uris string) string {
	for uri := range strings.SplitSeq(uris, ",") {
		if uri = strings.TrimSpace(uri); strings.HasPrefix(uri, "spiffe://") {
			return uri
		}
	}
	return ""
}

// timeLayouts lists the supported timestamp formats. Each format also accepts fractional seconds. A timestamp
// without a time zone is interpreted as UTC, because Envoy logs in UTC.
var timeLayouts = []string{
	time.RFC3339, "2006-01-02T15:04:05Z0700", "2006-01-02T15:04:05",
	"2006-01-02 15:04:05Z07:00", "2006-01-02 15:04:05Z0700", "2006-01-02 15:04:05", "02/Jan/2006:15:04:05 -0700",
}

// parseTime parses a date and time, or a Unix timestamp in seconds, milliseconds, microseconds, or
// nanoseconds. It returns the zero time if s is empty.
func parseTime(s string) (time.Time, error) {
	if s == "" {
		return time.Time{}, nil
	}
	for _, layout := range timeLayouts {
		if t, err := time.Parse(layout, s); err == nil {
			return t.UTC(), nil
		}
	}
	const earliest, latest = 1e9, 1e10 // Unix times in the years 2001 and 2286
	if n, err := strconv.ParseFloat(s, 64); err == nil {
		for _, unit := range []float64{1, 1e3, 1e6, 1e9} {
			if seconds := n / unit; seconds >= earliest && seconds < latest {
				return time.UnixMicro(int64(seconds * 1e6)).UTC(), nil
			}
		}
	}
	return time.Time{}, fmt.Errorf("invalid time %.40q; expected a format such as 2026-01-31T18:00:00Z", s)
}

// The present function returns s, or "" if s is the dash that Envoy writes for a missing value.
func present(s string) string {
	if s == "-" {
		return ""
	}
	return s
}
