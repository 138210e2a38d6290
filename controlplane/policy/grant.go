package policy

import (
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// grant is a parsed Grant document. An invalid Grant fails closed: it allows less than it specifies, never
// more.
type grant struct {
	ref      spec.Ref
	document *ztv1.Grant
	services []spec.Ref // sorted; nil for a wide grant
	ports    []string   // sorted; nil means the service's only port
	callers  callerSpec
	shadow   bool
	learn    bool // the targeted workloads report every request; Index.WithoutExpired clears it

	onRequest *onRequest // if set, the grant lets its gateways connect, but allows no request
	original  spec.Ref   // the grant with onRequest, if an approval created this grant

	// These fields are set for a wide grant, which targets either all services or all services in the listed
	// namespaces.
	all        bool
	namespaces []string

	upgrades   []string // same as Rule.Upgrades
	except     []Except
	conditions Conditions
	// unrestricted is true if the grant lists no methods, paths, exceptions, upgrades or conditions.
	unrestricted bool

	placeholders []namedSegment // used by Lint; nil if the grant does not require users

	// The requests that the grant allows on the ports of each protocol family.
	http, grpc, tcp requestMatch
}

// requestMatch holds the methods and paths that a grant allows on the ports of one protocol family (HTTP,
// gRPC, or TCP). The ok field reports whether the grant applies to those ports at all. It is false if the
// grant uses methods, paths, upgrades, or conditions that the ports do not support.
type requestMatch struct {
	methods []string
	paths   []Path
	ok      bool
}

// wide reports whether the grant targets entire namespaces or all services.
func (g *grant) wide() bool { return g.all || g.namespaces != nil }

// newGrant parses a Grant. It returns nil if the Grant allows nothing.
func newGrant(trustDomain string, ref spec.Ref, d *ztv1.Grant) *grant {
	to := d.GetTo()
	g := &grant{
		ref: ref, document: d, ports: sortedSet(to.GetPorts()), callers: newCallerSpec(trustDomain, ref.Namespace, d.GetFrom()),
		shadow: d.GetMode() == "shadow", all: to.GetAllServices(), namespaces: sortedSet(to.GetNamespaces()),
	}
	for _, s := range references(to.GetServices(), ref.Namespace) {
		// A Grant may give access only to services in its own namespace, so ignore any services that it lists
		// from other namespaces.
		if s.Namespace == ref.Namespace {
			g.services = append(g.services, s)
		}
	}
	targets := 0
	for _, is := range []bool{len(to.GetServices()) > 0, g.all, g.namespaces != nil} {
		if is {
			targets++
		}
	}
	conditions, ok := newConditions(d.GetFrom(), d.GetWhen(), d.GetUntil())
	switch {
	case !ok, targets != 1, !g.wide() && g.services == nil, !slices.Contains([]string{"", "enforce", "shadow"}, d.GetMode()):
		return nil
	case g.wide() && (ref.Namespace != spec.MeshNamespace || g.ports == nil):
		return nil
	case g.callers.Callers.empty() && g.callers.segments == nil:
		return nil
	case g.callers.Gateways == nil && d.GetFrom().GetAnonymous():
		return nil
	case g.callers.Gateways != nil && ((conditions.Users != nil) == d.GetFrom().GetAnonymous() || conditions.Sources != nil):
		return nil
	}
	g.conditions, g.upgrades = conditions, sortedSet(to.GetUpgrades())
	g.learn = d.GetLearn() && !conditions.Until.IsZero()
	if !g.setAccess(d) {
		return nil
	}
	methods, paths := sortedSet(to.GetMethods()), to.GetPaths()
	g.except = newExcepts(to.GetExcept())
	g.http = httpMatch(methods, paths)
	if conditions.Users != nil {
		g.placeholders = namedSegments(to)
	}
	if own := to.GetUserPaths(); len(own) > 0 {
		if conditions.Users == nil {
			return nil
		}
		g.http.paths = withUserPaths(g.http.paths, own)
	}
	g.grpc = grpcMatch(methods)
	g.grpc.ok = g.grpc.ok && g.http.paths == nil && g.upgrades == nil
	if g.callers.Gateways != nil {
		conditions.Users = nil // a tunnel starts with a request, which identifies the user
	}
	g.tcp.ok = len(methods) == 0 && g.http.paths == nil && g.except == nil && g.upgrades == nil && conditions.fitTCP()
	g.unrestricted = g.tcp.ok && len(paths) == 0 && g.callers.Gateways == nil && conditions.empty()
	return g
}

func (c *change) addGrant(d *spec.Document) {
	if g := newGrant(c.trustDomain, d.Ref(), d.GetGrant()); g != nil {
		c.insertGrant(g)
	}
}

func (c *change) insertGrant(g *grant) {
	ref := g.ref
	c.grants.Insert(key(ref), g)
	for _, k := range g.learnerKeys() {
		c.learners.Insert(k, g)
	}
	for _, s := range g.services {
		c.byService.Insert(pairKey(key(s), ref), g)
	}
	if g.wide() {
		c.wide.Insert(key(ref), g)
	}
	if g.shadow {
		c.shadows.Insert(key(ref), g)
	}
	for _, term := range g.callers.terms() {
		c.byCaller.Insert(pairKey(term, ref), g)
	}
	if u := g.conditions.Users; u != nil {
		c.byProvider.Insert(pairKey(u.Provider+"\x00", ref), g)
	}
	c.addTimed(spec.KindGrant, ref, g.conditions)
}

func (c *change) removeGrant(ref spec.Ref) {
	g, ok := c.grants.Delete(key(ref))
	if !ok {
		return
	}
	for _, s := range g.services {
		c.byService.Delete(pairKey(key(s), ref))
	}
	c.wide.Delete(key(ref))
	c.shadows.Delete(key(ref))
	for _, k := range g.learnerKeys() {
		c.learners.Delete(k)
	}
	for _, term := range g.callers.terms() {
		c.byCaller.Delete(pairKey(term, ref))
	}
	if u := g.conditions.Users; u != nil {
		c.byProvider.Delete(pairKey(u.Provider+"\x00", ref))
	}
	c.timed.Delete(timedKey(spec.KindGrant, ref))
}

// httpMatch returns the requests that a grant matches on http and http2 ports. It ignores any gRPC methods
// that the grant lists. If the grant lists only gRPC methods, it matches nothing on these ports.
func httpMatch(methods, paths []string) requestMatch {
	f := requestMatch{methods: methods, paths: newPaths(paths)}
	if slices.ContainsFunc(methods, isCall) {
		f.methods = slices.DeleteFunc(slices.Clone(methods), isCall)
	}
	f.ok = len(methods) == 0 || len(f.methods) > 0
	return f
}

// grpcMatch returns the match for grpc ports, where pkg.Service/Method is a POST to /pkg.Service/Method (see
// "Requests" in gRPC over HTTP/2). Grants with paths or upgrades do not apply to these ports.
func grpcMatch(methods []string) requestMatch {
	var f requestMatch
	var called []string
	for _, m := range methods {
		if isCall(m) {
			called = append(called, "/"+m)
		}
	}
	if f.paths = newPaths(called); f.paths != nil {
		f.methods = []string{"POST"}
	}
	f.ok = len(methods) == 0 || len(f.paths) > 0
	return f
}

// isCall reports whether method is a gRPC method ("pkg.Service/Method") rather than an HTTP method.
func isCall(method string) bool { return strings.Contains(method, "/") }

// matchOn returns the methods and paths that g allows on a port.
func (g *grant) matchOn(p *Port) requestMatch {
	f := requestMatch{}
	switch p.Protocol {
	case HTTP, HTTP2:
		f = g.http
	case GRPC:
		f = g.grpc
	case TCP:
		f = g.tcp
		f.ok = f.ok && (!p.ServerFirst || g.fitsHandshake() || g.callers.Gateways != nil)
	}
	f.ok = f.ok && (g.upgrades == nil || p.WebSocket && slices.Equal(g.upgrades, []string{webSocket}))
	return f
}

// fitsHandshake reports whether g can be enforced during the TLS handshake, where a proxy checks only the caller's
// identity. The expiration of a grant with the learn field needs no check there, because Index.WithoutExpired clears the
// field, and the grant then stops matching.
func (g *grant) fitsHandshake() bool {
	c := g.conditions
	if g.learn {
		c.Until = time.Time{}
	}
	return c.onlyUsers()
}

// includes reports whether g targets the given port of a callee.
func (g *grant) includes(c *callee, p *Port) bool {
	if g.wide() {
		return slices.Contains(g.ports, p.Name) && (g.all || slices.Contains(g.namespaces, c.ref.Namespace))
	}
	for _, n := range c.portsByName {
		if _, is := slices.BinarySearchFunc(g.services, n.ref, spec.Ref.Compare); is && g.includesPort(n.ports, p.Name) {
			return true
		}
	}
	return false
}

// includesPort reports whether g targets the named port of a service that has the given ports. A grant that
// lists no ports applies only to services with exactly one port.
func (g *grant) includesPort(ports []Port, port string) bool {
	if portOf(ports, port) == nil {
		return false
	}
	if g.ports == nil {
		return len(ports) == 1
	}
	_, is := slices.BinarySearch(g.ports, port)
	return is
}
