// Package gatewayclient is the client for people and machines outside the mesh. It logs in at an EdgeGateway, opens
// tunnels, forwards HTTP requests, and manages access requests. It needs only the gateway's public port.
package gatewayclient

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strings"
	"sync/atomic"
	"time"

	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
)

const (
	// maxResponse limits the body of a gateway's response.
	maxResponse = 4 << 20
	// A call is repeated while the servers are unavailable, for about as long as they need to elect a leader.
	maxRetries = 5
	retryPause = time.Second
)

// Client calls one gateway. It is safe for concurrent use, and several processes can share its Store.
type Client struct {
	Gateway Address
	Store   Store
	Roots   *x509.CertPool // nil selects the system's roots
	// Proxy returns the forward proxy for a URL, or nil for a direct connection.
	Proxy   func(*url.URL) (*url.URL, error)
	Timeout time.Duration // limits each request, but neither a login nor an open tunnel
	User    Interaction
	// Bearer returns a JWT from an identity provider. If it is set, tunnels and sites use that JWT instead of a login.
	Bearer func() (string, error)
	// BearerFile names the file from which Bearer reads. It is empty if the token cannot change.
	BearerFile string
	// StopLogins prevents further logins once one has failed. The client still uses a login that another process saves.
	StopLogins bool

	failedAt atomic.Pointer[string] // the token that was saved when a login last failed
	notices  notices
}

// RequestAccess creates an access request.
func (c *Client) RequestAccess(ctx context.Context, req logintoken.NewAccessRequest) (resp logintoken.AccessRequest, err error) {
	_, err = c.call(ctx, logintoken.AccessRequestPath, req, &resp)
	return resp, err
}

// DecideAccess approves, denies or revokes an access request.
func (c *Client) DecideAccess(ctx context.Context, req logintoken.AccessDecision) (resp logintoken.AccessRequest, err error) {
	_, err = c.call(ctx, logintoken.AccessDecidePath, req, &resp)
	return resp, err
}

// ListAccess returns the access requests that the user made or may approve.
func (c *Client) ListAccess(ctx context.Context, req logintoken.AccessQuery) (resp logintoken.AccessList, err error) {
	_, err = c.call(ctx, logintoken.AccessListPath, req, &resp)
	return resp, err
}

// call sends a request with the user's login, and returns the login that it used. It logs in if there is no valid
// login, and at most once more for a step-up. The request must be safe to repeat.
func (c *Client) call(ctx context.Context, path string, req, resp any) (Login, error) {
	return c.callWith(ctx, path, req, resp, maxRetries, c.Timeout, "")
}

// stepUpKey identifies a step-up that the gateway demands of a login.
func stepUpKey(l Login, p *logintoken.Problem) string { return l.Token + " " + p.StepUp }

// callWith is like call, but takes the number of retries, the timeout of each attempt, and the stepUpKey of a step-up that is
// known not to help.
func (c *Client) callWith(ctx context.Context, path string, req, resp any, retryLimit int, timeout time.Duration, futile string) (Login, error) {
	var rejected, stepUp string
	loggedIn, steppedUp, retries := false, false, 0
	for {
		login, fresh, err := c.currentLogin(ctx, rejected, stepUp)
		if err != nil {
			return Login{}, err
		}
		loggedIn, steppedUp = loggedIn || fresh, steppedUp || fresh && stepUp != ""
		attempt, cancel := context.WithTimeout(ctx, timeout)
		err = c.post(attempt, path, login.Token, req, resp)
		cancel()
		switch p, _ := errors.AsType[*logintoken.Problem](err); {
		case p != nil && p.Code == logintoken.ProblemUnavailable && retries < retryLimit && wait.Sleep(ctx, retryPause) == nil:
			retries++
			continue
		case p != nil && p.Code == logintoken.ProblemLogin && !loggedIn:
		// A new login can also overcome an outage, but a caller that allows no retries has a saved token for that.
		case p != nil && (p.Code == logintoken.ProblemStepUp || retryLimit > 0) && p.StepUp != "" && !steppedUp && stepUpKey(login, p) != futile:
			c.User.Tell(p.Message)
			stepUp = p.StepUp
		default:
			return login, err
		}
		rejected = login.Token
	}
}

// post sends one JSON request. If the gateway rejects it, the error is a *logintoken.Problem.
func (c *Client) post(ctx context.Context, path, token string, req, resp any) error {
	body, err := json.Marshal(req)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, c.Timeout)
	defer cancel()
	r, err := http.NewRequestWithContext(ctx, http.MethodPost, c.Gateway.URL(path), bytes.NewReader(body))
	if err != nil {
		return err
	}
	r.Header.Set("Content-Type", "application/json")
	if token != "" {
		r.Header.Set(logintoken.Header, token)
	}
	// A transport follows no redirects, so the token cannot reach another host.
	transport := http.Transport{DialContext: c.dial, TLSClientConfig: c.tlsConfig(), DisableKeepAlives: true}
	response, err := transport.RoundTrip(r)
	if err == nil {
		defer response.Body.Close()
		body, err = io.ReadAll(io.LimitReader(response.Body, maxResponse))
	}
	if err != nil {
		return &UnreachableError{c.Gateway, err}
	}
	return decodeResponse(c.Gateway, response.StatusCode, body, resp)
}

// decodeResponse decodes the body of a successful response into resp, or returns the response's problem.
func decodeResponse(gateway Address, status int, body []byte, resp any) error {
	var p logintoken.Problem
	switch {
	case status == http.StatusOK && json.Unmarshal(body, resp) == nil:
		return nil
	case status != http.StatusOK && json.Unmarshal(body, &p) == nil && p.Code != "" && p.Message != "":
		return &p
	case status == http.StatusTooManyRequests:
		return problemf(logintoken.ProblemBusy, "gateway %s has received too many requests from your address; try again in a minute", gateway)
	case status >= http.StatusInternalServerError:
		return problemf(logintoken.ProblemUnavailable, "gateway %s responded with status %d; try again, or ask its operator to check its agent", gateway, status)
	}
	return problemf(logintoken.ProblemNotFound, "%s is not the login host of a ztmesh gateway (status %d); use the host from the gateway's login.host", gateway, status)
}

func problemf(code, format string, args ...any) *logintoken.Problem {
	return &logintoken.Problem{Code: code, Message: fmt.Sprintf(format, args...)}
}

// HasCode reports whether err is a problem with the given code.
func HasCode(err error, code string) bool {
	p, ok := errors.AsType[*logintoken.Problem](err)
	return ok && p.Code == code
}

// Temporary reports whether a request may succeed if it is repeated later.
func Temporary(err error) bool {
	_, unreachable := errors.AsType[*UnreachableError](err)
	return unreachable || HasCode(err, logintoken.ProblemBusy) || HasCode(err, logintoken.ProblemUnavailable)
}

func (c *Client) tlsConfig(protocols ...string) *tls.Config {
	return &tls.Config{ServerName: c.Gateway.Host, RootCAs: c.Roots, MinVersion: tls.VersionTLS12, NextProtos: protocols}
}

// isToken reports whether s consists of the characters of a JWT, so that it is safe in a header.
func isToken(s string) bool {
	return s != "" && !strings.ContainsFunc(s, func(r rune) bool { return r <= ' ' || r > '~' })
}
