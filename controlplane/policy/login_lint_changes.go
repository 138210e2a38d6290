package policy

import (
	"fmt"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
)

// ExistingLoginWarnings returns a warning for each of the changed documents that makes hosts need something that a gateway cannot
// add to the existing logins with their next request. It also warns about the approvals that end with a changed Grant.
func (ix *Index) ExistingLoginWarnings(old *Index, changed []spec.Key) []Warning {
	l := &linter{ix: ix}
	ix.Gateways(func(g *Gateway) bool {
		before, had := old.Login(g.Ref)
		if after, has := ix.Login(g.Ref); had && has && before.Provider == after.Provider && before.Client == after.Client { // or all logins end
			l.newClaims(old, g, changed)
			l.newAPIHosts(old, g, changed)
			l.movedHosts(old, g, changed)
		}
		return true
	})
	l.endedApprovals(old, changed)
	return l.sorted()
}

// endedApprovals warns even if a Grant has no approvals yet, because an approval does not invalidate a preview.
func (l *linter) endedApprovals(old *Index, changed []spec.Key) {
	for _, k := range changed {
		ref := spec.Ref{Namespace: k.Namespace, Name: k.Name}
		if g, ok := old.grants.Get(key(ref)); ok && k.Kind == spec.KindGrant && g.onRequest != nil {
			l.add(spec.WarnApprovalsEnd, spec.KindGrant, ref, "spec",
				fmt.Sprintf("the change ends all approved access and pending requests of Grant %s, including any that start before it is committed", ref),
				"People must request access again. Run \"ztctl access list\" to see who is affected.")
		}
	}
}

func (l *linter) newClaims(old *Index, g *Gateway, changed []spec.Key) {
	was, _ := old.Gateway(g.Ref)
	before, _ := old.Provider(g.login.Provider)
	after, _ := l.ix.Provider(g.login.Provider)
	scopes := slices.DeleteFunc(slices.Clone(g.login.Scopes), func(s string) bool { return slices.Contains(was.login.Scopes, s) })
	declares := !equal(before.Claims, after.Claims) && slices.Contains(changed, spec.Key{Kind: spec.KindIdentityProvider, Namespace: spec.MeshNamespace, Name: after.Name})
	if len(scopes) == 0 && !declares {
		return
	}
	var forwards, gains bool
	walk(l.ix.routesByGateway, key(g.Ref), func(r *route) bool {
		if former, ok := old.routes.Get(key(r.ref)); ok {
			had := old.forwardedClaims(g.Ref, former)
			for _, claim := range l.ix.forwardedClaims(g.Ref, r) {
				forwards, gains = true, gains || !slices.Contains(had, claim)
			}
		}
		return !gains
	})
	if forwards && len(scopes) > 0 {
		l.add(spec.WarnExistingLogins, spec.KindEdgeGateway, g.Ref, "spec.login.scopes",
			fmt.Sprintf("existing logins at %s lack the scope %s, so applications may receive none of its claims for up to %s", g.Ref, phrase.List(scopes, 3), spec.FormatDuration(g.login.Lifetime)),
			"If an application depends on these claims, end the logins with \"ztctl session end\".")
	}
	if gains && declares {
		l.add(spec.WarnExistingLogins, spec.KindIdentityProvider, spec.Ref{Namespace: spec.MeshNamespace, Name: after.Name}, "spec.claims",
			fmt.Sprintf("existing logins at %s lack the newly forwarded claims until a page load or their next recheck, which takes up to %s", g.Ref, spec.FormatDuration(g.login.Recheck)),
			"If scripts or \"ztctl connect\" need the claims at once, declare the claims one recheck before you forward them.")
	}
}

