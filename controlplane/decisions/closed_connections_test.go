package decisions_test

import (
	"context"
	"log/slog"
	"net/netip"
	"strings"
	"testing"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/ztmesh/ztmesh/controlplane/decisions"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// TestUnroutedConnections checks the reason for an intercepted connection that the caller's proxy did not forward.
func TestUnroutedConnections(t *testing.T) {
	docs, problems := spec.Parse([]spec.File{{Content: []byte(egressSpec + `
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: shop, name: db}, spec: {serves: [{name: pg, port: 5432, protocol: tcp}, {name: pool, port: 6432, protocol: tcp}]}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Grant, metadata: {namespace: shop, name: db}, spec: {from: {workloads: [web]}, to: {services: [db], ports: [pg]}}}`)}})
	if len(problems) > 0 {
		t.Fatal(problems)
	}
	ix := policy.New("shop.example", docs)
	db, nobody := xds.VirtualAddress(ix.VirtualRange(), 1, true), xds.VirtualAddress(ix.VirtualRange(), 0, false)
	for dialed, want := range map[netip.AddrPort]string{
		netip.AddrPortFrom(db, 5433):     "port shop/db 5433",
		netip.AddrPortFrom(db, 6432):     "default shop/db pool",
		netip.AddrPortFrom(db, 5432):     "", // a failure
		netip.AddrPortFrom(nobody, 5432): "default   dialed " + nobody.String() + ":5432",
	} {
		var recorded, listed string
		r := decisions.New(decisions.Config{
			ServiceAt: func(_ string, a netip.AddrPort, _ string) (service, port string) {
				if a.Addr() != db {
					return "", ""
				}
				return "shop/db", map[uint16]string{5432: "pg", 6432: "pool"}[a.Port()]
			},
			Keep: func(r *ztv1.DecisionRecord) {
				recorded += strings.Join([]string{r.Reason, r.Service, r.Port, r.Detail}, " ")
			},
			Index:  func() *policy.Index { return ix },
			Logger: slog.New(slog.DiscardHandler), Metrics: prometheus.NewRegistry(), Now: func() time.Time { return when },
			Identify: func(context.Context) (decisions.Reporter, error) {
				return decisions.Reporter{Instance: "i", Workload: "shop/web", ID: web}, nil
			},
		})
		reportTo(t, r, &accesslogv3.TCPAccessLogEntry{CommonProperties: &accesslogv3.AccessLogCommon{
			CustomTags: map[string]string{"closed": "default -"},
			DownstreamLocalAddress: &corev3.Address{Address: &corev3.Address_SocketAddress{SocketAddress: &corev3.SocketAddress{
				Address: dialed.Addr().String(), PortSpecifier: &corev3.SocketAddress_PortValue{PortValue: uint32(dialed.Port())},
			}}},
		}})
		denials, _ := r.Denials(when)
		for _, d := range denials {
			listed += strings.Join([]string{d.Reason, d.Service, d.Port, d.Detail}, " ")
		}
		if strings.TrimSpace(listed) != want || recorded != listed {
			t.Errorf("%s: listed %q and recorded %q, want %q", dialed, listed, recorded, want)
		}
	}
}
