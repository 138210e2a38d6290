package gatewayclient

import (
	"context"
	"crypto/tls"
	"encoding/base64"
	"errors"
	"fmt"
	"net"
	"net/url"
	"strings"

	"github.com/ztmesh/ztmesh/internal/net/webclient"
)

// UnreachableError reports a failure of the network or of TLS.
type UnreachableError struct {
	Gateway Address
	Err     error
}

func (e *UnreachableError) Error() string {
	return fmt.Sprintf("cannot reach gateway %s: %v", e.Gateway, e.Err)
}

func (e *UnreachableError) Unwrap() error { return e.Err }

// dial opens a TCP connection to the gateway. It has the signature of net.Dialer.DialContext.
func (c *Client) dial(ctx context.Context, network, _ string) (net.Conn, error) {
	address := c.Gateway.hostPort()
	if strings.HasSuffix(c.Gateway.Host, ".localhost") { // browsers resolve these names themselves too (RFC 6761)
		address = fmt.Sprintf("localhost:%d", c.Gateway.Port)
	}
	proxy, err := c.Proxy(&url.URL{Scheme: "https", Host: address})
	switch {
	case err != nil:
		return nil, errors.New("https_proxy is not a valid URL") // the error could contain a password
	case proxy == nil:
		return (&net.Dialer{}).DialContext(ctx, network, address)
	case proxy.Scheme != "http" && proxy.Scheme != "https":
		return nil, fmt.Errorf("https_proxy has the scheme %s, but must be an http or https URL", proxy.Scheme)
	}
	p := webclient.Proxy{URL: proxy.Scheme + "://" + proxy.Host}
	if user := proxy.User; user != nil {
		password, _ := user.Password()
		p.Authorization = func() (string, error) {
			return "Basic " + base64.StdEncoding.EncodeToString([]byte(user.Username()+":"+password)), nil
		}
	}
	return p.Dial(ctx, address)
}

// dialHTTP2 opens a TLS connection to the gateway that has negotiated HTTP/2.
func (c *Client) dialHTTP2(ctx context.Context) (net.Conn, error) {
	raw, err := c.dial(ctx, "tcp", "")
	if err != nil {
		return nil, err
	}
	conn := tls.Client(raw, c.tlsConfig("h2"))
	err = conn.HandshakeContext(ctx)
	if err == nil && conn.ConnectionState().NegotiatedProtocol != "h2" {
		err = errors.New("tunnels need HTTP/2, which the server did not offer; a load balancer or proxy must pass TLS through to the gateway")
	}
	if err != nil {
		_ = raw.Close()
		return nil, err
	}
	return conn, nil
}
