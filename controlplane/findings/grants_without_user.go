package findings

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// missingUsers reports grants that probably should require a user but do not. A grant is reported if either
// of the following suggests that its requests are made on behalf of users:
//   - Another grant requires a user for the same requests.
//   - The calling workload itself receives requests that require a user.
//
// Grants for gateways count on neither side, because applications never receive a login token that they could forward.
func (a *auditor) missingUsers() {
	forUsers := map[spec.Ref][]opening{} // openings that require a user, keyed by workload
	for _, d := range a.grants {
		for _, o := range a.openingsWhere(d, func(o opening) bool { return o.Users != nil && o.Callers.Gateways == nil }) {
			forUsers[o.service] = append(forUsers[o.service], o)
		}
	}
	if len(forUsers) == 0 {
		return
	}
	for _, d := range a.grants {
		var evidence, providers []string
		for _, o := range a.openingsWhere(d, lacksUser) {
			for _, other := range forUsers[o.service] {
				if other.port.Name == o.port.Name && overlap(o.Rule, other.Rule) {
					evidence = append(evidence, fmt.Sprintf("%s requires a user for some of the same requests to %s", other.Grant, o.name()))
					providers = append(providers, other.Users.Provider)
				}
			}
			// Consider only callers that the grant lists by name. A wildcard, such as a whole namespace, does
			// not show whether a particular caller acts on behalf of users, and other audit rules already
			// report wildcards.
			for _, caller := range o.Callers.Workloads {
				for _, other := range forUsers[caller] {
					evidence = append(evidence, fmt.Sprintf("%s receives requests on behalf of users through %s, but its own calls do not require a user", caller, other.Grant))
					providers = append(providers, other.Users.Provider)
				}
			}
		}
		if evidence = sortedSet(evidence); evidence != nil {
			a.addAt(noUser, d, "spec.from", Finding{
				Message:  "the grant does not require a user",
				Evidence: evidence[:min(len(evidence), maxListed)],
				Fix:      a.edit(d, "change the callers to forward the user's JWT, and add users: {provider: %s} to the grant's from field", slices.Min(providers)),
			}, a.accessOf(d)...)
		}
	}
}

// lacksUser reports whether a grant allows requests to a workload's HTTP or gRPC port without requiring an
// end user's JWT. It returns false if the workload has an external authorizer, because the authorizer may
// check the user instead.
func lacksUser(o opening) bool {
	return o.Users == nil && o.Callers.Gateways == nil && o.workload != nil && o.port.Protocol != policy.TCP && !o.hasAuthorizer()
}

// overlap reports whether any request matches both rules, after each rule's exceptions are taken into
// account.
func overlap(x, y policy.Rule) bool {
	if !slices.Equal(x.Upgrades, y.Upgrades) {
		return false
	}
	methods, excepts := commonMethods(x, y), slices.Concat(x.Except, y.Except)
	for _, p := range pathsOf(x) {
		for _, q := range pathsOf(y) {
			if !p.Intersects(q) {
				continue
			}
			path := commonPath(p, q)
			if slices.ContainsFunc(methods, func(method string) bool { return !excepted(excepts, method, path) }) {
				return true
			}
		}
	}
	return false
}

// commonMethods returns the methods that both rules allow. The rules must have the same upgrades.
func commonMethods(x, y policy.Rule) []string {
	switch {
	case x.Upgrades != nil:
		return []string{"GET"}
	case x.Methods == nil && y.Methods == nil:
		return []string{unnamed}
	case x.Methods == nil:
		return y.Methods
	}
	return slices.DeleteFunc(slices.Clone(x.Methods), func(m string) bool { return y.Methods != nil && !slices.Contains(y.Methods, m) })
}

func pathsOf(r policy.Rule) []policy.Path {
	if r.Paths == nil {
		return []policy.Path{policy.PathOf("/**")}
	}
	return r.Paths
}

// commonPath returns the shortest path that matches both of two overlapping patterns. Where both patterns
// have a wildcard, the path has a placeholder segment that no grant lists.
//
// This one path is enough to test whether an except entry removes the whole overlap. An except entry also
// matches all subpaths, so an entry that matches this path matches every path that the patterns have in
// common.
func commonPath(p, q policy.Path) string {
	segments := func(p policy.Path) []string {
		return strings.Split(strings.TrimSuffix(p.ForAnyUser().String(), "/**"), "/")
	}
	long, short := segments(p), segments(q)
	if len(long) < len(short) {
		long, short = short, long
	}
	for i := range long {
		if long[i] == "*" && i < len(short) {
			long[i] = short[i]
		}
		if long[i] == "*" {
			long[i] = unnamed
		}
	}
	return cmp.Or(strings.Join(long, "/"), "/")
}

// excepted reports whether any of the exceptions matches a request.
func excepted(excepts []policy.Except, method, path string) bool {
	path = strings.ToLower(path)
	return slices.ContainsFunc(excepts, func(x policy.Except) bool {
		return (x.Methods == nil || slices.Contains(x.Methods, method)) &&
			(x.Paths == nil || slices.ContainsFunc(x.Paths, func(p policy.Path) bool { return p.Matches(path) }))
	})
}
