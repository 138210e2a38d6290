package console

import (
	"context"
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/console/consolev1"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// splits compares the backends of the routes that divide the requests of a workload or Service.
func (v *views) splits(ctx context.Context, g *graph, service spec.Ref, window time.Duration) (out []*consolev1.Split) {
	routes := slices.DeleteFunc(g.index.SplitsOf(service), func(s *policy.Split) bool { return !divides(s) })
	if len(routes) == 0 {
		return nil
	}
	q := &ztv1.TrafficQuery{
		Window: durationpb.New(window), Namespace: service.Namespace,
		GroupBy: []ztv1.TrafficLabel{ztv1.TrafficLabel_TRAFFIC_LABEL_SERVICE, ztv1.TrafficLabel_TRAFFIC_LABEL_PORT},
	}
	if slices.ContainsFunc(routes, func(s *policy.Split) bool { return s.Subsets != nil }) { // older servers reject the label
		q.GroupBy = append(q.GroupBy, ztv1.TrafficLabel_TRAFFIC_LABEL_SUBSET)
	}
	// After an error, the backends have no rates, and the page's coverage explains why.
	traffic, _ := cached(ctx, v, fmt.Sprint("splits ", q.Namespace, window, q.GroupBy), liveAge, func(ctx context.Context) (*ztv1.GetTrafficResponse, error) {
		return v.api.GetTraffic(ctx, &ztv1.GetTrafficRequest{Query: q, Limit: maxRows})
	})
	for _, s := range routes {
		out = append(out, g.split(s, traffic))
	}
	return out
}

// divides reports whether a route chooses among the instances or workloads that could serve a request.
func divides(s *policy.Split) bool {
	return s.Subsets != nil || slices.ContainsFunc(s.Rules, func(r policy.RouteRule) bool {
		return len(r.Backends)+len(r.Statuses) > 1 || s.Key.Kind == spec.KindServiceRoute && len(r.Backends) > 0 && r.Backends[0].Service != s.Service
	})
}

func (g *graph) split(s *policy.Split, traffic *ztv1.GetTrafficResponse) *consolev1.Split {
	out := &consolev1.Split{Kind: s.Key.Kind, Name: s.Key.Namespace + "/" + s.Key.Name}
	listed := map[policy.RouteBackend]*consolev1.SplitBackend{}
	for i, rule := range s.Rules {
		for _, b := range rule.Backends {
			target := policy.RouteBackend{Service: b.Service, Port: b.Port, Subset: b.Subset}
			if listed[target] == nil {
				listed[target] = g.splitBackend(s, b, traffic)
				out.Backends = append(out.Backends, listed[target])
			}
			listed[target].Weights = append(listed[target].Weights, &consolev1.SplitWeight{Match: describeMatch(rule), Share: s.Share(i, b)})
		}
	}
	return out
}

// splitBackend describes the instances and the traffic of a backend.
func (g *graph) splitBackend(s *policy.Split, b policy.RouteBackend, traffic *ztv1.GetTrafficResponse) *consolev1.SplitBackend {
	selects := func(subsets ...string) bool {
		if b.Subset != "" {
			return slices.Contains(subsets, b.Subset)
		}
		return !slices.ContainsFunc(subsets, func(name string) bool { return slices.Contains(s.Subsets, name) })
	}
	out := &consolev1.SplitBackend{Service: b.Service.String(), Subset: b.Subset}
	names, ready := []string{out.Service}, uint32(0)
	for _, member := range g.index.Resolve(b.Service) {
		names = append(names, member.String())
		for _, p := range g.instances[member.String()] {
			if health, _ := healthOf(p); selects(p.Subsets...) && (health == healthy || health == "updating") {
				ready++
			}
		}
	}
	if _, external := g.index.External(b.Service); g.status != nil && !external {
		out.Ready = &ready
	}
	var sum tally
	for _, row := range traffic.GetRows() {
		if slices.Contains(names, row.Service) && slices.Contains(s.Ports(b), row.Port) && selects(row.Subset) {
			sum.add(row.Counts)
		}
	}
	out.Rates = sum.rates(traffic.GetUntil().AsTime().Sub(traffic.GetFrom().AsTime()))
	return out
}
