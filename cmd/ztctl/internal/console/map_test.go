package console

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/console/consolev1"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// stateOf returns the state of a cluster that has the given spec, as an admin sees it.
func stateOf(t *testing.T, yaml string) state {
	docs, problems := spec.Parse([]spec.File{{Content: []byte(yaml)}})
	if problems != nil {
		t.Fatal(problems)
	}
	stored := &ztv1.ListDocumentsResponse{}
	for _, d := range docs {
		stored.Documents = append(stored.Documents, &ztv1.StoredDocument{Document: d.Document})
	}
	return state{snapshot: newSnapshot(&ztv1.GetServerInfoResponse{TrustDomain: "shop.example"}, stored, time.Now())}
}

// minute returns a minute of traffic.
func minute(rows ...*ztv1.TrafficRow) *ztv1.GetTrafficResponse {
	return &ztv1.GetTrafficResponse{Rows: rows, From: timestamppb.New(time.Unix(0, 0)), Until: timestamppb.New(time.Unix(60, 0))}
}

func row(caller, service, grant string, allowed, denied uint64) *ztv1.TrafficRow {
	return &ztv1.TrafficRow{Caller: caller, Service: service, Grant: grant, Counts: &ztv1.TrafficCounts{
		Requests: allowed + denied, Succeeded: allowed, Denied: denied, LatencyBuckets: []uint64{0, 0, 0, allowed},
	}}
}

// describe returns one line for each edge.
func describe(edges []*consolev1.Edge) (lines []string) {
	for _, e := range edges {
		lines = append(lines, strings.TrimSpace(fmt.Sprintf("%s -> %s %s %s", e.Caller, e.Service, e.State, strings.Join(e.Grants, ","))))
	}
	return lines
}

var graphSpec = doc("Workload", "shop/web", "") + doc("Workload", "ops/probe", "") +
	doc("Workload", "shop/orders", servesHTTP) + doc("Workload", "shop/cart", servesHTTP) + doc("Workload", "bank/payments", servesHTTP) +
	doc("Workload", "bank/ledger", "serves: [{name: db, port: 5432, protocol: tcp}]") +
	doc("Service", "shop/baskets", "workloads: [cart]") +
	doc("Service", "bank/cards", "external: {hosts: [cards.example], port: 443}") +
	doc("Grant", "shop/read", "from: {workloads: [web]}, to: {services: [orders], methods: [GET]}") +
	doc("Grant", "shop/write", "from: {workloads: [web]}, to: {services: [orders], methods: [POST]}") +
	doc("Grant", "shop/fill", "from: {workloads: [web]}, to: {services: [baskets]}") +
	doc("Grant", "shop/shadow", "from: {workloads: [cart]}, to: {services: [orders]}, mode: shadow") +
	doc("Grant", "shop/expired", "from: {workloads: [orders]}, to: {services: [cart]}, until: '2020-01-01T00:00:00Z'") +
	doc("Grant", "bank/books", "from: {workloads: [payments]}, to: {services: [ledger]}") +
	doc("Grant", "bank/charge", "from: {workloads: [payments]}, to: {services: [cards]}") +
	doc("Grant", "bank/pay", "from: {namespaces: [shop]}, to: {services: [payments]}") +
	doc("Grant", "mesh/probe", "from: {workloads: [ops/probe]}, to: {allServices: true, ports: [http], paths: [/health]}") +
	doc("Exception", "shop/legacy", "finding: plaintext, subject: 'cart:http', peers: [10.0.0.0/24], owner: me, reason: old, until: SOON")