func (l *linter) newAPIHosts(old *Index, g *Gateway, changed []spec.Key) {
	edited := map[spec.Ref]bool{}
	for _, k := range changed {
		ref := spec.Ref{Namespace: k.Namespace, Name: k.Name}
		if r, ok := l.ix.routes.Get(key(ref)); ok && k.Kind == spec.KindEdgeRoute && (r.apiHosts != nil || r.cors.trustedOrigins() != nil) {
			edited[ref] = true
		}
	}
	if len(edited) == 0 {
		return
	}
	was, _ := old.Gateway(g.Ref)
	before, after := old.apiHostFinder(was), l.ix.apiHostFinder(g)
	type field struct {
		route spec.Ref
		path  string
	}
	editedOf := func(r *route) spec.Ref { // returns any of the written routes if none was edited
		return r.written()[max(0, slices.IndexFunc(r.written(), func(r *route) bool { return edited[r.ref] }))].ref
	}
	pages := map[field][]string{}
	walk(l.ix.routesByGateway, key(g.Ref), func(r *route) bool {
		former, existed := old.routes.Get(key(r.ref))
		if !existed {
			return true
		}
		had := before(former)
		for page, hosts := range after(r) {
			for _, api := range hosts {
				at := field{editedOf(l.ix.routeOf(g, api)), "spec.cors"}
				if !edited[at.route] {
					at = field{editedOf(l.ix.routeOf(g, page)), "spec.apiHosts"}
				}
				if edited[at.route] && old.routeOf(was, page) != nil && !slices.Contains(had[page], api) {
					pages[at] = append(pages[at], page)
				}
			}
		}
		return true
	})
	for at, hosts := range pages {
		l.add(spec.WarnExistingLogins, spec.KindEdgeRoute, at.route, at.path,
			fmt.Sprintf("the pages of %s that are already open get status 401 from the new API hosts until they are loaded again", phrase.List(sortedSet(hosts), 3)),
			"Apply this change before you release the page that calls the API. The next page load repeats each login, normally without a password.")
	}
}

// hostsAffectedBy returns the hosts of a gateway whose route the changed documents can determine.
func (ix *Index) hostsAffectedBy(g *Gateway, changed []spec.Key) (hosts []string) {
	for _, k := range changed {
		ref := spec.Ref{Namespace: k.Namespace, Name: k.Name}
		if k.Kind == spec.KindEdgeGateway && ref == g.Ref {
			hosts = append(hosts, ix.hostsOn(g)...)
		} else if r, ok := ix.routes.Get(key(ref)); ok && k.Kind == spec.KindEdgeRoute {
			hosts = append(hosts, ix.regionsOf(g, r)...)
		}
	}
	return hosts
}

// isCovered reports whether a host matches a wildcard through which the gateway serves any host. See logintoken.ScopeCovered.
func (ix *Index) isCovered(g *Gateway, host string) bool {
	return hostpattern.Parent(host, func(wildcard string) bool {
		return slices.ContainsFunc(g.listeners.Regions(wildcard), func(region string) bool {
			_, entry := ix.resolveHost(g, region)
			return entry == wildcard
		})
	}) != ""
}

// movedHosts warns if a host rejects its logins in another namespace, or ceases to be an API host because a wildcard now serves it.
func (l *linter) movedHosts(old *Index, g *Gateway, changed []spec.Key) {
	was, _ := old.Gateway(g.Ref)
	moved := map[spec.Ref][]string{}
	for _, host := range sortedSet(append(old.hostsAffectedBy(was, changed), l.ix.hostsAffectedBy(g, changed)...)) {
		from, fromEntry := old.resolveHost(was, host)
		to, toEntry := l.ix.resolveHost(g, host)
		if from == nil || to == nil {
			continue
		}
		at := to.written()[0].ref
		if from.ref.Namespace != at.Namespace {
			if hostpattern.Is(fromEntry) || hostpattern.Is(toEntry) || l.ix.isCovered(g, host) {
				moved[at] = append(moved[at], host)
			}
		} else if !hostpattern.Is(fromEntry) && hostpattern.Is(toEntry) && !slices.Contains(l.ix.pagesOf(g, to.written()[0], nil), host) {
			for _, page := range sortedSet(stringsOf(from.trustedOrigins(), hostOfURL)) {
				if r := l.ix.routeOf(g, page); r != nil && r.ref.Namespace == at.Namespace && !slices.Contains(r.apiHosts, host) && l.ix.acceptsPage(g, host, page) {
					l.add(spec.WarnAPIHost, spec.KindEdgeRoute, at, "spec.hosts",
						fmt.Sprintf("a login on %s no longer covers %s, because a wildcard now serves that host", page, host),
						fmt.Sprintf("If the page calls the host with the user's login, add \"apiHosts: [%s]\" to %s.", host, r.name()))
				}
			}
		}
	}
	for at, hosts := range moved {
		l.add(spec.WarnExistingLogins, spec.KindEdgeRoute, at, "spec.hosts",
			fmt.Sprintf("existing logins at %s get status 401 until the next page load, because of the move to namespace %s", phrase.List(hosts, 3), at.Namespace),
			"The next page load repeats each login, normally without a password. For an API host, users must reload the page that calls it.")
	}
}
