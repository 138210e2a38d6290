package policy

import (
	"net/netip"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// UngrantedExternals returns the destinations that a caller's proxy must recognize in order to deny them, sorted by
// service. The second parameter is the result of Externals. Only the names, ports and protocol of each result are set.
//
// If the mesh routes by address, the result has every external service of the caller's namespace that the caller may not
// call, so that omitting a grant does not let the calls pass as calls to other destinations. In any mode, it has the
// hosts, ranges and aliases that would otherwise go to a broader entry or another port of a service that the caller may call.
func (ix *Index) UngrantedExternals(caller spec.Ref, reached []External) []External {
	if ix.byHost.Len() == 0 {
		return nil
	}
	mode := ix.interception(caller).Mode
	all := ix.RoutesByAddress() && (mode == InterceptMesh || mode == InterceptAll)
	var out []External
	for _, s := range ix.ungrantedCandidates(caller, reached, all) {
		own := s.Service.Namespace == caller.Namespace
		// denied reports whether the proxy needs an entry. The callbacks compare the entry with a reached service.
		denied := func(has, covers func(*External) bool) bool {
			needed := own && all
			for i := range reached {
				e := &reached[i]
				sibling := e.Service.Namespace == s.Service.Namespace
				switch {
				case !covers(e) || !e.competes(&s) || e.ExplicitOnly && (e.Protocol == TCP || s.Protocol == TCP):
				case has(e) && (!sibling || spec.PortsOverlap(e.Ports, s.Ports)), !own && !e.Foreign:
					return false // the entry leads to e
				case own || sibling && !e.ExplicitOnly:
					needed = true
				}
			}
			return needed
		}
		e := External{Service: s.Service, Port: s.Port, Ports: s.Ports, Protocol: s.Protocol, Passthrough: s.Passthrough, ServerFirst: s.ServerFirst}
		for _, h := range s.Hosts {
			if denied(func(e *External) bool { return slices.Contains(e.Hosts, h) }, func(e *External) bool { return e.coversHost(h) }) &&
				(spec.IsWildcard(h) || ix.reservation(caller, s.Service, h) == "") && !(s.Protocol != TCP && ix.isOwnMeshName(caller, h)) {
				e.Hosts = append(e.Hosts, h)
			}
		}
		e.Addresses = slices.DeleteFunc(slices.Clone(s.Addresses), func(p netip.Prefix) bool {
			return !denied(func(e *External) bool { return slices.Contains(e.Addresses, p) }, func(e *External) bool { return e.coversRange(p) })
		})
		if !e.unreachable() {
			out = append(out, e)
		}
	}
	out = append(out, ix.ungrantedAliases(caller, reached)...)
	slices.SortFunc(out, func(a, b External) int { return a.Service.Compare(b.Service) })
	return out
}

// isOwnMeshName reports whether a host is a short name or alias of a service in the caller's namespace.
func (ix *Index) isOwnMeshName(caller spec.Ref, host string) bool {
	named, ok := ix.meshServiceNamed(caller.Namespace, host)
	return ok && named.Namespace == caller.Namespace
}

// ungrantedCandidates returns the external services that the caller may not call and that might overlap a service that it
// may call. If all is true, the result includes all other services of the caller's namespace.
func (ix *Index) ungrantedCandidates(caller spec.Ref, reached []External, all bool) []External {
	var namespaces []string
	if all || len(reached) > 0 {
		namespaces = append(namespaces, caller.Namespace)
	}
	granted := map[spec.Ref]bool{}
	for i := range reached {
		granted[reached[i].Service] = true
		if !reached[i].ExplicitOnly {
			namespaces = append(namespaces, reached[i].Service.Namespace)
		}
	}
	var out []External
	for _, namespace := range sortedSet(namespaces) {
		out = append(out, slices.DeleteFunc(ix.externalsIn(namespace), func(e External) bool { return granted[e.Service] })...)
	}
	return out
}

// ungrantedAliases returns the aliases in the caller's namespace that a reached wildcard matches, and whose services the
// caller may not call. Each result has the ports of those wildcards.
func (ix *Index) ungrantedAliases(caller spec.Ref, reached []External) []External {
	wild := slices.DeleteFunc(slices.Clone(reached), func(e External) bool { return !slices.ContainsFunc(e.Hosts, spec.IsWildcard) })
	if len(wild) == 0 {
		return nil
	}
	var services []spec.Ref
	walk(ix.byAlias, nil, func(ref spec.Ref) bool {
		if ref.Namespace == caller.Namespace {
			services = append(services, ref)
		}
		return true
	})
	var out []External
	for _, ref := range sortedRefs(services) {
		e := External{Service: ref, Protocol: TCP}
		for _, alias := range ix.aliasesOf(ref) {
			for i := range wild {
				if named, _ := ix.serviceWithAlias(caller.Namespace, alias); named == ref && wild[i].coversHost(alias) && !slices.Contains(wild[i].Hosts, alias) {
					e.Hosts, e.Ports = append(e.Hosts, alias), append(e.Ports, wild[i].Ports...)
					if wild[i].Protocol != TCP {
						e.Protocol = HTTP
					}
				}
			}
		}
		if e.Hosts != nil && ix.destinationsOf(edge{principal{workload: caller, domain: ix.trustDomain}, ref}) == nil {
			e.Hosts, e.Ports = sortedSet(e.Hosts), slices.Compact(slices.Sorted(slices.Values(e.Ports)))
			e.Port = spec.DefaultExternalPort(e.Ports)
			out = append(out, e)
		}
	}
	return out
}

// sameUngranted reports whether a caller has the same UngrantedExternals in both indexes.
func sameUngranted(old, now *Index, caller spec.Ref) bool {
	if old.byHost.Len()+now.byHost.Len() == 0 {
		return true
	}
	return equal(old.UngrantedExternals(caller, old.Externals(caller)), now.UngrantedExternals(caller, now.Externals(caller)))
}

// ungrantedCallers adds the workloads that recognize an external service even without a grant for it.
func (d *delta) ungrantedCallers(service spec.Ref) {
	for _, side := range d.sides() {
		if _, external := side.externalService(service); external && d.configOnly && side.RoutesByAddress() {
			walk(side.workloads, []byte(service.Namespace+"\x00"), func(w *Workload) bool {
				d.callers[w.Ref] = true
				return true
			})
		}
	}
}

// isExternal reports whether a service is external in either index.
func (d *delta) isExternal(service spec.Ref) bool {
	_, before := d.old.externalService(service)
	_, after := d.now.externalService(service)
	return before || after
}
