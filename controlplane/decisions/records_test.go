package decisions_test

import (
	"context"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	"github.com/google/go-cmp/cmp"
	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/protobuf/testing/protocmp"
	"google.golang.org/protobuf/types/known/structpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/decisions"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestRecords checks which log entries become decision records, and checks each record's request ID and
// sample rate.
func TestRecords(t *testing.T) {
	type record = ztv1.DecisionRecord
	allowed := verdicts("allowed", "grant:shop/a", "", "")
	for name, c := range map[string]struct {
		port          uint32
		path, details string
		rbac          map[string]any
		tags          map[string]string
		want          *record // excluding the fields common to all records; nil if no record is expected
	}{
		"sampled, with the application's id": {
			port: 8080, details: "via_upstream", rbac: allowed, tags: map[string]string{"id": "forged"},
			want: &record{Allowed: true, Reason: "grant:shop/a", SamplePercent: 1},
		},
		"the application's 401, which is always reported": {
			port: 8080, details: "via_upstream", rbac: allowed, tags: map[string]string{"status": "401 -"},
			want: &record{Allowed: true, Reason: "grant:shop/a", SamplePercent: 100},
		},
		"shadow would deny": {
			port: 8080, details: "via_upstream", rbac: verdicts("allowed", "grant:shop/a", "denied", "default-deny"),
			want: &record{Allowed: true, Reason: "grant:shop/a", SamplePercent: 100, Shadow: &ztv1.ShadowVerdict{Reason: "default"}},
		},
		"the authorizer denies what both policies allow": {
			port: 8080, details: "ext_authz_denied", rbac: verdicts("allowed", "grant:shop/a", "allowed", "grant:shop/a"), tags: map[string]string{"id": "7"},
			want: &record{Ids: []string{"7"}, Reason: "external:shop/orders", Detail: "ext_authz_denied", SamplePercent: 100},
		},
		"long path with a query": {
			port: 8080, path: "/" + strings.Repeat("a", 2000) + "?card=4711", details: "rbac_access_denied_matched_policy[block:shop/b]", tags: map[string]string{"id": "-"},
			want: &record{Path: "/" + strings.Repeat("a", 1023), Truncated: true, Reason: "block:shop/b", SamplePercent: 100},
		},
		"a port that the proxy does not serve": {port: 9, details: "via_upstream", rbac: allowed},
		"a callee's 401 passes the caller":     {port: 15001, details: "via_upstream", tags: map[string]string{"id": "7", "status": "401 -"}},
		"the host of another service":          {port: 8080, details: "route_not_found", rbac: allowed},
	} {
		t.Run(name, func(t *testing.T) {
			var got, want []*record
			stream := open(t, decisions.New(decisions.Config{
				Identify: func(context.Context) (decisions.Reporter, error) {
					return decisions.Reporter{Instance: "i", Workload: "shop/orders"}, nil
				},
				ServiceFor: func(workload string, local uint32, _ string) (string, string, bool) {
					return workload, "http", local == 8080
				},
				Keep:   func(r *record) { got = append(got, r) },
				Index:  func() *policy.Index { return policy.New("shop.example", nil) },
				Logger: slog.New(slog.DiscardHandler), Metrics: prometheus.NewRegistry(), Now: func() time.Time { return when },
			}))
			e := entry(c.port, "orders.shop.mesh", web, c.path, c.rbac)
			e.Response = &accesslogv3.HTTPResponseProperties{ResponseCodeDetails: c.details}
			e.CommonProperties.StartTime = timestamppb.New(when.Add(time.Hour)) // the proxy's clock is ahead
			m := tagged(e)
			maps.Copy(e.CommonProperties.CustomTags, c.tags)
			if err := stream.Send(m); err != nil {
				t.Fatal(err)
			}
			if _, err := stream.CloseAndRecv(); err != nil {
				t.Fatal(err)
			}
			if r := c.want; r != nil {
				r.First, r.Last, r.Count = timestamppb.New(when), timestamppb.New(when), 1
				r.Service, r.Port, r.Host, r.Caller, r.Method = "shop/orders", "http", "orders.shop.mesh", web, "GET"
				want = append(want, r)
			}
			if diff := cmp.Diff(want, got, protocmp.Transform()); diff != "" {
				t.Errorf("records (-want +got):\n%s", diff)
			}
		})
	}
}

// TestRecordedSubject checks that a record names a user by the value that a Block needs.
func TestRecordedSubject(t *testing.T) {
	docs, problems := spec.Parse([]spec.File{{Name: "entra.yaml", Content: []byte(`apiVersion: ztmesh.dev/v1alpha1
kind: IdentityProvider
metadata: {namespace: mesh, name: entra}
spec: {issuer: entra, audiences: [shop], subjectClaim: oid, jwks: {uri: "https://entra.example/keys"}}
`)}})
	if len(problems) > 0 {
		t.Fatal(problems)
	}
	var got []string
	stream := open(t, decisions.New(decisions.Config{
		Identify: func(context.Context) (decisions.Reporter, error) {
			return decisions.Reporter{Instance: "i", Workload: "shop/orders"}, nil
		},
		ServiceFor: func(workload string, _ uint32, _ string) (string, string, bool) { return workload, "http", true },
		Keep:       func(r *ztv1.DecisionRecord) { got = append(got, r.Provider+":"+r.Subject) },
		Index:      func() *policy.Index { return policy.New("shop.example", docs) },
		Logger:     slog.New(slog.DiscardHandler), Metrics: prometheus.NewRegistry(), Now: func() time.Time { return when },
	}))
	for _, provider := range []string{"entra", "corp"} {
		payloads, err := structpb.NewStruct(map[string]any{"p_" + provider: map[string]any{"sub": "pairwise", "oid": "ada"}})
		if err != nil {
			t.Fatal(err)
		}
		e := entry(8080, "orders.shop.mesh", web, "/", verdicts("allowed", "grant:shop/a", "", ""))
		e.Response = &accesslogv3.HTTPResponseProperties{ResponseCodeDetails: "via_upstream"}
		e.CommonProperties.Metadata.FilterMetadata["envoy.filters.http.jwt_authn"] = payloads
		if err := stream.Send(tagged(e)); err != nil {
			t.Fatal(err)
		}
	}
	if _, err := stream.CloseAndRecv(); err != nil {
		t.Fatal(err)
	}
	if want := []string{"entra:ada", "corp:pairwise"}; !slices.Equal(got, want) {
		t.Errorf("the records name the users %q, want %q", got, want)
	}
}
