package trafficstats_test

import (
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/internal/wire/trafficstats"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func TestSuccessRate(t *testing.T) {
	for name, test := range map[string]struct {
		counts *ztv1.TrafficCounts
		want   *float64
	}{
		"no traffic":    {nil, nil},
		"only denials":  {&ztv1.TrafficCounts{Requests: 2, Denied: 2, Connections: 1, DeniedConnections: 1}, nil},
		"client errors": {&ztv1.TrafficCounts{Requests: 2, ClientErrors: 2}, new(1.0)},
		"connections":   {&ztv1.TrafficCounts{Connections: 5, FailedConnections: 1, DeniedConnections: 1}, new(0.75)},
		"both":          {&ztv1.TrafficCounts{Requests: 3, Succeeded: 1, ServerErrors: 1, Denied: 1, Connections: 2, FailedConnections: 2}, new(0.25)},
	} {
		if diff := cmp.Diff(test.want, trafficstats.CallsOf(test.counts).SuccessRate()); diff != "" {
			t.Errorf("%s: success rate (-want +got):\n%s", name, diff)
		}
	}
}
