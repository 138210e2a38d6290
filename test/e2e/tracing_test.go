package e2e_test

import (
	"context"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	tracev1 "go.opentelemetry.io/proto/otlp/trace/v1"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/xds"
)

// span is a span as a collector received it.
type span struct {
	trace, id, parent string
	attributes        map[string]string // also has "service.name" and "kind"
	export            *http.Request
}

// collector receives OTLP over gRPC and HTTP. The components suite tests with the real receiver.
type collector struct {
	address string
	mu      sync.Mutex // guards spans
	spans   []span
}

func newCollector(m *mesh.Mesh) *collector {
	c := &collector{}
	c.address = m.NewHandler(func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		if r.Header.Get("Content-Type") == "application/grpc" && len(body) >= 5 {
			body = body[5:]
			w.Header().Set("Content-Type", "application/grpc")
			w.Header().Set(http.TrailerPrefix+"Grpc-Status", "0")
			_, _ = w.Write(make([]byte, 5)) // an empty message
		}
		data := &tracev1.TracesData{} // has the same encoding as the request
		if proto.Unmarshal(body, data) == nil {
			c.add(r.Clone(context.WithoutCancel(r.Context())), data)
		}
	})
	return c
}

func (c *collector) add(export *http.Request, data *tracev1.TracesData) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, resource := range data.ResourceSpans {
		for _, scope := range resource.ScopeSpans {
			for _, s := range scope.Spans {
				attributes := map[string]string{"kind": s.Kind.String(), "name": s.Name}
				for _, a := range slices.Concat(resource.GetResource().GetAttributes(), s.Attributes) {
					attributes[a.Key] = a.Value.GetStringValue()
				}
				c.spans = append(c.spans, span{hex.EncodeToString(s.TraceId), hex.EncodeToString(s.SpanId), hex.EncodeToString(s.ParentSpanId), attributes, export})
			}
		}
	}
}

func (c *collector) all() []span {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Clone(c.spans)
}

// find returns the span that a workload reported for a request.
func (c *collector) find(workload, requestID string) (span, bool) {
	for _, s := range c.all() {
		if s.attributes["service.name"] == workload && s.attributes["guid:x-request-id"] == requestID {
			return s, true
		}
	}
	return span{}, false
}

// tracedMesh is a mesh in which shop/web calls shop/orders and an external service. Both applications respond with the
// request's headers.
type tracedMesh struct {
	*mesh.Mesh
	t           *testing.T
	web, orders *mesh.Instance
	requests    int
}

func documentOf(kind, ref, body string) string {
	namespace, name, _ := strings.Cut(ref, "/")
	return fmt.Sprintf("---\napiVersion: ztmesh.dev/v1alpha1\nkind: %s\nmetadata: {namespace: %s, name: %s}\nspec: %s\n", kind, namespace, name, body)
}

func exceptionOf(ref, fields string) string {
	return documentOf("Exception", ref, fmt.Sprintf("{%s, owner: o, reason: r, until: %s}", fields, time.Now().Add(time.Hour).UTC().Format(time.RFC3339)))
}

func newTracedMesh(t *testing.T) *tracedMesh {
	m := &tracedMesh{t: t, Mesh: mesh.New(t, mesh.Config{Tune: func(c *controlplane.Config) { c.Resolution.Resolver = payResolver{} }})}
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { _ = json.NewEncoder(w).Encode(r.Header) }))
	t.Cleanup(server.Close)
	app := server.Listener.Addr().String()
	_, port, err := net.SplitHostPort(app)
	check(t, err)
	m.Apply(documentOf("Workload", "shop/web", "{}") +
		documentOf("Workload", "shop/orders", fmt.Sprintf("{serves: [{name: http, port: 8080, protocol: http, target: %q}]}", app)) +
		documentOf("Service", "shop/pay", "{external: {hosts: [pay.example], port: "+port+", tls: {disabled: true}}}") +
		exceptionOf("shop/plain", "finding: plaintext-egress, subject: pay") +
		exceptionOf("shop/local", "finding: reserved-address, subject: pay, peers: [127.0.0.0/8]") +
		documentOf("Grant", "shop/reads", "{from: {workloads: [web]}, to: {services: [orders, pay], methods: [GET, POST], paths: [/ok]}}"))
	m.orders = m.Run("shop/orders")
	m.web = m.Run("shop/web")
	return m
}

