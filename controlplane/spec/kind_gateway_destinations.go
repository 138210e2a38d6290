package spec

import (
	"fmt"
	"net/netip"
	"slices"
	"strconv"
	"strings"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// This file decides whether a gateway may connect its clients, or forward calls, to an external service. A gateway's
// destinations list servers instead of Services, because the owner of a Service can change its hosts.

func (r *documentChecker) checkDestinations(listPath string, list []*ztv1.GatewayDestination) {
	for i, d := range list {
		path := itemPath(listPath, i)
		if len(d.GetHosts())+len(d.GetAddresses()) == 0 && !r.document.hasProblemNear(path) {
			r.report(codeMissing, path, "List the servers by name in hosts, or by address in addresses.", "a destination requires hosts, addresses or both")
		}
		for j, host := range d.GetHosts() {
			r.checkExternalHost(itemPath(path+".hosts", j), host)
		}
		for j, s := range d.GetAddresses() {
			if _, err := ParseAddresses(s); err != nil {
				r.report(codeCIDR, itemPath(path+".addresses", j), "Use an IP address or a CIDR range, and list DNS names in the hosts field.", "%v", err)
			}
		}
		r.checkAdmittedNamespaces(path+".namespaces", d.GetNamespaces())
	}
}

func canonicalDestinations(list []*ztv1.GatewayDestination) []*ztv1.GatewayDestination {
	for _, entry := range list {
		slices.Sort(entry.Ports)
		entry.Ports = slices.Compact(entry.Ports)
	}
	return messageSet(list)
}

func destinationsSummary(list []*ztv1.GatewayDestination) string {
	var servers []string
	for _, d := range list {
		servers = slices.Concat(servers, d.GetHosts(), d.GetAddresses())
	}
	return shortList(slices.Compact(slices.Sorted(slices.Values(servers))))
}

// Destinations is an index of a gateway's destinations. Every decision about an external service consults it, so the cost of
// a query does not grow with the length of the list. It is immutable.
type Destinations struct {
	gateway           Ref
	hosts, namespaces map[string]entrySet
	ranges            map[netip.Prefix]entrySet
	lengths           []int // the distinct prefix lengths of the ranges
	ports             map[uint32]entrySet
}

// maxDestinations is the schema's limit on a gateway's destinations.
const maxDestinations = 256

// entrySet is a set of positions in a gateway's destinations.
type entrySet [maxDestinations / 64]uint64

func (s entrySet) union(o entrySet) entrySet {
	for i := range s {
		s[i] |= o[i]
	}
	return s
}

func (s entrySet) intersect(o entrySet) entrySet {
	for i := range s {
		s[i] &= o[i]
	}
	return s
}

func addEntry[K comparable](index map[K]entrySet, position int, keys ...K) {
	for _, k := range keys {
		s := index[k]
		s[position/64] |= 1 << (position % 64)
		index[k] = s
	}
}

// NewDestinations indexes a gateway's destinations. Invalid addresses and entries beyond the limit cover nothing.
func NewDestinations(gateway Ref, list []*ztv1.GatewayDestination) *Destinations {
	d := &Destinations{
		gateway: gateway, hosts: map[string]entrySet{}, namespaces: map[string]entrySet{}, ranges: map[netip.Prefix]entrySet{}, ports: map[uint32]entrySet{},
	}
	for i, entry := range list[:min(len(list), maxDestinations)] {
		addEntry(d.hosts, i, entry.GetHosts()...)
		addEntry(d.ports, i, entry.GetPorts()...)
		addEntry(d.namespaces, i, entry.GetNamespaces()...)
		addEntry(d.namespaces, i, gateway.Namespace)
		for _, s := range entry.GetAddresses() {
			if p, err := ParseAddresses(s); err == nil {
				addEntry(d.ranges, i, p.Masked())
				d.lengths = append(d.lengths, p.Bits())
			}
		}
	}
	slices.Sort(d.lengths)
	d.lengths = slices.Clone(slices.Compact(d.lengths))
	return d
}

// Problem explains why the gateway cannot connect its clients to an external service. The hint is a clause that starts with
// a verb. Both results are empty if the two documents allow the connections.
func (d *Destinations) Problem(service Ref, e *ztv1.External) (problem, hint string) {
	if problem, hint = unsupportedTarget(d.gateway, service, e); problem != "" {
		return problem, hint
	}
	return d.uncovered(service, e)
}

// unsupportedTarget is the part of Destinations.Problem that only the owner of the service can correct.
func unsupportedTarget(gateway, service Ref, e *ztv1.External) (problem, hint string) {
	switch via, _ := ParseRef(e.GetVia(), service.Namespace); {
	case e.GetVia() != "" && via != gateway:
		return fmt.Sprintf("the calls to %s must leave through EdgeGateway %s", service, via),
			fmt.Sprintf("set \"via: %s\" in the Service, or let people log in at %s", gateway, via)
	case e.GetVia() == "" && e.GetCredential()+e.GetTls().GetClientCertificate() != "":
		return fmt.Sprintf("%s has a Credential, which a gateway receives only if the Service names it in via", service),
			fmt.Sprintf("set \"via: %s\" in the Service, and ask the gateway's owners to add %s to egress.namespaces", gateway, service.Namespace)
	case len(e.GetPortRanges()) > 0:
		return fmt.Sprintf("%s has portRanges, and a tunnel leads to only one port", service), "list the ports that people need in the ports field"
	case ExternalProtocol(e) != "tcp" && (len(e.GetHosts()) != 1 || IsWildcard(e.GetHosts()[0])):
		return fmt.Sprintf("%s does not have exactly one exact host to which a route could send its requests", service),
			"declare one Service for each host, or set \"protocol: tcp\" for tunnels"
	}
	return "", ""
}

// uncovered is the part of Problem that the owner of the gateway can correct.
func (d *Destinations) uncovered(service Ref, e *ztv1.External) (problem, hint string) {
	ports := ExternalPorts(e)
	if ExternalProtocol(e) != "tcp" {
		ports = []uint32{DefaultExternalPort(ports)}
	}
	return d.uncoveredPorts("destinations", service, e, ports)
}

// maxDestinationPorts is the schema's limit on the ports of one destination.
const maxDestinationPorts = 64

// ViaProblem explains why a gateway whose egress.destinations are in d cannot forward the calls to an external service.
// The results are like those of Problem. An empty list restricts nothing.
func (d *Destinations) ViaProblem(service Ref, e *ztv1.External) (problem, hint string) {
	if len(d.namespaces) == 0 {
		return "", ""
	}
	ports := slices.Clone(ExternalPorts(e))
	for _, r := range ExternalPortRanges(e) {
		if len(ports)+int(r.Last-r.First) >= maxDestinationPorts {
			return fmt.Sprintf("%s has more than %d ports, which the egress.destinations of EdgeGateway %s cannot cover", service, maxDestinationPorts, d.gateway),
				"narrow the Service's portRanges, or use a gateway without egress.destinations"
		}
		for port := uint32(r.First); port <= uint32(r.Last); port++ {
			ports = append(ports, port)
		}
	}
	return d.uncoveredPorts("egress.destinations", service, e, ports)
}

// uncoveredPorts reports the servers of an external service that lack one of the ports. The list is the name of d's field.
func (d *Destinations) uncoveredPorts(list string, service Ref, e *ztv1.External, ports []uint32) (problem, hint string) {
	usable := d.namespaces[service.Namespace].union(d.namespaces[everyNamespace])
	field := "hosts"
	if len(e.GetHosts()) == 0 {
		field = "addresses"
	}
	var servers []string
	var missing []uint32
	lacks := map[entrySet]bool{} // most servers of a service have the same entries
	for _, server := range slices.Sorted(slices.Values(slices.Concat(e.GetHosts(), e.GetAddresses()))) {
		entries := d.covering(server).intersect(usable)
		if _, known := lacks[entries]; !known {
			before := len(missing)
			for _, port := range ports {
				if entries.intersect(d.ports[port]) == (entrySet{}) {
					missing = append(missing, port)
				}
			}
			lacks[entries] = len(missing) > before
		}
		if lacks[entries] {
			servers = append(servers, server)
		}
	}
	if servers == nil {
		return "", ""
	}
	problem = fmt.Sprintf("the %s of EdgeGateway %s do not cover port %d of %s for namespace %s", list, d.gateway, missing[0], servers[0], service.Namespace)
	var numbers []string
	for _, port := range slices.Compact(slices.Sorted(slices.Values(missing))) {
		numbers = append(numbers, strconv.Itoa(int(port)))
	}
	return problem, fmt.Sprintf(`ask the gateway's owners to add {%s: ["%s"], ports: [%s], namespaces: [%s]} to %s`,
		field, strings.Join(slices.Compact(servers), `", "`), strings.Join(numbers, ", "), service.Namespace, list)
}

// covering returns the destinations that include all of an entry of an external service's hosts or addresses.
func (d *Destinations) covering(server string) (entries entrySet) {
	wanted, err := ParseAddresses(server)
	if err != nil {
		entries = d.hosts[server]
		for i := 1; i < len(server); i++ {
			if server[i] == '.' {
				entries = entries.union(d.hosts["*"+server[i:]]) // see HostCovers
			}
		}
		return entries
	}
	for _, bits := range d.lengths {
		if bits <= wanted.Bits() {
			entries = entries.union(d.ranges[netip.PrefixFrom(wanted.Addr(), bits).Masked()])
		}
	}
	return entries
}

// checkGrantDestinations checks the external services that a grant opens to a gateway. Unlike the calls of workloads, the
// requests of people are subject to the Segment of the service's namespace.
func (c *setChecker) checkGrantDestinations(d *Document, gateway Ref) {
	for i, name := range d.GetGrant().GetTo().GetServices() {
		path := itemPath("spec.to.services", i)
		ref, err := ParseRef(name, d.Ref().Namespace)
		if err != nil || !c.checkDestination(d, path, gateway, ref) {
			continue
		}
		if segment := c.segments.byNamespace[ref.Namespace]; segment != nil {
			c.checkAdmitted(d, path, []string{c.segments.segmentOf(gateway)}, []portTraits{{segment: segment.Ref().Name}})
		}
	}
}

// checkDestination reports an external service that a gateway cannot reach. It returns true for one that it can reach.
func (c *setChecker) checkDestination(d *Document, path string, gateway, service Ref) bool {
	g := c.gateways[gateway]
	if s, known := c.resolveService(service); !known || !s.external || g == nil || g.hasProblemNear("spec") {
		return false
	}
	e, code := c.services[service].GetService().GetExternal(), codeGatewayGrant
	problem, hint := unsupportedTarget(gateway, service, e)
	if problem == "" {
		if c.destinations[gateway] == nil {
			c.destinations[gateway] = NewDestinations(gateway, g.GetEdgeGateway().GetDestinations())
		}
		code = codeNoDestination
		problem, hint = c.destinations[gateway].uncovered(service, e)
	}
	if problem != "" {
		c.report(d, code, path, strings.ToUpper(hint[:1])+hint[1:]+".", "%s", problem)
	}
	return problem == ""
}

// checkViaDestinations reports an external service that the egress.destinations of its gateway do not cover.
func (c *setChecker) checkViaDestinations(d *Document, path string, gateway *Document) {
	ref := gateway.Ref()
	if c.viaDestinations[ref] == nil {
		c.viaDestinations[ref] = NewDestinations(ref, gateway.GetEdgeGateway().GetEgress().GetDestinations())
	}
	if problem, hint := c.viaDestinations[ref].ViaProblem(d.Ref(), d.GetService().GetExternal()); problem != "" {
		c.report(d, codeNoDestination, path, strings.ToUpper(hint[:1])+hint[1:]+".", "%s", problem)
	}
}
