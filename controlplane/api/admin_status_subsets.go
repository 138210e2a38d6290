package api

import (
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/internal/splits"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/controlplane/why"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// subsetsOf returns the value of Proxy.subsets.
func subsetsOf(ix *policy.Index, i *logv1.Instance) []string {
	names := splits.Named(ix, i)
	if at, found := slices.BinarySearch(names, i.Subset); !found && i.Subset != "" {
		return slices.Insert(names, at, i.Subset)
	}
	return names
}

// warnRouteBypassed is the code of the warning about a ServiceRoute that no Kubernetes Service follows.
const warnRouteBypassed = "route-bypassed"

// routeWarnings returns a warning for each backend that receives requests, but has no ready instance, and for each route that
// the pods' calls bypass. The former use only documents and the status of proxies, which every editor may read.
func (s *Server) routeWarnings(st *state.State, v *view.View, sees func(...string) bool) (out []*ztv1.Warning) {
	routes, services := v.Index.Splits(""), splits.IndexServices(st.KubernetesServices())
	for _, w := range splits.FindBypassed(v.Index, routes, services) {
		if r, ok := v.Index.ServiceRoute(spec.Ref{Namespace: w.Key.Namespace, Name: w.Key.Name}); ok && sees(w.Key.Namespace) {
			out = append(out, &ztv1.Warning{Code: warnRouteBypassed, Subject: r.Service.String(), Message: w.Message, Hint: w.Hint})
		}
	}
	for _, e := range splits.FindEmpty(v.Index, routes, splits.InState(st, s.reportedProxy), services) {
		w := &ztv1.Warning{Code: why.WarnBackendDown, Subject: e.Backend.Service.String(), Message: e.Message(e.Rule), Hint: e.Hint}
		if e.Avoidable {
			w.Code = why.WarnBackendEmpty
		}
		out = append(out, w)
	}
	return out
}
