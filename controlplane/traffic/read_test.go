package traffic_test

import (
	"bytes"
	"compress/gzip"
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"golang.org/x/text/encoding/unicode"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/traffic"
)

const shop = `
{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: shop, name: web}, spec: {}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: shop, name: orders}, spec: {aliases: [orders-api], serves: [
  {name: http, port: 8080, protocol: http}, {name: admin, port: 9090, protocol: http}, {name: sql, port: 5432, protocol: tcp}]}}
`

func resolver(t testing.TB) *traffic.Resolver {
	t.Helper()
	docs, problems := spec.Parse([]spec.File{{Content: []byte(shop)}})
	if problems != nil {
		t.Fatal(problems)
	}
	return &traffic.Resolver{
		Specs:        []*policy.Index{policy.New("shop.example", docs)},
		Callers:      []traffic.CallerName{{Addresses: netip.MustParsePrefix("10.1.0.0/16"), Caller: "shop/near"}, {Caller: "shop/any"}},
		Services:     map[string]traffic.ServiceName{"orders.example.com": {Service: spec.Ref{Namespace: "shop", Name: "orders"}, Port: "admin"}},
		TrustDomains: []string{"cluster.local"},
	}
}

// read parses a log and returns one string for each entry and for each unreadable line.
func read(t *testing.T, log []byte) []string {
	t.Helper()
	var out []string
	s := resolver(t)
	err := traffic.Read(bytes.NewReader(log), func(e traffic.Entry, line int) error {
		r, err := s.Resolve(e)
		if err != nil {
			out = append(out, fmt.Sprintf("%d: %v", line, err))
			return nil
		}
		if !r.First.IsZero() && !r.First.Truncate(time.Second).Equal(time.Date(2026, 3, 2, 12, 0, 0, 0, time.UTC)) {
			t.Errorf("line %d has the time %v", line, r.First)
		}
		out = append(out, strings.Join(strings.Fields(fmt.Sprintln(fmt.Sprintf("%d:", line), strings.TrimPrefix(r.Caller, "spiffe://shop.example/ns/shop/sa/"),
			r.Upgrade, r.Method, r.Service.Name+":"+r.Port, r.Path, []string{"", "allowed", "denied"}[r.Verdict], r.Grant.Name)), " "))
		return nil
	}, func(line int, cause error) { out = append(out, fmt.Sprintf("%d: %v", line, cause)) })
	if err != nil {
		t.Fatal(err)
	}
	return out
}

const (
	at        = "2026-03-02T12:00:00.123Z"
	envoyText = `[` + at + `] "GET /a?b=c HTTP/1.1" 200 - 0 2 1 1 "-" "curl/8" "id" "orders.shop.mesh" "10.0.0.1:8080"`
	istioText = `[` + at + `] "POST /a HTTP/2" 403 - rbac_access_denied_matched_policy[none] - "-" 0 19 0 - "-" "curl/8" "id" "orders:9090" "-" ` +
		`inbound|9090|| - 10.0.0.1:9090 10.1.2.3:41000 outbound_.9090_._.orders.shop.svc.cluster.local default`
	ownJSON = `{"log":"ztmesh.access.http","time":"` + at + `","listener":"in/admin","caller":"spiffe://shop.example/ns/shop/sa/web","peer":"10.0.0.2:1",` +
		`"upstream":"app/admin","method":"GET","path":"/a","authority":"admin.orders.shop.mesh","status":403,"details":"via_upstream","matched":"grant:shop/g"}`
	alsEntry = `{"commonProperties":{"startTime":"` + at + `","downstreamLocalAddress":{"socketAddress":{"address":"10.0.0.1","portValue":9090}},` +
		`"metadata":{"typedFilterMetadata":{"x":{"@type":"type.example/Unknown"}}},` +
		`"tlsProperties":{"peerCertificateProperties":{"subjectAltName":[{"uri":"spiffe://cluster.local/ns/shop/sa/web"}]}}},` +
		`"request":{"requestMethod":"PUT","authority":"orders.shop.svc.cluster.local","path":"/a"},"response":{"responseCode":200}}`
	record = `{"first":"` + at + `","count":"3","samplePercent":1,"service":"shop/orders","port":"http","caller":"spiffe://shop.example/ns/shop/sa/web",` +
		`"method":"GET","path":"/a","allowed":true,"reason":"grant:shop/g"}`
)

