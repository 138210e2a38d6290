package controlplane_test

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	collectorv1 "go.opentelemetry.io/proto/otlp/collector/metrics/v1"
	commonv1 "go.opentelemetry.io/proto/otlp/common/v1"
	metricsv1 "go.opentelemetry.io/proto/otlp/metrics/v1"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/wire/trafficstats"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/internal/zttest/poll"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// report sends a traffic report as an instance's agent does, and waits for the acknowledgment. The report is old enough
// for queries to include it immediately.
func (c *cluster) report(s *mesh.Server, in *mesh.Instance, sequence uint64, samples ...*ztv1.TrafficSample) {
	c.t.Helper()
	conn := s.Dial(in.Address, in.Node)
	defer conn.Close()
	stream, err := ztv1.NewNodeServiceClient(conn).ReportTraffic(c.ctx())
	c.check(err)
	c.check(stream.Send(&ztv1.ReportTrafficRequest{Epoch: 7, Sequence: sequence, Age: durationpb.New(20 * time.Second), Samples: samples}))
	ack, err := stream.Recv()
	c.check(err)
	if ack.Sequence != sequence {
		c.t.Fatalf("report %d was acknowledged as %d", sequence, ack.Sequence)
	}
}

const trafficToken = "0123456789abcdef0123456789abcdef"

// trafficPort returns the settings for a traffic metrics port that requires trafficToken.
func trafficPort(t testing.TB) controlplane.TrafficMetrics {
	file := filepath.Join(t.TempDir(), "token")
	if err := os.WriteFile(file, []byte(trafficToken+"\n"), 0o640); err != nil {
		t.Fatal(err)
	}
	return controlplane.TrafficMetrics{Listen: "127.0.0.1:0", TokenFile: file}
}

// scrapeWith returns the status and the body of a GET request that has a bearer token.
func (c *cluster) scrapeWith(client *http.Client, url, token string) (int, string) {
	c.t.Helper()
	req, err := http.NewRequestWithContext(c.ctx(), http.MethodGet, url, nil)
	c.check(err)
	req.Close = true
	req.Header.Set("Authorization", "Bearer "+token)
	resp, err := client.Do(req)
	c.check(err)
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	c.check(err)
	return resp.StatusCode, string(body)
}

// requestsIn returns the sum of zt_traffic_requests_total over the series in a scrape that contain a text.
func requestsIn(scrape, text string) (sum int) {
	for line := range strings.Lines(scrape) {
		if _, value, _ := strings.Cut(line, "} "); strings.HasPrefix(line, "zt_traffic_requests_total{") && strings.Contains(line, text) {
			var n int
			fmt.Sscan(value, &n)
			sum += n
		}
	}
	return sum
}

// succeededFrom returns a sample of requests that a grant has allowed.
func succeededFrom(caller, grant string, count uint64) *ztv1.TrafficSample {
	namespace, name, _ := strings.Cut(caller, "/")
	return &ztv1.TrafficSample{
		Peer: identity.WorkloadID(trustDomain, namespace, name), Port: "http", Reason: "grant:" + grant, Status: 200, Count: count,
		LatencyBuckets: []uint64{0, count / 2, count / 4, count - count/2 - count/4}, LatencySumSeconds: 0.002 * float64(count),
	}
}

// flushOf returns the request in which Envoy would send samples of succeededFrom.
func flushOf(at time.Time, samples ...*ztv1.TrafficSample) *collectorv1.ExportMetricsServiceRequest {
	scope := &metricsv1.ScopeMetrics{}
	for _, s := range samples {
		tag := fmt.Sprintf("%s 200 - - - - - %s %s %s", s.Reason, xds.SideCallee, s.Port, s.Peer)
		sum, buckets := s.LatencySumSeconds*1e6, make([]uint64, trafficstats.Buckets)
		copy(buckets, s.LatencyBuckets)
		scope.Metrics = append(scope.Metrics, &metricsv1.Metric{Name: xds.RequestsStat, Data: &metricsv1.Metric_Histogram{Histogram: &metricsv1.Histogram{
			AggregationTemporality: metricsv1.AggregationTemporality_AGGREGATION_TEMPORALITY_DELTA,
			DataPoints: []*metricsv1.HistogramDataPoint{{
				Attributes:   []*commonv1.KeyValue{{Key: "tag", Value: &commonv1.AnyValue{Value: &commonv1.AnyValue_StringValue{StringValue: tag}}}},
				TimeUnixNano: uint64(at.UnixNano()), Count: s.Count, Sum: &sum, BucketCounts: buckets, ExplicitBounds: trafficstats.LatencyBounds[:],
			}},
		}}})
	}
	return &collectorv1.ExportMetricsServiceRequest{ResourceMetrics: []*metricsv1.ResourceMetrics{{ScopeMetrics: []*metricsv1.ScopeMetrics{scope}}}}
}

