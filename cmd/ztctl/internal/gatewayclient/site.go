package gatewayclient

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"

	"github.com/ztmesh/ztmesh/internal/net/tunnelconn"
	"github.com/ztmesh/ztmesh/internal/wire/leasecall"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/xds"
)

// maxRenewals limits how often one request is repeated with a new token. It may need both a login and a step-up.
const maxRenewals = 2

// Site sends requests with the user's login to one public host of a gateway. It is safe for concurrent use.
type Site struct {
	Address Address
	User    logintoken.User // empty for a bearer token

	client    *Client
	transport *siteTransport // follows no redirects and dials only Address, so the token cannot reach another host
	current   atomic.Pointer[siteToken]
	// exchanges keeps a client that repeats a denied request from using up its address's share of the gateway's logins.
	exchanges *rate.Limiter

	renewing sync.Mutex // held during an exchange; guards futile
	futile   string     // the stepUpKey of the last step-up that did not help
}

// siteToken pairs a login token with the CLI token that was exchanged for it.
type siteToken struct {
	Login
	cli string
}

// OpenSite logs in if necessary, and checks that the user can reach an application. If the port is 0, it asks the gateway.
func (c *Client) OpenSite(ctx context.Context, at Address) (*Site, error) {
	s := &Site{Address: at, client: c, exchanges: rate.NewLimiter(2, 20)}
	var token Login
	if c.Bearer == nil {
		var err error
		if token, err = s.firstToken(ctx); err != nil {
			return nil, err
		}
		s.Address.Port, s.User = uint16(token.Port), token.User
		if at.Port != 0 && at != s.Address {
			return nil, problemf(logintoken.ProblemInvalid, "gateway %s does not serve %s on port %d; use %s", c.Gateway, at.Host, at.Port, s.Address.URL(""))
		}
	}
	s.Address.Port = cmp.Or(s.Address.Port, httpsPort)
	direct := &Client{Gateway: s.Address, Roots: c.Roots, Proxy: c.Proxy, Timeout: c.Timeout, Bearer: c.Bearer}
	s.transport = &siteTransport{template: &http.Transport{
		DialContext: func(ctx context.Context, network, address string) (net.Conn, error) {
			ctx, cancel := context.WithTimeout(ctx, c.Timeout)
			defer cancel()
			return direct.dial(ctx, network, address)
		},
		TLSClientConfig: direct.tlsConfig(), TLSHandshakeTimeout: c.Timeout, ForceAttemptHTTP2: true, DisableCompression: true,
		ExpectContinueTimeout: time.Second, IdleConnTimeout: time.Minute,
	}}
	err := s.probe(ctx, token)
	if err == nil && c.Bearer != nil {
		err = direct.checkBearer(ctx)
	}
	if err != nil {
		s.Close()
		return nil, err
	}
	return s, nil
}

// Close closes the idle connections to the gateway.
func (s *Site) Close() { s.transport.CloseIdleConnections() }

// firstToken asks for a new token, which also checks the user's access. If the gateway cannot reach the servers, it returns
// the token of an earlier command.
func (s *Site) firstToken(ctx context.Context) (Login, error) {
	c := s.client
	var saved Login
	login, err := c.Store.Login(c.Gateway)
	if err != nil || read(s.tokenFile(login), &saved) != nil || !isCurrent(saved) {
		return s.exchange(ctx, "", maxRetries)
	}
	token, err := s.exchange(ctx, "", 0)
	if Temporary(err) && !errors.Is(err, ErrLogin) {
		saved.Denied = false // the Grants may have changed
		s.current.Store(&siteToken{saved, login.Token})
		return saved, nil
	}
	return token, err
}

func (s *Site) tokenFile(login Login) string {
	return s.client.Store.tunnelFile(s.client.Gateway, login, Target{Host: s.Address.Host})
}

