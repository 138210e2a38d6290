package apply

import (
	"fmt"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
)

// terminationWarnings warns about the changes to instanceCA and terminateTLS that can break https:// calls. A plan does not
// show these, because they change no decision.
func terminationWarnings(old, next *view.View, puts []put) (out spec.Problems) {
	for _, d := range puts {
		before, existed := old.Index.Workload(d.Ref())
		switch {
		case !existed || d.GetWorkload() == nil:
		case before.InstanceCA != nil:
			for _, e := range next.Index.Externals(d.Ref()) {
				if losesHTTPS(old.Index, next.Index, d.Ref(), &e) {
					out = append(out, problemAt(d.Document, "spec", spec.CodeHTTPSLost,
						fmt.Sprintf("%s no longer terminates TLS for %s, so its https:// calls to that service will be denied", d.Ref(), e.Service),
						fmt.Sprintf("Keep %s in terminateTLS, unless the application calls it with http://.", e.Service)))
				} else if losesWebSockets(old.Index, next.Index, d.Ref(), &e) {
					out = append(out, problemAt(d.Document, "spec.terminateTLS", spec.CodeHTTPSLost,
						fmt.Sprintf("the connections from %s to %s are no longer passed through, so any WebSockets among them will be denied", d.Ref(), e.Service),
						`If the application opens WebSockets to the service, add a Grant with "upgrades: [websocket]".`))
				}
			}
		case len(d.GetWorkload().GetTerminateTls()) > 0:
			out = append(out, problemAt(d.Document, "spec.terminateTLS", spec.CodeUntrustedCA,
				fmt.Sprintf("the running applications of %s do not trust their instance CA yet, so their https:// calls to these services can fail until they restart", d.Ref()),
				"Apply instanceCA alone, restart the applications with the trust bundle, and then add terminateTLS."))
		}
	}
	return out
}

// losesHTTPS reports whether a caller's TLS connections to a service were terminated, and are now neither terminated nor
// passed through. The last parameter is the service as the caller sees it after the change.
func losesHTTPS(old, next *policy.Index, caller spec.Ref, e *policy.External) bool {
	return old.TerminatesTLS(caller, e.Service) && !next.TerminatesTLS(caller, e.Service) && e.ConnectionGrant == (spec.Ref{}) &&
		slices.ContainsFunc(old.Externals(caller), func(was policy.External) bool { return was.Service == e.Service })
}

// losesWebSockets is like losesHTTPS for connections that were passed through, and are now terminated although no grant allows
// upgrades.
func losesWebSockets(old, next *policy.Index, caller spec.Ref, e *policy.External) bool {
	return !old.TerminatesTLS(caller, e.Service) && next.TerminatesTLS(caller, e.Service) && e.Protocol == policy.HTTP &&
		!slices.ContainsFunc(e.Rules, func(r policy.Rule) bool { return r.Upgrades != nil }) &&
		slices.ContainsFunc(old.Externals(caller), func(was policy.External) bool { return was.Service == e.Service && was.ConnectionGrant != spec.Ref{} })
}
