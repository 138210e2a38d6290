package apply

import (
	"fmt"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/internal/splits"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/store/state"
)

// emptyBackends warns about the backends without a ready instance, if their routes are in the files or the change sends them
// more requests. It skips the objects of a Kubernetes cluster, whose status would keep a warning after the pods have started.
func (a *Applier) emptyBackends(st *state.State, old, next *view.View, f parsedFiles) spec.Problems {
	if a.cfg.Proxy == nil || f.cluster != "" {
		return nil
	}
	instances := splits.InState(st, a.cfg.Proxy)
	var warnings []policy.Warning
	for namespace := range f.namespaces {
		found := splits.FindEmpty(next.Index, next.Index.Splits(namespace), instances)
		if found == nil {
			continue
		}
		routes, written := old.Index.Splits(namespace), f.byKey()
		known := splits.FindEmpty(old.Index, routes, instances)
		for _, e := range found {
			w := policy.Warning{Code: spec.WarnEmptyBackend, Key: e.Route, Path: fmt.Sprintf("spec.rules[%d].to", e.Rule), Message: e.Message(e.Rule), Hint: e.Hint}
			switch {
			case totalShare(known, e) < totalShare(found, e) && (e.Avoidable || wasServing(routes, known, e.Route)):
				w.Code = spec.CodeRequestsFail
			case written[e.Route] == nil, old.Index.Resolve(e.Backend.Service) == nil: // a new workload cannot have instances yet
				continue
			}
			warnings = append(warnings, w)
		}
	}
	return f.locate(next, warnings)
}

// totalShare adds up the shares that a backend has in all rules of its route, or returns 0 if the list lacks the backend.
func totalShare(list []*splits.Empty, of *splits.Empty) (sum int) {
	for _, e := range list {
		if e.Route == of.Route && e.Backend == of.Backend {
			for _, share := range e.Shares {
				sum += int(share * 1e9) // a sum of floats would depend on the order of the map
			}
		}
	}
	return sum
}

// wasServing reports whether a route existed and had no empty backend.
func wasServing(routes []*policy.Split, empty []*splits.Empty, route spec.Key) bool {
	return slices.ContainsFunc(routes, func(s *policy.Split) bool { return s.Key == route }) &&
		!slices.ContainsFunc(empty, func(e *splits.Empty) bool { return e.Route == route })
}
