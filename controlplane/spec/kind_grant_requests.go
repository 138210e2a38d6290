package spec

import (
	"cmp"
	"regexp"
	"slices"
	"strings"

	"go.yaml.in/yaml/v3"

	"github.com/ztmesh/ztmesh/controlplane/internal/pathparam"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// isWide reports whether the target selects namespaces or allServices instead of individual services.
func isWide(to *ztv1.Target) bool { return to.GetAllServices() || len(to.GetNamespaces()) > 0 }

// checkTarget checks the target of a grant or statement. It returns false unless the target sets exactly one
// of services, namespaces and allServices.
func (r *documentChecker) checkTarget(path string, to *ztv1.Target) bool {
	ok := r.requireOne(
		codeTargetOne, path, false,
		field{"services", len(to.GetServices()) > 0}, field{"namespaces", len(to.GetNamespaces()) > 0}, field{"allServices", to.GetAllServices()},
	)
	r.rejectFalse(path+".allServices", to.GetAllServices())
	r.checkRefs(path+".services", to.GetServices())
	r.checkLabels(path+".namespaces", to.GetNamespaces())
	r.checkLabels(path+".ports", to.GetPorts())
	r.checkMethods(path+".methods", to.GetMethods())
	r.checkPaths(path+".paths", to.GetPaths())
	r.checkUpgrades(path+".upgrades", to.GetUpgrades())
	if len(to.GetUpgrades()) > 0 {
		for i, m := range to.GetMethods() {
			if m != "GET" {
				r.report(codeUpgradeMethod, itemPath(path+".methods", i), "", "method %s cannot be combined with upgrades, which always use GET", quote(m))
			}
		}
	}
	return ok
}

func (r *documentChecker) checkMethods(at string, list []string) {
	for i, m := range list {
		path := itemPath(at, i)
		switch upper := strings.ToUpper(m); {
		case upper == "CONNECT" || upper == "TRACE":
			r.report(codeMethodDenied, path, "", "method %s is always denied and cannot be granted", quote(m))
		case isHTTPMethod(m) || isGRPCMethod(m):
		case isHTTPMethod(upper):
			r.report(codeMethod, path, "Use "+upper+".", "HTTP method %s must be uppercase", quote(m))
		case isGRPCMethod(strings.TrimPrefix(m, "/")):
			r.report(codeMethod, path, "Use "+m[1:]+".", "gRPC method %s must not start with \"/\"", quote(m))
		default:
			r.report(codeMethod, path, "", "%s is not a valid HTTP or gRPC method", quote(m))
		}
	}
	if mixesMethods(list) {
		r.report(codeMixed, at, "", "HTTP and gRPC methods cannot be mixed")
	}
}

// mixesMethods reports whether list has both HTTP and gRPC methods.
func mixesMethods(list []string) bool {
	return slices.ContainsFunc(list, isGRPCMethod) && slices.ContainsFunc(list, isHTTPMethod)
}

func (r *documentChecker) checkPaths(at string, list []string) {
	for i, p := range list {
		if why, hint := pathProblem(p); why != "" {
			r.report(codePath, itemPath(at, i), cmp.Or(correctedPathHint(p), hint), "path %s %s", quote(p), why)
		}
	}
}

// MaxSegments is the maximum number of segments in a grant's path.
const MaxSegments = 16

// pathProblem returns the reason why p is not a valid grant path, and a hint. The reason is "" if p is valid.
//
// A path is "/" followed by at most MaxSegments segments. Segments may contain the characters that need no
// encoding in a URL (pchar in RFC 3986, section 3.3), except ";" and "*". A segment may also be "*" or
// "{name}", which match any one segment. The last segment may be "**", which matches the rest of the path.
// The last segment may also be empty, because "/a/" differs from "/a".
func pathProblem(p string) (why, hint string) {
	rest, absolute := strings.CutPrefix(p, "/")
	if !absolute {
		return "must start with \"/\"", ""
	}
	segments := strings.Split(rest, "/")
	if len(segments) > MaxSegments+1 || len(segments) == MaxSegments+1 && segments[MaxSegments] != "" {
		return "has more than 16 segments", ""
	}
	for i, s := range segments {
		last := i == len(segments)-1
		switch {
		case s == "" && !last:
			return "has an empty segment", "Separate segments with a single \"/\"."
		case s == "." || s == "..":
			return "contains a \".\" or \"..\" segment", "Use the resolved path, without dot segments."
		case s == "**" && !last:
			return "has \"**\" before its last segment", "Use \"**\" only as the last segment."
		case s == "**" || s == "":
		case s == "*" || len(s) > 2 && s[0] == '{' && isIdentifier(s[1:len(s)-1]) && s[len(s)-1] == '}':
			continue
		case strings.ContainsAny(s, "{}"):
			return "has the invalid placeholder " + quote(s) + "; a placeholder is a whole segment, and its name has only letters, digits and underscores",
				"Replace the whole segment with \"{id}\" or \"*\", which match any one segment."
		case strings.Contains(s, "*"):
			return "has \"*\" as part of a segment", "List each segment that the pattern should match. Use \"*\" only as a whole segment, and \"**\" only as the last segment."
		}
		if i := strings.IndexFunc(s, func(c rune) bool { return !isPathRune(c) }); i >= 0 && s != "**" {
			return "contains the invalid character " + quote(string([]rune(s[i:])[0])), "Use only letters, digits and the characters -._~!$&'()+,=:@ in a segment, or use \"*\" to match any segment."
		}
	}
	return "", ""
}

func isPathRune(c rune) bool {
	return c >= 'a' && c <= 'z' || c >= 'A' && c <= 'Z' || c >= '0' && c <= '9' || strings.ContainsRune("-._~!$&'()+,=:@", c)
}

// resolveTarget returns the traits of every port that the target of a grant or an Assertion statement
// selects. The result named complete is false if some ports could not be resolved.
//
// The check callback must be nil for a statement and non-nil for a grant. For a grant, resolveTarget passes
// the ports of each service to the callback, and applies two additional rules:
//   - The services must be in the grant's own namespace.
//   - The target must list ports if one of its services has several.
func (c *setChecker) resolveTarget(d *Document, path string, to *ztv1.Target, check func(path string, ports []portTraits)) (all []portTraits, complete bool) {
	if isWide(to) {
		return c.resolveWideTarget(d, path, to, check)
	}
	isGrant := check != nil
	complete = true
	used := map[string]bool{}
	var served []*ztv1.Port
	for i, s := range to.GetServices() {
		at := itemPath(path+".services", i)
		ref, err := ParseRef(s, d.Ref().Namespace)
		if err != nil || isGrant && (ref.Namespace != d.Ref().Namespace || ref.Namespace == MeshNamespace) {
			complete = false
			continue
		}
		called, known := c.findService(d, at, ref)
		if !known {
			complete = false
			continue
		}
		ports := called.ports
		served = append(served, ports...)
		if len(to.GetPorts()) > 0 {
			ports = slices.DeleteFunc(slices.Clone(ports), func(p *ztv1.Port) bool { return !slices.Contains(to.GetPorts(), p.GetName()) })
		}
		switch {
		case isGrant && len(to.GetPorts()) == 0 && len(ports) > 1:
			complete = false
			if !d.hasProblemNear(path + ".ports") {
				c.report(d, codePortsRequired, at, "", "a port must be specified, because service %s has several ports: %s", ref, strings.Join(portNames(ports), ", "))
			}
			continue
		case len(ports) == 0:
			hint := "Add one of the service's ports to \"ports\", or remove the service."
			if len(to.GetServices()) == 1 {
				hint = portHint(to.GetPorts()[0], called.ports)
			}
			c.report(d, codeNoPort, at, hint, "service %s has none of the listed ports; its ports are: %s", ref, strings.Join(portNames(called.ports), ", "))
		}
		var traits []portTraits
		for _, p := range ports {
			used[p.GetName()] = true
			traits = c.addTraits(traits, called, p)
		}
		if isGrant {
			check(at, traits)
		}
		for _, t := range traits {
			all = appendNew(all, t)
		}
	}
	for i, name := range to.GetPorts() {
		if complete && !used[name] {
			c.report(d, codeNoPort, itemPath(path+".ports", i), portHint(name, served), "none of the listed services has a port named %s", quote(name))
		}
	}
	return all, complete
}

// resolveWideTarget is like resolveTarget, for a target with namespaces or allServices.
func (c *setChecker) resolveWideTarget(d *Document, path string, to *ztv1.Target, check func(path string, ports []portTraits)) (all []portTraits, complete bool) {
	c.checkNamespaces(d, path+".namespaces", to.GetNamespaces())
	namespaces := to.GetNamespaces()
	if to.GetAllServices() {
		namespaces = []string{""}
	}
	for _, ns := range namespaces {
		if len(to.GetPorts()) == 0 {
			for _, name := range sortedKeys(c.traitsByPortName(ns)) {
				all = append(all, c.traitsByPortName(ns)[name]...)
			}
		}
	}
	for i, name := range to.GetPorts() {
		found := false
		for _, ns := range namespaces {
			for _, t := range c.traitsByPortName(ns)[name] {
				found = true
				all = appendNew(all, t)
			}
		}
		if !found {
			c.report(d, codeNoPort, itemPath(path+".ports", i), "", "none of the selected services has a port named %s", quote(name))
		}
	}
	slices.SortFunc(all, portTraits.compare)
	if all = slices.Compact(all); check != nil {
		check(path, all)
	}
	return all, true
}

// checkProtocols reports methods, paths and upgrades that the selected ports do not support.
func (c *setChecker) checkProtocols(d *Document, path string, to *ztv1.Target, ports []portTraits) {
	switch i := slices.IndexFunc(ports, func(p portTraits) bool { return !p.upgrades }); {
	case len(to.GetUpgrades()) == 0 || i < 0:
	case ports[i].external:
		c.report(d, codeUpgrade, path+".upgrades", "Set \"protocol: http\" in the Service, or remove the upgrades field.",
			"one of the selected external services does not accept upgrades, because its protocol is not \"http\"")
	default:
		c.report(d, codeUpgrade, path+".upgrades", "", "one of the selected ports does not accept upgrades")
	}
	lists := requestLists(path, to)
	if len(lists) == 0 || len(ports) == 0 {
		return
	}
	class := ports[0].class
	for _, p := range ports[1:] {
		if p.class != class {
			c.report(d, codeMixed, lists[0].path, "", "methods and paths cannot apply to both %s and %s ports", class, p.class)
			return
		}
	}
	if class == "tcp" {
		c.report(d, codeHTTPOnTCP, lists[0].path, "", "methods and paths do not apply to a TCP port")
		return
	}
	for _, l := range lists {
		switch {
		case l.methods && class == "grpc":
			c.checkMethods(d, l, isGRPCMethod, "grpc")
		case l.methods:
			c.checkMethods(d, l, isHTTPMethod, "http")
		case class == "grpc":
			c.report(d, codePathsOnGRPC, l.path, "", "paths do not apply to a gRPC port")
		}
	}
}

// requestList is a list of methods or of paths in a target.
type requestList struct {
	path    string
	items   []string
	methods bool
}

// requestLists returns the target's non-empty lists of methods and paths.
func requestLists(path string, to *ztv1.Target) []requestList {
	var lists []requestList
	add := func(at, name string, items []string) {
		if len(items) > 0 {
			lists = append(lists, requestList{at + "." + name, items, name == "methods"})
		}
	}
	add(path, "methods", to.GetMethods())
	add(path, "paths", to.GetPaths())
	add(path, "userPaths", to.GetUserPaths())
	for i, e := range to.GetExcept() {
		at := itemPath(path+".except", i)
		add(at, "methods", e.GetMethods())
		add(at, "paths", e.GetPaths())
	}
	return lists
}

func (c *setChecker) checkMethods(d *Document, l requestList, fits func(string) bool, class string) {
	for i, m := range l.items {
		if !fits(m) {
			c.report(d, codeMethodKind, itemPath(l.path, i), "", "a port with the protocol %s does not support method %s", class, quote(m))
		}
	}
}

const userPathsPath = "spec.to.userPaths"

// maxPathClaims limits the number of distinct claims in a grant's userPaths. The limit exists because diffing
// two specs must try every combination of claim values and path segments.
const maxPathClaims = 2

var (
	claimSegment   = regexp.MustCompile(`^\{([A-Za-z0-9_.:-]+)\}$`)
	claimWithSlash = regexp.MustCompile(`\{[^{}]*/[^{}]*\}`)
	unquotedPath   = regexp.MustCompile(`[\[,]\s*(/[\w./*-]{0,64}\{[\w./*{}-]{1,64})\s*[,\]]`)
)

// missingQuotesHint returns a hint if the likely cause of a YAML error is an unquoted wildcard, or an unquoted "{"
// in a path inside a bracketed list. Otherwise, it returns "".
func missingQuotesHint(text []byte, message string) string {
	if strings.Contains(message, "expected alphabetic or numeric character") { // YAML has read the start of an alias or an anchor
		return "Quote a value that starts with \"*\" or \"&\"."
	}
	if m := unquotedPath.FindSubmatch(text); m != nil && strings.Contains(message, "expected ',' or ']'") {
		return "Quote paths that contain braces: " + quote(string(m[1]))
	}
	return ""
}

// pathClaims returns the claim names in a userPaths entry, and the path with each claim replaced by "*".
func pathClaims(path string) (names []string, pattern string) {
	segments := strings.Split(path, "/")
	for i, s := range segments {
		if m := claimSegment.FindStringSubmatch(s); m != nil {
			names, segments[i] = append(names, m[1]), "*"
		}
	}
	return names, strings.Join(segments, "/")
}

// checkUserPaths checks the syntax of a grant's userPaths.
func (r *documentChecker) checkUserPaths(g *ztv1.Grant) {
	paths := g.GetTo().GetUserPaths()
	var all []string
	for i, p := range paths {
		at := itemPath(userPathsPath, i)
		names, pattern := pathClaims(p)
		all = append(all, names...)
		switch why, hint := pathProblem(pattern); {
		case claimWithSlash.MatchString(p):
			r.report(codeUserPath, at, "In the IdentityProvider, give the claim a short name, and put its full name in the claim's \"path\" field.", "path %s uses a claim whose name contains \"/\"", quote(p))
		case strings.ContainsAny(pattern, "{}"):
			r.report(codeUserPath, at, "", "braces in path %s must enclose a claim name and form a whole segment", quote(p))
		case why != "":
			r.report(codePath, at, hint, "path %s %s", quote(p), why)
		case names == nil:
			r.report(codeUserPath, at, "Use {sub} for the segment that identifies the user, or move the path to \"paths\".", "path %s in userPaths does not contain a claim", quote(p))
		}
	}
	switch all = slices.Compact(slices.Sorted(slices.Values(all))); {
	case len(paths) > 0 && g.GetFrom() != nil && g.GetFrom().GetUsers() == nil && !r.document.hasProblemNear("spec.from"):
		r.report(codeUserPathNoUser, userPathsPath, "", "userPaths requires from.users")
	case len(all) > maxPathClaims:
		r.report(codeUserPath, userPathsPath, "Move some paths to a separate grant, or replace a claim with \"*\".",
			"userPaths uses %d different claims; the limit is %d", len(all), maxPathClaims)
	}
}

// checkPathClaims checks the claims in userPaths. Provider p must declare each of them as a string claim.
func (c *setChecker) checkPathClaims(d, p *Document, paths []string) {
	declared := p.GetIdentityProvider().GetClaims()
	known := []string{"sub"}
	for _, claim := range declared {
		known = append(known, claim.GetName())
	}
	for i, path := range paths {
		at := itemPath(userPathsPath, i)
		names, _ := pathClaims(path)
		for _, name := range names {
			switch n := slices.Index(known, name); {
			case n < 0:
				c.report(d, codeClaim, at, didYouMean(name, known), "provider %s does not declare the claim %s", p.Ref().Name, quote(name))
			case n > 0 && ClaimKind(declared[n-1]) != "string":
				c.report(d, codeUserPathKind, at, "", "claim %s has kind %s, but userPaths supports only string claims", quote(name), ClaimKind(declared[n-1]))
			}
		}
	}
}

const exceptPath = "spec.to.except"

// exceptFormHint returns a hint that shows the syntax of a grant's except list, for use when the YAML node n
// has the wrong type. It returns "" unless n's field path refers to an except list or to one of the list's
// entries.
func exceptFormHint(n *yaml.Node, path string) string {
	if list, _, _ := strings.Cut(path, "["); list != exceptPath || strings.Contains(path, "].") {
		return ""
	}
	entry := "{methods: [DELETE], paths: [/admin]}"
	switch {
	case n.Kind != yaml.ScalarNode || len(n.Value) > 64 || strings.ContainsAny(n.Value, "{},"):
	case isHTTPMethod(n.Value) || isGRPCMethod(n.Value):
		entry = "{methods: [" + n.Value + "]}"
	case strings.HasPrefix(n.Value, "/"):
		entry = "{paths: [" + n.Value + "]}"
	}
	return "Use a list of entries that set methods, paths or both, such as except: [" + entry + "]"
}

// checkExcept checks a grant's except list. If every entry is well formed, it also compares the entries with
// the requests that the grant allows.
func (r *documentChecker) checkExcept(to *ztv1.Target) {
	for i, e := range to.GetExcept() {
		r.checkExceptEntry(itemPath(exceptPath, i), e, to)
	}
	if len(to.GetExcept()) == 0 || len(r.problems) > 0 || r.document.hasProblemNear("spec.to") {
		return
	}
	granted := grantedRequests(to)
	var excepted []requestPatterns
	for i, e := range to.GetExcept() {
		x := exceptedRequests(e)
		excepted = append(excepted, x)
		switch at := itemPath(exceptPath, i); {
		case !x.sharesMethod(granted), !x.sharesPath(granted) && len(e.GetPaths()) == 0:
			r.report(codeExceptNothing, at+".methods", "Remove the except entry, or list a method that the grant allows.", "the except entry has no effect, because the grant does not allow any of the excluded methods")
		case !x.sharesPath(granted):
			r.report(codeExceptNothing, at+".paths", "Use the full path, starting at the root, or remove the except entry.", "the except entry has no effect, because the grant does not allow any of the excluded paths or their subpaths")
		default:
			r.checkExceptItems(at, e, granted)
		}
	}
	if granted.within(excepted) {
		r.report(codeExceptEverything, exceptPath, "", "the except list excludes every request that the grant allows")
	}
}

// checkExceptItems reports a problem if an except entry excludes a method or path that the grant does not
// allow in the first place.
func (r *documentChecker) checkExceptItems(at string, e *ztv1.Except, granted requestPatterns) {
	for i, m := range e.GetMethods() {
		if !granted.hasMethod(m) {
			r.report(codeExceptNothing, itemPath(at+".methods", i), "Remove the method, or replace it with a method that the grant allows.", "excluding method %s has no effect, because the grant does not allow it", quote(m))
		}
	}
	for i, p := range e.GetPaths() {
		if !granted.hasPath(p) {
			r.report(codeExceptNothing, itemPath(at+".paths", i), "Use the full path, starting at the root, or remove the path.", "excluding path %s has no effect, because the grant does not allow that path or its subpaths", quote(p))
		}
	}
}

func (r *documentChecker) checkExceptEntry(at string, e *ztv1.Except, to *ztv1.Target) {
	methods := e.GetMethods()
	if len(methods) == 0 && len(e.GetPaths()) == 0 {
		r.report(codeExceptEverything, at, "Set methods, paths or both, or remove the except entry.", "the except entry is empty, so it would exclude every request")
	}
	r.checkMethods(at+".methods", methods)
	r.checkPaths(at+".paths", e.GetPaths())
	all := slices.Concat(to.GetMethods(), methods)
	switch calls := slices.ContainsFunc(methods, isGRPCMethod); {
	case len(methods) == 0 || mixesMethods(methods) || mixesMethods(to.GetMethods()):
	case mixesMethods(all):
		r.report(codeMixed, at+".methods", "Use the same type of method (HTTP or gRPC) in the except entry as in the grant.", "HTTP and gRPC methods cannot be mixed")
	case calls && len(e.GetPaths()) > 0:
		r.report(codePathsOnGRPC, at+".paths", "Remove \"paths\", because a gRPC method already determines the request path.", "an except entry cannot combine gRPC methods with paths")
	}
}

// requestPatterns holds the methods and paths of a grant or an except entry. A gRPC method is stored as its
// request path.
type requestPatterns struct {
	methods []string   // nil matches any method
	paths   [][]string // each path is split into segments; never empty
}

func newRequestPatterns(methods, paths []string) requestPatterns {
	var p requestPatterns
	for _, m := range methods {
		if isGRPCMethod(m) {
			p.paths = append(p.paths, strings.Split(m, "/"))
		} else {
			p.methods = append(p.methods, m)
		}
	}
	for _, path := range paths {
		p.paths = append(p.paths, strings.Split(path, "/")[1:])
	}
	if p.paths == nil {
		p.paths = [][]string{{"**"}}
	}
	return p
}

func grantedRequests(to *ztv1.Target) requestPatterns {
	p := newRequestPatterns(to.GetMethods(), slices.Concat(to.GetPaths(), to.GetUserPaths()))
	if len(to.GetUpgrades()) > 0 {
		p.methods = []string{"GET"}
	}
	return p
}

func exceptedRequests(e *ztv1.Except) requestPatterns {
	return newRequestPatterns(e.GetMethods(), e.GetPaths())
}

func (p requestPatterns) sharesMethod(granted requestPatterns) bool {
	return p.methods == nil || granted.methods == nil ||
		slices.ContainsFunc(p.methods, func(m string) bool { return slices.Contains(granted.methods, m) })
}

func (p requestPatterns) sharesPath(granted requestPatterns) bool {
	return slices.ContainsFunc(granted.paths, func(path []string) bool { return p.overlapWith(path) != noOverlap })
}

// hasMethod reports whether any request in p has the given HTTP or gRPC method.
func (p requestPatterns) hasMethod(method string) bool {
	x := newRequestPatterns([]string{method}, nil)
	return x.sharesMethod(p) && x.sharesPath(p)
}

// hasPath reports whether a path from an except entry matches any request in p.
func (p requestPatterns) hasPath(path string) bool {
	return newRequestPatterns(nil, []string{path}).sharesPath(p)
}

// within reports whether the given except entries, taken together, exclude every request in p.
func (p requestPatterns) within(excepted []requestPatterns) bool {
	for _, path := range p.paths {
		left, all := slices.Clone(p.methods), false
		for _, x := range excepted {
			if x.overlapWith(path) == fullOverlap {
				left = slices.DeleteFunc(left, func(m string) bool { return slices.Contains(x.methods, m) })
				all = all || x.methods == nil
			}
		}
		if !all && (p.methods == nil || len(left) > 0) {
			return false
		}
	}
	return true
}

// overlap describes how much of a granted path an except entry covers.
type overlap int

const (
	noOverlap overlap = iota
	someOverlap
	fullOverlap
)

func (p requestPatterns) overlapWith(granted []string) overlap {
	most := noOverlap
	for _, path := range p.paths {
		most = max(most, pathOverlap(path, granted))
	}
	return most
}

// pathOverlap reports whether a path in a grant's except list covers all, some, or none of a path that the
// grant allows. The path from the except list matches case-insensitively and also covers all of its subpaths.
func pathOverlap(excepted, granted []string) overlap {
	wild := func(segment string) bool { return segment == "*" || strings.HasPrefix(segment, "{") }
	result := fullOverlap
	for i, s := range excepted {
		switch {
		case s == "" || s == "**":
			return result
		case i == len(granted) || granted[i] == "":
			return noOverlap
		case granted[i] == "**":
			return someOverlap
		case wild(s):
		case strings.EqualFold(s, granted[i]):
		case wild(granted[i]), pathparam.Name(s) != "": // never a full overlap, which would invalidate stored grants
			result = someOverlap
		default:
			return noOverlap
		}
	}
	return result
}

// TrimExcept removes from a grant's except entries the methods and paths that are outside the grant's target.
// An entry is dropped if it matches none of the target's requests. Trimming is needed because a grant may
// exclude only requests that it would otherwise allow.
func TrimExcept(list []*ztv1.Except, to *ztv1.Target) []*ztv1.Except {
	var out []*ztv1.Except
	granted := grantedRequests(to)
	for _, e := range list {
		if x := exceptedRequests(e); x.sharesMethod(granted) && x.sharesPath(granted) {
			out = append(out, &ztv1.Except{
				Methods: slices.DeleteFunc(slices.Clone(e.GetMethods()), func(m string) bool { return !granted.hasMethod(m) }),
				Paths:   slices.DeleteFunc(slices.Clone(e.GetPaths()), func(p string) bool { return !granted.hasPath(p) }),
			})
		}
	}
	return out
}
