package policy

import (
	"cmp"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
)

// An ambiguous path passes through a gateway only if nothing depends on the path: no rule of the host's route, no external
// authorizer, and no part of the grant that allows the request. The same applies to an encoded slash, unless the port's
// encodedSlashes field decides. This file mirrors anyPathRules in package xds.

const anyPathHint = "through a gateway, such a path needs a route without paths or rewrites, and a grant that opens every path and has no CEL condition; " +
	"otherwise, change the client"

var portalLookalike = regexp.MustCompile("^" + logintoken.PrefixLookalikeExpr)

// coversEveryPath reports whether the paths of a rule are absent or include "/**".
func coversEveryPath(paths []Path) bool {
	return paths == nil || slices.Contains(paths, Path{"/", Rest})
}

// ignoresPath reports whether no interpretation of a path can change the rule's verdict.
func (rule *Rule) ignoresPath() bool {
	return coversEveryPath(rule.Paths) && rule.CEL == nil && !rule.exceptsPaths()
}

// ignoresPath reports whether all paths get the same rule, and with it the same backends, redirect and limits. A rewrite
// depends on the path too, because an ambiguous path could leave the new prefix. The gateway's own response to an ACME
// challenge does not count, or every renewal of a certificate would break a site's URLs. r may be nil.
func (r *route) ignoresPath() bool {
	return r != nil && !slices.ContainsFunc(r.rules, func(rule RouteRule) bool {
		isChallenge := rule.Statuses != nil && rule.Backends == nil && len(rule.Paths) == 1 && challengePath.MatchString(rule.Paths[0].String())
		return !isChallenge && (!coversEveryPath(rule.Paths) || rule.Rewrite != nil)
	})
}

// The readPath method returns the path that a route's rules match, or false if the route's backends reject the path. r may
// be nil.
func (r *route) readPath(raw string) (path string, ok bool) {
	path, _, ok = matchedPath(raw)
	return path, ok && (!wasAmbiguous(path) || r.ignoresPath() && !portalLookalike.MatchString(raw))
}

// refusesSlash reports whether a result of matchedPath has an encoded slash that the port does not generally allow.
func (p *Port) refusesSlash(path, decoded string) bool { return decoded != path && !p.EncodedSlashes }

// anyPathHosts returns the Entrance.AnyPathHosts of a gateway at an HTTP port.
//
// The port assumes that the most specific of its entries has routed a request. A wider wildcard can get the request instead if it
// belongs to another namespace, or if listener isolation applies only to the narrower one. Both must then ignore the path.
func (ix *Index) anyPathHosts(g *Gateway, c *callee, p *Port) (hosts []string) {
	ignoring, others := map[string][]*route{}, map[string][]*route{}
	ix.walkEntries(g, c, p, ix.listedPorts, func(r *route, entry string) {
		if r.ignoresPath() && ix.routeAt(g, r.ref.Namespace, entry).ignoresPath() { // another route on the host may have paths
			ignoring[entry] = append(ignoring[entry], r)
		} else {
			others[entry] = append(others[entry], r)
		}
	})
	for entry, routes := range ignoring {
		mayReplace := func(other *route) bool {
			return !slices.ContainsFunc(routes, func(r *route) bool {
				return r.ref.Namespace == other.ref.Namespace && (r.derived == nil || other.derived != nil)
			})
		}
		if !hostpattern.Is(entry) || hostpattern.Region(entry, func(wider string) bool { return slices.ContainsFunc(others[wider], mayReplace) }) == "" {
			hosts = append(hosts, entry)
		}
	}
	return sortedSet(hosts)
}

// hostsForPath returns the hosts with which a port leaves a gateway's request to the rules that ignore the path. The raw path
// must be ambiguous or have an encoded slash.
func (ix *Index) hostsForPath(gateway spec.Ref, c *callee, p *Port, raw string) []string {
	path, decoded, _ := matchedPath(raw)
	if c.workload.Authorizer != nil || p.RefusesSlashes && decoded != path || portalLookalike.MatchString(raw) {
		return nil
	}
	var out []string
	if own, ok := ix.Gateway(gateway); ok {
		for _, g := range own.schemes() {
			out = append(out, stringsOf(ix.anyPathHosts(g, c, p), g.address)...)
		}
	}
	return sortedSet(out)
}

