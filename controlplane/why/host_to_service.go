package why

import (
	"fmt"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// ReplaceHost replaces the host name in a request with the name of the service that the host belongs to. For
// example, both "GET http://orders.shop.mesh:15001/7" and "GET orders.shop.mesh /7" become "GET
// shop/orders:http /7". If the host does not belong to any service, ReplaceHost returns a response that
// reports the unknown host.
//
// Follow accepts host names itself, and also takes the dialed port and the routing mode into account.
//
// Deprecated: Use [Follow].
func ReplaceHost(ix *policy.Index, caller spec.Ref, request string) (string, *ztv1.WhyResponse) {
	method, rest, _ := strings.Cut(request, " ")
	host, path, _ := strings.Cut(rest, " ")
	if scheme, after, _ := strings.Cut(rest, "://"); scheme == "http" || scheme == "https" {
		host, path, _ = strings.Cut(after, "/")
		path = "/" + path
	}
	host, number, hasPort := strings.Cut(host, ":")
	if !hasPort && strings.HasPrefix(rest, "https://") {
		number = "443"
	}
	if !strings.Contains(host, ".") || strings.Contains(host, "/") {
		return request, nil
	}
	service, port, found := ix.ServiceOfCall(caller, strings.TrimSuffix(host+":"+number, ":"))
	if !found {
		c := &ztv1.WayCheck{Part: "names", State: wrong, Message: "no service has the host " + host, Hint: servedHosts(ix, caller)}
		return "", &ztv1.WhyResponse{Checks: []*ztv1.WayCheck{c}}
	}
	return strings.TrimSuffix(fmt.Sprintf("%s %s:%s %s", method, service, port, path), " "), nil
}

// servedHosts returns a hint that lists the hosts that a caller can reach through its proxy.
func servedHosts(ix *policy.Index, caller spec.Ref) string {
	const most = 5
	var hosts []string
	for _, d := range ix.Destinations(caller) {
		if d.Port.Protocol != policy.TCP {
			hosts = append(hosts, d.Hosts[0])
		}
	}
	for _, e := range ix.Externals(caller) {
		if e.Protocol != policy.TCP {
			hosts = append(hosts, e.Hosts...)
		}
	}
	if len(hosts) == 0 {
		return "the proxy of " + caller.String() + " has no HTTP routes, because no grant allows the workload to call an HTTP service"
	}
	more := ""
	if len(hosts) > most {
		hosts, more = hosts[:most], ", ..."
	}
	return "the proxy of " + caller.String() + " has routes for " + strings.Join(hosts, ", ") + more
}
