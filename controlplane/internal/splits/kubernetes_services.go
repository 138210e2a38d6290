package splits

import (
	"cmp"
	"fmt"
	"iter"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

// Services returns the Kubernetes Services that select the pods of a workload, with or without a sidecar.
type Services func(workload spec.Ref) []*logv1.KubernetesService

// IndexServices returns a Services function that reads the sequence on its first call. It is not safe for concurrent use.
func IndexServices(all iter.Seq[*logv1.KubernetesService]) Services {
	var byWorkload map[string][]*logv1.KubernetesService
	add := func(workload string, s *logv1.KubernetesService) {
		if list := byWorkload[workload]; len(list) == 0 || list[len(list)-1] != s {
			byWorkload[workload] = append(list, s)
		}
	}
	return func(workload spec.Ref) []*logv1.KubernetesService {
		if byWorkload == nil {
			byWorkload = map[string][]*logv1.KubernetesService{}
			for s := range all {
				for _, b := range s.Backends {
					add(b.Workload, s)
				}
				for _, p := range s.Ports {
					for _, e := range p.Endpoints {
						add(e.Workload, s)
					}
				}
			}
		}
		return byWorkload[workload.String()]
	}
}

// hasPlainPod reports whether a workload has a pod without a sidecar that can serve a backend. Gateways never call such pods.
func (f finder) hasPlainPod(workload spec.Ref, b policy.RouteBackend) bool {
	w, ok := f.ix.Workload(workload)
	if !ok || f.route.Key.Kind != spec.KindServiceRoute {
		return false
	}
	serves := func(e *logv1.KubernetesEndpoint) bool {
		return e.NoSidecar && e.Workload == workload.String() && slices.ContainsFunc(w.Ports, func(p policy.Port) bool {
			return p.Number == e.Target && slices.Contains(f.route.Ports(b), p.Name) && f.ix.Plaintext(workload, p.Name) != nil
		})
	}
	return slices.ContainsFunc(f.services(workload), func(s *logv1.KubernetesService) bool {
		return (b.Subset == "" || b.Subset == s.Name) &&
			slices.ContainsFunc(s.Ports, func(p *logv1.KubernetesPort) bool { return slices.ContainsFunc(p.Endpoints, serves) })
	})
}

// FindBypassed returns a warning for each ServiceRoute that applies to none of the Kubernetes Services that select its pods.
func FindBypassed(ix *policy.Index, routes []*policy.Split, services Services) (out []policy.Warning) {
	for _, route := range routes {
		r, ok := ix.ServiceRoute(spec.Ref{Namespace: route.Key.Namespace, Name: route.Key.Name})
		if !ok || route.Key.Kind != spec.KindServiceRoute {
			continue
		}
		if others := bypassing(ix, r, route, services); len(others) > 0 {
			out = append(out, policy.Warning{
				Code: spec.WarnBypassedRoute, Key: route.Key, Path: "spec.service",
				Message: fmt.Sprintf("no Kubernetes Service named %s selects the pods of %s, and the calls to %s bypass %s",
					cmp.Or(r.KubernetesService, r.Service.Name), r.Service, phrase.List(others, maxListed), route.Key),
				Hint: "set kubernetesService to the Kubernetes Service that the callers use; to route the names in the mesh too, keep a second route without that field",
			})
		}
	}
	return out
}

// bypassing returns the Kubernetes Services that the author of a route may have meant, or nil if the route's Service exists.
// It omits the Services that are headless, that have another route, or that are named after a subset or a backend.
func bypassing(ix *policy.Index, r *policy.ServiceRoute, route *policy.Split, services Services) (names []string) {
	members, ports := ix.Resolve(r.Service), route.Ports(policy.RouteBackend{})
	for _, w := range members {
		for _, s := range services(w) {
			routed := slices.ContainsFunc(ports, func(port string) bool { return ix.RouteOfPort(r.Service, port, s.Name) != nil })
			switch {
			case s.Address == "":
			case s.Name == r.KubernetesService, routed && r.KubernetesService == "":
				return nil
			case routed, slices.Contains(route.Subsets, s.Name), r.KubernetesService == "" && s.Name == w.Name:
			default:
				names = append(names, s.Name)
			}
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}
