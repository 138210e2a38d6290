package policy

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Warning describes something in a spec that is valid but deserves attention.
type Warning struct {
	Code string
	Key  spec.Key // the document that the warning is about
	Path string   // the field in the document; empty for the entire document
	// Message describes the issue, and Hint describes how to fix it.
	Message, Hint string
}

// maxLinear is the number of grants that a proxy may have to evaluate one at a time before Lint issues a
// warning. A proxy normally finds a grant by looking up the request's caller, path, and method. If several
// grants share all three and differ only in conditions that cannot be looked up, the proxy must try each
// grant in turn.
const maxLinear = 100

// maxCounted limits the work that Lint spends on one port to count the grants that a proxy must evaluate
// sequentially.
const maxCounted = 1 << 20

// Lint returns warnings about the parts of this spec that a security auditor would question. The warnings are
// sorted by document and code.
func (ix *Index) Lint() []Warning {
	l := &linter{ix: ix}
	walk(ix.workloads, nil, l.workload)
	walk(ix.services, nil, l.service)
	walk(ix.grants, nil, l.grant)
	walk(ix.exceptionByRef, nil, l.exception)
	walk(ix.routes, nil, l.route)
	walk(ix.serviceRoutes, nil, l.serviceRoute)
	ix.Gateways(l.gateway)
	walk(ix.providers, nil, func(p *Provider) bool {
		l.provider(spec.Ref{Namespace: spec.MeshNamespace, Name: p.Name})
		return true
	})
	l.mesh()
	l.out = append(l.out, ix.LintConsent("")...)
	return l.sorted()
}

// LintOf is like Lint, but checks only the given documents. It ignores keys that have no document.
func (ix *Index) LintOf(documents []spec.Key) []Warning { return ix.LintUnless(documents, nil) }

// LintUnless is like LintOf, but returns early if it is stopped.
func (ix *Index) LintUnless(documents []spec.Key, stop Stop) []Warning {
	l := &linter{ix: ix}
	for _, k := range documents {
		if lint := funcsOf(k.Kind).lint; lint != nil && !stop.Stopped() {
			lint(l, spec.Ref{Namespace: k.Namespace, Name: k.Name})
		}
	}
	return l.sorted()
}

// linter collects warnings. Its methods return true so that they can be used as callbacks for the walk
// function.
type linter struct {
	ix    *Index
	out   []Warning
	hosts map[string][]*service // non-TCP external services, by host; nil until first use

	certificates map[domainUse]int                      // see certificatesIn
	shadowed     map[*route]map[writtenRule]writtenRule // the results of route.shadowed
	edgeRoutes   map[*route]bool                        // the routes that unfollowedRoutes has checked
}

func (l *linter) add(code, kind string, ref spec.Ref, path, message, hint string) {
	key := spec.Key{Kind: kind, Namespace: ref.Namespace, Name: ref.Name}
	l.out = append(l.out, Warning{Code: code, Key: key, Path: path, Message: message, Hint: hint})
}

func (l *linter) sorted() []Warning {
	slices.SortStableFunc(l.out, func(a, b Warning) int {
		if c := a.Key.Compare(b.Key); c != 0 {
			return c
		}
		return strings.Compare(a.Code, b.Code)
	})
	return slices.Compact(l.out) // a Segment is linted twice if LintOf receives both the Segment and the Mesh
}

// mesh warns about each svidTTL that is too short for outageTarget, about a collector that spans cannot reach,
// and about the calls that the holders of the forward proxy's Credential exclude.
func (l *linter) mesh() {
	l.collector()
	l.holders()
	l.outage(spec.KindMesh, l.ix.mesh.ref, l.ix.Mesh().SVIDTTL)
	walk(l.ix.segmentsByRef, nil, l.segment)
}

func (l *linter) segment(s *segment) bool {
	l.outage(spec.KindSegment, s.ref, s.settings.SVIDTTL)
	return true
}

// outage warns if a certificate lifetime is too short for workloads to survive a control plane outage that
// lasts for Mesh.outageTarget. The lifetime must be at least twice the target, because certificates are
// renewed halfway through their lifetime, so only half may remain when the outage begins.
func (l *linter) outage(kind string, ref spec.Ref, ttl time.Duration) {
	if target := l.ix.Mesh().OutageTarget; ttl != 0 && ttl/2 < target {
		l.add(spec.WarnOutage, kind, ref, "spec.svidTTL",
			fmt.Sprintf("workloads may survive a control plane outage for only %s, but outageTarget is %s", spec.FormatDuration(ttl/2), spec.FormatDuration(target)),
			fmt.Sprintf("Set svidTTL to at least %s, or lower outageTarget in the Mesh.", spec.FormatDuration(2*target)))
	}
}

