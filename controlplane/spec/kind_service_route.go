package spec

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The limits on the ServiceRoutes of one namespace. A Grant sends the routes to its callers' proxies, whether or not the
// callers' owners want it, so the limits protect other namespaces. Each quantity counts once for each routed port.
const (
	maxServiceRoutePaths = 5_000
	maxServiceRouteBytes = 2 << 20
	// A proxy requests the endpoints of each backend separately, and receives no configuration at all if it requests too many
	// resources. A backend needs one set for the names in the mesh, and up to two for each port of a Kubernetes Service.
	maxRoutedBackends = 14_000 / (1 + 2*MaxRoutedKubernetesPorts)
)

// MaxRoutedKubernetesPorts is the number of a Kubernetes Service's ports to which the route for one port of a workload applies.
// Each of them needs its own copy of the rules and backends.
const MaxRoutedKubernetesPorts = 3

// maxGatewaySubsets is like maxRoutedBackends, for the subsets that a namespace's EdgeRoutes name on one gateway.
const maxGatewaySubsets = 4_000

// maxMatchedBytes limits the values of one header in a ServiceRoute. For a longer list, every caller's
// proxy would need a Lua interpreter on each worker thread.
const maxMatchedBytes = 4096

// serviceRouteKind implements kindRules for ServiceRoute documents.
type serviceRouteKind struct{}

func (serviceRouteKind) validate(r *documentChecker, d *Document) {
	route := d.GetServiceRoute()
	switch ref, err := ParseRef(route.GetService(), r.namespace); {
	case route.GetService() == "": // the schema requires the field
	case err != nil && strings.Contains(route.GetService(), ":"):
		r.report(codeReference, "spec.service", "Put the port's name in the ports field.", "%v", err)
	case err != nil:
		r.report(codeReference, "spec.service", "", "%v", err)
	case ref.Namespace != r.namespace:
		r.report(codeRoutedService, "spec.service", "Ask the owners of namespace "+ref.Namespace+" to add the route there.",
			"service %s is in another namespace, and only a service's owners can route its calls", ref)
	}
	r.checkLabels("spec.ports", route.GetPorts())
	if name := route.GetKubernetesService(); name != "" && !isLabel(name) {
		r.report(codeReference, "spec.kubernetesService", "Write only the Kubernetes Service's name, without a namespace or a domain.", "%s is not a valid name", quote(name))
	}
	for i, rule := range route.GetRules() {
		r.checkServiceRule(itemPath(rulesPath, i), rule)
	}
	if r.comparesRules() {
		r.checkRuleOrder(route.GetRules())
	}
}

func (serviceRouteKind) index(c *setChecker, d *Document) {
	if calls, ok := routedCallsOf(d); ok {
		c.serviceRoutes[calls.dialed()] = append(c.serviceRoutes[calls.dialed()], d)
		c.namespaceRoutes[d.Ref().Namespace] = append(c.namespaceRoutes[d.Ref().Namespace], d)
	}
}

func (serviceRouteKind) check(c *setChecker, d *Document) { c.checkServiceRoute(d) }

// The mentions method omits the backends. A valid backend is the service or one of its members, and a change to a member
// already affects the documents that mention its Service.
func (serviceRouteKind) mentions(m *mentions, d *Document) { m.name(d.GetServiceRoute().GetService()) }

func (serviceRouteKind) dependents(Key, *Document, *Document) ([]Mention, []Key) { return nil, nil }

// The canonicalize method keeps the order of the rules, because the first matching rule handles a request.
func (serviceRouteKind) canonicalize(d *ztv1.Document) { sortBackends(d.GetServiceRoute().GetRules()) }

func (serviceRouteKind) summary(d *Document, _ time.Time) string {
	route := d.GetServiceRoute()
	called, rules := route.GetService(), route.GetRules()
	if len(route.GetPorts()) > 0 {
		called += ":" + shortList(route.GetPorts())
	}
	if name := route.GetKubernetesService(); name != "" {
		called += " through " + name
	}
	var targets []string
	for _, rule := range rules {
		for _, b := range rule.GetTo() {
			targets = append(targets, strings.TrimSuffix(backendName(b)+" subset "+b.GetSubset(), " subset "))
		}
	}
	if targets == nil {
		return called
	}
	return called + " -> " + shortList(slices.Compact(slices.Sorted(slices.Values(targets))))
}

