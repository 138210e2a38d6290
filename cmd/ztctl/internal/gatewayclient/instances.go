package gatewayclient

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strconv"
	"strings"

	"github.com/ztmesh/ztmesh/internal/net/tunnelconn"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/xds"
)

const (
	// noInstance is a selection that matches nothing.
	noInstance = "?"
	// maxChoices limits the hosts that a message names.
	maxChoices = 20
)

// Instances lists the instances of a service that the user may reach. For an external service, the results have only the
// names of its hosts, and the gateway may have omitted some.
func (c *Client) Instances(ctx context.Context, t Target) (instances []logintoken.Instance, omitted int, err error) {
	var token Login
	if t.Instance = ""; c.Bearer == nil {
		var login Login
		if login, token, err = c.exchange(ctx, t, true, false); err != nil || token.Instances != nil {
			return token.Instances, 0, c.withOutageChoices(err, login, t)
		}
	}
	t.Instance = noInstance
	tunnel, err := c.connectAs(ctx, t, token)
	if several, ok := errors.AsType[*portError](err); ok { // all ports of an external service have the same hosts
		t.Port, token.Port = several.first, uint32(several.first)
		tunnel, err = c.connectAs(ctx, t, token)
	}
	if err == nil {
		_ = tunnel.Close()
		return nil, 0, c.cannotSelect(t)
	}
	unknown, ok := errors.AsType[*choiceError](err)
	if !ok {
		return nil, 0, err
	}
	for _, name := range unknown.hosts {
		instances = append(instances, logintoken.Instance{Name: name})
	}
	return instances, unknown.omitted, nil
}

// choices is the content of xds.TunnelHostsHeader.
type choices struct {
	hosts   []string
	omitted int
}

func parseChoices(header string) choices {
	hosts, rest, _ := strings.Cut(header, "+")
	omitted, _ := strconv.Atoi(rest) // a complete list has no number
	return choices{strings.FieldsFunc(hosts, func(r rune) bool { return r == ',' }), omitted}
}

func (c choices) summary() string {
	named := c.hosts[:min(len(c.hosts), maxChoices)]
	if more := len(c.hosts) - len(named) + c.omitted; more > 0 {
		return fmt.Sprintf("%s and %d more", strings.Join(named, ", "), more)
	}
	return strings.Join(named, ", ")
}

// choiceError reports that a request must select one of an external service's hosts.
type choiceError struct {
	error
	choices
}

func (e *choiceError) Unwrap() error { return e.error }

// portError reports that a request must select one of several ports.
type portError struct {
	error
	first uint16
}

func (e *portError) Unwrap() error { return e.error }

// firstPort returns the first number in xds.TunnelPortsHeader, or 0.
func firstPort(header string) uint16 {
	entry, _, _ := strings.Cut(header, ",")
	port, _ := parsePort(entry[strings.Index(entry, "=")+1:])
	return port
}

// selection returns the value of xds.TunnelInstanceHeader, which is the instance's ID if the servers have supplied it.
func selection(t Target, token Login) string {
	if len(token.Instances) == 1 {
		return token.Instances[0].ID
	}
	return t.Instance
}

// recordDenial returns the error for a user whom no Grant admits at any instance. It requests a tunnel without a selection,
// so that the service's proxy records a decision that "ztctl explain" can find.
func (c *Client) recordDenial(ctx context.Context, t Target, token Login) error {
	t.Instance = ""
	tunnel, err := c.connectAs(ctx, t, token)
	if err == nil { // the Grants have just changed
		_ = tunnel.Close()
	} else if _, denied := errors.AsType[*DeniedError](err); denied {
		return err
	}
	return &DeniedError{Target: t.String()}
}

func (c *Client) cannotSelect(t Target) error {
	return problemf(logintoken.ProblemInvalid, "gateway %s cannot select an instance of %s, so nothing was sent; "+
		"ask its operator to upgrade the servers and the gateway's agents, or connect without selecting an instance", c.Gateway, t.Host)
}

// explainSelection is like explain, for the responses that concern the selection of an instance. It returns nil for others.
func (c *Client) explainSelection(t Target, r *tunnelconn.RejectedError) error {
	offered := parseChoices(r.Header.Get(xds.TunnelHostsHeader))
	listed := offered.summary()
	switch cause := r.Header.Get(xds.TunnelErrorHeader); {
	case cause == xds.TunnelSeveralHosts:
		return &choiceError{problemf(logintoken.ProblemInvalid, "%s has several hosts (%s); select one with --instance HOST, or as in HOST.%[1]s", t.Host, listed), offered}
	case cause == xds.TunnelUnknownInstance && len(offered.hosts) > 0:
		return &choiceError{problemf(logintoken.ProblemInvalid, "%s has no host %s; choose one of: %s", t.Host, t.Instance, listed), offered}
	case cause == xds.TunnelUnknownInstance && c.Bearer != nil:
		return problemf(logintoken.ProblemInvalid, "the names of the instances of %s are available only after a login; with --token-file, "+
			`select an instance by its full ID, which "ztctl connect %[1]s --list-instances" shows to a person who has access`, t.Host)
	case cause == xds.TunnelUnknownInstance:
		return c.cannotSelect(t)
	case t.Instance != "" && t.Instance != noInstance && isUnavailable(r.Status):
		return problemf(logintoken.ProblemUnavailable, "the instance %s of %s did not accept the connection (status %d), and no other instance was tried; "+
			"ask the service's owner to check that it is running", t.Instance, t.Host, r.Status)
	}
	return nil
}

func isUnavailable(status int) bool {
	return status == http.StatusServiceUnavailable || status == http.StatusBadGateway || status == http.StatusGatewayTimeout
}