func graphObservations() *observations {
	return &observations{
		recent: minute(
			row("shop/web", "shop/orders", "shop/read", 54, 0), row("shop/web", "shop/orders", "", 0, 6),
			row("shop/orders", "bank/payments", "bank/pay", 30, 0),
			row("shop/cart", "unknown", "", 0, 3),
			row("shop/removed", "shop/orders", "", 0, 1),
			row("spiffe://partner.example", "shop/orders", "", 0, 1),
		),
		// A connection that opened before the period has only bytes, and does not name its grant.
		history: minute(&ztv1.TrafficRow{Caller: "bank/payments", Service: "bank/ledger", Counts: &ztv1.TrafficCounts{RequestBytes: 9}}),
		denied: &ztv1.ListDeniedResponse{Denied: []*ztv1.Denial{
			{Caller: "spiffe://shop.example/ns/shop/sa/cart", Service: "shop/orders", Count: 3},
			{Caller: "spiffe://shop.example/ns/shop/sa/web", Host: "nowhere.example", Count: 1},
			{Caller: "10.9.9.9", Service: "bank/ledger", Count: 1},
		}},
	}
}

func TestMap(t *testing.T) {
	got := newGraph(stateOf(t, graphSpec), graphObservations()).wholeMap()
	want := []string{
		"bank/payments -> bank/cards unused bank/charge",
		"bank/payments -> bank/ledger used bank/books",
		"ops/probe -> * unused mesh/probe",
		"plaintext -> bank/ledger denied",
		"plaintext -> shop/cart plaintext shop/legacy",
		"shop/* -> bank/payments used bank/pay",
		"shop/cart -> shop/orders denied",
		"shop/orders -> bank/payments used bank/pay",
		"shop/web -> shop/cart unused shop/fill",
		"shop/web -> shop/orders used shop/read,shop/write",
		"shop/web -> unknown denied",
		"spiffe://partner.example -> shop/orders denied",
		"unknown -> shop/orders denied",
	}
	if diff := cmp.Diff(want, describe(got.Edges)); diff != "" {
		t.Fatalf("edges (-want +got):\n%s", diff)
	}
	if e := got.Edges[9]; e.Rates.Requests != 1 || e.Rates.Denied != 0.1 || e.Denials != 6 || e.Rates.P50Seconds == 0 {
		t.Errorf("the edge from web to orders is %v", e)
	}
	var kinds []string
	for _, n := range got.Nodes {
		kinds = append(kinds, n.Kind)
	}
	if want := "group external workload workload workload plaintext group workload workload workload foreign unknown"; strings.Join(kinds, " ") != want {
		t.Errorf("the nodes are %v", got.Nodes)
	}
}

var twoPorts = doc("Workload", "shop/web", "") +
	doc("Workload", "shop/orders", "serves: [{name: http, port: 8443, protocol: http}, {name: admin, port: 9443, protocol: http}]")

func onPort(port string, r *ztv1.TrafficRow) *ztv1.TrafficRow {
	r.Port = port
	return r
}