func TestFormats(t *testing.T) {
	const plain = "any GET orders:http /a?b=c allowed"
	wrapped, err := json.Marshal(envoyText + "\n")
	if err != nil {
		t.Fatal(err)
	}
	for line, want := range map[string]string{
		envoyText: plain,
		envoyText + ` "spiffe://shop.example/ns/shop/sa/web"`:                       "web GET orders:http /a?b=c allowed",
		strings.Replace(envoyText, "curl/8", `x" "y" "evil.shop.mesh" "{"a":1}`, 1): plain,
		strings.Replace(envoyText, "200", "101", 1):                                 "any websocket GET orders:http /a?b=c allowed",
		strings.Replace(envoyText, "orders.shop.mesh", "Orders.Example.com:443", 1): "any GET orders:admin /a?b=c allowed",
		"[pod/web-5d/istio-proxy] " + at + " " + envoyText:                          plain,
		at + " stdout F " + envoyText:                                               plain,
		"Mar 02 12:00:00 vm7 envoy[812]: " + ownJSON:                                "web GET orders:admin /a allowed g",
		`{"log":` + string(wrapped) + `,"stream":"stdout"}`:                         plain,
		`{"_PID":"812","MESSAGE":` + string(wrapped) + `}`:                          plain,
		`{"log":{"offset":7},"message":` + string(wrapped) + `}`:                    plain,
		`{"path":"/var/log/a.log","message":` + string(wrapped) + `}`:               plain,
		`{"labels":{},"line":` + string(wrapped) + `}`:                              plain,

		istioText: "near POST orders:admin /a denied",
		`[` + at + `] "- - -" 0 - - - "-" 10 20 5 - "-" "-" "-" "-" "10.0.0.1:5432" outbound|5432||orders.shop.svc.cluster.local 10.0.0.2:1 10.96.0.1:5432 10.0.0.2:2 - -`: "any orders:sql allowed",
		`{"start_time":"` + at + `","method":"GET","path":"/a","authority":"x","response_code":200,"upstream_cluster":"outbound|8080|v1|orders.shop.svc.cluster.local"}`:   "any GET orders:http /a allowed",
		`{"@timestamp":1772452800123,"Request-Method":"GET",":path":"/a",":authority":"orders.shop.mesh","status":"-"}`:                                                    "any GET orders:http /a",

		`{"log":"ztmesh.access.tcp","listener":"edge","caller":null,"upstream":"instances/svc/shop/orders/sql"}`:                     "any orders:sql allowed",
		`{"log":"ztmesh.access.tcp","listener":"edge","caller":null,"upstream":"backend/shop/orders/sql+subset=a+via=svc/shop/b/c"}`: "any orders:sql allowed",

		`{"log":"ztmesh.access.tcp","listener":"out/tcp/5432","caller":null,"upstream":"svc/shop/orders/sql"}`: "any orders:sql allowed",
		alsEntry: "web PUT orders:admin /a allowed",
		`{"identifier":{},"httpLogs":{"logEntry":[` + alsEntry + `]}}`: "web PUT orders:admin /a allowed",
		`{"tcp_logs":{"log_entry":[{"common_properties":{"custom_tags":{"method":"PURGE","path":"/a","authority":"orders.shop.mesh","details":"rbac_access_denied"}}}]}}`: "any PURGE orders:http /a denied",
		`{"common_properties":{},"request":{"request_method":1,"path":"/a","authority":"orders.shop.mesh"}}`:                                                              "any GET orders:http /a",
		record: "web GET orders:http /a allowed g",

		"starting up": "not an access log entry",
		"[2026-03-02 12:00:00.123][7][warning][main] [server.cc:1] hello": "not an access log entry",
		envoyText[:len(envoyText)-20]:                                     "the line is truncated or is not in the default format of Envoy or Istio",
		ownJSON[:80]:                                                      "the JSON is truncated",
		`{"level":"info"}`:                                                "the JSON object has no request method or path",
		`{"method":"GET"}`:                                                "the entry has a method or a path, but not both",
		`{"method":"GET","path":"/","time":"02/03/2026"}`:                 `invalid time "02/03/2026"; expected a format such as 2026-01-31T18:00:00Z`,

		`[` + at + `] "- - HTTP/1.1" 0 DC 0 0 0 - "-" "-" "-" "-" "-"`:                                 "the HTTP entry has no method or path",
		`{"verb":"GET","response_code":200,"upstream_cluster":"outbound|80||orders.shop.svc.cluster"}`: "the HTTP entry has no method or path",

		`{"method":"GET","path":"/","host":"other.example"}`:                               `no service has the host "other.example"`,
		`{"method":"GET","path":"/","host":"orders.shop.svc"}`:                             "the entry does not identify which port of shop/orders was called",
		`{"method":"GET","path":"/","caller":"spiffe://x.test/ns/a/sa/b"}`:                 `the caller belongs to trust domain "x.test", which is not in the spec`,
		`{"method":"GET","path":"/","caller":"spiffe://cluster.local/ns/shop/sa/default"}`: `the spec has no workload for the caller "spiffe://cluster.local/ns/shop/sa/default"`,
	} {
		if diff := cmp.Diff([]string{"1: " + want}, read(t, []byte(line))); diff != "" {
			t.Errorf("%s (-want +got):\n%s", line, diff)
		}
	}
}

