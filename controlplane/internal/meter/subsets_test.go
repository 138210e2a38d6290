package meter

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

var (
	canaryRoute = document("ServiceRoute", "shop/orders", "{service: orders, rules: [{to: [{service: orders}, {service: orders, subset: canary, weight: 0}]}]}")
	bySubset    = []ztv1.TrafficLabel{ztv1.TrafficLabel_TRAFFIC_LABEL_SERVICE, ztv1.TrafficLabel_TRAFFIC_LABEL_SUBSET}
)

func unreachable(peer string, count uint64) *ztv1.TrafficSample {
	return &ztv1.TrafficSample{Outbound: true, Peer: peer, Port: "http", Failed: true, Status: 503, Count: count}
}

// expectSubsets compares the rows of a query, each as its service, subset, requests and errors, followed by the gaps.
func (f *fixture) expectSubsets(q *ztv1.TrafficQuery, want string) {
	f.t.Helper()
	resp, err := f.Query(f.t.Context(), &ztv1.ReadTrafficRequest{Query: q}, 0, everything)
	check(f.t, err)
	var got []string
	for _, r := range resp.Rows {
		got = append(got, fmt.Sprintf("%s#%s %d %d", r.Service, r.Subset, r.Counts.Requests, r.Counts.ServerErrors))
	}
	for _, gap := range resp.Gaps {
		got = append(got, gap.Cause)
	}
	if text := strings.Join(got, ", "); text != want {
		f.t.Errorf("query %v: got %q, want %q", q, text, want)
	}
}

func TestSubsets(t *testing.T) {
	f := newFixture(t, Limits{})
	f.apply(workloads + grants + canaryRoute)
	f.subsets = map[string]string{"canary-1": "canary"}
	f.report("shop/orders", served(90))
	check(t, f.count(Reporter{"canary-1", "shop/orders"}, report{mark: mark{1, 1}, samples: []*ztv1.TrafficSample{served(10)}}))
	f.report("shop/web", unreachable("shop/orders#canary", 3), unreachable(`shop/orders#invented"`, 1))
	f.report("other/spy", unreachable("shop/orders#canary", 1)) // has no grant
	f.pass(20 * time.Second)
	for range 3 { // before a restart, after a replay of the changes, and after a replay of a snapshot
		f.expectSubsets(&ztv1.TrafficQuery{GroupBy: bySubset}, "shop/orders# 91 1, shop/orders#canary 13 3, unknown# 1 1")
		f.expectSubsets(&ztv1.TrafficQuery{GroupBy: bySubset[:1], Service: "shop/orders"}, "shop/orders# 104 4")
		f.expectSubsets(&ztv1.TrafficQuery{Subset: new("canary")}, "#canary 13 3")
		f.expectSubsets(&ztv1.TrafficQuery{Subset: new(""), Service: "shop/orders"}, "# 91 1")
		scrape := f.get().Body.String()
		for text, want := range map[string][]string{
			`port="http",subset="canary",grant="shop/read"`: {"10"}, `port="http",subset="canary",grant=""`: {"3"},
			`port="http",subset="canary",le="+Inf"`: {"10"}, `port="http",grant="shop/read"`: {"90"}, `subset=""`: nil,
		} {
			if got := series(scrape, text); !slices.Equal(got, want) {
				t.Errorf("the series with %s are %q, want %q", text, got, want)
			}
		}
		f.restart()
	}
}

func TestSubsetsCountAsEdges(t *testing.T) {
	limits := defaultLimits
	limits.WorkloadEdges = 1
	f := newFixture(t, limits)
	f.apply(workloads + grants + canaryRoute)
	f.report("shop/web", unreachable("shop/orders", 2), unreachable("shop/orders#canary", 1))
	f.pass(20 * time.Second)
	f.expectSubsets(&ztv1.TrafficQuery{GroupBy: bySubset}, "shop/orders# 2 2, unknown# 1 1, limit")
}

// TestRoutedMember checks that a caller of a Service may report failed calls to the workload that a route has chosen.
func TestRoutedMember(t *testing.T) {
	f := newFixture(t, Limits{})
	const port = "{serves: [{name: http, port: 80, protocol: http}]}"
	f.apply(document("Workload", "shop/web", "{}") + document("Workload", "shop/v1", port) + document("Workload", "shop/v2", port) +
		document("Service", "shop/cart", "{workloads: [v1, v2]}") + document("Grant", "shop/cart", "{from: {workloads: [web]}, to: {services: [cart]}}"))
	f.report("shop/web", unreachable("shop/v2", 2))
	f.pass(20 * time.Second)
	f.expectSubsets(&ztv1.TrafficQuery{GroupBy: bySubset}, "shop/v2# 2 2")
}

// TestSubsetsWithOlderServer queries a peer that rejects the label for subsets, and ignores the other new fields.
func TestSubsetsWithOlderServer(t *testing.T) {
	f, old := newFixture(t, Limits{}), newFixture(t, Limits{})
	f.cfg.PeerSilence = time.Hour
	old.report("shop/orders", served(2))
	f.pass(20 * time.Second)
	f.peers["old"] = servePeer(t, peerServer{read: func(req *ztv1.ReadTrafficRequest, stream ztv1.PeerService_ReadTrafficServer) error {
		if slices.Contains(req.Query.GroupBy, ztv1.TrafficLabel_TRAFFIC_LABEL_SUBSET) {
			return status.Error(codes.InvalidArgument, "unknown label")
		}
		req.BySubset, req.Query.Subset = false, nil
		return old.Read(stream.Context(), req, everything, stream.Send)
	}})
	f.expectSubsets(&ztv1.TrafficQuery{GroupBy: bySubset}, "shop/orders# 2 0")
	f.expectSubsets(&ztv1.TrafficQuery{Subset: new("canary")}, "")
}
