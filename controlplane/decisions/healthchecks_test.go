package decisions_test

import (
	"log/slog"
	"net/netip"
	"testing"
	"time"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/decisions"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// TestDeniedHealthChecks checks how many denied connections are counted and recorded, if a caller opens three in each
// of two minutes.
func TestDeniedHealthChecks(t *testing.T) {
	const (
		health, ordinary = "zt--counts.zt--health.orders.shop.mesh", "zt--counts.orders.shop.mesh"
		start            = "---\napiVersion: ztmesh.dev/v1alpha1\nkind: "
		workloads        = start + "Workload\nmetadata: {namespace: shop, name: web}\nspec: {}\n" +
			start + "Workload\nmetadata: {namespace: shop, name: orders}\nspec: {serves: [{name: http, port: 8080, protocol: http}]}\n"
		grant = start + "Grant\nmetadata: {namespace: shop, name: g}\nspec:\n  from: {workloads: [web]}\n  to: {services: [orders]}\n"
		block = start + "Block\nmetadata: {namespace: shop, name: b}\nspec: {workloads: [web], reason: incident}\n"
	)
	for name, test := range map[string]struct {
		docs, serverName string
		recently         bool
		want             uint64
	}{
		"a caller without access":          {"", health, false, 6},
		"a caller that has just lost it":   {"", health, true, 0},
		"its other connections":            {"", ordinary, true, 6},
		"a blocked caller":                 {grant + block, health, false, 0},
		"a blocked caller's connections":   {grant + block, ordinary, false, 6},
		"a blocked caller without a grant": {block, health, false, 6},
		"a caller with an expired grant":   {grant + "  until: 2020-01-01T00:00:00Z\n", health, false, 6},
		"a caller outside its time window": {grant + "  when: {windows: [{zone: UTC, start: '01:00', end: '01:01'}]}\n", health, false, 0},
	} {
		docs, problems := spec.Parse([]spec.File{{Name: "spec.yaml", Content: []byte(workloads + test.docs)}})
		if len(problems) > 0 {
			t.Fatal(problems)
		}
		now := when
		ix, _ := policy.New("shop.example", docs).WithoutExpired(now)
		var counted, recorded uint64
		r := decisions.New(decisions.Config{
			ServiceFor: func(workload string, _ uint32, _ string) (string, string, bool) { return workload, "http", true },
			AdmittedRecently: func(_ *policy.Index, callee spec.Ref, port, caller string, _ time.Time) bool {
				return test.recently && callee.String() == "shop/orders" && port == "http" && caller == web
			},
			Keep: func(*ztv1.DecisionRecord) { recorded++ }, Index: func() *policy.Index { return ix },
			Logger: slog.New(slog.DiscardHandler), Metrics: prometheus.NewRegistry(), Now: func() time.Time { return now },
		})
		for i := range 6 {
			now = when.Add(time.Duration(i) * 20 * time.Second)
			common := entry(8080, "", web, "", nil).CommonProperties
			common.StartTime, common.TlsProperties.TlsSniHostname = timestamppb.New(now), test.serverName
			common.ConnectionTerminationDetails = "rbac_access_denied_matched_policy[default-deny]"
			r.RecordConnection("shop/orders", &accesslogv3.TCPAccessLogEntry{CommonProperties: common})
		}
		denials, _ := r.Denials(when)
		for _, d := range denials {
			counted += d.Count
			if blocked := test.docs == grant+block; (d.Reason == "block:shop/b") != blocked {
				t.Errorf("%s: the reason is %q, want the Block only if it overrides a grant", name, d.Reason)
			}
		}
		if counted != test.want || recorded != test.want {
			t.Errorf("%s: %d denials were counted and %d recorded, want %d", name, counted, recorded, test.want)
		}
	}
}

// TestRequestsForHealthPath checks that only a blocked health check stays out of the denials and the records.
func TestRequestsForHealthPath(t *testing.T) {
	const (
		health, ordinary = "zt--counts.zt--health.orders.shop.mesh", "zt--counts.orders.shop.mesh"
		block, policyOf  = "rbac_access_denied_matched_policy[block:shop/stop]", "rbac_access_denied_matched_policy[default-deny]"
	)
	for name, test := range map[string]struct {
		path, serverName, upgrade, details string
		plaintext                          bool
		want                               int
	}{
		"a health check":               {xds.HealthPath, health, "", block, false, 0},
		"an older proxy's check":       {xds.HealthPath, "orders.shop.mesh", "", block, false, 0},
		"an application's request":     {xds.HealthPath, ordinary, "", block, false, 1},
		"another path":                 {"/orders", health, "", block, false, 1},
		"an upgrade":                   {xds.HealthPath, health, "websocket", block, false, 1},
		"a query, which the log omits": {xds.HealthPath, health, "", policyOf, false, 1},
		"a caller without an identity": {xds.HealthPath, "", "", block, true, 1},
	} {
		recorded := 0
		r := decisions.New(decisions.Config{
			ServiceFor: func(workload string, _ uint32, _ string) (string, string, bool) { return workload, "http", true },
			Keep:       func(*ztv1.DecisionRecord) { recorded++ }, Index: func() *policy.Index { return policy.New("shop.example", nil) },
			Logger: slog.New(slog.DiscardHandler), Metrics: prometheus.NewRegistry(), Now: func() time.Time { return when },
		})
		e := ended(8080, "orders.shop.mesh", test.path, test.details)
		e.CommonProperties.CustomTags, e.CommonProperties.TlsProperties.TlsSniHostname = map[string]string{"upgrade": test.upgrade}, test.serverName
		if test.plaintext {
			e.CommonProperties.TlsProperties = nil
		}
		r.Record("shop/orders", orders, e)
		if denials, _ := r.Denials(when); len(denials) != test.want || recorded != test.want {
			t.Errorf("%s: %d denials were counted and %d recorded, want %d", name, len(denials), recorded, test.want)
		}
	}
}

// TestStalledHealthChecks checks which connections without a handshake are listed as denials.
func TestStalledHealthChecks(t *testing.T) {
	const start = "---\napiVersion: ztmesh.dev/v1alpha1\nkind: "
	docs, problems := spec.Parse([]spec.File{{Name: "spec.yaml", Content: []byte(
		start + "Workload\nmetadata: {namespace: front, name: web}\nspec: {}\n" +
			start + "Workload\nmetadata: {namespace: shop, name: orders}\nspec: {serves: [{name: http, port: 80, protocol: http}, " +
			"{name: admin, port: 81, protocol: http}, {name: smtp, port: 25, protocol: tcp, serverFirst: true}]}\n" +
			start + "Grant\nmetadata: {namespace: shop, name: g}\nspec: {from: {anyWorkload: true}, to: {services: [orders], ports: [http, smtp]}}\n",
	)}})
	if len(problems) > 0 {
		t.Fatal(problems)
	}
	ix, caller := policy.New("shop.example", docs), spec.Ref{Namespace: "front", Name: "web"}
	pod, host := []policy.Instance{{Workload: caller, Intercepts: true}}, []policy.Instance{{Workload: caller}}
	for name, test := range map[string]struct {
		from       []policy.Instance
		port, sent string
		want       int
	}{
		"a pod":                            {pod, "smtp", xds.SentNothing, 0},
		"a host without interception":      {host, "http", xds.SentNothing, 0},
		"an application awaiting a banner": {host, "smtp", xds.SentNothing, 1},
		"a port without a grant":           {pod, "admin", xds.SentNothing, 1},
		"plaintext":                        {pod, "http", xds.SentPlaintext, 1},
		"a stranger":                       {nil, "http", xds.SentNothing, 1},
		"an unproven address":              {[]policy.Instance{{Workload: caller, Claimed: true}}, "http", xds.SentNothing, 1},
		"a proxyless instance":             {[]policy.Instance{{Workload: caller, Proxyless: true}}, "http", xds.SentNothing, 1},
	} {
		r := decisions.New(decisions.Config{
			InstancesAt: func(netip.Addr) []policy.Instance { return test.from }, Index: func() *policy.Index { return ix },
			Logger: slog.New(slog.DiscardHandler), Metrics: prometheus.NewRegistry(), Now: func() time.Time { return when },
		})
		r.RecordRefused("shop/orders", xds.Refused{Address: netip.MustParseAddr("10.0.0.7"), Port: test.port, Sent: test.sent})
		if denials, _ := r.Denials(when); len(denials) != test.want {
			t.Errorf("%s: got the denials %v, want %d", name, denials, test.want)
		}
	}
}
