package learn

import (
	"maps"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The maximum lengths of the lists in a grant.
const (
	maxListed    = 256
	maxUserPaths = 64
	maxPorts     = 32
)

// shape holds the fields of a grant that are derived from recorded traffic. All lists are sorted.
type shape struct {
	namespace, protocol, upgrade string

	callers, services, ports  []string
	methods, paths, userPaths []string
}

func (s shape) key() string {
	parts := []string{s.namespace, s.protocol, s.upgrade, strconv.FormatBool(s.foreign())}
	for _, list := range [][]string{s.services, s.ports, s.callers, s.methods, s.paths, s.userPaths} {
		parts = append(parts, strings.Join(list, " "))
	}
	return strings.Join(parts, "\n")
}

// foreign reports whether the callers are SPIFFE IDs instead of workload names. A grant cannot mix SPIFFE IDs
// and workload names.
func (s shape) foreign() bool {
	return len(s.callers) > 0 && strings.HasPrefix(s.callers[0], "spiffe://")
}

// shapesOf returns a small set of shapes that together allow exactly the calls in routes.
func shapesOf(routes map[route]*calls) []shape {
	var shapes []shape
	for at, c := range routes {
		base := shape{
			namespace: at.service.Namespace, protocol: at.protocol, upgrade: at.upgrade,
			callers: []string{at.caller}, services: []string{at.service.Name}, ports: []string{at.port},
		}
		shapes = append(shapes, c.shapes(base)...)
	}
	shapes = merge(shapes, maxListed, func(s *shape) *[]string { return &s.callers })
	shapes = merge(shapes, maxListed, func(s *shape) *[]string { return &s.services })
	return merge(shapes, maxPorts, func(s *shape) *[]string { return &s.ports })
}

// shapes groups the recorded methods that have the same paths. For each group, it returns a copy of the base
// shape with that group's methods and paths.
func (c *calls) shapes(base shape) []shape {
	if c.whole {
		return []shape{base}
	}
	type list struct {
		method string
		own    bool
	}
	patterns := map[list][]string{}
	for from, set := range c.paths {
		k := list{from.method, from.within.Kind == policy.OfUser}
		for key := range set.patterns {
			patterns[k] = append(patterns[k], written(key))
		}
	}
	var shapes []shape
	for k, all := range patterns {
		for _, p := range withoutCovered(all) {
			s := base
			switch {
			case base.protocol == policy.GRPC && p == everything.String():
				return []shape{base}
			case base.protocol == policy.GRPC:
				s.methods = []string{p[1:]}
			case k.own:
				s.methods, s.userPaths = strings.Fields(k.method), []string{p}
			default:
				s.methods, s.paths = strings.Fields(k.method), []string{p}
			}
			shapes = append(shapes, s)
		}
	}
	if base.protocol == policy.TCP {
		return []shape{base}
	}
	shapes = merge(shapes, maxListed, func(s *shape) *[]string { return &s.methods })
	shapes = merge(shapes, maxListed, func(s *shape) *[]string { return &s.paths })
	return merge(shapes, maxUserPaths, func(s *shape) *[]string { return &s.userPaths })
}

// merge combines shapes that differ only in one list field, which the callback selects, and returns the
// result in sorted order. A combined list with more items than the limit is split across several shapes. A
// shape whose list is empty is not combined with shapes whose lists have items, because an empty list can
// mean "match everything".
func merge(shapes []shape, limit int, list func(*shape) *[]string) []shape {
	byRest := map[string]*shape{}
	for _, s := range shapes {
		rest := s
		*list(&rest) = nil
		k := rest.key() + strconv.FormatBool(s.foreign()) + strconv.FormatBool(len(*list(&s)) == 0)
		if byRest[k] == nil {
			byRest[k] = &rest
		}
		*list(byRest[k]) = append(*list(byRest[k]), *list(&s)...)
	}
	var out []shape
	for _, k := range slices.Sorted(maps.Keys(byRest)) {
		s := *byRest[k]
		items := sortedSet(*list(&s))
		if len(items) == 0 {
			out = append(out, s)
		}
		for chunk := range slices.Chunk(items, limit) {
			*list(&s) = chunk
			out = append(out, s)
		}
	}
	return out
}

// The grant method returns a Grant with this shape. All other fields (users, exceptions, conditions, owner,
// and labels) are copied from the old grant, which may be nil.
func (s shape) grant(ix *policy.Index, name string, old *spec.Document) *spec.Document {
	d := newGrant(spec.Ref{}, &ztv1.Grant{}).Document
	if old != nil {
		d = proto.CloneOf(old.Document)
	}
	d.Metadata.Namespace, d.Metadata.Name = s.namespace, name
	g := d.GetGrant()
	forGateways := len(g.GetFrom().GetGateways()) > 0
	g.From = &ztv1.Caller{Users: g.GetFrom().GetUsers(), Anonymous: g.GetFrom().GetAnonymous()}
	for _, caller := range s.callers {
		switch {
		case s.foreign():
			g.From.SpiffeIds = append(g.From.SpiffeIds, caller)
		case forGateways:
			g.From.Gateways = append(g.From.Gateways, strings.TrimPrefix(caller, s.namespace+"/"))
		default:
			g.From.Workloads = append(g.From.Workloads, strings.TrimPrefix(caller, s.namespace+"/"))
		}
	}
	hadPorts, except := len(g.GetTo().GetPorts()) > 0, g.GetTo().GetExcept()
	g.To = &ztv1.Target{Services: s.services, Methods: s.methods, Paths: s.paths, UserPaths: s.userPaths, Upgrades: strings.Fields(s.upgrade)}
	g.To.Except = remainingExcept(except, g.To)
	// The grant names even a service's only port, so that it stays valid if the service gains a port. An external
	// service cannot gain a port name.
	isInternal := func(name string) bool {
		_, external := ix.External(spec.Ref{Namespace: s.namespace, Name: name})
		return !external
	}
	if hadPorts || slices.ContainsFunc(s.services, isInternal) {
		g.To.Ports = s.ports
	}
	return &spec.Document{Document: d}
}

// noEncodedPaths is a path segment that is not meant to match real requests. A grant with any path in its
// except list also denies all paths that contain "%", ";", or "//". When narrowing a grant would remove its
// last except path, remainingExcept preserves those denials by adding a placeholder path with this segment.
const noEncodedPaths = "no_encoded_paths"

// remainingExcept returns the except entries that still overlap a narrowed grant. The other entries would
// make the grant invalid.
//
// An except entry with paths has a side effect: the grant denies all paths that contain "%", ";", or "//". A
// grant with a wildcard must keep that side effect. If no entry with paths remains in such a grant,
// remainingExcept adds an entry for a placeholder path.
func remainingExcept(old []*ztv1.Except, to *ztv1.Target) []*ztv1.Except {
	isCall := func(method string) bool { return strings.Contains(method, "/") }
	hasPaths := func(e *ztv1.Except) bool { return len(e.GetPaths()) > 0 || slices.ContainsFunc(e.GetMethods(), isCall) }
	kept := spec.TrimExcept(old, to)
	if slices.ContainsFunc(kept, hasPaths) || !slices.ContainsFunc(old, hasPaths) {
		return kept
	}
	for _, pattern := range slices.Concat(to.Paths, to.UserPaths, to.Methods) {
		switch madeUp := wildcards.ReplaceAllString(pattern, noEncodedPaths); {
		case madeUp == pattern:
		case strings.HasPrefix(madeUp, "/"):
			return append(kept, &ztv1.Except{Paths: []string{madeUp}})
		default:
			return append(kept, &ztv1.Except{Methods: []string{madeUp}})
		}
	}
	return kept
}

var wildcards = regexp.MustCompile(`\*+|\{[^/]*\}`)

func newGrant(ref spec.Ref, g *ztv1.Grant) *spec.Document {
	d := newDocument(spec.KindGrant, ref)
	d.Spec = &ztv1.Document_Grant{Grant: g}
	return d
}

// name returns a name for a grant with this shape, such as "web-to-orders".
func (s shape) name() string {
	caller := s.callers[0][strings.LastIndexByte(s.callers[0], '/')+1:]
	switch {
	case len(s.callers) > 1:
		caller = "callers"
	case s.foreign():
		caller = "foreign"
	}
	return caller + "-to-" + s.services[0]
}

// sameMeaning reports whether grant a is equivalent to the grant b that it replaces. It ignores the spelling of names and
// paths, any methods that an upgrade implies, and the ports if b covers the only port of each service.
func sameMeaning(a, b *spec.Document) bool {
	plain := func(d *spec.Document) string {
		copied := proto.CloneOf(d.Document)
		from, to := copied.GetGrant().GetFrom(), copied.GetGrant().GetTo()
		for _, list := range [][]string{from.GetWorkloads(), from.GetGateways(), to.GetServices()} {
			for i, name := range list {
				list[i] = strings.TrimPrefix(name, d.Ref().Namespace+"/")
			}
		}
		for i, p := range to.GetPaths() {
			to.Paths[i] = policy.PathOf(p).String()
		}
		if len(to.UserPaths) == 0 && slices.Contains(to.Paths, everything.String()) {
			to.Paths = nil
		}
		if len(to.Upgrades) > 0 {
			to.Methods = nil
		}
		if len(b.GetGrant().GetTo().GetPorts()) == 0 {
			to.Ports = nil
		}
		return string(spec.Canonical(&spec.Document{Document: copied}))
	}
	return plain(a) == plain(b)
}

// namer allocates grant names that are not in use.
type namer map[spec.Ref]bool

func (j *Judge) namer() namer {
	n := namer{}
	for ref := range j.grants {
		n[ref] = true
	}
	return n
}

// The free method reserves and returns an unused grant name that is based on the given name. It appends a
// number if necessary, and truncates the name to fit the length limit.
func (n namer) free(namespace, name string) string {
	const maxName = 63
	for i := 1; ; i++ {
		suffix := ""
		if i > 1 {
			suffix = "-" + strconv.Itoa(i)
		}
		ref := spec.Ref{Namespace: namespace, Name: strings.TrimRight(name[:min(len(name), maxName-len(suffix))], "-") + suffix}
		if !n[ref] {
			n[ref] = true
			return ref.Name
		}
	}
}