// TestRevokedEdges checks the state of an edge whose traffic a grant named shop/g has allowed.
func TestRevokedEdges(t *testing.T) {
	const past = ", until: '2020-01-01T00:00:00Z'"
	grant := func(name, ports, more string) string {
		return doc("Grant", name, "from: {workloads: [web]}, to: {services: [orders], ports: ["+ports+"]}"+more)
	}
	exception := func(port string) string {
		return doc("Exception", "shop/e", "finding: plaintext, subject: 'orders:"+port+"', peers: [10.0.0.0/24], owner: me, reason: old, until: SOON")
	}
	external := func(until string) string {
		return doc("Service", "shop/api", "external: {hosts: [api.example], port: 80, protocol: http, tls: {disabled: true}}") +
			doc("Grant", "shop/g", "from: {workloads: [web]}, to: {services: [api]}") +
			doc("Exception", "shop/e", "finding: plaintext-egress, subject: api, owner: me, reason: old"+until)
	}
	segment := func(member string) string {
		return doc("Segment", "mesh/s", "workloads: [shop/orders, "+member+"]") + doc("Workload", "shop/cart", "") +
			doc("Grant", "shop/g", "from: {segments: [s]}, to: {services: [orders], ports: [admin]}")
	}
	approval := func(until string) string {
		return gatewaySpec + doc("Grant", "shop/g", "from: {gateways: [edge/public], users: {provider: corp, subjects: [ada]}}, to: {services: [db]}"+until)
	}
	call := onPort("admin", row("shop/web", "shop/orders", "shop/g", 5, 0))
	plain := onPort("admin", row("plaintext", "shop/orders", "", 5, 0))
	out := onPort(spec.ExternalPort, row("shop/web", "shop/api", "shop/g", 5, 0))
	tunnel := onPort("pg", row("edge/public", "shop/db", "shop/g", 5, 0))
	for _, c := range []struct {
		name, yaml string
		row        *ztv1.TrafficRow
		want       string
	}{
		{"unchanged", twoPorts + grant("shop/g", "admin", ""), call, "used"},
		{"renamed", twoPorts + grant("shop/other", "admin", ""), call, "used"},
		{"port renamed", strings.ReplaceAll(twoPorts+grant("shop/g", "admin", ""), "admin", "ops"), call, "used"},
		{"port renamed and grant removed", strings.ReplaceAll(twoPorts, "admin", "ops"), call, "revoked admin"},
		{"port of an Exception renamed", strings.ReplaceAll(twoPorts+exception("admin"), "admin", "ops"), plain, "plaintext"},
		{"removed", twoPorts, call, "revoked admin"},
		{"expired", twoPorts + grant("shop/g", "admin", past), call, "revoked admin"},
		{"in shadow mode", twoPorts + grant("shop/g", "admin", ", mode: shadow"), call, "revoked admin"},
		{"narrowed", twoPorts + grant("shop/g", "http", ""), call, "revoked admin"},
		{"removed and blocked", twoPorts + block("shop/b", "workloads: [web]"), call, "blocked admin"},
		{"in the Segment", twoPorts + segment("shop/web"), call, "used"},
		{"left the Segment", twoPorts + segment("shop/cart"), call, "revoked admin"},
		{"Exception", twoPorts + exception("admin"), plain, "plaintext"},
		{"Exception removed", twoPorts, plain, "revoked admin"},
		{"Exception moved", twoPorts + exception("http"), plain, "revoked admin"},
		{"external", twoPorts + external(", until: SOON"), out, "used"},
		{"external with an expired Exception", twoPorts + external(past), out, "revoked"},
		{"temporary access", approval(", until: SOON"), tunnel, "used"},
		{"only onRequest remains", approval(past), tunnel, "revoked pg"},
	} {
		e := newGraph(stateOf(t, c.yaml), &observations{recent: minute(c.row), history: minute(c.row)}).edge(pair{c.row.Caller, c.row.Service})
		if got := strings.Join(append([]string{e.State}, e.RevokedPorts...), " "); got != c.want {
			t.Errorf("%s: the edge is %q, want %q", c.name, got, c.want)
		}
	}

	// After the traffic has left the window, only remaining access and new attempts are shown.
	for _, c := range []struct {
		yaml   string
		recent []*ztv1.TrafficRow
		want   []string
	}{
		{twoPorts, nil, nil},
		{twoPorts, []*ztv1.TrafficRow{row("shop/web", "shop/orders", "", 0, 1)}, []string{"shop/web -> shop/orders revoked"}},
		{twoPorts + grant("shop/g", "http", ""), nil, []string{"shop/web -> shop/orders unused shop/g"}},
	} {
		got := newGraph(stateOf(t, c.yaml), &observations{recent: minute(c.recent...), history: minute(call)}).wholeMap()
		if diff := cmp.Diff(c.want, describe(got.Edges)); diff != "" {
			t.Errorf("edges (-want +got):\n%s", diff)
		}
	}
}