func (l *linter) workload(w *Workload) bool {
	l.ownFetches(w.Ref)
	l.notTerminated(w)
	l.unnamedUsers(w)
	for _, p := range w.Ports {
		if p.Protocol == TCP {
			continue
		}
		if n, shared := l.ix.linear(l.ix.Rules(w.Ref, p.Name)); n > maxLinear {
			l.add(spec.WarnLinear, spec.KindWorkload, w.Ref, "spec.serves",
				fmt.Sprintf("%d grants to port %s for %s differ only in their conditions, so the proxy must evaluate them one at a time", n, p.Name, shared),
				"Combine the values into one grant, or distinguish the grants by caller, method, path, or a string claim.")
		}
	}
	return true
}

func (l *linter) service(s *service) bool {
	if e, ok := l.ix.externalService(s.ref); ok {
		if problem, hint := l.ix.ViaProblem(s.ref); problem != "" {
			l.add(spec.WarnVia, spec.KindService, s.ref, "spec.external.via", "all calls are denied, because "+problem, "To allow them again, "+hint+".")
		}
		l.nonHolders(e)
		if rules := l.ix.externalRules(e, false); len(rules) > 0 {
			if e.external.Via == (spec.Ref{}) {
				l.add(spec.WarnEgress, spec.KindService, s.ref, "spec.external",
					"only the caller's own proxy authorizes calls to "+strings.Join(e.external.Destinations(), ", ")+", so traffic that bypasses the proxy is not checked",
					"Configure the network to reject outbound traffic that does not come from the proxies.")
			}
			l.disputed(e, rules)
		}
	}
	return true
}

// disputed warns if two external services in different namespaces route the same host to different servers,
// and a caller with grants for both services therefore cannot reach the host.
func (l *linter) disputed(s *service, rules []Rule) {
	for _, host := range s.external.Hosts {
		for _, other := range l.withHost(host) {
			if s.external.local || !s.external.competes(other.external) || other.ref.Namespace == s.ref.Namespace || s.external.sameServer(other.external) {
				continue
			}
			var ours, theirs Callers
			for _, r := range rules {
				ours = ours.union(r.Callers)
			}
			for _, r := range l.ix.externalRules(other, false) {
				theirs = theirs.union(r.Callers)
			}
			for _, p := range l.ix.expand(ours.intersect(theirs)) {
				claims := func(e External) bool { return !e.local && e.competes(s.external) && e.coversHost(host) }
				if !slices.ContainsFunc(l.ix.externalsFor(p.workload, false), claims) || slices.ContainsFunc(l.ix.Externals(p.workload), claims) {
					continue
				}
				l.add(spec.WarnHostConflict, spec.KindService, s.ref, "spec.external.hosts",
					fmt.Sprintf("%s cannot call %s because %s routes the same host to a different server", p, host, other.ref),
					"Use the same port, protocol, and tls settings in both Services, or also declare the host in the caller's namespace.")
				return
			}
		}
	}
}

// withHost returns the external services that declare a host, except for those that tcpCalls can list.
func (l *linter) withHost(host string) []*service {
	if l.hosts == nil {
		l.hosts = map[string][]*service{}
		walk(l.ix.services, nil, func(s *service) bool {
			if e, ok := l.ix.externalService(s.ref); ok && !e.external.local {
				for _, h := range e.external.Hosts {
					l.hosts[h] = append(l.hosts[h], e)
				}
			}
			return true
		})
	}
	return l.hosts[host]
}

