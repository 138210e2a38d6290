package learn

import (
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/traffic"
	"github.com/ztmesh/ztmesh/internal/net/wellknown"
)

// This file chooses the kind of external service that keeps the recorded calls to one port of a server working.

// The kinds of suggested services.
const (
	ownTLS     = "tls"         // the applications use TLS themselves
	tlsAsTCP   = "tls-tcp"     // like ownTLS, but the service receives no plain requests
	anyBytes   = "tcp"         // the protocol is unknown, and may start TLS late
	noWaiting  = "tcp-at-once" // like anyBytes, but the proxy must not wait for the client's first bytes
	plainHTTP  = "http"        // the server may not support TLS
	plainHTTP2 = "h2c"         // like plainHTTP, but the server may support only HTTP/2
	addedTLS   = "https"       // the applications send plain requests and rely on the proxy to add TLS
	plainTCP   = "plaintext"   // plain HTTP that the proxy cannot forward request by request
)

const webSocket = "websocket"

// traits holds what the record of a call tells beyond its protocol and method.
type traits struct {
	sentFirst, upgrade string
	http2, unresolved  bool // see policy.Dial
	chosenSource       bool
	otherHost          bool
	reached            bool // the call has reached the server unchanged
	direct             bool // no proxy has seen the call, so its protocol is a guess
}

func traitsOf(r traffic.Request) traits {
	t := traits{
		sentFirst: r.Dialed.SentFirst, http2: r.Dialed.HTTP2, unresolved: r.Dialed.Unresolved,
		chosenSource: r.Dialed.ChosenSource, otherHost: r.Dialed.OtherHost,
		reached: r.Verdict != traffic.Denied && !r.Explicit && (r.Direct || r.Grant == spec.Ref{}), direct: r.Direct,
	}
	if r.Dialed.Protocol == policy.HTTP {
		t.upgrade = r.Upgrade
	}
	return t
}

// unparsed reports whether the calls are plain HTTP whose requests the proxy has not read.
func (u use) unparsed() bool { return u.protocol == policy.HTTP && u.method == "" }

// onlyAsBytes reports whether the calls are requests that an HTTP service does not forward.
func (u use) onlyAsBytes() bool {
	return u.method == "CONNECT" || u.otherHost || u.upgrade != "" && u.upgrade != webSocket
}

// stalls reports whether the calls would hang while the proxy waits for the client's first bytes.
func (u use) stalls() bool {
	return u.sentFirst == policy.SentByServer || u.sentFirst == policy.SentByClientShort
}

// kindOf returns the kind of service that admits all calls to one port of a server.
func kindOf(s server, uses []use) string {
	has := func(f func(use) bool) bool { return slices.ContainsFunc(uses, f) }
	speaks := func(protocol string) bool { return has(func(u use) bool { return u.protocol == protocol }) }
	tls, http, port := speaks(policy.TLS), speaks(policy.HTTP), uses[0].port
	// Plain requests to port 443 are meant to get TLS from the proxy, unless the server has accepted them without TLS.
	needsTLS := s.host != "" && port == 443 && http && !has(func(u use) bool { return u.protocol == policy.HTTP && u.reached })
	http2 := has(func(u use) bool { return u.http2 })
	switch {
	case needsTLS && tls && !speaks(policy.TCP):
		return ownTLS // a passthrough service also adds TLS to plain requests
	case speaks(policy.TCP), tls && (http || s.host == ""):
		if mustNotWait(s, uses) {
			return noWaiting
		}
		return anyBytes
	case tls:
		return ownTLS
	case s.host == "", has(func(u use) bool {
		return u.onlyAsBytes() || u.upgrade != "" && http2 || u.http2 != http2 ||
			u.unparsed() && (likelyProxy(s, port) || port == alternateHTTPPort)
	}):
		return plainTCP
	case needsTLS:
		return addedTLS
	case http2:
		return plainHTTP2
	}
	return plainHTTP
}