// trace applies the Mesh's tracing settings.
func (m *tracedMesh) trace(collector string, percent float64) {
	m.t.Helper()
	m.Apply(documentOf("Mesh", "mesh/mesh", fmt.Sprintf("{trustDomain: shop.example, tracing: {collector: %q, samplePercent: %v}}", collector, percent)) +
		exceptionOf("mesh/local", "finding: reserved-address, subject: mesh, peers: [127.0.0.0/8]"))
}

// tracedCall is a finished request.
type tracedCall struct {
	id       string
	status   int
	response http.Header
	received http.Header // nil if the request did not reach the application
}

// call sends a request from web with a new request ID. The headers alternate between names and values.
func (m *tracedMesh) call(host, path string, headers ...string) tracedCall {
	m.t.Helper()
	req, err := http.NewRequestWithContext(m.t.Context(), http.MethodGet, "http://"+m.web.At(xds.EgressPort)+path, nil)
	check(m.t, err)
	m.requests++
	req.Host = host
	req.Header.Set("X-Request-Id", fmt.Sprint("request-", m.requests)) // not a UUID, which Envoy would not sample by default
	for i := 0; i < len(headers); i += 2 {
		req.Header.Set(headers[i], headers[i+1])
	}
	resp, err := (&http.Client{Timeout: mesh.Patience, Transport: &http.Transport{DisableKeepAlives: true}}).Do(req)
	check(m.t, err)
	defer resp.Body.Close()
	c := tracedCall{id: req.Header.Get("X-Request-Id"), status: resp.StatusCode, response: resp.Header}
	_ = json.NewDecoder(resp.Body).Decode(&c.received) // a denial has another body
	return c
}

// callUntil repeats a request until the result satisfies a condition, because workers and endpoints can lag behind a
// proxy's ACK.
func (m *tracedMesh) callUntil(what string, ok func(tracedCall) bool, host, path string, headers ...string) (c tracedCall) {
	m.t.Helper()
	m.Until(what, func() bool { c = m.call(host, path, headers...); return ok(c) })
	return c
}

func (c tracedCall) sampled() bool { return strings.HasSuffix(c.received.Get("Traceparent"), "-01") }

func (c tracedCall) notSampled() bool { return strings.HasSuffix(c.received.Get("Traceparent"), "-00") }

// awaitExports sends sampled requests until both proxies have exported a span to a collector.
func (m *tracedMesh) awaitExports(to *collector) {
	m.t.Helper()
	m.Until("both proxies export spans", func() bool {
		m.call(tracedHost, "/ok", "Traceparent", sampledParent)
		return !slices.ContainsFunc([]string{"shop/web", "shop/orders"}, func(workload string) bool {
			return !slices.ContainsFunc(to.all(), func(s span) bool { return s.attributes["service.name"] == workload })
		})
	})
}

// expectSpan waits for a span and compares attributes, which alternate between names and values.
func (m *tracedMesh) expectSpan(at *collector, workload string, c tracedCall, want ...string) (s span) {
	m.t.Helper()
	m.Until("the span of "+workload+" for "+c.id, func() (found bool) { s, found = at.find(workload, c.id); return found })
	for i := 0; i < len(want); i += 2 {
		if got := s.attributes[want[i]]; got != want[i+1] {
			m.t.Errorf("%s, %s: %s is %q, want %q in %v", workload, c.id, want[i], got, want[i+1], s.attributes)
		}
	}
	return s
}

// listenerChanges returns how often the proxies have replaced a listener.
func listenerChanges(t *testing.T, proxies ...*mesh.Instance) (sum uint64) {
	t.Helper()
	for _, p := range proxies {
		n, err := p.Stat(t.Context(), "listener_manager.listener_modified")
		check(t, err)
		sum += n
	}
	return sum
}

