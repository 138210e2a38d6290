package trafficlog

import (
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
)

// warnOfLogModes adds a warning if the spec stops some proxies from logging the successful requests that they
// authorize. A proxy authorizes the requests to its own ports and its workload's calls to external services.
func (s *Summary) warnOfLogModes(ix *policy.Index) {
	var workloads []string
	ix.Workloads(func(w *policy.Workload) bool {
		if ix.Settings(w.Ref).AccessLog != "" && (len(w.Ports) > 0 || len(ix.Externals(w.Ref)) > 0) {
			workloads, s.reduced = append(workloads, w.Ref.String()), append(s.reduced, w.Ref.Namespace)
		}
		return true
	})
	if workloads != nil {
		s.reduced = slices.Compact(slices.Sorted(slices.Values(s.reduced)))
		s.Warnings = append(s.Warnings, "the access logs of "+phrase.List(workloads, 3)+" omit successful requests, because of the accessLog setting; "+
			`set "accessLog: all", or use the decision records instead of log files`)
	}
}

// OmitsSuccesses reports whether the spec's accessLog settings may keep successful requests to a namespace out of the
// access logs. The namespace "*" means any namespace.
func (s *Summary) OmitsSuccesses(namespace string) bool {
	return namespace == "*" && s.reduced != nil || slices.Contains(s.reduced, namespace)
}