// trafficOf returns the response to a stale query for the last hour.
func (c *cluster) trafficOf(admin ztv1.AdminServiceClient, q *ztv1.TrafficQuery) *ztv1.GetTrafficResponse {
	c.t.Helper()
	q.Window = durationpb.New(time.Hour)
	return mesh.Retry(c.Mesh, "the traffic", func() (*ztv1.GetTrafficResponse, error) {
		return admin.GetTraffic(c.ctx(), &ztv1.GetTrafficRequest{Query: q, Stale: true})
	})
}

// awaitRequests waits until all servers respond to a query, and then checks its total.
func (c *cluster) awaitRequests(what string, admin ztv1.AdminServiceClient, q *ztv1.TrafficQuery, want uint64) {
	c.t.Helper()
	var resp *ztv1.GetTrafficResponse
	c.Until("all servers respond", func() bool {
		resp = c.trafficOf(admin, q)
		return len(resp.Servers) == len(c.Servers)
	})
	var got uint64
	for _, r := range resp.Rows {
		got += r.Counts.Requests
	}
	if got != want {
		c.t.Errorf("%s: %d requests, want %d: %v", what, got, want, resp)
	}
}

func TestTrafficOfSeveralServers(t *testing.T) {
	t.Parallel()
	port := trafficPort(t)
	c := newCluster(t, 2, func(cfg *controlplane.Config) { cfg.TrafficMetrics, cfg.StaleReads = port, time.Hour })
	lure := otherSpec + document("Grant", "other", "lure", "{from: {workloads: [shop/web]}, to: {services: [lure], methods: [GET]}}")
	c.Submit(shop + lure + document("Service", "shop", "checkout", "{workloads: [orders]}"))
	orders, web := c.EnrolAgent("shop/orders"), c.EnrolAgent("shop/web")
	owner, stranger := c.addAdmin("sam", "editor", "shop"), c.addAdmin("eve", "editor", "other")
	c.Settle()
	a, b := c.Servers[0], c.Servers[1]

	allowed := func(count uint64) *ztv1.TrafficSample {
		return succeededFrom("shop/web", "shop/web-reads-orders", count)
	}
	denied := &ztv1.TrafficSample{Peer: identity.WorkloadID(trustDomain, "other", "spy"), Port: "http", Denied: true, Status: 403, Count: 4}
	c.report(a, orders, 1, allowed(1))
	c.report(b, orders, 2, allowed(2), denied)
	c.report(b, web, 1, &ztv1.TrafficSample{Outbound: true, Peer: "other/lure", Port: "external", Reason: "grant:other/lure", Status: 200, Count: 8})
	b.Stop()
	gaps := c.trafficOf(a.Admin(), &ztv1.TrafficQuery{}).Gaps // the cluster has no quorum
	if !slices.ContainsFunc(gaps, func(g *ztv1.TrafficGap) bool { return g.Cause == "unreachable" && g.Server == b.ID() }) {
		t.Errorf("the stopped server is not among the gaps: %v", gaps)
	}
	b.Start()
	c.Settle()
	c.report(b, orders, 2, allowed(2), denied) // the agent has missed the acknowledgment

	for _, s := range c.Servers {
		c.awaitRequests("an admin", s.Admin(), &ztv1.TrafficQuery{}, 15)
		c.awaitRequests("the editor of shop", c.as(s, owner), &ztv1.TrafficQuery{}, 15)
		// The caller has not accepted the external service, so its calls are private.
		c.awaitRequests("the editor of other", c.as(s, stranger), &ztv1.TrafficQuery{}, 4)
	}
	c.awaitRequests("the editor of other, about shop", c.as(a, stranger), &ztv1.TrafficQuery{Caller: "shop/web"}, 0)
	c.awaitRequests("a Service", a.Admin(), &ztv1.TrafficQuery{Service: "shop/checkout"}, 7)
	c.awaitRequests("a SPIFFE ID", a.Admin(), &ztv1.TrafficQuery{Caller: allowed(0).Peer}, 11)
	c.awaitRequests("a grant", a.Admin(), &ztv1.TrafficQuery{Grant: "shop/web-reads-orders"}, 3)
	c.awaitRequests("a namespace", a.Admin(), &ztv1.TrafficQuery{Namespace: "other"}, 12)
	_, err := a.Admin().GetTraffic(c.ctx(), &ztv1.GetTrafficRequest{Query: &ztv1.TrafficQuery{Service: "orders"}, Stale: true})
	if message := c.refused(codes.InvalidArgument, err); !strings.Contains(message, "namespace/orders") {
		t.Errorf("the error has no hint: %s", message)
	}

	for s, want := range map[*mesh.Server]int{a: 1, b: 14} {
		url := "http://" + s.Addresses().TrafficMetrics + "/metrics"
		if _, scrape := c.scrapeWith(http.DefaultClient, url, trafficToken); requestsIn(scrape, "") != want {
			t.Errorf("%s should have %d requests:\n%s", s, want, scrape)
		}
		if code, _ := c.scrapeWith(http.DefaultClient, url, "wrong"); code != http.StatusUnauthorized {
			t.Errorf("a wrong token gets the status %d", code)
		}
		if _, open := c.scrapeWith(http.DefaultClient, "http://"+s.Addresses().Local+"/metrics", ""); strings.Contains(open, "\nzt_traffic_") || strings.Contains(open, "shop/orders") {
			t.Errorf("the unauthenticated port reveals traffic:\n%s", open)
		}
	}
}

