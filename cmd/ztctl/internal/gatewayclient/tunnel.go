package gatewayclient

import (
	"context"
	"errors"
	"net/http"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/internal/net/tunnelconn"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/xds"
)

// decisionHeader holds the ID of the decision with which a service's proxy denied a tunnel.
const decisionHeader = "x-ztmesh-decision"

// hurriedTimeout limits an exchange that a saved token can replace, so that it fits into the connect timeouts of clients.
const hurriedTimeout = 2 * time.Second

// Tunnel is an open connection to a service.
type Tunnel struct {
	*tunnelconn.Conn
	Target Target          // has a port number, unless a bearer token opened the tunnel without one
	User   logintoken.User // empty for a bearer token

	client *Client
	opener Login // the login token or the bearer token that opened the tunnel
}

// DeniedError reports that a service's proxy denied a tunnel or a request.
type DeniedError struct {
	Target   string
	Decision string // the ID that "ztctl explain" takes; may be empty
}

func (e *DeniedError) Error() string {
	text := "access to " + e.Target + " is denied, because no Grant allows it or a Block denies it"
	if e.Decision != "" {
		text += " (decision ID " + e.Decision + ")"
	}
	return text
}

// EndedError reports that an open tunnel or a response was interrupted.
type EndedError struct {
	Target string
	Err    error
}

func (e *EndedError) Error() string {
	return "the connection to " + e.Target + " has ended: " + e.Err.Error()
}

func (e *EndedError) Unwrap() error { return e.Err }

var errBearerRejected = problemf(logintoken.ProblemLogin,
	"the bearer token was rejected; check that it has not expired, and that its issuer and audience match the IdentityProvider in the service's Grant")

// Open opens a tunnel. It logs in if necessary. The context applies only until the tunnel is open.
func (c *Client) Open(ctx context.Context, t Target) (*Tunnel, error) {
	if c.Bearer != nil {
		return c.connectAs(ctx, t, Login{})
	}
	// A saved token saves a round trip, and works while the gateway cannot reach the servers. With an instance, it is only
	// the fallback, because the name may have moved since.
	var saved Login
	login, err := c.Store.Login(c.Gateway)
	hasSaved := err == nil && read(c.Store.tunnelFile(c.Gateway, login, t), &saved) == nil && isCurrent(saved)
	if hasSaved && t.Instance == "" {
		tunnel, err := c.connectAs(ctx, t, saved)
		if err == nil || Temporary(err) {
			return tunnel, err
		}
	}
	hasFallback := hasSaved && t.Instance != ""
	if !hasSaved {
		saved, hasFallback = c.outageToken(login, t)
	}
	savedAs := c.Store.tunnelFile(c.Gateway, login, t)
	login, token, err := c.exchange(ctx, t, false, hasFallback)
	if hasFallback && Temporary(err) {
		tunnel, savedErr := c.connectAs(ctx, t, saved)
		if savedErr == nil && !hasSaved {
			_ = write(savedAs, saved) // without the file, the next call waits for the servers again
		}
		// The network may only be slow, or the outage may be brief while another instance has replaced the saved one. A token
		// from the time of the login may also lack access that the user has gained since.
		_, unreachable := errors.AsType[*UnreachableError](savedErr)
		if savedErr == nil || (hasSaved || unreachable) && !errors.Is(err, context.DeadlineExceeded) && !HasCode(savedErr, logintoken.ProblemUnavailable) {
			return tunnel, savedErr
		}
		if login, token, err = c.exchange(ctx, t, false, false); !hasSaved && Temporary(err) {
			return nil, savedErr
		}
	}
	if err != nil {
		return nil, c.withOutageChoices(err, login, t)
	}
	tunnel, err := c.connectAs(ctx, t, token)
	if err == nil {
		_ = write(c.Store.tunnelFile(c.Gateway, login, t), token) // without the file, the next call gets another token
	}
	return tunnel, err
}

// exchange returns the user's login and the token for a target. If list is true, the token comes with the service's instances.
// If hurry is true, it does not wait for unavailable servers.
func (c *Client) exchange(ctx context.Context, t Target, list, hurry bool) (login, token Login, err error) {
	req := logintoken.ExchangeRequest{Host: t.Host, Port: uint32(t.Port), Instance: t.Instance, ListInstances: list}
	if t.PortName != "" {
		if req.Port, err = c.portNumber(ctx, t); err != nil {
			return login, token, err
		}
		if req.Port == 0 {
			req.PortName = t.PortName
		}
	}
	retries, timeout := maxRetries, c.Timeout
	if hurry {
		retries, timeout = 0, hurriedTimeout
	}
	if login, err = c.callWith(ctx, logintoken.CLIExchangePath, req, &token, retries, timeout, ""); err == nil && token.Denied {
		err = c.recordDenial(ctx, t, token)
	}
	return login, token, err
}

