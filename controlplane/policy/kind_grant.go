package policy

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/internal/pathparam"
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

	listedGateways []spec.Ref // callers.Gateways without the gateways that only a wildcard selects

	temporary bool // see spec.Document.IsTemporary
	lapsed    bool // the grant has expired, and gives workloads no destinations; Index.WithoutExpired sets it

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
	// readsOAuth2Proxy is true if the grant does not apply to ports with OAuth2ProxyHeaders, because it reads such a header.
	readsOAuth2Proxy bool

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
	case g.callers.Gateways != nil && (conditions.Users != nil) == d.GetFrom().GetAnonymous():
		return nil
	}
	g.conditions, g.upgrades, g.listedGateways = conditions, sortedSet(to.GetUpgrades()), g.callers.Gateways
	g.readsOAuth2Proxy = spec.ReadsOAuth2ProxyHeader(d.GetWhen())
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
		g.temporary = d.IsTemporary()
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
	f.ok = f.ok && (!g.readsOAuth2Proxy || p.OAuth2ProxyHeaders == "")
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
		return c.external == nil && slices.Contains(g.ports, p.Name) && (g.all || slices.Contains(g.namespaces, c.ref.Namespace))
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

// Except is a set of requests that a rule excludes. Its methods and paths match more broadly than a grant's
// do, because applications may treat /Admin/ as /admin and "delete" as DELETE.
type Except struct {
	Methods []string // uppercase, matched case-insensitively; sorted; nil means any
	Paths   []Path   // lowercase, matched case-insensitively; each ends in "**"; sorted; nil means any
}

// newExcepts parses the except list of a grant. An empty entry excludes every request. gRPC methods are
// converted to paths regardless of the port's protocol, because an http2 port can also carry gRPC calls.
func newExcepts(list []*ztv1.Except) []Except {
	var out []Except
	for _, x := range list {
		var methods, calls []string
		for _, m := range x.GetMethods() {
			if isCall(m) {
				calls = append(calls, "/"+m)
			} else {
				methods = append(methods, strings.ToUpper(m))
			}
		}
		if calls != nil {
			out = append(out, Except{Paths: subtrees(calls)})
		}
		if calls == nil || methods != nil {
			out = append(out, Except{Methods: sortedSet(methods), Paths: subtrees(pathparam.Widen(x.GetPaths()))})
		}
	}
	slices.SortFunc(out, func(a, b Except) int {
		return cmp.Or(slices.Compare(a.Methods, b.Methods), slices.CompareFunc(a.Paths, b.Paths, Path.compare))
	})
	return slices.CompactFunc(out, equal)
}

// subtrees returns, for each path, a lowercase pattern that matches the path and everything below it.
func subtrees(paths []string) []Path {
	return newPaths(stringsOf(paths, func(p string) string {
		return strings.ToLower(strings.TrimSuffix(strings.TrimSuffix(p, anyRest), "/")) + "/" + anyRest
	}))
}

func (x Except) method(method string) bool {
	return x.Methods == nil || slices.Contains(x.Methods, strings.ToUpper(method))
}

func (x Except) path(path string) bool {
	path = strings.ToLower(path)
	return x.Paths == nil || slices.ContainsFunc(x.Paths, func(p Path) bool { return p.Matches(path) })
}

// String formats x like "DELETE /admin/**".
func (x Except) String() string {
	return strings.TrimSpace(shortList(x.Methods) + " " + pathList(x.Paths))
}

// oddParts describes the characters that isOdd looks for. In a canonical path, every character that needs
// encoding appears as a "%" escape.
const oddParts = "//, ; or a character that needs percent-encoding, such as | or ["

// isOdd reports whether a canonical path contains "%", ";", or "//". An application could turn such a path
// into an excluded path by decoding it, stripping parameters, or merging slashes.
func isOdd(path string) bool { return strings.ContainsAny(path, "%;") || strings.Contains(path, "//") }