// TestTrafficWithoutAgents checks the flushes of real proxies and retried flushes, over a port with TLS.
func TestTrafficWithoutAgents(t *testing.T) {
	t.Parallel()
	port, dir := trafficPort(t), t.TempDir()
	certificate, certPEM, keyPEM := webCertificate(t)
	port.Certificate, port.Key = filepath.Join(dir, "cert.pem"), filepath.Join(dir, "key.pem")
	for file, content := range map[string][]byte{port.Certificate: certPEM, port.Key: keyPEM} {
		if err := os.WriteFile(file, content, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	c := newCluster(t, 1, func(cfg *controlplane.Config) { cfg.TrafficMetrics = port })
	s, roots := c.Servers[0], x509.NewCertPool()
	roots.AddCert(certificate)
	client := &http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}}}
	requests := func(text string) int {
		_, scrape := c.scrapeWith(client, "https://"+s.Addresses().TrafficMetrics+"/metrics", trafficToken)
		return requestsIn(scrape, text)
	}
	c.Submit(shop)
	web, orders := c.Run("shop/web"), c.Enrol("shop/orders")
	if answer, err := web.Call(http.DefaultClient, "GET", "nowhere.example", "/"); err != nil || answer.Status != http.StatusForbidden {
		t.Fatalf("got %v, %v", answer, err)
	}

	exporter, now := collectorv1.NewMetricsServiceClient(s.Dial(orders.Address, orders.Node)), time.Now()
	export := func(at time.Time) error {
		_, err := exporter.Export(c.ctx(), flushOf(at, succeededFrom("shop/web", "shop/web-reads-orders", 10)))
		return err
	}
	for _, at := range []time.Time{now, now.Add(-5 * time.Second), now} {
		c.check(export(at))
	}
	if got := requests(`grant="shop/web-reads-orders"`); got != 20 {
		t.Errorf("two flushes and a retry count as %d requests, want 20", got)
	}

	// The node port's limits apply, although Export is a unary method.
	_, err := exporter.Export(c.ctx(), &collectorv1.ExportMetricsServiceRequest{ResourceMetrics: []*metricsv1.ResourceMetrics{{SchemaUrl: strings.Repeat("x", 4<<20)}}})
	c.refused(codes.ResourceExhausted, err)

	// A proxy whose bootstrap does not announce the feature appears as a gap.
	ads, err := discoveryv3.NewAggregatedDiscoveryServiceClient(s.Dial(orders.Address, orders.Node)).DeltaAggregatedResources(c.ctx())
	c.check(err)
	c.check(ads.Send(&discoveryv3.DeltaDiscoveryRequest{Node: &corev3.Node{Id: orders.ID}, TypeUrl: "type.googleapis.com/envoy.config.cluster.v3.Cluster"}))
	_, err = ads.Recv()
	c.check(err)
	gaps := slices.DeleteFunc(c.trafficOf(s.Admin(), &ztv1.TrafficQuery{}).Gaps, func(g *ztv1.TrafficGap) bool { return g.Cause != "not-reporting" })
	if len(gaps) != 1 || gaps[0].Workload != "shop/orders" {
		t.Errorf("the gaps of old proxies are %v", gaps)
	}

	// Deregistration also ends a stream that is already open.
	stream, err := ztv1.NewNodeServiceClient(s.Dial(orders.Address, orders.Node)).ReportTraffic(c.ctx())
	c.check(err)
	c.check(stream.Send(&ztv1.ReportTrafficRequest{}))
	_, err = stream.Recv()
	c.check(err)
	mesh.Retry(c.Mesh, "a deregistration", func() (*ztv1.DeregisterInstanceResponse, error) {
		return c.Admin().DeregisterInstance(c.ctx(), &ztv1.DeregisterInstanceRequest{Instance: orders.ID, IdempotencyKey: orders.ID})
	})
	c.refused(codes.PermissionDenied, export(now.Add(time.Second)))
	_ = stream.Send(&ztv1.ReportTrafficRequest{Sequence: 1, Samples: []*ztv1.TrafficSample{{Count: 1}}}) // fails if the stream has already ended
	_, err = stream.Recv()
	c.refused(codes.PermissionDenied, err)

	c.Until("the real proxy reports its denial", func() bool { return requests(`outcome="denied"`) == 1 })
}

