package policy

import (
	"cmp"
	"slices"
	"strconv"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// Destination is one port of a service that a workload may call.
type Destination struct {
	Service spec.Ref
	ID      string     // the workload's SPIFFE ID; empty for a Service
	Members []spec.Ref // the Service's workloads that serve the port; nil for a workload
	Port    *Port      // omits the fields that are not sent to calling proxies; must not be modified
	Hosts   []string   // host names, with the primary name first; must not be modified
	// External is true for an external service, which only a gateway has as a destination. See Index.Target.
	External bool
	// BesideTCP is true if the service has a TCP port, even if the caller has no access to that port.
	BesideTCP bool
	// Temporary is true if only temporary grants let the caller connect. Such grants open far more ports than their
	// callers use. The field is never set for a gateway.
	Temporary bool
	// Ungranted lists the numbers of the service's ports that the caller may not call.
	Ungranted []uint32
	// ServiceHost is the service's .mesh name without a port name, if that name is in the Hosts of none of the ports that the
	// caller may call. It is set for only one of those ports, which also gets the short names and aliases. These names
	// select a port only together with its number.
	ServiceHost string
	// Routes has the ServiceRoutes for the port's names in the mesh, and for the Kubernetes Services that may lead to the port.
	// If several have the same KubernetesService, the first one applies. A gateway has none.
	Routes []PortRoute
	// These fields hold the short names and aliases that the service could have. Some of the names may be
	// unusable because they conflict with the names of other destinations or external hosts. OtherNames
	// returns only the usable names.
	shortNames, aliases []string
}

// Destinations returns every port that an enforced grant allows a workload to call, sorted by service and
// port name. It returns nil if the workload is not declared. For a gateway, grants with onRequest count too.
func (ix *Index) Destinations(caller spec.Ref) []Destination {
	p := ix.principalOf(caller)
	if !ix.declared(p) {
		return nil
	}
	return ix.destinationsAmong(p, ix.grantedNames(p))
}

// DestinationsIn is like Destinations, but covers only one namespace. Its cost does not depend on the size of other namespaces.
func (ix *Index) DestinationsIn(caller spec.Ref, namespace string) []Destination {
	p := ix.principalOf(caller)
	if !ix.declared(p) {
		return nil
	}
	return ix.destinationsAmong(p, ix.namesFrom(p, func(g *grant) []spec.Ref {
		switch {
		case !g.wide():
			return slices.DeleteFunc(slices.Clone(ix.namesOf(g)), func(ref spec.Ref) bool { return ref.Namespace != namespace })
		case g.all || slices.Contains(g.namespaces, namespace):
			return ix.namesIn(false, []string{namespace})
		}
		return nil
	}))
}

// destinationsAmong returns the ports that a declared caller may call under the given names, which must be sorted.
func (ix *Index) destinationsAmong(p principal, reached []grantedName) []Destination {
	if len(reached) == 0 {
		return nil
	}
	out := make([]Destination, 0, len(reached))
	at := &callee{}
	for first := 0; first < len(reached); {
		next := first + 1
		for next < len(reached) && reached[next].name == reached[first].name {
			next++
		}
		out = ix.destinations(out, p, at, reached[first:next])
		first = next
	}
	if len(out) == 0 {
		return nil
	}
	return out
}

// destinations appends to a list the ports that a declared caller may call under one service name. The last
// parameter pairs that name with each of the caller's grants for it, and must not be empty. The *callee
// argument is only scratch space, which is reused to avoid allocations.
func (ix *Index) destinations(out []Destination, p principal, at *callee, reached []grantedName) []Destination {
	before, ref := len(out), reached[0].name
	if lapsed := func(r grantedName) bool { return !r.grant.routes(p) }; slices.ContainsFunc(reached, lapsed) {
		reached = slices.DeleteFunc(slices.Clone(reached), lapsed)
	}
	besideTCP := slices.ContainsFunc(ix.portsBy(ref), func(p Port) bool { return p.Protocol == TCP })
	permanent := reached
	if isTemporary := func(r grantedName) bool { return r.grant.temporary }; !p.gateway && slices.ContainsFunc(reached, isTemporary) {
		permanent = slices.DeleteFunc(slices.Clone(reached), isTemporary)
	}
	if s, ok := ix.serviceOf(ref); ok && s.external != nil && p.gateway {
		c, port := ix.enteredPort(ref, spec.ExternalPort)
		if port != nil && c.external != nil && slices.ContainsFunc(reached, func(r grantedName) bool { return ix.letsConnect(r.grant, c, port, p) }) {
			out = append(out, Destination{Service: ref, Port: port, Hosts: c.hosts(port.Name), External: true})
		}
	} else if ok {
		ports, callees := ix.portsOf(s), map[spec.Ref]*callee{} // external services have no ports here
		for i := range ports {
			if members := ix.callableMembers(p, s, ports[i].Name, reached, callees); members != nil {
				out = append(out, Destination{
					Service: ref, Members: members, Port: &ports[i], Hosts: hosts(ref, ports, ports[i].Name),
					Temporary: len(permanent) < len(reached) && ix.callableMembers(p, s, ports[i].Name, permanent, callees) == nil,
				})
			}
		}
	} else if ix.fillCallee(at, ref) {
		for i := range at.workload.Ports {
			port := &at.workload.Ports[i]
			connects := func(r grantedName) bool { return ix.letsConnect(r.grant, at, port, p) }
			if slices.ContainsFunc(reached, connects) {
				out = append(out, Destination{
					Service: ref, ID: at.workload.ID, Port: &at.workload.forPeers[i], Hosts: at.workload.hosts[i],
					Temporary: len(permanent) < len(reached) && !slices.ContainsFunc(permanent, connects),
				})
			}
		}
	}
	var ungranted []uint32
	if len(out) > before && !p.gateway {
		if plain := plainHost(ref); !slices.ContainsFunc(out[before:], func(d Destination) bool { return slices.Contains(d.Hosts, plain) }) {
			out[before].ServiceHost = plain
		}
		for _, port := range ix.portsBy(ref) {
			if !slices.ContainsFunc(out[before:], func(d Destination) bool { return d.Port.Name == port.Name }) {
				ungranted = append(ungranted, port.Number)
			}
		}
	}
	for i := range out[before:] {
		d := &out[before+i]
		d.BesideTCP, d.Ungranted = besideTCP, ungranted
		if !p.gateway { // no application on a gateway's host calls by name
			d.shortNames, d.aliases = ix.otherNames(p.workload.Namespace, d)
		}
		if !p.gateway && ix.HasServiceRoutes() {
			d.Routes = ix.routesOf(d)
		}
	}
	if len(out) > before+1 {
		slices.SortFunc(out[before:], func(a, b Destination) int { return strings.Compare(a.Port.Name, b.Port.Name) })
	}
	return out
}

// callableMembers returns the member workloads of a Service that serve the given port. It returns nil unless
// a grant lets caller p reach at least one of those members by calling the Service. The map caches the members, whose cost
// grows with the number of their Services.
func (ix *Index) callableMembers(p principal, s *service, port string, reached []grantedName, callees map[spec.Ref]*callee) []spec.Ref {
	var members []spec.Ref
	called := false
	for _, m := range s.members {
		w, ok := ix.Workload(m)
		if !ok || w.port(port) == nil {
			continue
		}
		if members = append(members, m); called {
			continue
		}
		if callees[m] == nil {
			callees[m], _ = ix.callee(m)
		}
		called = slices.ContainsFunc(reached, func(r grantedName) bool {
			return (r.grant.wide() || slices.Contains(r.grant.services, s.ref)) && ix.letsConnect(r.grant, callees[m], w.port(port), p)
		})
	}
	if !called {
		return nil
	}
	return members
}

// grantedName is a service name paired with a grant that may allow calls to it.
type grantedName struct {
	name  spec.Ref
	grant *grant
}

// grantedNames returns the services that p's grants target, sorted by name. If a target is a Service, its
// members are included too. A name appears once for each grant.
func (ix *Index) grantedNames(p principal) []grantedName {
	return ix.namesGrantedBy(p, func(*grant) bool { return true })
}

// namesGrantedBy is like grantedNames, but considers only the selected grants.
func (ix *Index) namesGrantedBy(p principal, selected func(*grant) bool) []grantedName {
	return ix.namesFrom(p, func(g *grant) []spec.Ref {
		if !selected(g) {
			return nil
		}
		return ix.namesOf(g)
	})
}

// namesFrom is like grantedNames, but a function chooses the names of each grant.
func (ix *Index) namesFrom(p principal, names func(*grant) []spec.Ref) []grantedName {
	out := make([]grantedName, 0, 16)
	ix.grantsFrom(p, func(g *grant) {
		for _, ref := range names(g) {
			out = append(out, grantedName{ref, g})
		}
	})
	slices.SortFunc(out, func(a, b grantedName) int { return a.name.Compare(b.name) })
	return out
}

// namesOf returns the services that a grant targets, plus their members.
func (ix *Index) namesOf(g *grant) []spec.Ref {
	if g.wide() {
		return ix.namesIn(g.all, g.namespaces)
	}
	if ix.services.Len() == 0 {
		return g.services
	}
	var out []spec.Ref
	for _, ref := range g.services {
		out = append(out, ref)
		if s, ok := ix.serviceOf(ref); ok {
			out = append(out, s.members...)
		}
	}
	return sortedRefs(out)
}

// namesIn returns the workloads with ports and their Services, in all namespaces or in the given ones.
func (ix *Index) namesIn(all bool, namespaces []string) []spec.Ref {
	var out []spec.Ref
	add := func(w *Workload) bool {
		if len(w.Ports) > 0 {
			out = append(out, w.Ref)
			walk(ix.memberships, key(w.Ref), func(s *service) bool {
				out = append(out, s.ref)
				return true
			})
		}
		return true
	}
	if all {
		walk(ix.workloads, nil, add)
	}
	for _, ns := range namespaces {
		walk(ix.workloads, []byte(ns+"\x00"), add)
	}
	return sortedRefs(out)
}

// Calls returns the workload's TCP calls that a grant allows, sorted by LocalPort. A call that does not
// specify a port resolves to the service's only TCP port.
func (ix *Index) Calls(caller spec.Ref) []TCPCall {
	w, ok := ix.Workload(caller)
	if !ok {
		return nil
	}
	p := principal{workload: caller, domain: ix.trustDomain}
	var out []TCPCall
	for _, c := range w.TCPCalls {
		var ports []string
		for _, d := range ix.destinationsOf(edge{p, c.Service}) {
			if d.Port.Protocol == TCP {
				ports = append(ports, d.Port.Name)
			}
		}
		if e, ok := ix.externalFor(p, c.Service, false); ok && e.local {
			ports = append(ports, spec.ExternalPort)
		}
		if c.Port == "" {
			c.Port = ix.onlyTCP(c.Service)
		}
		if slices.Contains(ports, c.Port) {
			out = append(out, c)
		}
	}
	return out
}

// onlyTCP returns the name of a service's only TCP port. It returns "" if the service has no TCP ports or
// several.
func (ix *Index) onlyTCP(ref spec.Ref) string {
	var ports []Port
	if s, ok := ix.serviceOf(ref); ok {
		ports = ix.portsOf(s)
		if e, ok := ix.externalService(ref); ok {
			ports = []Port{*externalPort(e.external)}
		}
	} else if w, ok := ix.Workload(ref); ok {
		ports = w.Ports
	}
	found := ""
	for _, p := range ports {
		if p.Protocol == TCP {
			if found != "" {
				return ""
			}
			found = p.Name
		}
	}
	return found
}

// WideClass identifies what a workload may call through wide grants, which target entire namespaces or all services.
// Workloads of one class can share the result of Wide. The class is "" if the workload has no wide grant.
func (ix *Index) WideClass(caller spec.Ref) string {
	if ix.wide.Len() == 0 {
		return ""
	}
	p := ix.principalOf(caller)
	if p.gateway || !ix.declared(p) {
		return ""
	}
	var terms []string
	ix.grantsFrom(p, func(g *grant) {
		if g.wide() {
			terms = append(terms, "grant "+g.ref.String()+" "+strconv.FormatBool(ix.resolveCallers(g.callers).contains(p)))
		}
	})
	if terms == nil {
		return ""
	}
	for s, admitted := range ix.segments.admitted {
		if admitted != nil && admitted.contains(p) {
			terms = append(terms, "segment "+s.ref.String())
		}
	}
	slices.Sort(terms)
	return strings.Join(terms, "\n")
}

// Wide holds the destinations that the workloads of one WideClass have in common. It is immutable.
type Wide struct {
	// Destinations is sorted like the result of Index.Destinations.
	Destinations []Destination
	// OtherNames holds the short names of each destination, for a caller in another namespace.
	OtherNames [][]string

	ix        *Index
	reached   []grantedName // sorted by name
	contested []spec.Ref    // the services whose names can depend on callers in other namespaces
}

// Wide returns the destinations of a workload's wide grants. The workload must have a WideClass.
func (ix *Index) Wide(caller spec.Ref) *Wide {
	p := ix.principalOf(caller)
	w := &Wide{ix: ix, reached: ix.namesGrantedBy(p, (*grant).wide)}
	w.Destinations = ix.destinationsAmong(p, w.reached)
	w.OtherNames = make([][]string, len(w.Destinations))
	for i := range w.Destinations {
		d := &w.Destinations[i]
		short := d.Service.Name + "." + d.Service.Namespace
		if len(ix.aliasesOf(d.Service)) > 0 || isListed(ix.byAlias, short) || isListed(ix.byHost, short) {
			w.contested = append(w.contested, d.Service)
		} else {
			w.OtherNames[i], _ = ix.otherNames("", d)
		}
	}
	return w
}

// Local returns the destinations that replace those of the same services for the workloads in the caller's namespace.
// Their names do not conflict with those of the remaining destinations. The caller must belong to w's class.
func (w *Wide) Local(caller spec.Ref) []Destination { return w.replacing(caller, nil) }

// Own is like Local, but also covers the caller's other grants, which can add services and ports.
func (w *Wide) Own(caller spec.Ref) []Destination {
	return w.replacing(caller, w.ix.namesGrantedBy(w.ix.principalOf(caller), func(g *grant) bool { return !g.wide() }))
}

// HasOwn reports whether a caller has a grant that is not wide.
func (w *Wide) HasOwn(caller spec.Ref) (found bool) {
	w.ix.grantsFrom(w.ix.principalOf(caller), func(g *grant) { found = found || !g.wide() })
	return found
}

// Extends reports whether a caller's other grants add a port to the destinations or make one permanent. If they do not, Own
// returns the same names and settings as Local and Destinations. Unlike Own, Extends does not examine the whole namespace.
func (w *Wide) Extends(caller spec.Ref) bool {
	p := w.ix.principalOf(caller)
	own := w.ix.namesGrantedBy(p, func(g *grant) bool { return !g.wide() })
	return slices.ContainsFunc(w.ix.destinationsAmong(p, w.completed(own, nil)), func(d Destination) bool {
		i, found := slices.BinarySearchFunc(w.Destinations, d, func(a, b Destination) int {
			return cmp.Or(a.Service.Compare(b.Service), strings.Compare(a.Port.Name, b.Port.Name))
		})
		return !found || w.Destinations[i].Temporary != d.Temporary
	})
}

// replacing returns the destinations for the given names, the contested services and the caller's namespace.
func (w *Wide) replacing(caller spec.Ref, reached []grantedName) []Destination {
	services := slices.Clone(w.contested)
	for _, r := range w.from(spec.Ref{Namespace: caller.Namespace}) {
		if r.name.Namespace != caller.Namespace {
			break
		}
		services = append(services, r.name)
	}
	return w.ix.destinationsAmong(w.ix.principalOf(caller), w.completed(reached, services))
}

// completed adds the wide grants for the reached names and for further services, and sorts the result.
func (w *Wide) completed(reached []grantedName, services []spec.Ref) []grantedName {
	for _, r := range reached {
		services = append(services, r.name)
	}
	for _, service := range sortedRefs(services) {
		for _, r := range w.from(service) {
			if r.name != service {
				break
			}
			reached = append(reached, r)
		}
	}
	slices.SortFunc(reached, func(a, b grantedName) int { return a.name.Compare(b.name) })
	return reached
}

// The from method returns the names of the wide grants, starting at the given one.
func (w *Wide) from(first spec.Ref) []grantedName {
	i, _ := slices.BinarySearchFunc(w.reached, first, func(r grantedName, ref spec.Ref) int { return r.name.Compare(ref) })
	return w.reached[i:]
}
