package plan

import (
	"fmt"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
)

// rewriteChange describes two results of policy.Rewrite.String, of which at most one is empty.
func rewriteChange(before, after string, quote func(string) string) string {
	switch {
	case before == after:
		return "the route rewrites " + quote(after)
	case before == "":
		return "the route now rewrites " + quote(after)
	case after == "":
		return "the route no longer rewrites " + quote(before)
	}
	return "the route now rewrites " + quote(after) + " instead of " + quote(before)
}

// maxExposedSets limits the sets of requests in one warning.
const maxExposedSets = 20

// exposures returns the warnings about the paths of backends that changed rewrites expose.
func exposures(before, after *policy.Index, now time.Time) (out []RouteWarning) {
	for _, e := range after.Exposures(before, now) {
		at := fmt.Sprintf("%s on %s", phrase.List(e.Hosts, maxInLine), e.Gateway)
		message := fmt.Sprintf("clients of %s may now reach other paths of the backends, but the routes are too large to compare from this rule on", at)
		if e.Received != nil {
			clients, sets := "users", make([]string, len(e.Received))
			if e.Anonymous {
				clients = "anonymous clients"
			}
			for i, r := range e.Received {
				sets[i] = "(" + inOneLine(r) + ")"
			}
			message = fmt.Sprintf("%s of %s can now reach %s at %s by grant %s, because %s", clients, at, phrase.List(sets, maxExposedSets), e.Backend,
				phrase.List(e.Grants, maxInLine), rewriteChange(e.RewriteBefore, e.RewriteAfter, func(s string) string { return s }))
		}
		w := RouteWarning{
			Warning: Warning{spec.WarnRouteExposes, message, "If these paths must stay private, restore the rewrite, or leave them out of the Grants."},
			Route:   e.Route.String(), Path: fmt.Sprintf("spec.rules[%d]", e.Rule), Kind: spec.KindEdgeRoute,
		}
		if !slices.Contains(out, w) {
			out = append(out, w)
		}
	}
	return out
}

// ExposesPaths reports whether a changed rewrite lets clients reach other paths of a backend. No verdict has to change for that.
func (p *Plan) ExposesPaths() bool {
	return slices.ContainsFunc(p.RouteWarnings, func(w RouteWarning) bool { return w.Code == spec.WarnRouteExposes })
}