const (
	tracedHost    = "orders.shop.mesh"
	parentTrace   = "4bf92f3577b34da6a3ce929d0e0e4736"
	parentSpan    = "00f067aa0ba902b7"
	sampledParent = "00-" + parentTrace + "-" + parentSpan + "-01"
)

// TestTracing follows a mesh from no tracing through several rates and collectors.
func TestTracing(t *testing.T) {
	t.Parallel()
	m := newTracedMesh(t)
	w3c := []string{"Traceparent", sampledParent, "Tracestate", "a=1,b=2", "Baggage", "user=anna"}
	// This call does not go to orders, because the connection between the proxies would keep the untraced listener.
	got := m.callUntil("web reaches the external service", func(c tracedCall) bool { return c.status == 200 }, "pay.example", "/ok", w3c...).received
	for i := 0; i < len(w3c); i += 2 {
		if got.Get(w3c[i]) != w3c[i+1] {
			t.Errorf("without tracing, the application received %v, want %v", got, w3c)
		}
	}

	first := newCollector(m.Mesh)
	m.trace("http://"+first.address, 100)
	m.awaitExports(first)
	m.checkSpans(first, w3c)

	changes := listenerChanges(t, m.web, m.orders)
	m.trace("http://"+first.address, 0)
	m.checkSampling()

	// Another namespace runs the collector, and sees the identity of each exporter.
	inMesh := newCollector(m.Mesh)
	m.trace("http://otel.obs.mesh", 100)
	m.Apply(documentOf("Workload", "obs/otel", fmt.Sprintf("{serves: [{name: otlp, port: 4317, protocol: grpc, target: %q}]}", inMesh.address)) +
		documentOf("Grant", "obs/spans", "{from: {anyWorkload: true}, to: {services: [otel], ports: [otlp]}}"))
	m.Run("obs/otel")
	m.awaitExports(inMesh)
	for _, s := range inMesh.all() {
		workload := s.attributes["service.name"]
		if id := "URI=spiffe://shop.example/ns/shop/sa/" + strings.TrimPrefix(workload, "shop/"); !strings.HasSuffix(s.export.Header.Get("X-Forwarded-Client-Cert"), id) {
			t.Errorf("a span of %s arrived with the headers %v", workload, s.export.Header)
		}
		if parent := s.export.Header.Get("Traceparent"); !strings.HasSuffix(parent, "-00") {
			t.Errorf("an export has the trace context %q, so exports would cause further spans", parent)
		}
	}

	// A collector that accepts connections but never responds, and one that does not resolve.
	silent, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	defer silent.Close()
	for _, url := range []string{"http://" + silent.Addr().String(), "http://nowhere.example:4317"} {
		m.trace(url, 100)
		for range 130 { // more than one batch
			if c := m.call(tracedHost, "/ok"); c.status != 200 {
				t.Fatalf("with the collector %s, a request got the status %d", url, c.status)
			}
		}
	}
	if now := listenerChanges(t, m.web, m.orders); now != changes {
		t.Errorf("changing the rate, the collector and its grants drained %d listeners", now-changes)
	}
}

