package xds_test

import (
	"maps"
	"os"
	"strings"
	"testing"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"

	"github.com/ztmesh/ztmesh/internal/zttest/xdscheck"
	"github.com/ztmesh/ztmesh/xds"
)

// listenersWith returns the listeners of a proxy that has every kind of port and destination.
func listenersWith(t *testing.T, f xds.Features, change func(*xds.Config)) map[string]*xds.Resource {
	t.Helper()
	text, err := os.ReadFile("testdata/released.yaml")
	check(t, err)
	var c xds.Config
	decode(t, text, &c)
	c.ByAddress = f.Transparent
	change(&c)
	built, err := xds.Build(&c, xds.Instance{ID: "i", Address: "192.0.2.1", Egress: "127.0.0.1", Secrets: xds.FromAgent, Features: f})
	check(t, err)
	check(t, xdscheck.Consistent(built))
	return (*built)[xds.ListenerType]
}

func sameListeners(a, b map[string]*xds.Resource) bool {
	return maps.EqualFunc(a, b, func(a, b *xds.Resource) bool { return a.Version == b.Version })
}

// TestTracedListeners checks that every way to make or receive a call creates a span of the right kind, and that the
// listeners depend on neither the rate nor the collector.
func TestTracedListeners(t *testing.T) {
	for name, f := range map[string]xds.Features{
		"oldest":                {},
		"released intercepting": {InternalListeners: true, Intercepts: true},
		"released pod":          {InternalListeners: true, Pod: true},
		"intercepting":          {InternalListeners: true, Intercepts: true, Transparent: true, CountsTraffic: true},
		"pod":                   {InternalListeners: true, Pod: true, Transparent: true, CountsTraffic: true},
	} {
		listeners := listenersWith(t, f, func(c *xds.Config) {
			c.Tracing = &xds.Tracing{Protocol: xds.HTTP, Host: "otel.obs.mesh", Path: "/v1/traces"}
		})
		if !sameListeners(listeners, listenersWith(t, f, func(c *xds.Config) {
			c.Tracing = &xds.Tracing{Protocol: xds.HTTP, Host: "otel.example", Port: 443, Path: "/spans", TLS: true, SamplePercent: 50, Cluster: xds.CollectorCluster("a")}
		})) {
			t.Errorf("%s: another collector changes the listeners", name)
		}
		for _, r := range listeners {
			l := &listenerv3.Listener{}
			check(t, r.Any().UnmarshalTo(l))
			for _, chain := range l.FilterChains {
				hcm := &hcmv3.HttpConnectionManager{}
				if chain.Filters == nil || chain.Filters[len(chain.Filters)-1].GetTypedConfig().UnmarshalTo(hcm) != nil {
					continue
				}
				want := corev3.TrafficDirection_UNSPECIFIED // for connection managers that carry no calls of their own
				if hcm.StatPrefix == "out_http" {
					want = corev3.TrafficDirection_OUTBOUND
				} else if strings.HasPrefix(hcm.GetRds().GetRouteConfigName(), xds.InboundListener("")) {
					want = corev3.TrafficDirection_INBOUND
				}
				if traced := hcm.Tracing != nil; traced != (want != corev3.TrafficDirection_UNSPECIFIED) || traced && l.TrafficDirection != want {
					t.Errorf("%s: chain %s has the direction %s, want %s; traced: %t", name, chain.Name, l.TrafficDirection, want, traced)
				}
			}
		}
	}
}
