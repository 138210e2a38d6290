package meter

import (
	"bytes"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/identity/atrest"
	"github.com/ztmesh/ztmesh/internal/disk/files"
	"github.com/ztmesh/ztmesh/internal/zttest/faultydisk"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const token = "0123456789abcdef"

var start = time.Date(2026, 3, 1, 12, 0, 0, 0, time.UTC)

func document(kind, name, body string) string {
	namespace, name, _ := strings.Cut(name, "/")
	return fmt.Sprintf("---\n{apiVersion: ztmesh.dev/v1alpha1, kind: %s, metadata: {namespace: %s, name: %s}, spec: %s}\n", kind, namespace, name, body)
}

var (
	workloads = document("Workload", "shop/web", "{}") + document("Workload", "other/spy", "{serves: [{name: http, port: 80, protocol: http}]}") +
		document("Workload", "shop/orders", "{serves: [{name: http, port: 8080, protocol: http}, {name: db, port: 5432, protocol: tcp}]}") +
		document("Service", "shop/checkout", "{workloads: [orders]}") + document("Service", "shop/pay", "{external: {hosts: [pay.example], port: 443}}")
	grants = document("Grant", "shop/read", "{from: {workloads: [web]}, to: {services: [orders, checkout], ports: [http], methods: [GET]}}") +
		document("Grant", "shop/db", "{from: {workloads: [web]}, to: {services: [orders], ports: [db]}}") +
		document("Grant", "shop/pay", "{from: {workloads: [web]}, to: {services: [pay], methods: [GET]}}")
)

// fixture is a Meter with a simulated clock and disk. Tests call its periodic methods themselves.
type fixture struct {
	*Meter
	t        testing.TB
	now      time.Time
	index    *policy.Index
	limits   Limits
	disk     *faultydisk.Disk
	kek      atrest.KEK
	keys     *atrest.DataKeys
	peers    peers
	added    bool              // see Config.Added
	servers  []string          // see Config.Members
	subsets  map[string]string // by instance; see Config.Subset
	endpoint *Endpoint
	sequence uint64
}

// peers maps server IDs to connections, and uses each ID as the address.
type peers map[string]*grpc.ClientConn

func (p peers) Addresses() map[string]string {
	out := map[string]string{}
	for id := range p {
		out[id] = id
	}
	return out
}

func (p peers) Conn(address string) (*grpc.ClientConn, error) {
	if p[address] == nil {
		return nil, errors.New("no route")
	}
	return p[address], nil
}

func check(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func newFixture(t testing.TB, limits Limits) *fixture {
	f := &fixture{t: t, now: start, limits: limits, disk: faultydisk.New(rand.New(rand.NewPCG(1, 2))), peers: peers{}}
	var err error
	f.kek, err = atrest.KEKFromBytes(bytes.Repeat([]byte("k"), 32))
	check(t, err)
	f.keys, err = atrest.NewDataKeys(filepath.Join(t.TempDir(), "keys"), "shop.example", "s1", f.kek)
	check(t, err)
	f.apply(workloads + grants)
	f.open(f.disk, "traffic")
	return f
}

func (f *fixture) apply(yaml string) {
	f.t.Helper()
	docs, problems := spec.Parse([]spec.File{{Name: "spec.yaml", Content: []byte(yaml)}})
	if len(problems) > 0 {
		f.t.Fatal(problems)
	}
	f.index = policy.New("shop.example", docs)
}

// open replaces the Meter without stopping it, as after a crash.
func (f *fixture) open(system files.System, dir string) {
	f.Meter = New(Config{
		Server: "s1", Limits: f.limits, Files: system, Dir: dir, Keys: f.keys, Peers: f.peers,
		Subset: func(_ *policy.Index, who Reporter) string { return f.subsets[who.Instance] },
		Added:  f.added, Members: func() []string { return f.servers },
		Index: func() *policy.Index { return f.index }, NotReporting: func() map[string]bool { return nil },
		Logger: slog.New(slog.DiscardHandler), Metrics: prometheus.NewRegistry(), Now: func() time.Time { return f.now },
	})
	tokenFile := filepath.Join(f.t.TempDir(), "token")
	check(f.t, os.WriteFile(tokenFile, []byte(token+"\n"), 0o600))
	f.endpoint = f.NewEndpoint(EndpointConfig{TokenFile: tokenFile, Mesh: "shop.example", Others: prometheus.NewRegistry()})
	f.step()
}

func (f *fixture) crash() { f.open(f.disk, "traffic") }

func (f *fixture) restart() {
	f.lastCounted = time.Time{} // no acknowledgment is under way
	f.stop()
	f.crash()
}

// pass commits the reports and advances the clock.
func (f *fixture) pass(d time.Duration) {
	f.step()
	f.now = f.now.Add(d)
	f.step()
}

// report counts a new report from an instance of a workload.
func (f *fixture) report(workload string, samples ...*ztv1.TrafficSample) {
	f.t.Helper()
	f.sequence++
	check(f.t, f.count(Reporter{"i-" + workload, workload}, report{mark: mark{1, f.sequence}, samples: samples}))
}

func idOf(workload string) string {
	namespace, name, _ := strings.Cut(workload, "/")
	return "spiffe://shop.example/ns/" + namespace + "/sa/" + name
}

// served returns a sample of requests from shop/web that succeeded within 2 ms each.
func served(count uint64) *ztv1.TrafficSample {
	return &ztv1.TrafficSample{
		Peer: idOf("shop/web"), Port: "http", Reason: "grant:shop/read", Status: 200, Count: count,
		LatencyBuckets: []uint64{0, 0, count}, LatencySumSeconds: 0.002 * float64(count),
	}
}

var allLabels = []ztv1.TrafficLabel{
	ztv1.TrafficLabel_TRAFFIC_LABEL_CALLER, ztv1.TrafficLabel_TRAFFIC_LABEL_SERVICE, ztv1.TrafficLabel_TRAFFIC_LABEL_PORT, ztv1.TrafficLabel_TRAFFIC_LABEL_GRANT,
}

func everything(Labels) bool { return true }

// query returns the traffic by all labels. A step of 0 requests no points.
func (f *fixture) query(window, step time.Duration, limit int) *ztv1.GetTrafficResponse {
	f.t.Helper()
	q := &ztv1.TrafficQuery{Window: durationpb.New(window), Step: durationpb.New(step), GroupBy: allLabels}
	resp, err := f.Query(f.t.Context(), &ztv1.ReadTrafficRequest{Query: q}, limit, everything)
	check(f.t, err)
	return resp
}

// expect compares the rows and the gaps of a window with the given lines, in any order.
func (f *fixture) expect(window time.Duration, want ...string) {
	f.t.Helper()
	resp := f.query(window, 0, 0)
	var got []string
	for _, r := range resp.Rows {
		got = append(got, fmt.Sprintf("%s > %s:%s [%s] %d", r.Caller, r.Service, r.Port, r.Grant, r.Counts.Requests+r.Counts.Connections))
	}
	for _, gap := range resp.Gaps {
		got = append(got, strings.TrimSpace("gap "+gap.Cause+" "+gap.Workload))
	}
	if diff := cmp.Diff(slices.Sorted(slices.Values(want)), slices.Sorted(slices.Values(got))); diff != "" {
		f.t.Errorf("traffic of the last %v (-want +got):\n%s", window, diff)
	}
}

// get sends a request with the token and the given headers to the endpoint.
func (f *fixture) get(headers ...string) *httptest.ResponseRecorder {
	r, w := httptest.NewRequest(http.MethodGet, "/metrics", nil), httptest.NewRecorder()
	r.Header.Set("Authorization", "Bearer "+token)
	for i := 0; i < len(headers); i += 2 {
		r.Header.Set(headers[i], headers[i+1])
	}
	f.endpoint.ServeHTTP(w, r)
	return w
}

// series returns the values of a scrape's series that contain a text.
func series(scrape, text string) (values []string) {
	for line := range strings.Lines(scrape) {
		if _, value, ok := strings.Cut(line, "} "); ok && strings.Contains(line, text) {
			values = append(values, strings.TrimSpace(value))
		}
	}
	return values
}

// expectRequests compares the values of zt_traffic_requests_total, as a client such as curl sees them.
func (f *fixture) expectRequests(want ...string) {
	f.t.Helper()
	if got := series(f.get().Body.String(), "zt_traffic_requests_total"); !slices.Equal(got, want) {
		f.t.Errorf("the request counters are %q, want %q", got, want)
	}
}