// TestIstioCallerLog checks the lines that the Istio sidecar of a calling pod writes.
func TestIstioCallerLog(t *testing.T) {
	line := func(status, upstream, cluster string) string {
		return `[` + at + `] "GET /a HTTP/1.1" ` + status + ` - via_upstream - "-" 0 9 2 1 "-" "app" "-" "orders" "` + upstream + `" ` +
			cluster + ` 10.2.0.4:40000 10.96.0.9:80 10.2.0.4:40001 - default`
	}
	const orders = "outbound|80||orders.shop.svc.cluster.local"
	for line, want := range map[string]string{
		line("200", "10.2.0.5:9090", orders):                                           "any GET orders:admin /a allowed",
		line("200", "[fd00::5]:8080", orders):                                          "any GET orders:http /a allowed",
		line("200", "envoy://connect_originate/10.2.0.5:9090", orders):                 "any GET orders:admin /a allowed",
		line("200", "10.2.0.5:8080", "outbound|9090||orders.shop.svc.cluster.local"):   "any GET orders:http /a allowed",
		line("200", "192.0.2.1:15443", "outbound|9090||orders.shop.svc.cluster.local"): "any GET orders:admin /a allowed",
		line("403", "10.2.0.5:9090", orders):                                           "any GET orders:admin /a denied",
		line("403", "10.2.0.5:9090", "inbound|9090||"):                                 "any GET orders:admin /a allowed",
		line("503", "-", orders):                                                       "the entry does not identify which port of shop/orders was called",

		line("200", "10.2.0.5:8080", "outbound|80||orders-api.shop.svc.cluster.local"):                     "any GET orders:http /a allowed",
		`{"method":"GET","path":"/a","upstream_host":"10.2.0.5:9090","upstream_cluster":"` + orders + `"}`: "any GET orders:admin /a",
	} {
		if diff := cmp.Diff([]string{"1: " + want}, read(t, []byte(line))); diff != "" {
			t.Errorf("%s (-want +got):\n%s", line, diff)
		}
	}
}

// TestInboundLineOfCaller checks that the default caller does not apply to the requests that this caller receives.
func TestInboundLineOfCaller(t *testing.T) {
	s := resolver(t)
	s.Callers = []traffic.CallerName{{Caller: "shop/orders"}}
	var got error
	err := traffic.Read(strings.NewReader(istioText), func(e traffic.Entry, _ int) error {
		_, got = s.Resolve(e)
		return nil
	}, func(_ int, cause error) { t.Error(cause) })
	if missing := new(traffic.UnresolvedError); err != nil || !errors.As(got, &missing) || missing.Missing != traffic.MissingCaller {
		t.Errorf("got %v and %v, want a missing caller", got, err)
	}
}

func gzipped(t *testing.T, text string) []byte {
	t.Helper()
	var b bytes.Buffer
	w := gzip.NewWriter(&b)
	if _, err := w.Write([]byte(text)); errors.Join(err, w.Close()) != nil {
		t.Fatal(err)
	}
	return b.Bytes()
}

