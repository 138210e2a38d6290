package policy

import (
	"fmt"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
)

// limitHints explains the details of reason.Limit. Each key is a part of a detail, and the first match wins.
var limitHints = [][2]string{
	{"rate_limited", "the client exceeded a rate limit of the gateway; slow it down, or raise requestsPerMinute in the EdgeRoute"},
	{"headers", "the request's headers exceed the proxy's limit on their size or number; send less, such as fewer cookies"},
	{"overload", "the proxy was short of memory; check its instance with \"ztctl check\""},
	{reason.DetailsOverflow, "the service had reached its maxConnections; raise the limit or add instances"},
	{"", "the request's body exceeds a limit of the gateway; send less, or raise maxBodyBytes in the EdgeRoute"},
}

// routeHints explains the details of reason.Route that need more than the general hint. Most are names of Envoy routes.
var routeHints = map[string]string{
	"misdirected":         "the connection was opened for another host, or to a port that has been closed; browsers repeat such a request on a new connection",
	"tcp-port":            "the request went to a TCP port; open a tunnel with CONNECT, or add the port to the caller's tcpCalls",
	"portal":              "the gateway serves this path only over HTTPS",
	"service-worker":      "the login host does not allow service workers",
	reason.DetailsNoChain: "the gateway has no certificate for this host, or the client is outside the listener's loadBalancerCIDRs; check \"ztctl status\"",
}

// RefusalHint explains a refusal that no Grant can allow, given the fields of its record. It returns "" for any other reason.
func (ix *Index) RefusalHint(why, detail, service, port string) string {
	switch why {
	case reason.Port:
		ref, _ := spec.ParseRef(service, "") // an invalid name has no ports
		var ports []string
		for _, p := range ix.portsBy(ref) {
			ports = append(ports, fmt.Sprintf("%d (%s)", p.Number, p.Name))
		}
		if ix.ServesNumber(ref, port) {
			return fmt.Sprintf("%s has port %s now, so repeat the call", service, port)
		} else if ports == nil {
			return fmt.Sprintf("the caller dialed port %s, but %s has no ports", port, service)
		}
		return fmt.Sprintf("the caller dialed port %s, but %s serves %s; correct the caller, or declare the port", port, service, phrase.List(ports, 20))
	case reason.Limit:
		for _, h := range limitHints {
			if strings.Contains(detail, h[0]) {
				return h[1]
			}
		}
	case reason.Route:
		if hint := routeHints[detail]; hint != "" {
			return hint
		}
		return "no route matches the request's host, port or path; correct the address, or compare it with the EdgeRoutes and the service's ports"
	case reason.Rejected:
		if strings.HasPrefix(detail, "credential-") {
			return "the proxy cannot add the service's Credential; check \"ztctl credential list\", and that the proxy has a current agent"
		}
		return "the proxy rejected the request regardless of the grants, usually because it is not valid HTTP; Envoy gives the cause as " + detail
	}
	return ""
}

// ServesNumber reports whether a service has a port with a decimal number.
func (ix *Index) ServesNumber(service spec.Ref, number string) bool {
	return slices.ContainsFunc(ix.Backends(service), func(b Backend) bool { return fmt.Sprint(b.Number) == number })
}