// TestDenialsOfCallers checks the denials that only the caller's proxy counts, with real proxies that have no agent and
// can choose between two servers.
func TestDenialsOfCallers(t *testing.T) {
	t.Parallel()
	port := trafficPort(t)
	c := newCluster(t, 2, func(cfg *controlplane.Config) { cfg.TrafficMetrics = port })
	c.Submit(shop + document("Workload", "bank", "ledger", "{serves: [{name: http, port: 8080, protocol: http}]}"))
	editor := c.addAdmin("bo", "editor", "bank")
	c.Run("shop/orders")
	web := c.Run("shop/web")
	requests := func(text string) (sum int) {
		for _, s := range c.Servers {
			_, scrape := c.scrapeWith(http.DefaultClient, "http://"+s.Addresses().TrafficMetrics+"/metrics", trafficToken)
			sum += requestsIn(scrape, text)
		}
		return sum
	}
	sent := 0
	call := func(hosts ...string) {
		for _, host := range hosts {
			_, err := web.Call(http.DefaultClient, "GET", host, "/")
			c.check(err)
			sent++
		}
		c.Until("the requests are counted", poll.Paced(func() bool { return requests("") >= sent }))
		if denied := requests(`outcome="denied"`); denied != sent {
			t.Fatalf("%d of %d counted requests are denials, want %d", denied, requests(""), sent)
		}
	}

	// On a very busy machine, a log entry can arrive too late, so the test needs only two good rounds in a row.
	named := 0
	for round, good := 0, 0; good < 2; round++ {
		if round == 8 {
			t.Fatalf("only %d of %d denials have their service", named, 2*round)
		}
		before := named
		call("ledger.bank.mesh", "nowhere.example", "ledger.bank.mesh")
		if named, good = requests(`service="bank/ledger"`), good+1; named != before+2 {
			good = 0
		}
	}
	asEditor := c.as(c.Servers[0], editor)
	c.Until("the service's editor sees the denials", poll.Paced(func() bool {
		rows := c.trafficOf(asEditor, &ztv1.TrafficQuery{}).Rows
		return len(rows) == 1 && rows[0].Counts.Denied == uint64(named)
	}))

	c.Apply(shop + fileBlock)
	call("orders.shop.mesh", "orders.shop.mesh", "orders.shop.mesh")
	if got := requests(`service="shop/orders"`); got != 3 {
		t.Errorf("%d of the 3 blocked requests have their service", got)
	}
}

// TestCoverageOfAddedServer checks that a server that joins leaves all reported coverage unchanged.
func TestCoverageOfAddedServer(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, mesh.ExpectJoins)
	c.Submit(shop)
	coverage := func() (records, plaintext time.Time) {
		c.Until("all servers respond", func() bool {
			var last *ztv1.ListDecisionsResponse
			stream, err := c.Admin().ListDecisions(c.ctx(), &ztv1.ListDecisionsRequest{})
			for err == nil && last.GetCoverage() == nil {
				last, err = stream.Recv()
			}
			calls, err := c.Admin().ListPlaintext(c.ctx(), &ztv1.ListPlaintextRequest{})
			records, plaintext = last.GetCoverage().GetCompleteSince().AsTime(), calls.GetKnownSince().AsTime()
			return err == nil && len(calls.Unreachable) == 0 && len(last.GetCoverage().GetServers()) == len(c.Servers)
		})
		return records, plaintext
	}
	records, plaintext := coverage()
	c.Join("")
	if r, p := coverage(); !r.Equal(records) || !p.Equal(plaintext) {
		t.Errorf("records are complete since %v and plaintext calls since %v, want %v and %v", r, p, records, plaintext)
	}
}
