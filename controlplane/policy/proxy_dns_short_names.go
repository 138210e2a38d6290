package policy

import (
	"maps"
	"net/netip"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/radix"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The values of Interception.Mode.
const (
	InterceptOff  = "off"
	InterceptMesh = "mesh"
	InterceptAll  = "all"
)

// Interception specifies which outbound connections agents redirect through a workload's proxies.
type Interception struct {
	Mode         string // InterceptOff, InterceptMesh or InterceptAll
	RefuseOthers bool   // with InterceptAll, reject calls that match no service
}

func interceptionOf(w *ztv1.Workload) Interception {
	mode := w.GetIntercept()
	if mode == "" {
		mode = InterceptMesh
	}
	return Interception{mode, mode == InterceptAll && w.GetOtherDestinations() == "refuse"}
}

// interception returns the Interception of a workload, or the zero value if the workload is not declared.
func (ix *Index) interception(ref spec.Ref) Interception {
	if w, ok := ix.Workload(ref); ok {
		return w.Intercept
	}
	return Interception{}
}

// naming holds the Mesh settings that determine where host names and virtual addresses are routed.
type naming struct {
	virtual  netip.Prefix
	suffixes map[string]string // maps each DNS suffix to the namespace that owns it
	accepted []string          // the acceptExternal field; sorted
	consent  Consent           // the acceptAddresses field
}

func newNaming(m *ztv1.Mesh) naming {
	n := naming{virtual: spec.DefaultVirtualRange, accepted: sortedSet(m.GetAcceptExternal()), consent: newConsent(m.GetAcceptAddresses())}
	if p, err := spec.ParseCIDR(m.GetVirtualCidr()); err == nil {
		n.virtual = p
	}
	for _, d := range m.GetDnsSuffixes() {
		if n.suffixes == nil {
			n.suffixes = map[string]string{}
		}
		n.suffixes[d.GetSuffix()] = d.GetNamespace()
	}
	return n
}

// VirtualRange returns the range from which services get their virtual addresses.
func (ix *Index) VirtualRange() netip.Prefix { return ix.mesh.naming.virtual }

// owner returns the namespace that owns the longest matching DNS suffix of host, or "" if no suffix matches.
func (n naming) owner(host string) string {
	for len(n.suffixes) > 0 {
		if ns, ok := n.suffixes[host]; ok {
			return ns
		}
		_, rest, more := strings.Cut(host, ".")
		if !more {
			break
		}
		host = rest
	}
	return ""
}

// shortNames returns the two short host names of a service port: <name>.<namespace>, and <name> for callers
// in the same namespace. A port has short names only if its hosts include <name>.<namespace>.mesh.
func shortNames(ref spec.Ref, hosts []string) []string {
	if !slices.Contains(hosts, plainHost(ref)) {
		return nil
	}
	return []string{ref.Name, ref.Name + "." + ref.Namespace}
}

// aliasesOf returns the aliases of a service, sorted.
func (ix *Index) aliasesOf(ref spec.Ref) []string {
	if s, ok := ix.serviceOf(ref); ok {
		return s.aliases
	}
	if w, ok := ix.Workload(ref); ok {
		return w.Aliases
	}
	return nil
}

// commonDomains lists the top-level domains that public and private DNS names commonly end in. The short name
// of a service in a namespace with such a name, as in stripe.com, would capture calls to an unrelated host.
//
// The list cannot include every top-level domain, because ordinary namespace names such as shop, test and corp
// are top-level domains too. Asking DNS whether a name exists is no alternative, because anyone who registered
// the name would then receive the calls that are meant for the service.
var commonDomains = []string{"arpa", "biz", "co", "com", "edu", "example", "gov", "io", "local", "localdomain", "localhost", "mil", "net", "org"}

// exports reports whether callers in other namespaces may use the short name <name>.<namespace> of a service
// in a namespace.
func (n naming) exports(namespace, shortName string) bool {
	if owner := n.owner(shortName); owner != "" {
		return owner == namespace
	}
	_, common := slices.BinarySearch(commonDomains, namespace)
	return !common
}

// meshServiceNamed returns the workload or Service that has a short name or alias for callers in a namespace,
// regardless of grants. The names that the callers' own namespace declares take precedence, so that another
// namespace can neither take nor hide such a name. Otherwise, short names take precedence over aliases.
func (ix *Index) meshServiceNamed(caller, host string) (spec.Ref, bool) {
	short := shortNameRef(caller, host)
	isShort := len(ix.portsBy(short)) > 0
	if isShort && short.Namespace == caller {
		return short, true
	}
	if own, ok := ix.serviceWithAlias(caller, host); ok {
		return own, true
	}
	if ix.declaresName(caller, host) {
		return spec.Ref{}, false
	}
	if isShort && ix.mesh.naming.exports(short.Namespace, host) {
		return short, true
	}
	return ix.serviceWithAlias(ix.mesh.naming.owner(host), host)
}

// shortNameRef returns the service that would have host as a short name for callers in a namespace. The
// service does not have to exist.
func shortNameRef(caller, host string) spec.Ref {
	name, namespace, qualified := strings.Cut(host, ".")
	if !qualified {
		namespace = caller
	}
	return spec.Ref{Namespace: namespace, Name: name}
}

// serviceWithAlias returns the service in a namespace that declares an alias and has ports.
func (ix *Index) serviceWithAlias(namespace, alias string) (ref spec.Ref, ok bool) {
	if ix.byAlias.Len() == 0 {
		return ref, false
	}
	walk(ix.byAlias, aliasKey(alias+"\x00"+namespace), func(r spec.Ref) bool {
		ref, ok = r, len(ix.portsBy(r)) > 0 && slices.Contains(ix.aliasesOf(r), alias)
		return !ok
	})
	return ref, ok
}

// serviceWithHost returns the external service in a namespace that declares a host.
func (ix *Index) serviceWithHost(namespace, host string) (s *service, ok bool) {
	if ix.byHost.Len() == 0 {
		return nil, false
	}
	walk(ix.byHost, aliasKey(host+"\x00"+namespace), func(r spec.Ref) bool {
		s, ok = ix.externalService(r)
		return !ok
	})
	return s, ok
}

// declaresName reports whether a namespace declares a name as an alias or as an external host.
func (ix *Index) declaresName(namespace, name string) bool {
	_, isAlias := ix.serviceWithAlias(namespace, name)
	_, isHost := ix.serviceWithHost(namespace, name)
	return isAlias || isHost
}

// otherNames returns the short names and aliases that callers in a namespace can use for a destination. It
// omits the names that meshServiceNamed assigns to another service or to none.
func (ix *Index) otherNames(caller string, d *Destination) (short, aliases []string) {
	ref, hosts := d.Service, d.Hosts
	if d.ServiceHost != "" {
		hosts = []string{d.ServiceHost}
	}
	short = shortNames(ref, hosts)
	if short == nil {
		return nil, nil
	}
	if caller != ref.Namespace {
		if short = short[1:]; ix.declaresName(caller, short[0]) || !ix.mesh.naming.exports(ref.Namespace, short[0]) {
			short = nil
		}
	}
	for _, a := range ix.aliasesOf(ref) {
		if named, ok := ix.meshServiceNamed(caller, a); ok && named == ref && shortNameRef(caller, a) != ref {
			aliases = append(aliases, a)
		}
	}
	return short, aliases
}

// OtherNames returns the usable short names and aliases for each destination of a caller. When names
// conflict, external hosts take precedence over short names, and short names over aliases. If two services
// claim a name with equal precedence, neither service gets the name. The host of another namespace's TCP
// service takes no name, because that service is called through a local port.
//
// Index.Externals has already removed the hosts that must not take precedence.
func OtherNames(reached []Destination, externals []External) [][]string {
	owners := map[string]spec.Ref{} // by name; the zero Ref means that no destination owns the name
	for _, e := range externals {
		if e.Foreign && e.Protocol == TCP {
			continue
		}
		for _, h := range e.Hosts {
			owners[h] = spec.Ref{}
		}
	}
	for _, names := range []func(*Destination) []string{
		func(d *Destination) []string { return d.shortNames },
		func(d *Destination) []string { return d.aliases },
	} {
		claimed := map[string]spec.Ref{}
		for i := range reached {
			d := &reached[i]
			for _, name := range names(d) {
				if _, taken := owners[name]; taken {
					continue
				}
				if by, twice := claimed[name]; twice && by != d.Service {
					claimed[name] = spec.Ref{}
				} else {
					claimed[name] = d.Service
				}
			}
		}
		maps.Copy(owners, claimed)
	}
	out := make([][]string, len(reached))
	for i := range reached {
		d := &reached[i]
		for _, name := range slices.Concat(d.shortNames, d.aliases) {
			if owners[name] == d.Service {
				out[i] = append(out[i], name)
			}
		}
	}
	return out
}

// namesClaimedBy returns the short names, aliases and external hosts that ref may have.
func (ix *Index) namesClaimedBy(ref spec.Ref) []string {
	names := append([]string{ref.Name, ref.Name + "." + ref.Namespace}, ix.aliasesOf(ref)...)
	if s, ok := ix.serviceOf(ref); ok && s.external != nil {
		names = append(names, s.external.Hosts...)
	}
	return names
}

// namesakesOf returns the other services that claim one of the names of ref. A change to ref can enable or
// disable that name for those services.
func (ix *Index) namesakesOf(ref spec.Ref) []spec.Ref {
	var out []spec.Ref
	add := func(other spec.Ref) bool {
		if other != ref {
			out = append(out, other)
		}
		return true
	}
	for _, name := range ix.namesClaimedBy(ref) {
		walk(ix.byAlias, aliasKey(name), add)
		for _, entry := range matchingEntries(name) {
			walk(ix.byHost, aliasKey(entry), add)
		}
		if short := shortNameRef("", name); len(ix.portsBy(short)) > 0 {
			add(short)
		}
	}
	if s, ok := ix.externalService(ref); ok {
		for _, other := range ix.overlappingExternals(s.external) {
			add(other)
		}
	}
	return out
}

func (c *change) addHosts(s *service) {
	if s.external != nil {
		for _, h := range s.external.indexedHosts() {
			c.byHost.Insert(pairKey(aliasKey(h), s.ref), s.ref)
		}
	}
}

func (c *change) removeHosts(s *service) {
	if s.external != nil {
		for _, h := range s.external.indexedHosts() {
			c.byHost.Delete(pairKey(aliasKey(h), s.ref))
		}
	}
}

func (c *change) addAliases(ref spec.Ref, aliases []string) {
	for _, a := range aliases {
		c.byAlias.Insert(pairKey(aliasKey(a), ref), ref)
	}
}

func (c *change) removeAliases(ref spec.Ref, aliases []string) {
	for _, a := range aliases {
		c.byAlias.Delete(pairKey(aliasKey(a), ref))
	}
}

func aliasKey(alias string) []byte { return []byte(alias + "\x00") }

// isListed reports whether a tree, such as Index.byAlias, has a key whose first part is the given name.
func isListed[T any](t *radix.Tree[T], name string) (found bool) {
	walk(t, aliasKey(name), func(T) bool {
		found = true
		return false
	})
	return found
}

// ServiceNamed returns the service that has a lowercase host name for a caller, regardless of grants. Unlike
// ServiceOfCall, it also finds services that have only TCP ports.
func (ix *Index) ServiceNamed(caller spec.Ref, host string) (spec.Ref, bool) {
	if name, within := strings.CutSuffix(host, spec.HostSuffix); within {
		ref := shortNameRef("", name)
		return ref, len(ix.portsBy(ref)) > 0
	}
	if own, declared := ix.serviceWithHost(caller.Namespace, host); declared {
		return own.ref, true
	}
	if ref, ok := ix.meshServiceNamed(caller.Namespace, host); ok {
		return ref, true
	}
	for _, services := range [][]External{ix.knownExternals(caller), ix.externalsIn(caller.Namespace)} {
		if e := mostSpecific(services, host, func(*External) bool { return true }); e != nil {
			return e.Service, true
		}
	}
	return spec.Ref{}, false
}
