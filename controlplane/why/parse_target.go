package why

import (
	"cmp"
	"errors"
	"fmt"
	"net/netip"
	"net/url"
	"strconv"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// maxRequest is the maximum length of a call's description.
const maxRequest = 4096

// defaultPorts holds the ports that clients use for URLs without a port.
var defaultPorts = map[string]uint16{
	"http": 80, "ws": 80, "https": 443, "wss": 443, "amqp": 5672, "amqps": 5671, "ldap": 389, "ldaps": 636, "mariadb": 3306,
	"memcached": 11211, "mongodb": 27017, "mqtt": 1883, "mysql": 3306, "nats": 4222, "postgres": 5432, "postgresql": 5432,
	"redis": 6379, "rediss": 6379, "smtp": 25, "ssh": 22,
}

// target is the destination of a call as the user described it. It names either a service of the spec, or the host
// and port that the application dials.
type target struct {
	method, path string // as in spec.ParseRequest; the method is "TCP" and the path is empty for a connection
	service      string // SERVICE[:PORT]; empty if the call was described by its host
	host         string // a lowercase name or an IP address; also set for a service that has only a plain name
	port         uint16 // 0 if the description has no port
	scheme       string // empty unless the description is a URL
	hostHeader   string // the request's Host header, if it differs from the dialed host
	terminated   bool   // the caller's proxy terminates the call's TLS, and so sees its requests
}

// parseTarget parses "[METHOD] URL", "TCP HOST[:PORT]", "METHOD HOST[:PORT] /PATH", and the syntax of
// spec.ParseRequest.
func parseTarget(request string) (target, error) {
	if len(request) > maxRequest {
		return target{}, fmt.Errorf("the description must not be longer than %d bytes", maxRequest)
	}
	method, rest, hasMethod := strings.Cut(request, " ")
	if !hasMethod {
		method, rest = "", request
	}
	where, path, _ := strings.Cut(rest, " ")
	if strings.Contains(where, "://") {
		return parseURL(method, where, path)
	}
	t := target{method: cmp.Or(method, "TCP"), path: path}
	host, port, _ := strings.Cut(where, ":")
	dialed := strings.ContainsAny(host, ".[") || port != "" && strings.Trim(port, "0123456789") == ""
	switch {
	case dialed && !strings.Contains(where, "/"):
		if path == "" && t.method != "TCP" {
			t.path = "/"
		}
		return t, t.setAuthority(where)
	case !hasMethod:
		return t, errors.New(`describe the call as a URL, as "TCP HOST:PORT", or as "METHOD SERVICE /PATH"`)
	case !strings.ContainsAny(where, "/:"):
		t.host = where
	}
	t.service = where
	return t, nil
}

// parseURL parses a URL with an optional method. Errors do not repeat the URL, because it may contain a password.
func parseURL(method, text, path string) (target, error) {
	scheme, rest, _ := strings.Cut(strings.TrimPrefix(text, "jdbc:"), "://")
	rest, _, _ = strings.Cut(rest, "#")
	if end := strings.IndexAny(rest, "/?"); end >= 0 {
		rest, path = rest[:end], cmp.Or(path, rest[end:])
	}
	t := target{method: method, scheme: strings.ToLower(scheme), path: "/" + strings.TrimPrefix(path, "/")}
	if err := t.setAuthority(rest[strings.LastIndexByte(rest, '@')+1:]); err != nil {
		return t, err
	}
	protocol, _, _ := strings.Cut(t.scheme, "+") // as in postgresql+psycopg
	t.port = cmp.Or(t.port, defaultPorts[protocol])
	switch t.scheme {
	case "http", "https":
		t.method = cmp.Or(method, "GET")
	case "ws", "wss":
		t.method = "WS"
	case "grpc":
		if t.method = "GRPC"; t.path == "/" {
			t.method, t.scheme = "TCP", "tcp"
		}
	default:
		t.method = "TCP"
	}
	switch t.method {
	case "TCP":
		t.path = ""
	case "GRPC":
		t.path = t.path[1:]
	}
	return t, nil
}

func (t *target) setAuthority(authority string) error {
	u, err := url.Parse("//" + authority)
	if err != nil || u.Hostname() == "" {
		return errors.New("the destination must be one host name or address with an optional port, such as db.shop.mesh:5432")
	}
	if t.host = strings.ToLower(strings.TrimSuffix(u.Hostname(), ".")); u.Port() == "" {
		return nil
	}
	port, err := strconv.ParseUint(u.Port(), 10, 16)
	if err != nil || port == 0 {
		return fmt.Errorf("port %.20s must be a number from 1 to 65535", u.Port())
	}
	t.port = uint16(port)
	return nil
}

// text returns the call in the syntax of spec.ParseRequest, with the given service as its destination.
func (t target) text(service string) string {
	return strings.TrimSuffix(t.method+" "+service+" "+t.path, " ")
}

// isHTTP reports whether the application sends HTTP without TLS.
func (t target) isHTTP() bool {
	return t.method != "TCP" && (t.terminated || t.scheme != "https" && t.scheme != "wss")
}

// address returns the dialed address, and reports whether the host is an IP address.
func (t target) address() (netip.AddrPort, bool) {
	a, err := netip.ParseAddr(t.host)
	if t.host == "localhost" {
		a, err = localhost, nil
	}
	return netip.AddrPortFrom(a.Unmap(), t.port), err == nil
}

// authority returns the request's Host header.
func (t target) authority() string {
	if t.hostHeader == "" && strings.Contains(t.host, ":") {
		return "[" + t.host + "]"
	}
	return cmp.Or(t.hostHeader, t.host)
}

// withPort appends the dialed port to a host name, because external services that share a host differ in their ports.
func (t target) withPort(host string) string {
	if t.port == 0 {
		return host
	}
	return host + ":" + strconv.Itoa(int(t.port))
}

// hostName returns the request's Host header in lowercase and without a port.
func (t target) hostName() string {
	return strings.ToLower(strings.TrimSuffix((&url.URL{Host: t.authority()}).Hostname(), "."))
}

// isMeshName reports whether only agents can resolve the dialed name.
func (t target) isMeshName() bool { return strings.HasSuffix(t.host, spec.HostSuffix) }

var localhost = netip.AddrFrom4([4]byte{127, 0, 0, 1})
