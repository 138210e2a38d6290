// Package reach explains why a server is unreachable at an address, and how to fix the problem. Users type
// server addresses by hand and sometimes get them wrong. The raw gRPC and TLS errors do not help with such a
// mistake, because they mention neither the cause nor the correct port.
package reach

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"strings"
	"syscall"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/internal/manual"
	"github.com/ztmesh/ztmesh/internal/wire/pinnedtext"
)

// Port describes one of a server's ports.
type Port struct {
	name, number string
	flag         string // the ztd flag that sets the port
}

// The ports whose addresses users enter by hand.
var (
	Admin = Port{"admin port", "7400", "--admin-listen"}
	Node  = Port{"node port", "7401", "--node-listen"}
)

// The other method returns the port that users most likely confuse with p.
func (p Port) other() Port {
	if p == Admin {
		return Node
	}
	return Admin
}

// Check returns an error unless address has the form HOST:PORT. The error suggests the address that the user
// probably meant.
func (p Port) Check(address string) error {
	if host, _, ok := split(address); ok && host != "" && !strings.Contains(host, "/") {
		return nil
	}
	meant := address
	if _, after, isURL := strings.Cut(meant, "://"); isURL {
		meant, _, _ = strings.Cut(after, "/")
	}
	host, port, ok := split(meant)
	if !ok {
		port = p.number
	}
	if host == "" {
		host = "HOST"
	}
	return fmt.Errorf("%q is not in host:port format; use %s", address, net.JoinHostPort(host, port))
}

// split returns the host and the port of an address, and whether the port is valid.
func split(address string) (host, port string, ok bool) {
	host, port, err := net.SplitHostPort(address)
	if err != nil {
		return strings.Trim(address, "[]"), "", false
	}
	n, err := net.LookupPort("tcp", port)
	return host, port, err == nil && n > 0
}

// The explained type wraps an error and replaces its message.
type explained struct {
	text string
	err  error
}

func (e *explained) Error() string { return e.text }
func (e *explained) Unwrap() error { return e.err }

// Explain wraps the error from a failed call to this port. It adds the address and an explanation of the
// failure. If the server itself returned the error, the message is left unchanged.
func (p Port) Explain(address string, err error) error {
	if err == nil {
		return nil
	}
	text := err.Error()
	if s, ok := status.FromError(err); ok {
		text = s.Message()
	}
	return &explained{fmt.Sprintf("%s: %s", address, cmp.Or(p.reason(address, text, err), clean(text))), err}
}

// IsTemporary reports whether a connection error may clear up soon, because the server or its host may be
// restarting. It returns false for an unknown host name and for a rejected certificate.
func IsTemporary(err error) bool {
	var number syscall.Errno
	var timeout net.Error
	return errors.Is(err, io.EOF) || errors.As(err, &number) || errors.As(err, &timeout) && timeout.Timeout()
}

// reason returns an explanation for an error, or "" if it does not recognize the error. It matches on the
// error's text, because gRPC discards the types of net and crypto/tls errors.
func (p Port) reason(address, text string, err error) string {
	host, _, _ := net.SplitHostPort(address)
	instead := fmt.Sprintf("use the server's %s, such as %s (set by ztd %s)", p.name, net.JoinHostPort(host, p.number), p.flag)
	has := func(part string) bool { return strings.Contains(text, part) }
	switch {
	case status.Code(err) == codes.Unimplemented && has("unknown service"):
		return fmt.Sprintf("this is a server's %s; %s", p.other().name, instead)
	case has("does not look like a TLS handshake"):
		return "this port does not use TLS, so it is a server's local port (7403) or belongs to another program; " + instead
	case has("remote error: tls: "), has("missing selected ALPN"), pinnedtext.WrongProtocol(text), has("error reading server preface"):
		return fmt.Sprintf("this port is not the %s; it may be a server's cluster port (7402) or a proxy's port; %s (%s)", p.name, instead, clean(text))
	case has("connection refused"):
		return fmt.Sprintf("nothing is listening at this address; check that ztd is running on that host and that this is its %s (connection refused)", p.name)
	case has("no such host"):
		return fmt.Sprintf("no such host: %q was not found in DNS or /etc/hosts", host)
	case has("i/o timeout"), has("no route to host"), has("network is unreachable"), has("connection timed out"), errors.Is(err, context.DeadlineExceeded):
		return fmt.Sprintf("no response; check that the host is up and that no firewall blocks its %s (%s)", p.name, clean(text))
	case has("not yet valid"): // crypto/x509 reports "has expired or is not yet valid" in both cases
		return "the server's certificate is expired or not yet valid; compare the clocks of both hosts (date -u). If they are correct, " +
			"the cluster's root may have expired (" + manual.URL("docs/operations/ca.md") + "): " + clean(text)
	case has("signed by unknown authority"):
		return "this server and your credential belong to different clusters; check the address, or use a credential " +
			"for the server's cluster. If the cluster has rotated its root, get a new credential"
	case pinnedtext.WrongRoot(text):
		return "this server and the join token or pin belong to different clusters; use a token " +
			"or pin from the server's cluster, or connect to another server"
	}
	return ""
}

// clean removes the prefixes that gRPC adds to an error message.
func clean(text string) string {
	for _, noise := range []string{
		"connection error: desc = ", "last connection error: ", "error while dialing: ", "Error while dialing: ", "transport: ",
	} {
		text = strings.ReplaceAll(text, noise, "")
	}
	return strings.Trim(text, `"`)
}
