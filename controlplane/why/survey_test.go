package why_test

import (
	"strings"
	"testing"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/why"
	"github.com/ztmesh/ztmesh/internal/wire/recentcalls"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// TestLinkToTarget checks that a gateway's own connections and calls to an external service are examined, also if the
// service names the gateway in via.
func TestLinkToTarget(t *testing.T) {
	link := why.Link{Caller: spec.Ref{Namespace: "shop", Name: "public"}, Service: spec.Ref{Namespace: "shop", Name: "nas"}, Port: spec.ExternalPort}
	for want, reading := range map[string]*ztv1.ClusterReading{
		"": {},
		"cannot connect to nas.example:443": {
			Name:    xds.FailureQuery{Service: "shop/nas", Requests: true}.Reading(),
			Failure: &ztv1.ConnectFailure{Server: "nas.example", Detail: "UF TLS_error:certificate_has_expired", Last: timestamppb.New(now), Count: 1},
		},
		"received no response in time from shop/nas": {
			Name:  recentcalls.Query{Port: xds.TargetPort("shop/nas"), Peer: "spiffe://shop.example/ns/shop/sa/public"}.Reading(),
			Calls: calls(recentcalls.Failing, recentcalls.Timeout, 9, 9),
		},
	} {
		for _, via := range []string{"", ", via: public"} {
			f := newFleet(t)
			f.put("EdgeGateway", "public", "listeners: [{host: a.example, certificate: a}], egress: {}, destinations: [{hosts: [nas.example], ports: [443]}]")
			f.put("Service", "nas", "external: {hosts: [nas.example], port: 443"+via+"}")
			f.put("Grant", "nas", "from: {gateways: [public], anonymous: true}, to: {services: [nas]}")
			f.proxies["public"] = []*why.Instance{f.instance("public", "public1")}
			endpoints := &ztv1.ClusterReading{Name: xds.ExternalCluster("shop/nas", "nas.example"), Hosts: []*ztv1.HostReading{{Address: "192.0.2.1:443"}}}
			f.readings["public1"].Clusters = append(f.readings["public1"].Clusters, endpoints, reading)
			got, err := why.LinkProblems(f.call, link, func(string) bool { return true })
			if err != nil || len(got) != min(len(want), 1) || want != "" && !strings.Contains(got[0].Message, want) {
				t.Errorf("with %q: got %v and %v, want %q", via, got, err, want)
			}
		}
	}
}

func TestWithoutTraffic(t *testing.T) {
	failing := func(cause string) *ztv1.ApplicationReport {
		return &ztv1.ApplicationReport{Calls: calls(recentcalls.Failing, cause, 9, 9)}
	}
	for report, hidden := range map[*ztv1.ApplicationReport]bool{
		failing(recentcalls.Timeout):  true,
		failing(recentcalls.Reset):    true,
		failing(recentcalls.Refused):  true,
		failing(recentcalls.Overflow): true,
		failing(""):                   true,
		{Unaccepted: 9}:               true,
		{NotReady: true}:              false,
	} {
		f := newFleet(t)
		i := f.proxies["orders"][0]
		report.Port, i.Applications = "http", []*ztv1.ApplicationReport{report}
		problems := why.InstanceProblems(f.call, i, nil)
		if len(problems) != 1 {
			t.Fatalf("%v: got %v, want one problem", report, problems)
		}
		problems[0].Message = "reworded"
		why.WithoutTraffic(problems)
		if got := problems[0].Message; (got == "calls to shop/orders (instance orders1) fail") != hidden {
			t.Errorf("%v: got the message %q; want it to be hidden: %t", report, got, hidden)
		}
	}
}

func TestUnresponsiveInstance(t *testing.T) {
	for reading, want := range map[*ztv1.ProxyReading]bool{
		{Error: "reworded", Failure: ztv1.ReadingFailure_READING_FAILURE_AGENT_UNRESPONSIVE}: true,
		{Error: "reworded", Failure: ztv1.ReadingFailure_READING_FAILURE_ENVOY_UNRESPONSIVE}: true,

		{Error: xds.NoAgentReading}:             true,
		{Error: xds.NoEnvoyReading + "timeout"}: true,
		{Error: "its agent is busy"}:            false,
	} {
		f := newFleet(t)
		if got := why.Unresponsive(why.InstanceProblems(f.call, f.proxies["orders"][0], reading))["shop/orders"]; got != want {
			t.Errorf("%v: got %t, want %t", reading, got, want)
		}
	}
}

// TestFailureWithoutPort checks that a failure is not blamed on the first of several ports.
func TestFailureWithoutPort(t *testing.T) {
	f := newFleet(t)
	f.put("Service", "nas", "external: {addresses: [198.51.100.0/24], ports: [22, 445], protocol: tcp, tls: {passthrough: true}}")
	f.put("Grant", "nas", "from: {workloads: [web]}, to: {services: [nas]}")
	f.readings["web1"].Clusters = append(f.readings["web1"].Clusters, &ztv1.ClusterReading{
		Name:    xds.FailureQuery{Service: "shop/nas"}.Reading(),
		Failure: &ztv1.ConnectFailure{Server: "198.51.100.7", Detail: "UF Connection_refused", Last: timestamppb.New(now), Count: 1},
	})
	link := why.Link{Caller: spec.Ref{Namespace: "shop", Name: "web"}, Service: spec.Ref{Namespace: "shop", Name: "nas"}, Port: spec.ExternalPort}
	got, err := why.LinkProblems(f.call, link, func(string) bool { return true })
	if err != nil || len(got) != 1 || !strings.Contains(got[0].Message, "cannot connect to a port of 198.51.100.7:") {
		t.Errorf("got %v and %v", got, err)
	}
}
