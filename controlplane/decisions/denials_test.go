package decisions_test

import (
	"context"
	"fmt"
	"log/slog"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	accesslogservicev3 "github.com/envoyproxy/go-control-plane/envoy/service/accesslog/v3"
	"github.com/google/go-cmp/cmp"
	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/protobuf/testing/protocmp"

	"github.com/ztmesh/ztmesh/controlplane/decisions"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

const orders = "spiffe://shop.example/ns/shop/sa/orders"

// ended returns the log entry of a request that completed with the given response code details.
func ended(local uint32, authority, path, details string) *accesslogv3.HTTPAccessLogEntry {
	e := entry(local, authority, web, path, nil)
	e.Response.ResponseCodeDetails = details
	return e
}

// TestDenials checks which requests count as denied and for which reason, and that requests are counted
// together if only an ID in their path differs.
func TestDenials(t *testing.T) {
	r := receiver(nil)
	noGrant := entry(15001, "stock.shop.mesh", "", "/", map[string]any{"zt_enforced_effective_policy_id": xds.ReasonNoGrant})
	for _, e := range []*accesslogv3.HTTPAccessLogEntry{
		ended(8080, "orders.shop.mesh", "/orders/7?card=4711", "rbac_access_denied_matched_policy[default-deny]"),
		ended(8080, "orders.shop.mesh", "/orders/8", "rbac_access_denied_matched_policy[default-deny]"),
		ended(8080, "orders.shop.mesh", "/v2", "rbac_access_denied_matched_policy[block:shop/stop]"),
		ended(8080, "orders.shop.mesh", "/v2", "jwt_authn_access_denied{Jwt_is_expired}"),
		ended(8080, "orders.shop.mesh", "/v2", "ext_authz_denied"),
		ended(15001, "API.stripe.example", "/v1", "rbac_access_denied_matched_policy[default-deny]"),
		noGrant,
		ended(8080, "orders.shop.mesh", "/v2", "upgrade_failed"),
		// These requests were either not denied or not denied by this proxy.
		ended(8080, "orders.shop.mesh", "/v2", "via_upstream"),
		ended(8080, "orders.shop.mesh", xds.HealthPath, "rbac_access_denied_matched_policy[block:shop/stop]"),
		ended(8081, "orders.shop.mesh", "/v2", "rbac_access_denied_matched_policy[default-deny]"),
		{},
	} {
		r.Record("shop/orders", orders, e)
	}
	got, dropped := r.Denials(when)
	want := []*ztv1.Denial{
		{Host: "API.stripe.example", Caller: orders, Method: "GET", Path: "/v1", LastPath: "/v1", Reason: "default", Count: 1},
		{Host: "stock.shop.mesh", Caller: orders, Method: "GET", Path: "/", LastPath: "/", Reason: "default", Count: 1},
		{Service: "shop/orders", Port: "http", Caller: web, Method: "GET", Path: "/orders/*", LastPath: "/orders/8", Reason: "default", Count: 2},
		{Service: "shop/orders", Port: "http", Caller: web, Method: "GET", Path: "/v2", LastPath: "/v2", Reason: "block:shop/stop", Count: 1},
		{Service: "shop/orders", Port: "http", Caller: web, Method: "GET", Path: "/v2", LastPath: "/v2", Reason: "external:shop/orders", Detail: "ext_authz_denied", Count: 1},
		{Service: "shop/orders", Port: "http", Caller: web, Method: "GET", Path: "/v2", LastPath: "/v2", Reason: "form", Detail: "upgrade_failed", Count: 1},
		{Service: "shop/orders", Port: "http", Caller: web, Method: "GET", Path: "/v2", LastPath: "/v2", Reason: "token", Detail: "Jwt is expired", Count: 1},
	}
	ignored := protocmp.IgnoreFields(&ztv1.Denial{}, "first", "last")
	if diff := cmp.Diff(want, got, protocmp.Transform(), ignored); diff != "" || dropped != 0 {
		t.Errorf("%d dropped; denials (-want +got):\n%s", dropped, diff)
	}
	if got, _ := r.Denials(when.Add(time.Second)); len(got) != 0 {
		t.Errorf("denials a second later: %v", got)
	}
	again, _ := r.Denials(when)
	merged := decisions.MergeDenials(got, again)
	if len(merged) != len(want) || merged[2].Count != 4 || merged[2].Path != "/orders/*" {
		t.Errorf("merged: %v", merged)
	}
}

// TestDenialBounds checks that the newest denials are retained during a flood, and that one workload cannot
// crowd out the others.
func TestDenialBounds(t *testing.T) {
	now := when
	r := decisions.New(decisions.Config{
		ServiceFor: func(workload string, _ uint32, _ string) (string, string, bool) { return workload, "http", true },
		Logger:     slog.New(slog.DiscardHandler), Metrics: prometheus.NewRegistry(), Now: func() time.Time { return now },
		Identify: func(context.Context) (decisions.Reporter, error) { return decisions.Reporter{}, nil },
		OnCut:    func(decisions.Reporter, decisions.Cut) {},
	})
	long := strings.Repeat("ü", 1000)

	report := func(workload, path string) {
		now = now.Add(time.Millisecond)

		r.Record(workload, "", ended(8080, long, path+long, "rbac_access_denied_matched_policy[block:"+long+"]"))
	}
	for i := range 2 * decisions.MaxDenialsPerWorkload {
		report("shop/quiet", "/first")
		report("shop/loud", fmt.Sprintf("/x%d/", i))
	}
	got, dropped := r.Denials(when)
	if got[0].Path[:6] != "/x511/" || got[1].Service != "shop/quiet" || got[1].Count != 2*decisions.MaxDenialsPerWorkload || len(got) > 1+decisions.MaxDenialsPerWorkload {
		t.Errorf("%d denials, %v and %v", len(got), got[0], got[1])
	}
	if int(dropped)+len(got)-1 != 2*decisions.MaxDenialsPerWorkload {
		t.Errorf("%d denials dropped and %d kept", dropped, len(got))
	}
	for i := range 2 * decisions.MaxDenials {
		report(fmt.Sprintf("shop/w%d", i), "/")
	}
	if got, _ = r.Denials(when); len(got) > decisions.MaxDenials || got[0].Service != fmt.Sprintf("shop/w%d", 2*decisions.MaxDenials-1) {
		t.Errorf("%d denials, the newest %v", len(got), got[0])
	}
	for _, d := range got {
		if len(d.Path) > decisions.MaxPath || len(d.Reason) > decisions.MaxText || len(d.Host) > decisions.MaxText {
			t.Fatalf("kept: %v", d)
		}
	}
}

// TestClosedGate checks that a connection that a gate without policies denies has a documented reason.
func TestClosedGate(t *testing.T) {
	r, e := receiver(nil), plain(8080, "192.0.2.2", accesslogv3.AccessLogType_DownstreamEnd)
	e.CommonProperties.ConnectionTerminationDetails = xds.CutDetailsPrefix + "none]"
	e.CommonProperties.TlsProperties = &accesslogv3.TLSProperties{PeerCertificateProperties: &accesslogv3.TLSProperties_CertificateProperties{
		SubjectAltName: []*accesslogv3.TLSProperties_CertificateProperties_SubjectAltName{{
			San: &accesslogv3.TLSProperties_CertificateProperties_SubjectAltName_Uri{Uri: "spiffe://shop.example/ns/shop/sa/web"},
		}},
	}}
	r.RecordConnection("shop/orders", e)
	if denied, _ := r.Denials(when); len(denied) != 1 || denied[0].Reason != "default" {
		t.Errorf("the denials are %v, want one with the reason default", denied)
	}
}

// TestRefused checks that a port scan displaces no other caller, and that a flood of addresses displaces no denial
// of a mesh caller.
func TestRefused(t *testing.T) {
	r := receiver(nil)
	report := func(n int, refused func(int) xds.Refused) []*ztv1.Denial {
		entries := &accesslogservicev3.StreamAccessLogsMessage_TCPAccessLogEntries{}
		for i := range n {
			entries.LogEntry = append(entries.LogEntry, refused(i).Entry(3))
		}
		stream := open(t, r)
		if err := stream.Send(&accesslogservicev3.StreamAccessLogsMessage{LogEntries: &accesslogservicev3.StreamAccessLogsMessage_TcpLogs{TcpLogs: entries}}); err != nil {
			t.Fatal(err)
		}
		if _, err := stream.CloseAndRecv(); err != nil {
			t.Fatal(err)
		}
		denied, _ := r.Denials(when)
		return denied
	}
	const web = "spiffe://shop.example/ns/shop/sa/web"
	meshed := plain(8080, "192.0.2.2", accesslogv3.AccessLogType_DownstreamEnd)
	meshed.CommonProperties.ConnectionTerminationDetails = xds.CutDetailsPrefix + "default-deny]"
	meshed.CommonProperties.TlsProperties = &accesslogv3.TLSProperties{PeerCertificateProperties: &accesslogv3.TLSProperties_CertificateProperties{
		SubjectAltName: []*accesslogv3.TLSProperties_CertificateProperties_SubjectAltName{{San: &accesslogv3.TLSProperties_CertificateProperties_SubjectAltName_Uri{Uri: web}}},
	}}
	r.RecordConnection("shop/orders", meshed)
	report(1, func(int) xds.Refused {
		return xds.Refused{Address: netip.MustParseAddr("192.0.2.1"), Port: "http", Sent: xds.SentPlaintext}
	})

	denied := report(2*decisions.MaxDenials, func(i int) xds.Refused {
		return xds.Refused{Address: netip.MustParseAddr("192.0.2.66"), Port: strconv.Itoa(i), Sent: xds.SentUnserved}
	})
	if !slices.ContainsFunc(denied, func(d *ztv1.Denial) bool {
		return d.Caller == "192.0.2.1" && d.Service == "shop/orders" && d.Port == "http" && d.Reason == "transport" && d.Detail == xds.SentPlaintext && d.Count == 3
	}) {
		t.Error("a port scan has displaced another caller")
	}
	denied = report(2*decisions.MaxDenials, func(i int) xds.Refused {
		return xds.Refused{Address: netip.AddrFrom4([4]byte{10, 0, byte(i >> 8), byte(i)}), Port: "http", Sent: xds.SentPlaintext}
	})
	if len(denied) > decisions.MaxDenialsPerWorkload+1 || !slices.ContainsFunc(denied, func(d *ztv1.Denial) bool { return d.Caller == web }) {
		t.Errorf("%d denials are kept, and the mesh caller must be among them", len(denied))
	}
}