// The trustChanges method returns nothing, because a route's calls stay within the service that the callers have chosen.
func (serviceRouteKind) trustChanges(_, _ *Document) []string { return nil }

func (r *documentChecker) checkServiceRule(path string, rule *ztv1.RouteRule) {
	r.checkPaths(path+".paths", rule.GetPaths())
	for i, p := range rule.GetPaths() {
		if len(p) > maxRoutePath {
			r.report(codePath, itemPath(path+".paths", i), "Replace long segments with \"*\".", "the path has %d bytes; the limit is %d", len(p), maxRoutePath)
		}
	}
	r.checkHTTPMethods(path+".methods", rule.GetMethods())
	r.checkHeaderMatches(path+".headers", rule.GetHeaders())
	for _, name := range sortedKeys(rule.GetHeaders()) {
		if n := len(strings.Join(rule.GetHeaders()[name].GetValues(), ",")); n > maxMatchedBytes {
			r.report(codeServiceRouteLimit, keyPath(path+".headers", name), "Divide the values among several rules.",
				"the values of %s have %d bytes; the limit is %d", quote(name), n, maxMatchedBytes)
		}
	}
	r.checkQueryMatches(path+".query", rule.GetQuery())
	r.checkBackends(path+".to", rule.GetTo(), "List the routed service or one of its workloads.")
	r.checkHeaderChanges(path+".responseHeaders", rule.GetResponseHeaders())
	r.checkTimeoutAndRetry(path, rule)

	reject := func(set bool, at, why, hint string) {
		if set || r.document.hasValueAt(at) {
			r.report(codeRoutedField, at, hint, "a ServiceRoute cannot set %s, because %s", lastName(at), why)
		}
	}
	const unchanged, byCallers = "it never changes a request", "the callers' own proxies apply it, so it could not enforce a limit"
	const remove = "Remove the field. Only an EdgeRoute supports it."
	reject(rule.GetRewrite() != nil, path+".rewrite", unchanged, remove)
	reject(rule.GetRequestHeaders() != nil, path+".requestHeaders", unchanged, remove)
	reject(rule.GetRedirect() != nil, path+".redirect", "it sends every request to the service", remove)
	reject(rule.GetAcmeThumbprint() != "", path+".acmeThumbprint", "it sends every request to the service", remove)
	reject(rule.GetRequestsPerMinute() > 0, path+".requestsPerMinute", byCallers, remove)
	reject(rule.GetMaxBodyBytes() > 0, path+".maxBodyBytes", byCallers, remove)
	for i, b := range rule.GetTo() {
		reject(b.GetPort() != "", itemPath(path+".to", i)+".port", "a call keeps its port", "Remove the field. To route only some ports, list them in spec.ports.")
	}
}

// checkSubsetName reports a subset to which no instance could belong. The name may be empty.
func (r *documentChecker) checkSubsetName(path, name string) {
	if name != "" && !isLabel(name) {
		r.report(codeSubset, path, "Use lowercase letters, digits and hyphens, as in the agent's --subset flag or the name of a Kubernetes Service.",
			"%s is not a valid name for a subset", quote(name))
	}
}

// routedCalls identifies the calls that a ServiceRoute applies to, apart from their ports.
type routedCalls struct {
	service           Ref
	kubernetesService string
}

// dialed returns the route's namespace, and the name of the Kubernetes Service whose calls the route applies to.
func (r routedCalls) dialed() Ref {
	return Ref{r.service.Namespace, cmp.Or(r.kubernetesService, r.service.Name)}
}

// routedCallsOf returns false unless a ServiceRoute names a service of its own namespace.
func routedCallsOf(d *Document) (routedCalls, bool) {
	ref, err := ParseRef(d.GetServiceRoute().GetService(), d.Ref().Namespace)
	return routedCalls{ref, d.GetServiceRoute().GetKubernetesService()}, err == nil && ref.Namespace == d.Ref().Namespace
}

// routedPorts returns the ports of a service that a route selects, without the TCP ports.
func routedPorts(route *ztv1.ServiceRoute, s *resolvedService) []*ztv1.Port {
	return slices.DeleteFunc(slices.Clone(s.ports), func(p *ztv1.Port) bool {
		return p.GetProtocol() == "tcp" || len(route.GetPorts()) > 0 && !slices.Contains(route.GetPorts(), p.GetName())
	})
}

