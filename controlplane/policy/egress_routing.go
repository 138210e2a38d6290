package policy

import (
	"cmp"
	"net/netip"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/identity/names"
)

// The following rules decide which external service receives a caller's calls to a host or address.
//
// Within a namespace, the most specific entry that has the port wins, whether or not the caller has a grant for it.
// Otherwise, losing the grant for one host would hand its calls to a wildcard with other rules. Between namespaces, the
// caller's own services win, however broad their entries are.

// addressesKey is the key under which Index.byHost lists the services that have addresses. It is not a valid host.
const addressesKey = "/"

// matchingEntries returns the host itself and every wildcard that matches it, from the most to the least specific.
func matchingEntries(host string) []string {
	out := []string{host}
	for rest := strings.TrimPrefix(host, "*."); strings.Count(rest, ".") > 1; {
		_, rest, _ = strings.Cut(rest, ".")
		out = append(out, "*."+rest)
	}
	return out
}

func rangeCovers(wide, narrow netip.Prefix) bool {
	return wide.Bits() <= narrow.Bits() && wide.Contains(narrow.Addr())
}

// HasPatterns reports whether the service has a wildcard, addresses or port ranges. The proxy may then determine the
// server's address for a call, instead of receiving it from the control plane.
func (e *External) HasPatterns() bool {
	return len(e.Addresses)+len(e.PortRanges) > 0 || slices.ContainsFunc(e.Hosts, spec.IsWildcard)
}

// oneServer reports whether the service has one exact host and one port, so that tcpCalls can list it.
func (e *External) oneServer() bool {
	return len(e.Hosts) == 1 && len(e.Ports) == 1 && !e.HasPatterns()
}

func (e *External) unreachable() bool { return len(e.Hosts)+len(e.Addresses) == 0 }

func (e *External) coversHost(host string) bool {
	return slices.ContainsFunc(e.Hosts, func(entry string) bool { return spec.HostCovers(entry, host) })
}

func (e *External) coversRange(p netip.Prefix) bool {
	return slices.ContainsFunc(e.Addresses, func(entry netip.Prefix) bool { return rangeCovers(entry, p) })
}

// competes reports whether two services could receive the same call to a host that both match. HTTP services compete
// regardless of their ports, because a request does not have to name a port.
func (e *External) competes(o *External) bool {
	return e.Protocol != TCP && o.Protocol != TCP || e.sharesPort(o)
}

// sameServer reports whether both services point to the same server with the same settings.
func (e *External) sameServer(o *External) bool {
	return slices.Equal(e.Ports, o.Ports) && slices.Equal(e.PortRanges, o.PortRanges) && e.Protocol == o.Protocol && e.CA == o.CA && e.Plaintext == o.Plaintext &&
		e.Passthrough == o.Passthrough && e.Credential == o.Credential && e.ClientCertificate == o.ClientCertificate && e.Via == o.Via
}

// yieldsTo reports whether e must give up an entry to a rival. The rival has the same entry if same is true, and
// otherwise a broader one.
//
// If services of several other namespaces point to different servers, all of them give up the entry, because picking one
// would let its owner hijack the calls that are meant for the others.
func (e *External) yieldsTo(rival *External, same bool) bool {
	switch {
	case e.Service == rival.Service, !e.competes(rival), rival.ExplicitOnly && (rival.Protocol == TCP || !e.ExplicitOnly):
		return false
	case e.Foreign != rival.Foreign:
		return e.Foreign
	case !same, e.Service.Namespace == rival.Service.Namespace && !e.sharesPort(rival):
		return false
	case (e.Protocol == TCP) != (rival.Protocol == TCP):
		return e.Protocol == TCP
	case !e.Foreign: // only an invalid spec has such a pair
		return e.Service.Compare(rival.Service) < 0
	}
	return !e.sameServer(rival) || e.Service.Compare(rival.Service) > 0
}

// withoutConflicts returns a caller's services with only the hosts and addresses that lead to them. A service that can
// still be called explicitly, through a local port or through the proxy's port, keeps its hosts and becomes ExplicitOnly.
func withoutConflicts(called []External) []External {
	if len(called) < 2 {
		return called
	}
	byEntry := map[string][]*External{}
	for i := range called {
		for _, h := range called[i].indexedHosts() {
			byEntry[h] = append(byEntry[h], &called[i])
		}
	}
	var out []External
	for _, e := range called {
		explicitOnly := false
		e.Hosts = slices.DeleteFunc(slices.Clone(e.Hosts), func(host string) bool {
			for _, entry := range matchingEntries(host) {
				for _, rival := range byEntry[entry] {
					switch {
					case !e.yieldsTo(rival, entry == host):
					case e.Protocol == TCP && e.local, e.Protocol != TCP && rival.Protocol == TCP:
						explicitOnly = true
					default:
						return true
					}
				}
			}
			return false
		})
		e.Addresses = slices.DeleteFunc(slices.Clone(e.Addresses), func(p netip.Prefix) bool {
			return slices.ContainsFunc(byEntry[addressesKey], func(rival *External) bool {
				return rival.coversRange(p) && e.yieldsTo(rival, slices.Contains(rival.Addresses, p))
			})
		})
		if explicitOnly {
			e.restrictToExplicit()
		}
		if !e.unreachable() {
			out = append(out, e)
		}
	}
	return out
}

// restrictToExplicit withholds intercepted and tunneled calls from the service.
func (e *External) restrictToExplicit() {
	e.ExplicitOnly = true
	if e.Protocol != TCP {
		e.ConnectionGrant = spec.Ref{}
	}
}