// exceptsPaths reports whether any except entry of the rule lists paths. Such a rule never matches a path for
// which isOdd is true.
func (rule *Rule) exceptsPaths() bool {
	return slices.ContainsFunc(rule.Except, func(x Except) bool { return x.Paths != nil })
}

// excepts reports whether the rule excludes a request.
func (rule *Rule) excepts(method, path string) bool {
	_, is := rule.exceptOf(method, path)
	return is || rule.exceptsPaths() && isOdd(path)
}

// exceptOf returns the first except entry that matches a request.
func (rule *Rule) exceptOf(method, path string) (Except, bool) {
	for _, x := range rule.Except {
		if x.method(method) && x.path(path) {
			return x, true
		}
	}
	return Except{}, false
}

// wideLearners is the key prefix of the wide grants in Index.learners. No namespace has an empty name.
const wideLearners = "\x00"

// learnerKeys returns the keys under which a grant with the learn field is stored in Index.learners.
func (g *grant) learnerKeys() (keys [][]byte) {
	if !g.learn {
		return nil
	}
	if g.wide() {
		return [][]byte{pairKey(wideLearners, g.ref)}
	}
	for _, s := range g.services {
		keys = append(keys, pairKey(key(s), g.ref))
	}
	return keys
}

// learns reports whether a workload's proxies report every request, because of either the Mesh or a grant.
func (ix *Index) learns(ref spec.Ref) bool {
	if slices.Contains(ix.mesh.learn, "*") || slices.Contains(ix.mesh.learn, ref.Namespace) {
		return true
	}
	if ix.learners.Len() == 0 {
		return false
	}
	c, ok := ix.callee(ref)
	if !ok {
		return false
	}
	found := false
	check := func(g *grant) bool {
		// The namespaces are compared so that the editor of one namespace cannot make the proxies of another report more.
		if g.wide() || g.ref.Namespace == ref.Namespace {
			found = found || slices.ContainsFunc(c.workload.Ports, func(p Port) bool { return g.includes(c, &p) })
		}
		return !found
	}
	for _, name := range c.names {
		walk(ix.learners, key(name), check)
	}
	walk(ix.learners, []byte(wideLearners), check)
	return found
}

// Learning returns a sorted list of the namespaces in which every request to a workload is reported. "*" means all
// namespaces. The list has the namespaces that the Mesh lists, and the namespaces in which grants with the learn field
// target every workload that serves a port. The caller must not modify the result.
func (ix *Index) Learning() []string {
	if ix.learners.Len() == 0 {
		return ix.mesh.learn
	}
	complete := map[string]bool{}
	ix.Workloads(func(w *Workload) bool {
		if so, seen := complete[w.Ref.Namespace]; len(w.Ports) > 0 && (so || !seen) {
			complete[w.Ref.Namespace] = ix.learns(w.Ref)
		}
		return true
	})
	out := slices.Clone(ix.mesh.learn)
	for namespace, is := range complete {
		if is {
			out = append(out, namespace)
		}
	}
	return sortedSet(out)
}

// lapses reports whether the expiration of g changes the configuration of a proxy. A gateway keeps its routes, so
// expired approvals cost nothing.
func (g *grant) lapses() bool { return !g.lapsed && (g.learn || !g.isApproval() && g.onRequest == nil) }

// routes reports whether g can give a caller a destination. A workload's own proxy denies the calls that only an expired
// grant allowed, as it does after the grant has been removed. The callee's closed gate could only end the connection.
func (g *grant) routes(caller principal) bool { return !g.lapsed || caller.gateway }

// withLapsed returns an index in which the given grants have lapsed and no longer have the learn field. The grants
// themselves stay in the index, so that a denial can be explained by their expiration.
func (ix *Index) withLapsed(grants []*grant) *Index {
	c := ix.change()
	for _, g := range grants {
		lapsed := *g
		lapsed.lapsed, lapsed.learn = true, false
		c.removeGrant(g.ref)
		c.insertGrant(&lapsed)
	}
	return c.commit()
}