func (c *setChecker) checkServiceRoute(d *Document) {
	calls, ok := routedCallsOf(d)
	if !ok {
		return
	}
	s, known := c.findService(d, "spec.service", calls.service)
	if !known {
		return
	}
	if s.external {
		c.report(d, codeRoutedService, "spec.service", "Remove the route. To limit the duration of the calls, set external.timeout in the Service.",
			"%s is an external service, which has no instances to choose from", s.ref)
		return
	}
	ports := routedPorts(d.GetServiceRoute(), s)
	c.checkRoutedPorts(d, s, ports)
	c.checkOnlyRoute(d, calls, s, ports)
	for i, rule := range d.GetServiceRoute().GetRules() {
		path := itemPath(rulesPath, i)
		for j, b := range rule.GetTo() {
			c.checkRoutedBackend(d, itemPath(path+".to", j)+".service", b, s, ports)
		}
		for _, name := range sortedKeys(rule.GetHeaders()) {
			c.rejectForwarded(d, keyPath(path+".headers", name), name)
		}
	}
	if excess := c.excessOfServiceRoutes(d.Ref().Namespace); excess != "" {
		c.report(d, codeServiceRouteLimit, rulesPath, "", "the ServiceRoutes of namespace %s have %s", d.Ref().Namespace, excess)
	}
}

func (c *setChecker) checkRoutedPorts(d *Document, s *resolvedService, ports []*ztv1.Port) {
	const notTCP = "Route only HTTP and gRPC ports. To divide connections, run more or fewer instances of each version."
	listed := d.GetServiceRoute().GetPorts()
	for i, name := range listed {
		switch path, p := itemPath("spec.ports", i), s.port(name); {
		case p == nil:
			c.report(d, codeNoPort, path, portHint(name, s.ports), "the route names port %s, which service %s does not have", quote(name), s.ref)
		case p.GetProtocol() == "tcp":
			c.report(d, codeRoutedPort, path, notTCP, "port %s of %s is a TCP port, which has no requests to route", name, s.ref)
		}
	}
	if len(listed)+len(ports) == 0 {
		c.report(d, codeRoutedPort, "spec.service", notTCP, "service %s has only TCP ports, which have no requests to route", s.ref)
	}
	for _, p := range ports {
		path := "spec.service"
		if i := slices.Index(listed, p.GetName()); i >= 0 {
			path = itemPath("spec.ports", i)
		}
		if p.GetPerConnection() {
			c.report(d, codeRoutedPort, path, "List only the service's other ports in spec.ports, or remove perConnection from the port.",
				"port %s of %s sets perConnection, so all requests on a connection must reach the same instance", p.GetName(), s.ref)
		}
	}
}

// checkOnlyRoute reports a route that shares a port with another route for the same calls. The routes of different services
// compete for the calls to a Kubernetes Service if the services have a workload in common.
func (c *setChecker) checkOnlyRoute(d *Document, calls routedCalls, s *resolvedService, ports []*ztv1.Port) {
	routed, members := portNames(ports), map[Ref]bool{}
	for _, m := range s.members {
		members[m] = true
	}
	for _, other := range c.serviceRoutes[calls.dialed()] {
		theirs, _ := routedCallsOf(other)
		if change, _ := c.resolveClash(d, other); other == d || change != d || c.givesWay(calls, theirs) || c.givesWay(theirs, calls) {
			continue
		}
		t, known := c.resolveService(theirs.service)
		if !known {
			continue
		}
		shared := slices.IndexFunc(t.members, func(m Ref) bool { return members[m] })
		if shared < 0 {
			continue
		}
		for _, port := range portNames(routedPorts(other.GetServiceRoute(), t)) {
			switch {
			case !slices.Contains(routed, port):
				continue
			case theirs == calls:
				c.report(d, codeRoutedTwice, "spec.service", "", "port %s of %s is already routed by %s", port, s.ref, other.Key())
			default:
				c.report(d, codeRoutedTwice, "spec.service", "Put all rules for that Kubernetes Service in one ServiceRoute, or change kubernetesService in one of the routes.",
					"%s already routes the calls to port %s of %s through the Kubernetes Service %s", other.Key(), port, t.members[shared], calls.dialed().Name)
			}
			return
		}
	}
}