// TestRestoredAccess checks that earlier denials do not hide access that the spec allows again.
func TestRestoredAccess(t *testing.T) {
	for _, c := range []struct{ method, reason, want string }{
		{"GET", "block:shop/removed", stateUnused},
		{"GET", "default", stateUnused},
		{"", "default", stateUnused},
		{"DELETE", "default", stateDenied},
		{"GET", "token", stateDenied},
	} {
		g := newGraph(stateOf(t, graphSpec), &observations{recent: minute(), history: minute(), denied: &ztv1.ListDeniedResponse{Denied: []*ztv1.Denial{{
			Caller: "spiffe://shop.example/ns/shop/sa/web", Service: "shop/orders", Port: "http", Method: c.method, LastPath: "/", Reason: c.reason, Count: 1,
		}}}})
		if e := g.edge(pair{"shop/web", "shop/orders"}); e.State != c.want || e.Denials != 1 {
			t.Errorf("after the denial %v, the edge is %v, want the state %s and one denial", c, e, c.want)
		}
	}
}

// TestUnknownUsage checks that an edge or a grant is called unused only if its traffic would have been visible.
func TestUnknownUsage(t *testing.T) {
	gap := func(cause, workload string) func(*state, *observations) {
		return func(_ *state, o *observations) {
			o.history.Gaps = []*ztv1.TrafficGap{{Cause: cause, Workload: workload}}
		}
	}
	editor := func(namespace string) func(*state, *observations) {
		return func(s *state, _ *observations) {
			s.user = &ztv1.AdminInfo{Role: "editor", Namespaces: []string{namespace}}
		}
	}
	const all = "bank/charge mesh/probe shop/fill shop/legacy shop/write"
	for name, c := range map[string]struct {
		change func(*state, *observations)
		unused string
	}{
		"complete data":         {func(*state, *observations) {}, all},
		"short history":         {gap("history", ""), all},
		"unreachable server":    {gap("unreachable", ""), ""},
		"outdated server":       {gap("outdated", ""), ""},
		"service not reporting": {gap("not-reporting", "shop/cart"), "bank/charge shop/write"},
		"caller not reporting":  {gap("not-reporting", "bank/payments"), "shop/fill shop/legacy shop/write"},
		"no metrics":            {func(_ *state, o *observations) { o.recent, o.history = nil, nil }, ""},
		"too many rows":         {func(_ *state, o *observations) { o.history.Omitted = 1 }, ""},
		"editor of shop":        {editor("shop"), "shop/fill shop/legacy shop/write"},
		"editor of ops":         {editor("ops"), "mesh/probe"},
	} {
		s, o := stateOf(t, graphSpec), graphObservations()
		c.change(&s, o)
		g := newGraph(s, o)
		edges := g.wholeMap().Edges
		var unused []string
		for _, p := range (&views{}).permissions(g, edges) {
			if p.Usage == stateUnused {
				unused = append(unused, p.Name)
			}
			if (p.Removal != nil) != (p.Usage == stateUnused) {
				t.Errorf("%s: %v", name, p)
			}
		}
		if got := strings.Join(unused, " "); got != c.unused {
			t.Errorf("%s: the unused documents are %q, want %q", name, got, c.unused)
		}
		for _, e := range edges {
			if e.State == stateUnused && !strings.Contains(c.unused, e.Grants[0]) {
				t.Errorf("%s: %v", name, e)
			}
		}
	}
}

// TestEdgesOfGroups checks that a service lists a wide grant only if the grant applies to one of its ports.
func TestEdgesOfGroups(t *testing.T) {
	g := newGraph(stateOf(t, graphSpec), graphObservations())
	for service, want := range map[string]bool{"shop/orders": true, "bank/ledger": false} {
		if in, _ := g.edgesOf([]string{service}); strings.Contains(fmt.Sprint(describe(in)), "ops/probe -> *") != want {
			t.Errorf("the callers of %s are %q", service, describe(in))
		}
	}
}