func TestEncodings(t *testing.T) {
	log := envoyText + "\n\nnonsense\n" + ownJSON + "\n"
	want := []string{"1: any GET orders:http /a?b=c allowed", "3: not an access log entry", "4: web GET orders:admin /a allowed g"}
	utf16 := func(order unicode.Endianness, bom unicode.BOMPolicy) []byte {
		text, err := unicode.UTF16(order, bom).NewEncoder().String(log)
		if err != nil {
			t.Fatal(err)
		}
		return []byte(text)
	}
	for name, file := range map[string][]byte{
		"BOM": []byte("\ufeff" + log), "CRLF": []byte(strings.ReplaceAll(log, "\n", "\r\n")), "CR": []byte(strings.ReplaceAll(log, "\n", "\r")),
		"no last line end": []byte(strings.TrimSpace(log)), "two gzip members": append(gzipped(t, log[:50]), gzipped(t, log[50:])...),
		"UTF-16": utf16(unicode.LittleEndian, unicode.UseBOM), "UTF-16BE": utf16(unicode.BigEndian, unicode.UseBOM), "no BOM": utf16(unicode.LittleEndian, unicode.IgnoreBOM),
		"a long agent": []byte(strings.Replace(log, "curl/8", strings.Repeat("x", 1<<20), 1)),
	} {
		if diff := cmp.Diff(want, read(t, file)); diff != "" {
			t.Errorf("%s (-want +got):\n%s", name, diff)
		}
	}
	want[1] = "3: the line or entry is longer than 16 MiB; write one entry per line"
	if diff := cmp.Diff(want, read(t, []byte(strings.Replace(log, "nonsense", strings.Repeat("x", 17<<20), 1)))); diff != "" {
		t.Errorf("too long (-want +got):\n%s", diff)
	}
	cut := gzipped(t, log)
	if err := traffic.Read(bytes.NewReader(cut[:len(cut)-20]), func(traffic.Entry, int) error { return nil }, func(int, error) {}); err == nil {
		t.Error("a gzip file that is cut off gives no error")
	}
	if err := traffic.Read(strings.NewReader("\xfd7zXZ\x00"), nil, func(int, error) {}); err == nil || !strings.Contains(err.Error(), "xzcat") {
		t.Errorf("an xz file gives %v", err)
	}
}

func TestIndentedJSON(t *testing.T) {
	var log bytes.Buffer
	for _, value := range []string{`{"records":[` + record + `,` + record + `],"coverage":{}}`, `{"identifier":{},"httpLogs":{"logEntry":[` + alsEntry + `]}}`, `[` + ownJSON + `]`} {
		if err := json.Indent(&log, []byte(value+"\n"), "", "  "); err != nil {
			t.Fatal(err)
		}
	}
	log.WriteString("{\n  broken\n" + envoyText + "\n")
	var got []string
	for _, line := range read(t, log.Bytes()) {
		got = append(got, strings.Join(strings.Fields(line)[:3], " "))
	}
	if diff := cmp.Diff([]string{"3: web GET", "15: web GET", "34: web PUT", "73: web GET", "89: invalid JSON:", "90: any GET"}, got); diff != "" {
		t.Errorf("(-want +got):\n%s", diff)
	}
}

func TestDeeplyNestedJSON(t *testing.T) {
	got := read(t, []byte("[\n"+strings.Repeat("[", 15<<20)+"\n"+envoyText))
	if diff := cmp.Diff([]string{"2: invalid JSON: the value is nested too deeply", "3: any GET orders:http /a?b=c allowed"}, got); diff != "" {
		t.Errorf("(-want +got):\n%s", diff)
	}
}

// FuzzRead checks that no input causes a panic while a log is read or resolved.
func FuzzRead(f *testing.F) {
	for _, seed := range []string{envoyText, istioText, ownJSON, alsEntry, record, "[\n{\n"} {
		f.Add([]byte(seed))
	}
	s := resolver(f)
	f.Fuzz(func(t *testing.T, log []byte) {
		_ = traffic.Read(bytes.NewReader(log), func(e traffic.Entry, _ int) error { // only gzip errors are possible
			if r, err := s.Resolve(e); err == nil && (r.Port == "" || r.Count == 0) {
				t.Errorf("resolved to %+v", r)
			}
			return nil
		}, func(int, error) {})
	})
}