func (l *linter) grant(g *grant) bool {
	if g.isApproval() {
		return true // the original has the same warnings
	}
	l.unaccepted(g)
	l.signedWebSockets(g)
	l.gatewayGrant(g)
	if g.wide() {
		l.add(spec.WarnWideGrant, spec.KindGrant, g.ref, "spec.to", "this cross-namespace grant allows calls to "+strings.Join(l.ix.opened(g), ", "),
			"Ask the owner of each service to grant this access in their own namespace instead.")
	}
	if g.conditions.CEL != nil {
		l.add(spec.WarnExpression, spec.KindGrant, g.ref, "spec.when.cel", "Assertions cannot analyze CEL expressions, so they assume that this grant's expression may be true",
			"Use headers, windows, sourceCIDRs, or users instead where possible.")
	}
	for _, s := range g.placeholders {
		if !l.ix.isClaim(g.conditions.Users.Provider, s.name) {
			continue
		}
		hint := "Move the path to userPaths to restrict each user to their own path, or write * to match any segment."
		if s.excepted {
			hint = "Placeholders are compared with claims only in userPaths. Write * to match any path segment."
		}
		l.add(spec.WarnPlaceholder, spec.KindGrant, g.ref, s.field, fmt.Sprintf("{%s} matches any path segment here, not just the value of the user's %[1]s claim", s.name), hint)
	}
	return true
}

// namedSegment is a "{name}" placeholder in a grant's paths or except paths. In those fields, the placeholder
// matches any segment, like "*". A placeholder is compared with a JWT claim only in userPaths.
type namedSegment struct {
	name     string
	field    string // the document field that contains the path
	excepted bool
}

// namedSegments returns the placeholders in a grant's paths and except paths.
func namedSegments(to *ztv1.Target) []namedSegment {
	var out []namedSegment
	add := func(field string, paths []string, excepted bool) {
		for i, p := range paths {
			for s := range strings.SplitSeq(p, "/") {
				if name, ok := placeholder(s); ok {
					out = append(out, namedSegment{name, fmt.Sprintf("%s[%d]", field, i), excepted})
				}
			}
		}
	}
	add("spec.to.paths", to.GetPaths(), false)
	for i, x := range to.GetExcept() {
		add(fmt.Sprintf("spec.to.except[%d].paths", i), x.GetPaths(), true)
	}
	return out
}

// isClaim reports whether name is "sub" or a claim that the provider declares.
func (ix *Index) isClaim(provider, name string) bool {
	declared := false
	if p, ok := ix.providers.Get([]byte(provider)); ok {
		_, declared = p.Claims[name]
	}
	return declared || name == subjectClaim.Name
}

func (l *linter) exception(e *exception) bool {
	subject := e.subject.String()
	if e.port != "" {
		subject += ":" + e.port
	}
	l.add(spec.WarnException, spec.KindException, e.ref, "", fmt.Sprintf("this Exception allows %s for %s until %s", e.finding, subject, formatTime(e.until)),
		"Fix the underlying issue before the Exception expires.")
	return true
}

// opened returns the ports that a wide grant opens, as "namespace/name:port".
func (ix *Index) opened(g *grant) []string {
	var out []string
	ix.Workloads(func(w *Workload) bool {
		if s, ok := ix.callee(w.Ref); ok {
			for i := range w.Ports {
				if f, fits := ix.matchAt(g, s, &w.Ports[i]); fits {
					if _, reaches := ix.ruleAt(s, &w.Ports[i], g, f); reaches {
						out = append(out, w.Ref.String()+":"+w.Ports[i].Name)
					}
				}
			}
		}
		return true
	})
	if out == nil {
		return []string{"nothing"}
	}
	return out
}

// linear finds the largest group of rules that have the same caller, path, and method, and that the proxy
// must therefore evaluate one at a time. It returns the group's size and a description of the shared caller,
// path, and method.
func (ix *Index) linear(rules []Rule) (most int, shared string) {
	type leaf struct{ caller, method, path string }
	counts := map[leaf]int{}
	counted := 0
	for _, r := range rules {
		if !r.triedAlone() && r.Except == nil {
			continue
		}
		methods := r.Methods
		if methods == nil {
			methods = []string{"any method"}
		}
		for _, caller := range r.Callers.items() {
			for _, path := range anyPath(r.Paths) {
				for _, method := range methods {
					if counted++; counted > maxCounted {
						return most, shared
					}
					l := leaf{caller, method, path.String()}
					if counts[l]++; counts[l] > most {
						most, shared = counts[l], fmt.Sprintf("%s, %s %s", caller, method, l.path)
					}
				}
			}
		}
	}
	return most, shared
}

// items returns a description of each entry in c.
func (c Callers) items() []string {
	out := slices.Concat(stringsOf(c.Workloads, spec.Ref.String), stringsOf(c.Gateways, spec.Ref.String), c.IDs, stringsOf(c.Namespaces, func(ns string) string { return "namespace " + ns }))
	if c.Any {
		out = append(out, "any workload")
	}
	return out
}
