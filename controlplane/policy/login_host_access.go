package policy

import (
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// HostAccess describes the grants that name a user at the host of a route. It ignores Blocks, headers, time windows
// and CEL expressions, so it is advice and not a verdict.
type HostAccess struct {
	Admitted bool // a grant accepts the user's current login, or needs no user
	// StepUp is a stronger login that would help, or nil. It is set only for a specific request or if Admitted is false.
	StepUp      *StepUp
	Requestable []spec.Ref // the grants with onRequest; sorted
}

// HostAccess returns the access that the user of a request has at the request's Authority. If the request has no Path,
// the result covers all requests to the host. A Path that ends in "?" stands for an unknown query. If a stronger login or an
// approval would help with any query that a rule matches, the result is then the access for that query.
func (ix *Index) HostAccess(gateway spec.Ref, r Request) HostAccess {
	a := ix.accessFor(gateway, r)
	for _, r.Path = range ix.withRoutedQueries(gateway, r) {
		if a.hasRemedy() {
			break
		}
		if other := ix.accessFor(gateway, r); other.hasRemedy() {
			a = other
		}
	}
	return a
}

func (a HostAccess) hasRemedy() bool { return a.StepUp != nil || !a.Admitted && a.Requestable != nil }

// withRoutedQueries completes a Path that ends in "?" with a query for each rule that then matches the request.
func (ix *Index) withRoutedQueries(gateway spec.Ref, r Request) (paths []string) {
	bare, unknown := strings.CutSuffix(r.Path, "?")
	g, ok := ix.Gateway(gateway)
	if !unknown || !ok {
		return nil
	}
	served := ix.routeOf(g, r.Authority)
	path, valid := served.readPath(bare)
	if !valid || served == nil {
		return nil
	}
	for _, rule := range served.rules {
		r.Path = bare
		for _, p := range rule.Query {
			r.Path = withParameter(r.Path, p.Name, p.Values[0])
		}
		if rule.Query != nil && rule.matches(&r, path) {
			paths = append(paths, r.Path)
		}
	}
	return sortedSet(paths)
}

// accessFor is like HostAccess, but takes the query literally.
func (ix *Index) accessFor(gateway spec.Ref, r Request) (a HostAccess) {
	var weak StepUp
	routed, _ := ix.Route(gateway, r) // without a rule, there is no rewrite
	path, decoded, _ := readPath(routed.Rewrite.apply(r.Path))
	for _, rule := range ix.rulesAtHost(gateway, r) {
		if !rule.admitsSource(&r) || rule.Users != nil && !rule.Users.names(r.Token) || r.Path != "" && !rule.allows(&r, path, decoded) {
			continue
		}
		g, _ := ix.grants.Get(key(rule.Grant))
		s, _ := strengthen(r, g.document.GetFrom().GetUsers())
		switch s.Grant = rule.Grant; {
		case rule.OnRequest:
			a.Requestable = append(a.Requestable, rule.Grant)
		case s.String() == "":
			a.Admitted = true
		case weak.String() == "" || s.effort() < weak.effort():
			weak = s
		}
	}
	helps := !a.Admitted && weak.String() != ""
	if r.Path != "" {
		weak, helps = ix.StepUpForPage(gateway, r)
	}
	if helps {
		a.StepUp = &weak
	}
	a.Requestable = sortedRefs(a.Requestable)
	return a
}

// portsBehind returns the ports to which a gateway sends a request, or all requests to its host if it has no Path.
func (ix *Index) portsBehind(gateway spec.Ref, r Request) (out []servicePort) {
	if r.Path != "" {
		routed, _ := ix.Route(gateway, r) // without a rule, there are no backends
		for _, b := range routed.Backends {
			out = append(out, servicePort{b.Service, b.Port})
		}
	} else if g, ok := ix.Gateway(gateway); ok {
		if served := ix.routeOf(g, r.Authority); served != nil {
			out = ix.backendPorts(served)
		}
	}
	return out
}

// GrantsAtHost returns the grants that can allow a request to the host of a route at the given time, whichever users they
// name. The result is sorted, and includes the grants with onRequest.
func (ix *Index) GrantsAtHost(gateway spec.Ref, host string, now time.Time) (out []spec.Ref) {
	for _, rule := range ix.rulesAtHost(gateway, Request{Authority: host, Time: now}) {
		out = append(out, rule.Grant)
	}
	return sortedRefs(out)
}

// rulesAtHost returns the rules of portsBehind, except for shadow grants, expired grants and preflights.
func (ix *Index) rulesAtHost(gateway spec.Ref, r Request) (out []Rule) {
	for _, p := range ix.portsBehind(gateway, r) {
		out = append(out, ix.rulesThrough(gateway, p.service, p.port)...)
	}
	return slices.DeleteFunc(out, func(rule Rule) bool {
		return rule.shadow || rule.Preflight || !rule.Until.IsZero() && !r.Time.Before(rule.Until)
	})
}