// connectAs opens a tunnel with a token from exchange, or with the bearer token if the client has one.
func (c *Client) connectAs(ctx context.Context, t Target, token Login) (*Tunnel, error) {
	if c.Bearer != nil {
		bearer, err := c.Bearer()
		if err != nil {
			return nil, err
		}
		token.Token, token.Expires = bearer, expirationOf(bearer)
		return c.connect(ctx, t, token, http.Header{"Authorization": {"Bearer " + bearer}})
	}
	numbered := Target{Host: t.Host, Port: uint16(token.Port), Instance: t.Instance}
	if t.PortName == "" { // otherwise, the gateway resolves the name, which a released server may have ignored
		t = numbered
	}
	tunnel, err := c.connect(ctx, t, token, http.Header{logintoken.Header: {token.Token}})
	if err == nil {
		tunnel.Target = numbered
	}
	return tunnel, err
}

func (c *Client) connect(ctx context.Context, t Target, token Login, header http.Header) (*Tunnel, error) {
	selected := selection(t, token)
	if t.Instance != "" {
		header.Set(xds.TunnelInstanceHeader, selected)
	}
	conn, err := c.request(ctx, t, header)
	if rejected, ok := errors.AsType[*tunnelconn.RejectedError](err); ok {
		return nil, c.explain(t, rejected)
	} else if err != nil {
		return nil, err
	}
	if t.Instance != "" && (selected == "" || conn.Header.Get(xds.TunnelSelectedHeader) != selected) {
		_ = conn.Close()
		return nil, c.cannotSelect(t)
	}
	return &Tunnel{conn, t, token.User, c, token}, nil
}

// request sends one CONNECT request.
func (c *Client) request(ctx context.Context, t Target, header http.Header) (tunnel *tunnelconn.Conn, err error) {
	ctx, cancel := context.WithTimeout(ctx, c.Timeout)
	defer cancel()
	if t.PortName != "" {
		header.Set(xds.TunnelPortHeader, t.PortName)
	}
	conn, err := c.dialHTTP2(ctx)
	if err == nil {
		tunnel, err = tunnelconn.Open(ctx, conn, t.authority(), header)
	}
	if _, rejected := errors.AsType[*tunnelconn.RejectedError](err); err != nil && !rejected {
		return nil, &UnreachableError{c.Gateway, err}
	}
	return tunnel, err
}

// portNumber finds the number of a named port. A released gateway lists the ports when it rejects an unknown name. The
// result is 0 if the gateway demands a user for that, in which case it can resolve the name when it issues the token.
func (c *Client) portNumber(ctx context.Context, t Target) (uint32, error) {
	conn, err := c.request(ctx, Target{Host: t.Host, PortName: "?"}, http.Header{})
	rejected, ok := errors.AsType[*tunnelconn.RejectedError](err)
	if !ok {
		if err == nil {
			_ = conn.Close()
			err = problemf(logintoken.ProblemInvalid, "the gateway does not list the ports of %s; use the port's number", t.Host)
		}
		return 0, err
	}
	if rejected.Status == http.StatusUnauthorized {
		return 0, nil
	}
	for port := range strings.SplitSeq(rejected.Header.Get(xds.TunnelPortsHeader), ",") {
		if number, found := strings.CutPrefix(port, t.PortName+"="); found {
			n, err := parsePort(number)
			return uint32(n), err
		}
	}
	return 0, c.explain(t, rejected)
}

// explain converts the gateway's response to a CONNECT request to an error that states the fix.
func (c *Client) explain(t Target, r *tunnelconn.RejectedError) error {
	if err := c.explainSelection(t, r); err != nil {
		return err
	}
	ports := strings.NewReplacer("=", " is ", ",", ", ").Replace(r.Header.Get(xds.TunnelPortsHeader))
	switch cause := r.Header.Get(xds.TunnelErrorHeader); {
	case cause == xds.TunnelSeveralPorts:
		err := problemf(logintoken.ProblemInvalid, "%s has several TCP ports (%s); select one, as in %[1]s:PORT", t.Host, ports)
		return &portError{err, firstPort(r.Header.Get(xds.TunnelPortsHeader))}
	case cause == xds.TunnelUnknownPort:
		return problemf(logintoken.ProblemInvalid, "gateway %s has no tunnel to %s; use one of the service's granted ports (%s), "+
			"or the public host of an HTTP port", c.Gateway, t, ports)
	case r.Status == http.StatusNotFound:
		return problemf(logintoken.ProblemInvalid, "gateway %s has no tunnel to %s; check the name, or ask the service's owner for a Grant that names the gateway and a TCP port; "+
			"for an HTTP port, use the application's public host", c.Gateway, t.Host)
	case r.Status == http.StatusForbidden:
		return &DeniedError{t.String(), r.Header.Get(decisionHeader)}
	case r.Status == http.StatusUnauthorized && c.Bearer != nil:
		return errBearerRejected
	case r.Status == http.StatusUnauthorized:
		return problemf(logintoken.ProblemLogin, "the login was rejected for %s, probably because it has just ended; try again", t)
	case r.Status == http.StatusTooManyRequests:
		return problemf(logintoken.ProblemBusy, "gateway %s has received too many requests; try again in a minute", c.Gateway)
	case isUnavailable(r.Status):
		return problemf(logintoken.ProblemUnavailable, "no instance of %s accepted the connection (status %d); ask the service's owner to check that it is running", t, r.Status)
	}
	return problemf(logintoken.ProblemUnavailable, "gateway %s did not open the tunnel to %s (status %d); ask its operator to check the gateway and its agent", c.Gateway, t, r.Status)
}
