package why_test

import (
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/why"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestStandby checks that a standby instance is reported as serving only while calls reach it.
func TestStandby(t *testing.T) {
	link := why.Link{Caller: spec.Ref{Namespace: "shop", Name: "web"}, Service: spec.Ref{Namespace: "shop", Name: "orders"}, Port: "http"}
	for name, c := range map[string]struct {
		alone, standbyHealthy, connectedHealthy bool
		want                                    string
	}{
		"the only instance":           {alone: true, standbyHealthy: true, want: "warning standby-serving"},
		"the only one, which is dead": {alone: true},
		"behind a healthy instance":   {standbyHealthy: true, connectedHealthy: true},
		"behind a failing instance":   {standbyHealthy: true, want: "warning standby-serving"},
		"dead behind a healthy one":   {connectedHealthy: true},
	} {
		f := newFleet(t)
		cut := f.instance("orders", "cut-off")
		cut.Address, cut.Connected, cut.Withdrawn, cut.StandbyUntil = "10.0.0.20", false, true, timestamppb.New(now.Add(time.Hour))
		hosts := []*ztv1.HostReading{{Address: "10.0.0.20:8080", Unhealthy: !c.standbyHealthy}, {Address: "10.0.0.7:8080", Unhealthy: !c.connectedHealthy}}
		if f.proxies["orders"] = append([]*why.Instance{cut}, f.proxies["orders"]...); c.alone {
			f.proxies["orders"], hosts = f.proxies["orders"][:1], hosts[:1]
		}
		f.readings["web1"].Clusters = []*ztv1.ClusterReading{{Name: "svc/shop/orders/http", Hosts: hosts}}
		problems, err := why.LinkProblems(f.call, link, func(string) bool { return true })
		var got []string
		for _, p := range problems {
			if got = append(got, p.Severity+" "+p.Code); !strings.Contains(p.Message, "cut-off") {
				t.Errorf("%s: the problem does not name the instance: %s", name, p.Message)
			}
		}
		if err != nil || strings.Join(got, ", ") != c.want {
			t.Errorf("%s: got %v and %v, want %q", name, problems, err, c.want)
		}
		if own := why.InstanceProblems(f.call, cut, nil); len(own) != 1 || !strings.Contains(own[0].Message, "on standby") {
			t.Errorf("%s: the instance has the problems %v", name, own)
		}
	}
}