// opensEveryPath reports whether an enforced grant that ignores the path names a gateway at a port.
func (ix *Index) opensEveryPath(gateway spec.Ref, c *callee, p *Port) bool {
	return slices.ContainsFunc(ix.rules(c, p, false), func(r Rule) bool { return r.ignoresPath() && slices.Contains(r.Callers.Gateways, gateway) })
}

// passesAnyPath reports whether the request comes from a gateway, and has a path that only the rules that ignore the path
// can allow. The result is false if the port denies the path without consulting them.
func (e *evaluation) passesAnyPath() bool {
	if !e.caller.gateway || e.callee == nil || !wasAmbiguous(e.path) && !e.port.refusesSlash(e.path, e.decoded) {
		return false
	}
	host, _ := hostAndPort(cmp.Or(e.request.Authority, e.defaultAuthority()))
	g, _ := e.index.Gateway(e.caller.workload)
	g = g.WithScheme(e.request.PlainHTTP)
	entry := hostpattern.Region(host, listed(e.index.hostsOfRoutes(g, e.callee, e.port, e.index.listedPorts)))
	return !hostpattern.Is(host) && slices.Contains(e.index.hostsForPath(g.Ref, e.callee, e.port, e.request.sentPath()), g.address(entry)) &&
		e.index.opensEveryPath(e.caller.workload, e.callee, e.port)
}

// NeedsAnyPath reports whether a gateway's request to a workload has a path that only the grants that ignore the path can
// allow, because the path is ambiguous or has an encoded slash.
func (ix *Index) NeedsAnyPath(r Request) bool {
	e, ok := ix.evaluationOf(r)
	return ok && e.anyPath
}

// missesOnlyByPath reports whether a rule would match the request without those of its parts that depend on the path.
func (e *evaluation) missesOnlyByPath(rule Rule) bool {
	rule.Paths, rule.CEL = nil, nil
	rule.Except = slices.DeleteFunc(slices.Clone(rule.Except), func(x Except) bool { return x.Paths != nil })
	return e.matches(&rule)
}

// hostsForQuery returns the hosts with which a rule lets a gateway send the request of a WhoCan query. The query's path must
// be ambiguous or have an encoded slash.
func (ix *Index) hostsForQuery(q *query, gateway spec.Ref, at *guardedPort, rule *Rule) []string {
	if !rule.ignoresPath() {
		return nil
	}
	c, _ := ix.entered(at.ref)
	return intersection(ix.hostsThrough(gateway, at, rule), ix.hostsForPath(gateway, c, at.port, q.Path))
}

