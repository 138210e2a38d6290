package api

import (
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/internal/splits"
	"github.com/ztmesh/ztmesh/controlplane/policy"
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

// backendWarnings returns a warning for each backend that receives requests, but has no ready instance. The warnings use
// only documents and the status of proxies, which every editor may read.
func (s *Server) backendWarnings(st *state.State, v *view.View) (out []*ztv1.Warning) {
	for _, e := range splits.FindEmpty(v.Index, v.Index.Splits(""), splits.InState(st, s.reportedProxy)) {
		w := &ztv1.Warning{Code: why.WarnBackendDown, Subject: e.Backend.Service.String(), Message: e.Message(e.Rule), Hint: e.Hint}
		if e.Avoidable {
			w.Code = why.WarnBackendEmpty
		}
		out = append(out, w)
	}
	return out
}