// mustNotWait reports whether a TCP service needs serverFirst. If the records do not tell who sends first, it chooses the
// setting that works either way.
func mustNotWait(s server, uses []use) bool {
	switch port := uses[0].port; {
	case wellknown.ServerFirst(port): // the default
		return false
	case slices.ContainsFunc(uses, use.stalls):
		return true
	case s.host == "", wellknown.LateTLS(port): // the proxy does not insist on the first bytes of a call by address
		return false
	case wellknown.LikelyServerFirst(port): // only some SSH clients wait for the greeting
		return true
	}
	return !slices.ContainsFunc(uses, func(u use) bool { return u.protocol != policy.TCP || u.sentFirst == policy.SentByClient })
}

// forwardsBytes reports whether a kind of service needs grants without methods, even for plain requests.
func forwardsBytes(kind string) bool {
	return kind == anyBytes || kind == noWaiting || kind == plainTCP
}

// alternateHTTPPort is as common for forward proxies as for ordinary HTTP servers.
const alternateHTTPPort = 8080

// likelyProxy reports whether the name or the port of a server suggests a forward proxy.
func likelyProxy(s server, port uint32) bool {
	label, _, _ := strings.Cut(s.host, ".")
	return slices.Contains([]uint32{1080, 3128, 3129, 8118}, port) || strings.Contains(label, "squid") ||
		strings.Contains(label, "proxy") && port != 443 && (port != 80 || !packageRegistry.MatchString(s.host))
}

// packageRegistry matches the names of package registries, which are often called proxies too.
var packageRegistry = regexp.MustCompile(`golang|goproxy|npm|pypi|maven|nuget|registry`)

// kindOfExisting returns a kind that treats the same calls as an existing service does.
func kindOfExisting(e *policy.External) string {
	switch e.Protocol {
	case policy.TCP:
		return anyBytes
	case policy.HTTP:
		return plainHTTP
	}
	return plainHTTP2
}

// withWebSockets adds a WebSocket to each call of an HTTP service whose requests were not read, because any of those
// requests may have been a handshake.
func withWebSockets(kind string, uses []use) []use {
	out := slices.Clone(uses)
	for _, u := range uses {
		if u.upgrade = webSocket; kind == plainHTTP && u.unparsed() {
			out = append(out, u)
		}
	}
	return out
}

// misfit explains why an existing service would break recorded calls even with a grant, or returns "".
func misfit(e *policy.External, u use) string {
	switch tcp := e.Protocol == policy.TCP; {
	case u.protocol != policy.HTTP && !tcp && !e.Passthrough:
		return fmt.Sprintf("%s accepts only plain HTTP requests; call it with http://, or set tls.passthrough in the Service", e.Service)
	case !tcp && (u.sentFirst != "" && u.sentFirst != policy.SentByClient || u.onlyAsBytes()):
		return fmt.Sprintf("%s accepts only HTTP and TLS, which these calls do not fit; set \"protocol: tcp\" and \"serverFirst: true\" in the Service", e.Service)
	case u.http2 && e.Protocol == policy.HTTP:
		return fmt.Sprintf("%s uses HTTP/1.1, but the application uses HTTP/2; set \"protocol: http2\" in the Service", e.Service)
	case u.reached && u.protocol != policy.TLS && !e.Plaintext && (tcp && !e.Passthrough || !tcp && u.port != 80):
		return fmt.Sprintf("%s adds TLS, but these calls went to the same port without it; unless the server accepts both, "+
			"set \"protocol: tcp\" and tls.passthrough in the Service", e.Service)
	case tcp && u.protocol == policy.TLS && !e.Passthrough && !e.Plaintext:
		return fmt.Sprintf("%s adds TLS, but the application uses TLS itself; set tls.passthrough in the Service", e.Service)
	case tcp && u.stalls() && e.Passthrough && e.Hosts != nil && !e.ServerFirst && !wellknown.ServerFirst(u.port) && !e.PortRanges.Contains(u.port):
		return fmt.Sprintf("the proxy would wait for data that the application does not send; set \"serverFirst: true\" in Service %s", e.Service)
	}
	return ""
}
