package policy

import (
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/identity/names"
)

// Request is an HTTP request or a TCP connection, as seen by the authorizing proxy. The callee's proxy
// normally authorizes a request. For an external service, the caller's own proxy does.
type Request struct {
	CallerID     string   // the URI SAN of the peer's verified certificate; empty if there is none
	Service      spec.Ref // a workload or an external service; see Resolve
	Port         string   // empty means the service's only port
	TCP          bool     // a connection to a TCP port; Method, Path, and Authority are empty
	Method, Path string   // as sent; Path includes the query
	Authority    string   // empty means one of the port's host names

	Plaintext bool       // sent without TLS; CallerID is empty
	ToFurther netip.Addr // the dialed address, if it is a further address of the service; matters only for plaintext requests
	Instances []Instance // the mesh's instances; only those at Source matter, and only for plaintext requests
	Source    netip.Addr // the proxy's TCP peer, or the client if the caller is a gateway (see ClientAddress); zero means 127.0.0.1
	Headers   []Header   // as sent, in order; excludes pseudo-headers, host, and authorization
	Upgrade   string     // "websocket" for an upgrade request and for extended CONNECT
	Token     Token      // from the authorization header, or a login token
	Time      time.Time  // when the request starts; the zero time satisfies no time condition
	Started   time.Time  // when an open stream started, if Time is later; maxAge and CEL then use it instead of Time
	PlainHTTP bool       // the client has sent the request to a plain HTTP listener of the calling gateway
	Denied    bool       // the external authorizer would deny the request
}

// Text formats the service, port, method, and path of r in the syntax that spec.ParseRequest accepts.
func (r *Request) Text() string {
	to := r.Service.String() + ":" + r.Port
	switch {
	case r.TCP:
		return "TCP " + to
	case r.Upgrade != "":
		return "WS " + to + " " + r.Path
	}
	return r.Method + " " + to + " " + r.Path
}

// Header is one request header. Its name is lowercase.
type Header struct{ Name, Value string }

// Token is the result of verifying a request's JWT.
type Token struct {
	State    TokenState
	Provider string         // set only for a valid token
	Claims   map[string]any // set only for a valid token; as decoded by encoding/json
	Login    *Login         // set only for a login token, whether it is valid or not
	// Unverified is the Authorization header as sent, or at least the payloads of its JWTs. Only Blocks read it. It may
	// be empty if the header has no JWT other than the valid token.
	Unverified string
	// Lapsed is set for the invalid token of an open stream if the token was valid at its start. The application may have received
	// its user, so it does not count as a token of the application's own.
	Lapsed bool
	// Known is set if the Claims come from the servers' knowledge of a person; see AddKnownClaims.
	Known *KnownClaims
}

// Login identifies where a login token is valid.
type Login struct {
	Gateway spec.Ref
	Host    string // lowercase and without a port; empty means any host that leads to the port
	// Namespace is the token's logintoken.NamespaceClaim, or empty.
	Namespace string
}

// TokenState indicates whether a request has a JWT and whether the JWT is valid.
type TokenState uint8

// The states of a token.
const (
	TokenNone    TokenState = iota // the request has no JWT
	TokenInvalid                   // the JWT fails verification, or the request has more than one
	TokenValid
)

// bearer returns the part of the request's token that comes from an Authorization header that the application can read.
func (r *Request) bearer() Token {
	switch {
	case r.TCP:
		return Token{}
	case r.Token.Login != nil:
		return Token{Unverified: r.Token.Unverified}
	}
	return r.Token
}

// header returns the value of a header as Envoy's matchers see it. Repeated headers are joined with commas
// (RFC 9110, section 5.3). A header that is listed in Connection is reported as absent, because the proxy
// removes it.
func (r *Request) header(name string) (value string, present bool) {
	for _, h := range r.Headers {
		switch {
		case h.Name == "connection" && slices.ContainsFunc(strings.Split(h.Value, ","), func(s string) bool {
			return strings.EqualFold(strings.TrimSpace(s), name)
		}):
			return "", false
		case h.Name != name:
		case present:
			value += "," + h.Value
		default:
			value, present = h.Value, true
		}
	}
	return value, present
}

// source returns the TCP peer's address. Like Envoy, it converts IPv4-mapped IPv6 addresses to IPv4 and
// ignores zones.
func (r *Request) source() netip.Addr {
	if !r.Source.IsValid() {
		return netip.AddrFrom4([4]byte{127, 0, 0, 1})
	}
	return r.Source.Unmap().WithZone("")
}

// ClientAddress returns the Source of a gateway's request, given the address that the gateway has reported. If the text
// is not an IP address, or is 0.0.0.0, with which a gateway logs an unknown client, the result matches no sourceCIDRs.
func ClientAddress(text string) netip.Addr {
	address, err := netip.ParseAddr(text)
	if err != nil || address == netip.IPv4Unspecified() {
		return netip.IPv6Unspecified().WithZone("unknown")
	}
	return address
}

// knowsSource reports whether r.Source is a real address. The unspecified address with a zone stands for an unknown one.
func (r *Request) knowsSource() bool { return r.Source.Zone() == "" || !r.source().IsUnspecified() }

// variables returns the variables available to a CEL expression (spec.CELVariables). An expression fails if
// it reads a missing variable. The following variables can be missing:
//   - The time is omitted if the request has none.
//   - The path is omitted if HTTP servers could interpret it in different ways.
//   - The method is omitted if it contains lowercase letters, because some servers treat it as uppercase.
func (r *Request) variables() map[string]any {
	_, query, _ := strings.Cut(r.Path, "?")
	headers := map[string]string{}
	for _, h := range r.Headers {
		if value, present := r.header(h.Name); present {
			headers[h.Name] = value
		}
	}
	vars := map[string]any{
		"request.query":   query,
		"request.host":    strings.ToLower(bareHost(r.Authority)),
		"request.headers": headers,

		"connection.uri_san_peer_certificate": r.CallerID,
	}
	if r.Method == strings.ToUpper(r.Method) {
		vars["request.method"] = r.Method
	}
	if path, ok := plainPath(r.Path); ok {
		vars["request.url_path"] = path
	}
	if !r.Time.IsZero() {
		vars["request.time"] = r.start()
	}
	return vars
}

// isToken reports whether s has the syntax of a method name.
func isToken(s string) bool { return names.Token(s) }
