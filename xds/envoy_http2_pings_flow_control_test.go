package xds_test

import (
	"bytes"
	"os"
	"testing"
	"time"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	upstreamhttpv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/upstreams/http/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protopath"
	"google.golang.org/protobuf/reflect/protorange"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/ztmesh/ztmesh/internal/wire/capability"
	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// currentResources builds a Config for an intercepting agent of this release.
func currentResources(t *testing.T, conf *xds.Config, cutsSilent bool) []*xds.Resource {
	t.Helper()
	f := xds.Features(capability.Of(capability.Current, capability.Intercepting, capability.ByDefault))
	f.CutsSilent = cutsSilent
	built, err := xds.Build(conf, xds.Instance{ID: "i", Address: "192.0.2.1", Egress: "127.0.0.1", Secrets: xds.FromAgent, Features: f})
	check(t, err)
	return built.All()
}

func everyKindOfPort(t *testing.T) *xds.Config {
	t.Helper()
	text, err := os.ReadFile("testdata/released.yaml")
	check(t, err)
	conf := &xds.Config{}
	decode(t, text, conf)
	conf.ByAddress = true
	return conf
}

// nestedMessages returns the messages of one type anywhere in a resource.
func nestedMessages[M proto.Message](t *testing.T, r *xds.Resource) (out []M) {
	t.Helper()
	check(t, protorange.Range(r.Any().ProtoReflect(), func(p protopath.Values) error {
		if message, ok := p.Index(-1).Value.Interface().(protoreflect.Message); ok {
			if m, ok := message.Interface().(M); ok {
				out = append(out, proto.CloneOf(m))
			}
		}
		return nil
	}))
	return out
}

// TestTimeoutsOutlastPauses checks every ping and keepalive against a pause of 45 seconds.
func TestTimeoutsOutlastPauses(t *testing.T) {
	workload, pings, keepalives := everyKindOfPort(t), 0, 0
	workload.Networks = []xds.Network{{Name: "far", ID: xdstest.ID("mesh/far"), Addresses: []string{"192.0.2.8:15443"}}}
	for _, conf := range []*xds.Config{workload, xdstest.PublicConfig()} {
		for _, r := range currentResources(t, conf, true) {
			for _, k := range nestedMessages[*corev3.KeepaliveSettings](t, r) {
				if pings++; k.GetInterval().AsDuration() > 5*time.Second || k.GetTimeout().AsDuration() <= 90*time.Second {
					t.Errorf("%s has the pings %v, want a short interval and a timeout above twice the pause", r.Name, k)
				}
			}
			for _, k := range nestedMessages[*corev3.TcpKeepalive](t, r) {
				if keepalives++; (k.GetKeepaliveProbes().GetValue()-1)*k.GetKeepaliveInterval().GetValue() <= 45 {
					t.Errorf("%s has the keepalive %v, whose probes do not span the pause", r.Name, k)
				}
			}
		}
	}
	if pings == 0 || keepalives == 0 {
		t.Errorf("found %d pings and %d keepalives", pings, keepalives)
	}
}

// TestPatientPortsReportStreams checks that either the ping timeout or the agent ends the streams of a caller that has lost
// access and ignores pings.
func TestPatientPortsReportStreams(t *testing.T) {
	for _, cutsSilent := range []bool{false, true} {
		found := false
		for _, r := range currentResources(t, everyKindOfPort(t), cutsSilent) {
			if r.Type != xds.ListenerType || r.Name != xds.InboundListener("grpc") {
				continue
			}
			found = true
			timeout := nestedMessages[*hcmv3.HttpConnectionManager](t, r)[0].GetHttp2ProtocolOptions().GetConnectionKeepalive().GetTimeout().AsDuration()
			if reports := bytes.Contains(r.Any().GetValue(), []byte("zt.opened")); reports != cutsSilent || !reports && timeout != 5*time.Second {
				t.Errorf("with CutsSilent %t, the port has the ping timeout %v, and reports its streams: %t", cutsSilent, timeout, reports)
			}
			// An agent that adopts Envoy must not wait for the connections that are never reported.
			if _, interval := xds.ConnectionReports(r.Name, r.Any()); interval != 0 {
				t.Errorf("with CutsSilent %t, the port claims to report every connection within %v", cutsSilent, interval)
			}
		}
		if !found {
			t.Fatal("the port has no listener")
		}
	}
}

// TestUncheckedConnectionAge checks that a cluster renews its connections only if a failed health check may not drain them.
func TestUncheckedConnectionAge(t *testing.T) {
	for name, c := range map[string]struct {
		gateway []string
		service time.Duration
	}{
		"one network":               {},
		"one gateway address":       {gateway: []string{"192.0.2.8:15443"}},
		"several gateway addresses": {[]string{"192.0.2.8:15443", "192.0.2.9:15443"}, 10 * time.Second},
		"a gateway with a name":     {[]string{"far.example:15443"}, 10 * time.Second},
	} {
		conf := everyKindOfPort(t)
		if c.gateway != nil {
			conf.Networks = []xds.Network{{Name: "far", ID: xdstest.ID("mesh/far"), Addresses: c.gateway}}
		}
		want := map[string]time.Duration{"svc/shop/stock/http": c.service, "peer/shop/stock/http": 10 * time.Second}
		for _, r := range currentResources(t, conf, true) {
			if age, ok := want[r.Name]; ok && len(nestedMessages[*clusterv3.Cluster](t, r)) > 0 {
				delete(want, r.Name)
				if got := nestedMessages[*upstreamhttpv3.HttpProtocolOptions](t, r)[0].GetCommonHttpProtocolOptions().GetMaxConnectionDuration().AsDuration(); got != age {
					t.Errorf("%s: %s renews its connections after %v, want %v", name, r.Name, got, age)
				}
			}
		}
		if len(want) > 0 {
			t.Errorf("%s: these clusters are missing: %v", name, want)
		}
	}
}