// indexedHosts returns the keys under which Index.byHost lists the service.
func (e *External) indexedHosts() []string {
	if len(e.Addresses) > 0 {
		return []string{addressesKey}
	}
	return e.Hosts
}

// specificity ranks the service's best entry for a host name or IP address. It is 0 if no entry matches.
func (e *External) specificity(host string) (rank int) {
	const exact = 1 << 16
	if a, err := netip.ParseAddr(strings.Trim(host, "[]")); err == nil {
		for _, p := range e.Addresses {
			if p.Contains(a.Unmap()) {
				rank = max(rank, p.Bits()+1)
			}
		}
		return rank
	}
	for _, entry := range e.Hosts {
		if entry == host {
			return exact
		}
		if spec.HostCovers(entry, host) {
			rank = max(rank, len(entry))
		}
	}
	return rank
}

// mostSpecific returns the eligible service whose entry matches a host best, or nil.
func mostSpecific(services []External, host string, eligible func(*External) bool) (best *External) {
	most := 0
	for i := range services {
		e := &services[i]
		if !eligible(e) {
			continue
		}
		// Services that share the entry compete for a request that names neither's port.
		rank := e.specificity(host)
		if rank > most || rank == most && best != nil && e.Port != best.Port &&
			e.Port == spec.DefaultExternalPort([]uint32{min(e.Port, best.Port), max(e.Port, best.Port)}) {
			best, most = e, rank
		}
	}
	return best
}

// serviceOfRequest returns the HTTP service that receives a request for a host and port, or nil. The port is 0 if the
// request names none, which means port 80.
func serviceOfRequest(services []External, host string, port uint32) *External {
	port = cmp.Or(port, 80)
	best := mostSpecific(services, host, func(e *External) bool { return e.Protocol != TCP })
	if best == nil {
		return nil
	}
	if listed := mostSpecific(services, host, func(e *External) bool { return e.Protocol != TCP && slices.Contains(e.Ports, port) }); listed != nil {
		return listed
	}
	return best
}

// knownExternals returns every external service that a caller's proxy knows, with or without a grant.
func (ix *Index) knownExternals(caller spec.Ref) []External {
	reached := ix.Externals(caller)
	return append(reached, ix.UngrantedExternals(caller, reached)...)
}

// ExternalAt returns the external service that a caller's connection to a host name or IP address and a port belongs to,
// whether or not a grant allows the connection. The service is in the caller's namespace, or is one that the caller has
// accepted and may call.
//
// Deprecated: Use [Index.ExternalDialed].
func (ix *Index) ExternalAt(caller spec.Ref, host string, port uint32) (spec.Ref, bool) {
	if ix.byHost.Len() == 0 {
		return spec.Ref{}, false
	}
	host = strings.ToLower(strings.TrimSuffix(host, "."))
	hasPort := func(e *External) bool { return !e.ExplicitOnly && e.HasPort(port) }
	e := mostSpecific(ix.knownExternals(caller), host, hasPort)
	if e == nil {
		e = mostSpecific(ix.externalsIn(caller.Namespace), host, hasPort)
	}
	if e == nil {
		return spec.Ref{}, false
	}
	_, external := ix.externalService(e.Service) // the host may be an alias that a wildcard matches
	return e.Service, external
}

// externalsIn returns the external services of a namespace, sorted.
func (ix *Index) externalsIn(namespace string) []External {
	var out []External
	walk(ix.services, []byte(namespace+"\x00"), func(s *service) bool {
		if _, ok := ix.externalService(s.ref); ok {
			out = append(out, *s.external)
		}
		return true
	})
	return out
}

// externalsMatching returns the external services that have an entry that matches a host. The most specific come first.
func (ix *Index) externalsMatching(host string) []External {
	if ix.byHost.Len() == 0 {
		return nil
	}
	var out []External
	for _, entry := range matchingEntries(host) {
		walk(ix.byHost, aliasKey(entry), func(ref spec.Ref) bool {
			if s, ok := ix.externalService(ref); ok {
				out = append(out, *s.external)
			}
			return true
		})
	}
	return out
}

// overlappingExternals returns the external services that match a name or address that e matches through a wildcard
// or a range.
func (ix *Index) overlappingExternals(e *External) []spec.Ref {
	if !e.HasPatterns() {
		return nil
	}
	var out []spec.Ref
	walk(ix.services, nil, func(s *service) bool {
		if o := s.external; o != nil && (slices.ContainsFunc(o.Hosts, e.coversHost) ||
			slices.ContainsFunc(o.Addresses, e.coversRange) || slices.ContainsFunc(e.Addresses, o.coversRange)) {
			out = append(out, s.ref)
		}
		return true
	})
	return out
}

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
				case has(e) && (!sibling || e.sharesPort(&s)), !own && !e.Foreign:
					return false // the entry leads to e
				case own || sibling && !e.ExplicitOnly:
					needed = true
				}
			}
			return needed
		}
		e := External{Service: s.Service, Port: s.Port, Ports: s.Ports, PortRanges: s.PortRanges, Protocol: s.Protocol, Passthrough: s.Passthrough, ServerFirst: s.ServerFirst}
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
					e.PortRanges = append(e.PortRanges, wild[i].PortRanges...)
					if wild[i].Protocol != TCP {
						e.Protocol = HTTP
					}
				}
			}
		}
		if e.Hosts != nil && ix.destinationsOf(edge{principal{workload: caller, domain: ix.trustDomain}, ref}) == nil {
			e.Hosts, e.Ports = sortedSet(e.Hosts), slices.Compact(slices.Sorted(slices.Values(e.Ports)))
			e.PortRanges = names.NewPortSet(nil, e.PortRanges...)
			e.Port = e.defaultPort()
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