// checkSpans checks the spans of allowed and denied requests.
func (m *tracedMesh) checkSpans(at *collector, w3c []string) {
	const web, orders = "spiffe://shop.example/ns/shop/sa/web", "spiffe://shop.example/ns/shop/sa/orders"
	t, secret := m.t, []string{"Authorization", "Bearer hunter2", "Cookie", "a=hunter2"}
	external := m.call("pay.example", "/ok?key=hunter2")
	root := m.call(tracedHost, "/ok?key=hunter2", secret...)
	child := m.call(tracedHost, "/ok", w3c...)
	denied := m.call(tracedHost, "/admin?key=hunter2")
	deniedRPC := m.call(tracedHost, "/a.S/M?key=hunter2", "Content-Type", "application/grpc")
	deniedExternal := m.call("pay.example", "/admin")
	ungranted := m.call("other.shop.mesh", "/")
	if c := m.call(tracedHost, "/ok", "Traceparent", strings.TrimSuffix(sampledParent, "1")+"0"); !c.notSampled() {
		t.Errorf("with a parent that is not sampled, the application received %v", c.received)
	}

	both := []string{"ztmesh.caller", web, "ztmesh.callee", orders, "ztmesh.verdict", "allowed", "ztmesh.reason", "", "http.url", "http://orders.shop.mesh/ok"}
	m.expectSpan(at, "shop/web", root, append(both, "kind", "SPAN_KIND_CLIENT", "name", "GET orders.shop.mesh")...)
	m.expectSpan(at, "shop/orders", root, append(both, "kind", "SPAN_KIND_SERVER", "ztmesh.grant", "shop/reads")...)
	m.expectSpan(at, "shop/web", external, "ztmesh.caller", web, "ztmesh.verdict", "allowed", "ztmesh.grant", "shop/reads")

	client, server := m.expectSpan(at, "shop/web", child), m.expectSpan(at, "shop/orders", child)
	if client.trace != parentTrace || client.parent != parentSpan || server.trace != parentTrace || server.parent != client.id {
		t.Errorf("the spans do not continue the trace: %+v and %+v", client, server)
	}
	if h := child.received; h.Get("Traceparent") != "00-"+parentTrace+"-"+server.id+"-01" || h.Get("Tracestate") != "a=1,b=2" ||
		h.Get("Baggage") != "user=anna" || h.Get("X-Request-Id") != child.id || h.Get("X-Ztmesh-Request-Id")+h.Get("X-Client-Trace-Id") != "" {
		t.Errorf("with tracing, the application received %v", h)
	}

	denial := func(c tracedCall, reason string) []string {
		return []string{"ztmesh.verdict", "denied", "ztmesh.grant", "", "ztmesh.reason", reason, "ztmesh.decision", c.response.Get(xds.DecisionHeader)}
	}
	const noRule = "rbac_access_denied_matched_policy[default-deny]"
	for _, workload := range []string{"shop/web", "shop/orders"} {
		m.expectSpan(at, workload, denied, denial(denied, noRule)...)
		m.expectSpan(at, workload, deniedRPC, append(denial(deniedRPC, noRule), "grpc.path", "/a.S/M")...)
	}
	m.expectSpan(at, "shop/web", deniedExternal, denial(deniedExternal, noRule)...)
	m.expectSpan(at, "shop/web", ungranted, denial(ungranted, xds.ReasonNoGrant)...)

	for _, s := range at.all() {
		if text := fmt.Sprint(s.attributes); strings.Contains(text, "hunter2") || strings.Contains(text, xds.HealthPath) || s.export.Host != at.address {
			t.Errorf("unexpected span for the host %s: %s", s.export.Host, text)
		}
	}
}

// checkSampling checks that only a sampled parent causes spans at the rate 0.
func (m *tracedMesh) checkSampling() {
	m.callUntil("the rate is 0", tracedCall.notSampled, tracedHost, "/ok")
	for _, headers := range [][]string{
		{"X-Request-Id", "00000000-0000-9000-8000-000000000000"}, // Envoy's own mark for a sampled request
		{"X-Client-Trace-Id", "1"},
		{"X-Envoy-Force-Trace", "true"},
		{"X-Ztmesh-Request-Id", "forged"},
	} {
		if c := m.call(tracedHost, "/ok", headers...); !c.notSampled() || c.received.Get("X-Request-Id") != c.id {
			m.t.Errorf("with %v, the application received %v", headers, c.received)
		}
	}
	if c := m.call(tracedHost, "/ok", "Traceparent", sampledParent, "X-Client-Trace-Id", "1"); !c.sampled() || c.received.Get("X-Client-Trace-Id") != "1" {
		m.t.Errorf("with a sampled parent, the application received %v", c.received)
	}
}

// payResolver resolves only IP addresses and pay.example.
type payResolver struct{}

func (payResolver) LookupNetIP(_ context.Context, _, host string) ([]netip.Addr, error) {
	addr, err := netip.ParseAddr(strings.Replace(host, "pay.example.", "127.0.0.1", 1))
	return []netip.Addr{addr}, err
}