func TestWideGrantsStaySmall(t *testing.T) {
	var workloads strings.Builder
	var names []string
	for i := range 150 {
		names = append(names, fmt.Sprint("w", i))
		workloads.WriteString(doc("Workload", "shop/"+names[i], servesHTTP))
	}
	o, list := &observations{recent: minute(), history: minute()}, strings.Join(names, ",")
	got := newGraph(stateOf(t, workloads.String()+doc("Grant", "mesh/all", "from: {anyWorkload: true}, to: {allServices: true, ports: [http]}")), o).wholeMap()
	if diff := cmp.Diff([]string{"* -> * unused mesh/all"}, describe(got.Edges)); diff != "" {
		t.Errorf("edges (-want +got):\n%s", diff)
	}
	got = newGraph(stateOf(t, workloads.String()+doc("Grant", "shop/all", "from: {workloads: ["+list+"]}, to: {services: ["+list+"]}")), o).wholeMap()
	if len(got.Edges) != maxIdleEdges || len(got.Coverage.Gaps) != 1 || got.Coverage.Gaps[0].Cause != "truncated" {
		t.Errorf("the map has %d edges and the gaps %v", len(got.Edges), got.Coverage.Gaps)
	}
}

// fixedTraffic responds to GetTraffic with an encoded response, and passes all other calls to a server.
type fixedTraffic struct {
	ztv1.AdminServiceClient
	encoded []byte
}

func (f fixedTraffic) GetTraffic(context.Context, *ztv1.GetTrafficRequest, ...grpc.CallOption) (*ztv1.GetTrafficResponse, error) {
	resp := &ztv1.GetTrafficResponse{}
	return resp, proto.Unmarshal(f.encoded, resp)
}

// BenchmarkMap measures the map route, up to the compressed response, for 1,000 workloads and 5,000 edges with
// traffic. The spec comes from a real server. The traffic is prepared, so the result excludes the servers' time to
// read it. A first load has nothing cached, and a refresh has only the spec and the traffic history.
func BenchmarkMap(b *testing.B) {
	const workloads, callersEach = 1000, 5
	name := func(i int) string { return fmt.Sprintf("team-%d/app-%d", i%workloads/20, i%workloads) }
	var yaml strings.Builder
	traffic := minute()
	for i := range workloads {
		yaml.WriteString(doc("Workload", name(i), servesHTTP))
		for n := 1; n <= callersEach; n++ {
			caller, grant := name(i+n*n*7), fmt.Sprintf("%s-from-%d", name(i), n)
			yaml.WriteString(doc("Grant", grant, fmt.Sprintf("from: {workloads: [%s]}, to: {services: [app-%d], methods: [GET]}", caller, i)))
			traffic.Rows = append(traffic.Rows, row(caller, name(i), grant, uint64(i*n+1), 0))
		}
	}
	m := mesh.New(b, mesh.Config{})
	m.Submit(yaml.String())
	console := open(b, m.Contexts(m.Servers[0]))
	v := console.views
	v.api = fixedTraffic{v.api, must(proto.Marshal(traffic))}
	if got := get(console, &consolev1.GetMapResponse{}, "/console/v1/map"); len(got.Nodes) != workloads || len(got.Edges) != workloads*callersEach {
		b.Fatalf("the map has %d nodes and %d edges", len(got.Nodes), len(got.Edges))
	}
	for _, first := range []bool{true, false} {
		b.Run(map[bool]string{true: "first", false: "refresh"}[first], func(b *testing.B) {
			for b.Loop() {
				for key, e := range v.cache.entries {
					if first || time.Until(e.expires) <= liveAge {
						delete(v.cache.entries, key)
					}
				}
				if first {
					v.latest.Store(nil)
				}
				w := console.send("GET", "/console/v1/map", "", "Accept-Encoding", "gzip")
				if w.Code != http.StatusOK {
					b.Fatalf("status %d", w.Code)
				}
				b.ReportMetric(float64(w.Body.Len())/1000, "kB")
			}
		})
	}
}
