package decisions_test

import (
	"log/slog"
	"testing"
	"time"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/ztmesh/ztmesh/controlplane/decisions"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestIngressDenials checks that a gateway's denial is recorded for the route's service, and not as a call that leaves
// the mesh.
func TestIngressDenials(t *testing.T) {
	denial := func(service, details string) *accesslogv3.TCPAccessLogEntry {
		return &accesslogv3.TCPAccessLogEntry{CommonProperties: &accesslogv3.AccessLogCommon{CustomTags: map[string]string{
			"backend_service": service, "backend_port": "http", "chain": "edge/443/acme/wiki.example", "status": "403 -", "id": "7",
			"method": "POST", "authority": "wiki.example", "path": "/edit", "details": details,
		}}}
	}
	const crossSite = "rbac_access_denied_matched_policy[cross-site]"
	_, records := reportEgress(t, denial("wiki/wiki", crossSite), denial("-", "rbac_access_denied_matched_policy[none]"), denial("wiki/wiki", "via_upstream"))
	if len(records) != 1 {
		t.Fatalf("got the records %v, want one", records)
	}
	r := records[0]
	if r.Service != "wiki/wiki" || r.Port != "http" || !r.ByCaller || r.Allowed || r.Reason != "cross-site" || r.Path != "/edit" || len(r.Ids) != 1 || r.Dialed != nil {
		t.Errorf("got the record %v", r)
	}
}

// TestTunnels checks that records, denials and shadow differences describe a tunnel as a TCP connection.
func TestTunnels(t *testing.T) {
	var records []*ztv1.DecisionRecord
	ix := policy.New("shop.example", nil)
	r := decisions.New(decisions.Config{
		ServiceFor: func(workload string, _ uint32, _ string) (string, string, bool) { return workload, "sql", true },
		Keep:       func(r *ztv1.DecisionRecord) { records = append(records, r) },
		Index:      func() *policy.Index { return ix },
		Logger:     slog.New(slog.DiscardHandler), Metrics: prometheus.NewRegistry(), Now: func() time.Time { return when },
	})
	allowed := entry(5432, "db.shop.mesh:5432", web, "", verdicts("allowed", "grant:shop/dba", "denied", "default-deny"))
	denied := ended(5432, "db.shop.mesh:5432", "", "rbac_access_denied_matched_policy[default-deny]")
	allowed.CommonProperties.CustomTags = map[string]string{"method": "CONNECT", "chain": "in/sql/tunnel"}
	denied.CommonProperties.CustomTags = map[string]string{"method": "CONNECT", "chain": "in/sql/tunnel", "id": "1-a"}
	r.Record("shop/db", "", allowed)
	r.Record("shop/db", "", denied)

	if len(records) != 2 || records[0].Reason != "grant:shop/dba" || records[0].SamplePercent != 100 || records[1].Allowed || len(records[1].Ids) != 1 {
		t.Fatalf("got %v", records)
	}
	for _, record := range records {
		if !record.Tcp || record.Method != "" || record.Port != "sql" {
			t.Errorf("got %v", record)
		}
	}
	if denials, _ := r.Denials(time.Time{}); len(denials) != 1 || denials[0].Method != "" {
		t.Errorf("got %v", denials)
	}
	if differences, _ := r.Differences(); len(differences) != 1 || differences[0].Method != "" {
		t.Errorf("got %v", differences)
	}
}