// givesWay reports whether a route leaves the Kubernetes Service with its service's name to another route, which names that
// Service. The route of a Service gives way only to a route of the same Service, so that a route for one of its workloads
// cannot switch off its split.
func (c *setChecker) givesWay(r, to routedCalls) bool {
	return r.kubernetesService == "" && to.kubernetesService != "" && (r.service == to.service || c.services[r.service] == nil)
}

func (c *setChecker) checkRoutedBackend(d *Document, path string, b *ztv1.RouteBackend, s *resolvedService, ports []*ztv1.Port) {
	ref, err := ParseRef(b.GetService(), s.ref.Namespace)
	switch {
	case err != nil || ref.Namespace != s.ref.Namespace || ref == s.ref:
	case c.services[s.ref] == nil:
		c.report(d, codeRoutedBackend, path, "Select some of its instances with subset, or list both workloads in a Service and route that Service.",
			"the calls to workload %s cannot be sent to %s, which has another identity", s.ref, ref)
	case !slices.Contains(s.members, ref):
		var members []string
		for i := 0; i < len(s.members) && c.workloads[ref] == nil; i++ {
			members = append(members, s.members[i].Name)
		}
		c.report(d, codeRoutedBackend, path, strings.TrimSpace(didYouMean(ref.Name, members)+" Remove the backend from the route, or list the workload in the Service."),
			"the route sends calls to %s, which is not one of the workloads of Service %s", ref, s.ref)
	default:
		served := portNames(c.workloads[ref].knownPorts())
		if i := slices.IndexFunc(ports, func(p *ztv1.Port) bool { return !slices.Contains(served, p.GetName()) }); i >= 0 {
			c.report(d, codeRoutedBackend, path, "Declare the port in the Workload, or list only the ports that all backends serve in spec.ports.",
				"the route sends the calls for port %s to %s, which does not serve that port", ports[i].GetName(), ref)
		}
	}
}

// excessOfServiceRoutes describes the first limit that a namespace's ServiceRoutes exceed, or returns "".
func (c *setChecker) excessOfServiceRoutes(namespace string) string {
	excess, known := c.namespaceExcess[namespace]
	if known {
		return excess
	}
	paths, bytes, backends := 0, 0, 0
	for _, d := range c.namespaceRoutes[namespace] {
		calls, _ := routedCallsOf(d)
		route, ports := d.GetServiceRoute(), 1
		if s, known := c.resolveService(calls.service); known {
			ports = len(routedPorts(route, s))
		}
		distinct := map[[2]string]bool{{calls.service.Name}: true}
		for _, rule := range route.GetRules() {
			for _, b := range rule.GetTo() {
				distinct[[2]string{strings.TrimPrefix(b.GetService(), namespace+"/"), b.GetSubset()}] = true
			}
			n := max(1, len(rule.GetPaths()))
			paths, bytes = paths+ports*n, bytes+ports*ruleCopies(rule)*(n*proto.Size(rule)+expressionBytes(rule))
		}
		backends += ports * len(distinct)
	}
	switch {
	case paths > maxServiceRoutePaths:
		excess = fmt.Sprintf("%d combinations of a port and a path; the limit is %d", paths, maxServiceRoutePaths)
	case backends > maxRoutedBackends:
		excess = fmt.Sprintf("%d combinations of a port and a backend; the limit is %d", backends, maxRoutedBackends)
	case bytes > maxServiceRouteBytes:
		excess = fmt.Sprintf("%d bytes of settings, counted once for each port, path and backend; the limit is %d MiB", bytes, maxServiceRouteBytes>>20)
	}
	c.namespaceExcess[namespace] = excess
	return excess
}

// excessOfSubsets is like excessOf, for the number of backends that subsets add to a gateway. In a route that names a
// subset, every backend needs its own list of instances.
func excessOfSubsets(routes []*Document) string {
	n := 0
	for _, d := range routes {
		distinct, hasSubset := map[[3]string]bool{}, false
		for _, rule := range d.GetEdgeRoute().GetRules() {
			for _, b := range rule.GetTo() {
				distinct[[3]string{b.GetService(), b.GetPort(), b.GetSubset()}], hasSubset = true, hasSubset || b.GetSubset() != ""
			}
		}
		if hasSubset {
			n += len(distinct)
		}
	}
	if n > maxGatewaySubsets {
		return fmt.Sprintf("%d backends in routes with subsets; the limit is %d", n, maxGatewaySubsets)
	}
	return ""
}
