package proxies

import (
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestReturned checks that an instance is restored to load balancing once its Envoy has reconnected, but not
// while Envoy is draining.
func TestReturned(t *testing.T) {
	start := time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC)
	type check struct {
		after           time.Duration
		came, connected bool
		returned        bool
	}
	for name, tt := range map[string]struct {
		serving bool
		checks  []check
	}{
		"it drains, ends and comes back": {checks: []check{
			{connected: true}, {after: time.Second}, {after: 2 * time.Second, came: true, connected: true, returned: true},
		}},
		"it comes back between two checks": {checks: []check{{connected: true}, {after: time.Second, came: true, connected: true, returned: true}}},
		"it came back unnoticed":           {checks: []check{{connected: true}, {after: maxLeaving - 1, connected: true}, {after: maxLeaving, connected: true, returned: true}}},
		"it was disconnected in between":   {checks: []check{{connected: true}, {after: time.Second}, {after: maxLeaving, connected: true}}},
		"it never left":                    {serving: true, checks: []check{{connected: true}, {after: maxLeaving, came: true, connected: true}}},
	} {
		t.Run(name, func(t *testing.T) {
			i := &logv1.Instance{Id: "i", State: logv1.InstanceState_INSTANCE_STATE_LEAVING}
			if tt.serving {
				i.State = logv1.InstanceState_INSTANCE_STATE_SERVING
			}
			l := leaving{}
			for _, at := range tt.checks {
				came, connected := map[string]bool{"i": at.came}, map[string]bool{"i": at.connected}
				if got := l.returned([]*logv1.Instance{i}, came, connected, start.Add(at.after)); (len(got) == 1) != at.returned {
					t.Errorf("after %v: returned %v, want %v", at.after, got, at.returned)
				}
			}
		})
	}
}

// TestMayHaveReturned checks that an election does not restore an instance that is still draining.
func TestMayHaveReturned(t *testing.T) {
	contact := time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC)
	connected := map[string]time.Time{"draining": contact.Add(-time.Minute), "returned": contact.Add(time.Hour)}
	status := func(id string) (*ztv1.HeldProxy, uint64) {
		since, ok := connected[id]
		return &ztv1.HeldProxy{Proxy: &ztv1.Proxy{Connected: ok, ConnectedSince: timestamppb.New(since)}}, 0
	}
	var instances []*logv1.Instance
	for _, id := range []string{"draining", "returned", "stopped"} {
		instances = append(instances, &logv1.Instance{Id: id, State: logv1.InstanceState_INSTANCE_STATE_LEAVING})
	}
	for last, want := range map[*time.Time][]string{&contact: {"returned"}, nil: {"draining", "returned"}} {
		if got := mayHaveReturned(slices.Values(instances), status, last); !slices.Equal(got, want) {
			t.Errorf("with the last contact at %v, got %q, want %q", last, got, want)
		}
	}
}