// probe checks the connection to the gateway with a request that does not reach the application. If the gateway has
// announced a denial, probe provokes it, to get a decision ID.
func (s *Site) probe(ctx context.Context, token Login) error {
	ctx, cancel := context.WithTimeout(ctx, s.client.Timeout)
	defer cancel()
	path, header := xds.HealthPath, http.Header{}
	if token.Denied {
		path = "/"
		header.Set(logintoken.Header, token.Token)
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodHead, s.Address.URL(path), nil)
	if err != nil {
		return err
	}
	req.Header = header
	resp, err := s.transport.RoundTrip(req)
	if err != nil {
		return &UnreachableError{s.Address, err}
	}
	defer resp.Body.Close()
	if token.Denied && verdictOf(resp) == denied {
		return &DeniedError{s.Address.URL(""), resp.Header.Get(decisionHeader)}
	}
	return nil
}

// checkBearer returns an error if the gateway rejects the bearer token. It asks for a tunnel that cannot exist, because
// the gateway answers that request itself, and only for a user. Any request to the application could be denied.
func (c *Client) checkBearer(ctx context.Context) error {
	token, err := c.Bearer()
	if err != nil {
		return err
	}
	conn, err := c.request(ctx, Target{Host: "token-check" + meshSuffix}, http.Header{"Authorization": {"Bearer " + token}})
	if err == nil {
		_ = conn.Close()
	} else if r, ok := errors.AsType[*tunnelconn.RejectedError](err); ok && r.Status == http.StatusUnauthorized {
		return errBearerRejected
	}
	return nil // an HTTP load balancer passes no tunnels
}

// exchange gets a token for the saved login, and logs in if necessary. The request is as in ExchangeRequest.Denied. After
// OpenSite has returned, the caller must hold s.renewing.
func (s *Site) exchange(ctx context.Context, request string, retries int) (token Login, err error) {
	req := logintoken.ExchangeRequest{Host: s.Address.Host, Denied: request}
	login, err := s.client.callWith(ctx, logintoken.CLIExchangePath, req, &token, retries, s.client.Timeout, s.futile)
	switch p := repetition(err); {
	case err == nil:
		s.current.Store(&siteToken{token, login.Token})
		_ = write(s.tokenFile(login), token) // only an outage makes a later command need the file
	case p != nil && !errors.Is(err, ErrLogin):
		s.futile = stepUpKey(login, p)
	}
	return token, err
}

// cached returns the last token, unless it has expired or the user has logged out or in since it was issued.
func (s *Site) cached() (Login, bool) {
	t := s.current.Load()
	login, err := s.client.Store.Login(s.client.Gateway)
	return t.Login, err == nil && login.Token == t.cli && isCurrent(t.Login)
}

// token returns the login token for a request.
func (s *Site) token(ctx context.Context) (Login, error) {
	if t, ok := s.cached(); ok {
		return t, nil
	}
	s.renewing.Lock()
	defer s.renewing.Unlock()
	if t, ok := s.cached(); ok {
		return t, nil
	}
	if err := s.exchanges.Wait(ctx); err != nil {
		return Login{}, err
	}
	return s.exchange(ctx, "", maxRetries)
}

// renew reports whether there is a token with other claims than the one with which a request was rejected.
func (s *Site) renew(ctx context.Context, rejected Login, req *http.Request) (bool, error) {
	s.renewing.Lock()
	defer s.renewing.Unlock()
	if t, ok := s.cached(); ok && payloadOf(t) != payloadOf(rejected) {
		return true, nil
	}
	if !s.exchanges.Allow() {
		return false, nil
	}
	t, err := s.exchange(ctx, describe(req), 0)
	return err == nil && payloadOf(t) != payloadOf(rejected), err
}

// payloadOf returns a token without its signature, which differs each time.
func payloadOf(l Login) string { return l.Token[:max(strings.LastIndexByte(l.Token, '.'), 0)] }

// describe returns a request as ExchangeRequest.Denied takes it. It keeps only the "?" of a query, which may contain secrets.
func describe(req *http.Request) string {
	path := req.URL.EscapedPath()
	if req.URL.RawQuery != "" {
		path += "?"
	}
	if req.Header.Get("Upgrade") != "" {
		return "WS " + path
	}
	return req.Method + " " + path
}

// A verdict is the decision of the proxies about a request.
type verdict int

const (
	passed verdict = iota // the response is the application's or its authorizer's, or reports a failure
	unauthenticated
	denied
	revoked // the application has received the request, but the access ended before the response started
)