// AnyPathChanges returns a warning for each route through which ambiguous paths or encoded slashes start or stop passing since
// the old index, because of a route's paths or a port's encodedSlashes field. Diff omits those requests. It checks the hosts of
// the given routes, and the hosts that have moved to another route.
func (ix *Index) AnyPathChanges(old *Index, routes []spec.Key) (out []Warning) {
	denied, allowed := map[spec.Ref][]string{}, map[spec.Ref][]string{}
	given := map[spec.Ref]bool{}
	for _, k := range routes {
		given[spec.Ref{Namespace: k.Namespace, Name: k.Name}] = true
	}
	before, after := old.anyPathTest(), ix.anyPathTest()
	ix.gatewaySchemes(func(g *Gateway) bool {
		was, existed := old.Gateway(g.Ref)
		if !existed {
			return true
		}
		was = was.WithScheme(g.plain)
		names := map[string]bool{}
		ix.addNames(names, g, false)
		old.addNames(names, was, false)
		for host := range names {
			from, to := old.routeOf(was, host), ix.routeOf(g, host)
			if from == nil || to == nil {
				continue
			}
			owner := to.ref
			if i := slices.IndexFunc(to.members, func(r *route) bool { return given[r.ref] }); i >= 0 {
				owner = to.members[i].ref
			} else if from == to && !given[owner] {
				continue
			}
			for _, path := range []string{"/a%2Fb", "/a%2520b"} {
				passed, passes := before(was, from, host, path), after(g, to, host, path)
				if stopsPassing(passed, passes) {
					denied[owner] = append(denied[owner], g.address(host))
				}
				if stopsPassing(passes, passed) {
					allowed[owner] = append(allowed[owner], g.address(host))
				}
			}
		}
		return true
	})
	l := &linter{ix: ix}
	warn := func(hosts map[spec.Ref][]string, verb, hint string) {
		for ref, list := range hosts {
			l.add(spec.WarnRoutePaths, spec.KindEdgeRoute, ref, "spec.rules",
				fmt.Sprintf("ambiguous paths, such as /a%%2Fb or /a%%2520b, will be %s at %s", verb, strings.Join(sortedSet(list), ", ")), hint)
		}
	}
	warn(denied, "denied", "If the application needs such URLs, give it a host whose route has no paths or rewrites, and do not set \"encodedSlashes: refuse\".")
	warn(allowed, "allowed", "To keep denying them, add when: {cel: \"true\"} to the Grants that open every path.")
	return l.sorted()
}

// anyPathTest returns a function that tells, for the workloads' ports behind a host's route, whether each leaves a path to its
// grants. It omits the ports for which hostsPassing has no result.
func (ix *Index) anyPathTest() func(g *Gateway, r *route, host, raw string) map[servicePort]bool {
	type question struct {
		gateway spec.Ref
		at      servicePort
		raw     string
	}
	type answer struct{ passing, refusing []string }
	known := map[question]answer{}
	return func(g *Gateway, r *route, host, raw string) map[servicePort]bool {
		out := map[servicePort]bool{}
		for _, b := range ix.backendPorts(r) {
			for _, member := range ix.Resolve(b.service) {
				q := question{g.Ref, servicePort{member, b.port}, raw}
				a, found := known[q]
				if !found {
					a.passing, a.refusing = ix.hostsPassing(q.gateway, q.at, raw)
					known[q] = a
				}
				isEntry := func(name string) bool {
					return listed(a.passing)(g.address(name)) || listed(a.refusing)(g.address(name))
				}
				if entry := hostpattern.Region(host, isEntry); entry != "" {
					out[q.at] = listed(a.passing)(g.address(entry))
				}
			}
		}
		return out
	}
}

// stopsPassing compares two results of an anyPathTest. It reports whether a request that some port passed can now reach a port
// that refuses it. That is no change if both ports already did the same.
func stopsPassing(before, after map[servicePort]bool) bool {
	if maps.Equal(before, after) { // the usual case, which must not take quadratic time
		return false
	}
	for first, passed := range before {
		for second, passes := range after {
			if earlier, existed := before[second]; passed && !passes && !(after[first] && existed && !earlier) {
				return true
			}
		}
	}
	return false
}

// hostsPassing divides the hosts that lead from a gateway to a port by whether the port leaves a path to its grants. Both
// results are nil unless one of those grants ignores the path, and if the port's encodedSlashes field allows the path.
func (ix *Index) hostsPassing(gateway spec.Ref, at servicePort, raw string) (passing, refusing []string) {
	c, p := ix.enteredPort(at.service, at.port)
	path, decoded, _ := matchedPath(raw)
	if p == nil || p.Protocol == TCP || c.workload.Authorizer != nil || decoded != path && p.EncodedSlashes || !ix.opensEveryPath(gateway, c, p) {
		return nil, nil
	}
	passing = ix.hostsForPath(gateway, c, p, raw)
	return passing, slices.DeleteFunc(ix.addressesOf(gateway, c, p, true), func(host string) bool { return slices.Contains(passing, host) })
}
