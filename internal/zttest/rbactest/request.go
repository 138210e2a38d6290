package rbactest

import (
	"net/netip"
	"strings"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	"google.golang.org/protobuf/types/known/anypb"
)

// Request is an HTTP request or a TCP connection as the proxy receives it.
type Request struct {
	Peer   string     // the URI SAN of the client's verified certificate, or empty if it has none
	TLS    bool       // false for plaintext
	Source netip.Addr // the address of the TCP peer
	Time   time.Time
	// ServerName is the SNI. Leave it empty unless the listener has a TLS inspector.
	ServerName string
	// ALPN is the application protocol that selects a filter chain. Leave it empty unless the request opens a tunnel.
	ALPN string

	// Method, Path, Authority and Headers apply only to HTTP requests. Path is the :path header as sent,
	// including the query. Headers lists the request's headers in order, with lowercase names. Headers does
	// not include pseudo-headers or the host, connection and upgrade headers.
	Method, Path, Authority string
	Headers                 []Header
	Upgrade                 string // the protocol requested by an upgrade or an extended CONNECT

	// Tokens is a function that verifies a JWT in compact form. It returns the JWT's content and reports
	// whether the JWT is valid. If Tokens is nil, every JWT is invalid.
	Tokens func(compact string) (Token, bool)
	// Refused sets the response of the simulated external authorizer. If Refused is true and the proxy calls
	// the authorizer, the request is denied.
	Refused bool
}

// Header is one header line.
type Header struct{ Name, Value string }

// Token is the content of a JWT that has a valid signature and lifetime.
type Token struct {
	Issuer   string
	Audience string         // if empty, every provider accepts the audience
	Claims   map[string]any // as encoding/json decodes them
}

// Verdict is the proxy's decision about a request.
type Verdict struct {
	Allowed bool   // whether the request reaches the application or the health check responds
	Status  int    // the status of the proxy's own response; 0 if it sends none or closes the connection
	Filter  string // the filter that decided, or one of the Stage constants
	Policy  string // the policy that the filter named, if any
	Cluster string // the cluster that the request is forwarded to; for a split, one of its clusters
	Shadow  string // the policy that the shadow rules named, if any
}

// These constants name the processing stages that can produce a verdict but are not filters.
const (
	StageTLS     = "tls"     // the handshake failed, or no filter chain matched the connection
	StageRequest = "request" // the connection manager rejected the request as malformed
	StageRoute   = "route"   // no virtual host or route matched
)

// The stream type holds the state of a request as it passes through the filters.
type stream struct {
	proxy    *Proxy
	req      Request
	http     bool
	port     uint32
	headers  []Header                  // includes pseudo-headers; modified by filters
	state    map[string]string         // filter state
	metadata map[string]map[string]any // dynamic metadata
	routed   string                    // the name of the route
	found    bool                      // whether a route matched
	perRoute map[string]*anypb.Any     // the route's filter configurations, by filter name
	upgrades []string                  // the upgrade types that the route accepts
	shadow   string
	allowed  string // the last policy that allowed the request

	selected *corev3.TypedExtensionConfig // the filter that the matcher of a composite filter has chosen
	responds []func() error               // the scripts that wait for the response; see runLua
}

// header returns the values of a header, joined as Envoy joins them.
func (s *stream) header(name string) (string, bool) {
	name = strings.ToLower(name)
	var values []string
	for _, h := range s.headers {
		if h.Name == name {
			values = append(values, h.Value)
		}
	}
	return strings.Join(values, ","), values != nil
}

func (s *stream) removeHeader(name string) {
	name = strings.ToLower(name)
	kept := s.headers[:0:0]
	for _, h := range s.headers {
		if h.Name != name {
			kept = append(kept, h)
		}
	}
	s.headers = kept
}

func (s *stream) addHeader(name, value string) {
	s.headers = append(s.headers, Header{strings.ToLower(name), value})
}