// verdictOf reads a response. Applications cannot set the decision header, so the verdicts unauthenticated and denied
// prove that the request has not reached the application.
func verdictOf(resp *http.Response) verdict {
	grpc, location, challenge := resp.Header.Get("Grpc-Status"), resp.Header.Get("Location"), resp.Header.Get("WWW-Authenticate")
	switch {
	case resp.Header.Get(decisionHeader) == "":
	case resp.Header.Get(leasecall.RevokedHeader) != "":
		return revoked
	case resp.StatusCode == http.StatusUnauthorized && strings.HasPrefix(challenge, "Bearer"), grpc == grpcUnauthenticated, strings.HasPrefix(location, logintoken.LoginPath):
		return unauthenticated
	case resp.StatusCode == http.StatusForbidden, grpc == grpcPermissionDenied, strings.HasPrefix(location, logintoken.DeniedPath):
		return denied
	}
	return passed
}

// authorize adds the user's credential to a request, and returns the login token if it has added one.
func (s *Site) authorize(ctx context.Context, header http.Header) (token Login, err error) {
	header.Del(logintoken.Header)
	switch {
	case s.client.Bearer == nil:
		token, err = s.token(ctx)
		header.Set(logintoken.Header, token.Token)
	case header.Get("Authorization") == "":
		var bearer string
		bearer, err = s.client.Bearer()
		header.Set("Authorization", "Bearer "+bearer)
	}
	return token, err
}

var (
	errRepeat = problemf(logintoken.ProblemUnavailable,
		"your login was renewed, but the request's body was too long to send again; the application has not received the request, so repeat it")
	errRevoked        = errors.New("the response was withheld, but the application has received the request and may have executed it")
	errTwoCredentials = problemf(logintoken.ProblemLogin,
		"the request has its own Authorization header, so it cannot also carry the bearer token; log in instead of using --token-file, or send the application's credential in another header")
)

// send sends a request, and repeats it if the proxies reject it and a new token or a new login may help. If they deny it,
// send calls report and returns their response. A login uses ctx, so that it can outlast an impatient client.
func (s *Site) send(ctx context.Context, req *http.Request, body *replayBody, report func(error)) (*http.Response, error) {
	for renewals := 0; ; renewals++ {
		attempt := req.Clone(req.Context())
		token, err := s.authorize(ctx, attempt.Header)
		if err == nil {
			err = body.attach(attempt)
		}
		if err != nil {
			return nil, err
		}
		resp, err := s.transport.RoundTrip(attempt)
		if err == nil {
			s.takeRenewal(token, resp.Header)
		}
		switch {
		case errors.Is(err, errRepeat):
			return nil, errRepeat
		case err != nil:
			return nil, &UnreachableError{s.Address, err}
		case verdictOf(resp) == passed:
			return resp, nil
		case verdictOf(resp) == revoked:
			_ = resp.Body.Close()
			return nil, &EndedError{s.Address.URL(req.URL.EscapedPath()), errRevoked}
		}
		renewed := false
		if s.client.Bearer == nil && renewals < maxRenewals {
			renewed, err = s.renew(ctx, token, req)
		}
		if !renewed {
			err = s.explainRejection(req, resp, err)
		}
		// Only a browser can follow the redirect to the denial page.
		if !renewed && verdictOf(resp) == denied && resp.StatusCode != http.StatusFound && !errors.Is(err, ErrLogin) {
			report(err)
			return resp, nil
		}
		if _ = resp.Body.Close(); !renewed {
			return nil, err
		}
	}
}

// explainRejection returns the error for a request that the proxies have rejected, given the result of renew.
func (s *Site) explainRejection(req *http.Request, resp *http.Response, renewal error) error {
	target, decision := s.Address.URL(req.URL.EscapedPath()), resp.Header.Get(decisionHeader)
	switch v := verdictOf(resp); {
	case errors.Is(renewal, ErrLogin), renewal != nil && (v == unauthenticated || !Temporary(renewal)):
		return fmt.Errorf("%s %s is denied (decision ID %s): %w", req.Method, target, decision, renewal)
	case v == denied:
		return &DeniedError{target, decision}
	case s.client.Bearer == nil:
		return problemf(logintoken.ProblemLogin, "the login was rejected for %s, probably because it has just ended (decision ID %s); try again", target, decision)
	case req.Header.Get("Authorization") != "":
		return errTwoCredentials
	}
	return errBearerRejected
}
