package compile

import (
	"cmp"
	"slices"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/xds"
)

// clusterServices holds the Services of one Kubernetes cluster. In a large cluster, most Services affect a workload only
// if it may call them, apart from the denial of the other calls, which is the same for all workloads.
type clusterServices struct {
	all []*logv1.KubernetesService
	// The ownFirst field holds the Services that a workload of their own namespace processes before all others. In a large
	// cluster, these are only the Services that compete for an address. The field is nil if there are none.
	ownFirst map[*logv1.KubernetesService]bool

	// The remaining fields are set only for a large cluster.
	byService map[string][]int                  // the positions of the Services that only matter to the callers of a mesh service
	always    []int                             // the positions of the other Services
	denied    map[*logv1.KubernetesService]bool // the Services that the next two lists cover
	http, tcp []string                          // the start of the same lists in xds.Kubernetes
}

func newClusterServices(cluster string, services []*logv1.KubernetesService) *clusterServices {
	index := &clusterServices{all: slices.DeleteFunc(slices.Clone(services), func(s *logv1.KubernetesService) bool { return s.Cluster != cluster })}
	if len(index.all) <= maxShortList {
		index.goFirst(index.all...)
		return index
	}
	index.findCompetitors()
	index.byService, index.denied = map[string][]int{}, map[*logv1.KubernetesService]bool{}
	k := &kubernetes{Config: new(xds.Config), dualStack: map[*logv1.KubernetesService]bool{}}
	for i, s := range index.all {
		if index.ownFirst[s] || len(s.Backends) == 0 || slices.ContainsFunc(s.Ports, func(p *logv1.KubernetesPort) bool { return len(p.Endpoints) > 0 }) {
			index.always = append(index.always, i)
			continue
		}
		for _, b := range s.Backends {
			service := b.Workload
			if s.Address != "" {
				service = cmp.Or(s.Service, service)
			}
			index.byService[service] = append(index.byService[service], i)
		}
		if s.Address != "" && k.claimClusterIPs(s) {
			k.denyByDefault(s)
			index.denied[s] = true
		}
	}
	index.http, index.tcp = slices.Clip(k.Kubernetes.HTTP), slices.Clip(k.Kubernetes.TCP)
	return index
}

func (index *clusterServices) goFirst(services ...*logv1.KubernetesService) {
	for _, s := range services {
		if index.ownFirst == nil {
			index.ownFirst = map[*logv1.KubernetesService]bool{}
		}
		index.ownFirst[s] = true
	}
}

// findCompetitors adds the Services to ownFirst that list an address which has several holders. A holder is a Service for
// its ClusterIPs, and a workload for its pods.
func (index *clusterServices) findCompetitors() {
	eachAddress := func(s *logv1.KubernetesService, visit func(address string, holder any)) {
		for _, address := range []string{s.Address, s.SecondAddress} {
			if address != "" {
				visit(address, s)
			}
		}
		for _, b := range s.Backends {
			for _, address := range b.Addresses {
				visit(address, b.Workload)
			}
		}
		for _, p := range s.Ports {
			for _, e := range p.Endpoints {
				visit(e.Address, e.Workload)
			}
		}
	}
	holders, contested := map[string]any{}, map[string]bool{}
	for _, s := range index.all {
		eachAddress(s, func(address string, holder any) {
			if other, ok := holders[address]; ok && other != holder {
				contested[address] = true
			}
			holders[address] = holder
		})
	}
	for i := 0; i < len(index.all) && len(contested) > 0; i++ {
		eachAddress(index.all[i], func(address string, _ any) {
			if contested[address] {
				index.goFirst(index.all[i])
			}
		})
	}
}

// sameOrder reports whether two versions of a cluster start with the same denials, and let the same Services go first.
// If they do not, the whole cluster must be rebuilt, so that the resources do not depend on a server's history.
func (index *clusterServices) sameOrder(other *clusterServices) bool {
	if index.byService == nil || other.byService == nil {
		return index.byService == nil && other.byService == nil
	}
	first := func(index *clusterServices) []*logv1.KubernetesService {
		return slices.DeleteFunc(slices.Clone(index.all), func(s *logv1.KubernetesService) bool { return !index.ownFirst[s] })
	}
	return slices.Equal(index.http, other.http) && slices.Equal(index.tcp, other.tcp) &&
		slices.EqualFunc(first(index), first(other), func(a, b *logv1.KubernetesService) bool { return a.Namespace == b.Namespace && a.Name == b.Name })
}

// relevantTo returns the Services that may add something to a configuration, in their original order.
func (index *clusterServices) relevantTo(c *xds.Config) []*logv1.KubernetesService {
	if index.byService == nil {
		return index.all
	}
	positions := slices.Clone(index.always)
	for i := range c.Destinations {
		positions = append(positions, index.byService[c.Destinations[i].Service]...)
	}
	slices.Sort(positions)
	out := make([]*logv1.KubernetesService, 0, len(positions))
	for _, i := range slices.Compact(positions) {
		out = append(out, index.all[i])
	}
	return out
}
