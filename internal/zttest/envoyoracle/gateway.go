package envoyoracle

import (
	"bufio"
	"cmp"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/internal/zttest/script"
	"github.com/ztmesh/ztmesh/internal/zttest/specgen"
	"github.com/ztmesh/ztmesh/xds"
)

// A test client takes the place of a gateway's proxy. It has the gateway's certificate but makes none of the gateway's
// checks, so the tests show what a callee allows if its gateway is compromised.

// loginSigner names the key with which the servers sign login tokens. See specgen.Key.
const loginSigner = "_servers"

// The protocol with which a gateway opens a tunnel. It cannot change, because proxies of different releases use it.
const (
	tunnelProtocol = "ztmesh-tunnel"
	tunnelPath     = "/.well-known/ztmesh/tunnel"
)

// FromGateway reports whether the caller of a request is an EdgeGateway.
func (s *Spec) FromGateway(r policy.Request) bool {
	ref, ok := s.Index.WorkloadOf(r.CallerID)
	return ok && s.Index.IsGateway(ref)
}

func (s *Spec) isTunnel(q Probe) bool { return q.TCP && s.FromGateway(q.Request.Request) }

// clientHeaders returns the header in which a gateway reports the source of a probe.
func (s *Spec) clientHeaders(q Probe) []policy.Header {
	if !s.FromGateway(q.Request.Request) {
		return nil
	}
	return []policy.Header{{Name: logintoken.RealIPHeader, Value: cmp.Or(q.Source, netip.AddrFrom4([4]byte{127, 0, 0, 1})).String()}}
}

// loginHeaders returns the headers that carry a probe's login token.
func (s *Spec) loginHeaders(q Probe) []policy.Header {
	if q.Login == nil {
		return nil
	}
	claims, signer := s.loginClaims(q), loginSigner
	switch q.Login.Defect {
	case script.TokenExpired:
		claims["exp"] = time.Now().Add(-time.Hour).Unix()
	case script.TokenProviderKey:
		signer = q.Login.Provider
	}
	token := specgen.Token(signer, claims)
	switch q.Login.Defect {
	case script.TokenInvalid:
		token = specgen.Forge(token)
	case script.TokenUnsigned:
		token = unsigned(token)
	case script.TokenTwo:
		return []policy.Header{{Name: logintoken.Header, Value: token}, {Name: logintoken.Header, Value: token}}
	}
	return []policy.Header{{Name: logintoken.Header, Value: token}}
}

// loginClaims returns the claims of a probe's login token, which it selects or reduces with the functions that the servers
// use. The evaluator sees all values, so a value that is dropped by mistake causes a difference.
func (s *Spec) loginClaims(q Probe) map[string]any {
	at, claims := q.Token.Login, maps.Clone(q.Login.Claims)
	subject, _ := claims[s.Index.SubjectClaim(q.Login.Provider)].(string)
	if login, ok := s.Index.Login(at.Gateway); ok && login.Provider == q.Login.Provider {
		needs := s.Index.LoginNeeds(at.Gateway, at.Host)
		if claims = needs.Select(subject, q.Login.Claims); q.Reduced {
			claims, _ = needs.Reduce(subject, q.Login.Claims)
		}
	}
	claims["sub"] = q.Login.Claims["sub"]
	claims["iss"], claims["aud"] = logintoken.Issuer(q.Login.Provider), logintoken.Audience(at.Gateway.String(), at.Host)
	if at.Namespace != "" {
		claims[logintoken.NamespaceClaim] = at.Namespace
	}
	return claims
}

// tunnel opens a tunnel and records the callee's response, which arrives after the callee has dialed the application.
func (h *Session) tunnel(c net.Conn, q Probe, a *Answer) error {
	authority := xds.TunnelHost(q.Service.String())
	if q.Login != nil {
		authority = q.Token.Login.Host
	}
	var text strings.Builder
	fmt.Fprintf(&text, "POST %s HTTP/1.1\r\nHost: %s:0\r\nTransfer-Encoding: chunked\r\n", tunnelPath, authority)
	for _, f := range h.headers(q, a.number) {
		fmt.Fprintf(&text, "%s: %s\r\n", f.Name, f.Value)
	}
	if _, err := io.WriteString(c, text.String()+"\r\n"); err != nil {
		return err
	}
	resp, err := http.ReadResponse(bufio.NewReader(c), nil)
	if err != nil {
		return err
	}
	a.Answer = mesh.Answer{Status: resp.StatusCode, Reason: resp.Header.Get(xds.ReasonHeader), Closes: true}
	return nil
}

// userHeaders lists the headers in which an application receives the user of a request through a gateway.
var userHeaders = []string{logintoken.SubjectHeader, logintoken.ProviderHeader, logintoken.EmailHeader, logintoken.UsernameHeader}

// compareUser checks that an application received no user other than the one in a valid token from a gateway. It returns
// "" if so, and otherwise a description of the problem.
func (h *Session) compareUser(q Probe, got *Received) string {
	if got.Header(logintoken.Header) != nil {
		return "the application received the login token"
	}
	want := map[string]string{}
	hasUser := h.FromGateway(q.Request.Request) && q.Token.State == policy.TokenValid
	// A callee ignores a bearer token that no grant needs.
	if hasUser && (q.Login != nil || got.Header(logintoken.ProviderHeader) != nil) {
		want[logintoken.SubjectHeader] = h.Index.SubjectOf(q.Token)
		want[logintoken.ProviderHeader] = q.Token.Provider
	}
	for _, name := range userHeaders {
		values := got.Header(name)
		if value, err := url.PathUnescape(strings.Join(values, ",")); err != nil || value != want[name] {
			return fmt.Sprintf("the application received %s: %q, want %q", name, values, want[name])
		}
	}
	return ""
}
