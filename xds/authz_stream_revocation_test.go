package xds_test

import (
	"strings"
	"testing"

	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	routerv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/router/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	"google.golang.org/protobuf/encoding/protojson"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// TestUpstreamLeasesHoldNothing checks that no upstream filter of a gateway waits for the agent. Otherwise, a callee
// could crash Envoy by closing its connection during the wait.
func TestUpstreamLeasesHoldNothing(t *testing.T) {
	r, err := xds.Build(xdstest.PublicConfig(), xds.Instance{
		ID: "i", Address: "10.0.0.1", Egress: "127.0.0.1", Secrets: xds.FromAgent, Features: xds.Features{ServesEdge: true, LeasesResponses: true},
	})
	check(t, err)
	var l listenerv3.Listener
	check(t, r.Get(xds.ListenerType, "edge/8443").Body.UnmarshalTo(&l))
	filters := l.GetFilterChains()[0].GetFilters()
	var hcm hcmv3.HttpConnectionManager
	check(t, filters[len(filters)-1].GetTypedConfig().UnmarshalTo(&hcm))
	var router routerv3.Router
	check(t, hcm.HttpFilters[len(hcm.HttpFilters)-1].GetTypedConfig().UnmarshalTo(&router))
	text, err := protojson.Marshal(&router)
	check(t, err)
	calls, observers := strings.Count(string(text), `.ExternalProcessor"`), strings.Count(string(text), `"observabilityMode"`)
	if calls != 1 || observers != 1 {
		t.Errorf("the router has %d ext_proc filters, and %d are in observability mode; want one of each", calls, observers)
	}
}

// TestReleasedGatewayListener checks that a gateway whose agent is from release 624cc9fd keeps its listener. Otherwise,
// upgrading the servers would drain the gateway's connections.
func TestReleasedGatewayListener(t *testing.T) {
	r, err := xds.Build(xdstest.PublicConfig(), xds.Instance{ID: "i", Address: "10.0.0.1", Egress: "127.0.0.1", Secrets: xds.FromAgent, Features: xds.Features{
		InternalListeners: true, Transparent: true, CountsTraffic: true, SortsEgress: true, HoldsCredentials: true, ServesEdge: true,
	}})
	check(t, err)
	if got, want := r.Get(xds.ListenerType, "edge/8443").Version, "9a7c71686e7429352eb694562c5c4958"; got != want {
		t.Errorf("the listener has the version %s, want the released version %s", got, want)
	}
}
