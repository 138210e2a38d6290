package main

import (
	"bufio"
	"cmp"
	"crypto/tls"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/internal/zttest/edgetest"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/internal/zttest/poll"
	"github.com/ztmesh/ztmesh/xds"
)

// refusalDocuments adds limits, an anonymous site and a caller to the documents of package edgetest.
var refusalDocuments = map[string]string{
	"Mesh mesh/mesh": "{trustDomain: shop.example, routing: name}",
	"EdgeGateway edge/public": strings.NewReplacer("httpPort: 0", "httpPort: 8081", "certificate: corp}", "certificate: corp}, "+
		"{host: other.example, port: 8443, publicPort: 443, namespaces: [wiki], certificate: other}, "+
		"{host: login.corp.example, port: 8443, publicPort: 443, namespaces: [wiki], certificate: corp}, "+
		"{host: open.corp.example, port: 8082, scheme: http, namespaces: [wiki]}").Replace(edgetest.GatewaySpec("")),
	"Workload wiki/wiki": "{serves: [{name: http, port: 8080, protocol: http, target: $APP, upgrades: [websocket]}, {name: open, port: 8090, protocol: http, target: $APP}, " +
		"{name: one, port: 8091, protocol: http, target: $APP, maxConnections: 1}, {name: db, port: 5432, protocol: tcp, target: $ECHO, maxConnections: 1}]}",
	"Credential edge/other": "{hosts: [other.example], certificate: {}}",
	"EdgeRoute wiki/login":  "{gateways: [edge/public], hosts: [login.corp.example, other.example], rules: [{to: [{service: wiki, port: open}]}]}",
	"Workload wiki/guarded": "{serves: [{name: http, port: 8080, protocol: http, target: $APP}], externalAuthorizer: {target: '127.0.0.1:1'}}",
	"Workload wiki/db":      "{serves: [{name: pg, port: 5432, protocol: tcp}]}",
	"Workload wiki/web":     "{instanceCA: {}, terminateTLS: [pay, mail]}",
	"Service wiki/pay":      "{external: {hosts: [pay.example], port: 443}}",
	"Service wiki/mail":     "{external: {hosts: [mail.example], port: 443}}",
	"Service wiki/keyed":    "{external: {hosts: [localhost], port: 443, credential: keyed}}",
	"Credential wiki/keyed": "{hosts: [localhost], header: {name: authorization}}",
	"Exception wiki/keyed":  "{finding: reserved-address, subject: keyed, peers: [127.0.0.0/8], owner: tests, reason: test, until: 2040-01-01T00:00:00Z}",
	"EdgeRoute wiki/wiki":   "{gateways: [edge/public], hosts: [wiki.corp.example], rules: [{to: [{service: wiki, port: http}]}]}",
	"EdgeRoute wiki/open": "{gateways: [edge/public], hosts: [open.corp.example], schemes: [http, https], rules: [{paths: [/rate], requestsPerMinute: 1, to: [{service: wiki, port: open}]}, " +
		"{paths: [/large], maxBodyBytes: 4, to: [{service: wiki, port: open}]}, {paths: [/gone], to: [{status: 404}]}, " +
		"{paths: [/one/**], to: [{service: wiki, port: one}]}, {paths: [/open/**], to: [{service: wiki, port: open}]}]}",
	"Grant wiki/open":    "{from: {gateways: [edge/public], anonymous: true}, to: {services: [wiki], ports: [open, one], paths: [/rate, /open/**, /one/**]}}",
	"Grant wiki/web":     "{from: {workloads: [web]}, to: {services: [wiki], ports: [http, open, one], methods: [GET], paths: [/open/**, /one/**]}}",
	"Grant wiki/web-tcp": "{from: {workloads: [web]}, to: {services: [wiki], ports: [db]}}",
	"Grant wiki/others":  "{from: {workloads: [web]}, to: {services: [db, guarded, pay, mail, keyed]}}",
}

// refusal is a request and what must become of it. A request without a reason is not a refusal.
type refusal struct {
	at, request  string // where the request goes, and its text
	status       int    // 0 if the connection is closed
	reason, hint string // the reason as denied prints it, and a part of the hint
}

// refusals returns one request for each kind of local reply.
func refusals() []refusal {
	const site, wiki, open = "open.corp.example", "http.wiki.wiki.mesh", "open.wiki.wiki.mesh"
	get := func(host, path string, headers ...string) string { return mesh.Request("GET", host, path, headers...) }
	socket := func(host, path string) string {
		return "GET " + path + " HTTP/1.1\r\nHost: " + host + "\r\nConnection: upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
	}
	connect := func(host string) string { return "CONNECT " + host + " HTTP/1.1\r\nHost: " + host + "\r\n\r\n" }
	const invalid = "GET /open/invalid HTTP/1.1\r\nHost: " + open + "\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n"
	return []refusal{
		{"caller", get("nothing.wiki.mesh", "/unknown"), 403, "default", "no service"},
		{"caller", get(open, "/closed"), 403, "default", "grant"},
		{"caller", get(open, "/open/../x"), 403, "form", "path"},
		{"caller", socket(open, "/open/port"), 403, "form (websocket)", "does not accept upgrades"},
		{"caller", socket(wiki, "/open/grant"), 403, "default (websocket)", "upgrades"},
		{"caller", connect("db.wiki.mesh:5433"), 403, "port", "serves 5432 (pg)"},
		{"caller", get("db.wiki.mesh:5434", "/port"), 403, "port", "serves 5432 (pg)"},
		{"caller", connect("pay.example:444"), 403, "default", ""},
		{"caller", get("wiki.wiki.mesh:5432", "/tcp-port"), 400, "route (tcp-port)", "TCP port"},
		{"caller", invalid, 400, "rejected (http1.content_length_and_chunked_not_allowed)", "not valid HTTP"},
		{"caller", get("guarded.wiki.mesh", "/authorizer"), 403, "external:wiki/guarded (ext_authz_error)", "authorizer"},
		{"caller", get(open, "/open/token", "Authorization: Bearer a.b.c"), 401, "token", "JWT"},
		{"caller", get("one.wiki.wiki.mesh", "/one/caller"), 503, "limit (overflow)", "maxConnections"},
		{"caller", get("localhost", "/credential"), 503, "rejected (credential-missing)", "Credential"},
		{"terminated", get("mail.example", "/sni"), 403, "sni-mismatch", "TLS server name"},

		{"callee", get("wrong.example", "/open/host"), 404, "host (wrong.example)", "hosts"},
		{"callee", invalid, 400, "rejected (http1.content_length_and_chunked_not_allowed)", "not valid HTTP"},
		{"callee", "GET /open/coding HTTP/1.1\r\nHost: " + open + "\r\nTransfer-Encoding: gzip\r\n\r\n", 501, "rejected (http1.invalid_transfer_encoding)", "not valid HTTP"},
		{"callee", connect(open + ":80"), 403, "form", "CONNECT"},
		{"database", "x", 0, "limit (overflow)", "maxConnections"},

		{site, socket(site, "/open/socket"), 403, "form (websocket)", "does not accept upgrades"},
		{site, get(site, "/nowhere"), 404, "route (not-found)", "no route"},
		{site, get("unknown.corp.example", "/unknown-host"), 404, "route (not-found)", "no route"},
		{site, mesh.Request("POST", site, "/pkg.Service/Method", "Content-Type: application/grpc"), 200, "route (not-found)", "no route"},
		{site, get(site, "/rate"), 429, "limit (local_rate_limited)", "requestsPerMinute"},
		{site, "POST /large HTTP/1.1\r\nHost: " + site + "\r\nContent-Length: 5\r\n\r\n12345", 413, "limit", "maxBodyBytes"},
		{site, get(site, "/open/cookies", "Cookie: "+strings.Repeat("a", 70<<10)), 431, "limit (http1.headers_too_large)", "headers"},
		{site, invalid, 400, "rejected (http1.content_length_and_chunked_not_allowed)", "not valid HTTP"},
		{site, get(site, "/one/gateway"), 503, "limit (overflow)", "maxConnections"},
		{site, get("wiki.corp.example", "/login"), 401, "token", "log in"},
		{site, connect("nothing.wiki.mesh:1"), 401, "token", "log in"},
		{site, get("login.corp.example", "/worker.js", "Service-Worker: script"), 404, "route (service-worker)", "service workers"},
		{"other.example", get(site, "/open/misdirected"), 421, "route (misdirected)", "new connection"},
		{"unknown.example", "x", 0, "route (filter_chain_not_found)", "no certificate"},
		{"plain", get(site, "/.ztmesh/login"), 404, "route (portal)", "HTTPS"},
		{"redirects", get("unknown.example", "/plain"), 404, "route (not-found)", "no route"},

		{"redirects", get(site, "/redirect"), 308, "", ""},
		{site, get(site, "/gone"), 404, "", ""},
		{site, get(site, "/open/missing"), 404, "", ""},
		{site, get(site, xds.HealthPath), 200, "", ""},
		{"caller", connect("db.wiki.mesh:5432"), 503, "", ""}, // the workload has no instance
	}
}

// listedDenial is an entry in the JSON output of "ztctl denied".
type listedDenial struct {
	Reason, Detail, Method, Path, Count, DecisionID string
	Hints                                           []string
}

func (d listedDenial) matches(r refusal) bool {
	return d.Reason == r.reason || d.Reason+" ("+d.Detail+")" == r.reason
}

// TestRefusals checks that denied and explain find every kind of refusal once and with its true reason, and that neither
// lists a failure or a configured answer.
func TestRefusals(t *testing.T) {
	t.Parallel()
	held := make(chan struct{}, 1)
	w := edgetest.New(t, edgetest.Config{Documents: refusalDocuments, App: func(rw http.ResponseWriter, r *http.Request) {
		switch r.URL.Path {
		case "/open/missing":
			http.NotFound(rw, r)
		case "/one/held":
			held <- struct{}{}
			<-r.Context().Done()
		}
	}}).Start(1)
	web, config := w.Run("wiki/web"), w.Contexts(w.Servers...)
	w.Run("wiki/guarded")
	chain, key := w.CA.IssuePEM("other.example")
	w.SetCredential("edge/other", chain+key)
	ztctl := func(args ...string) (stdout string, code int) {
		var out, errs sink
		code = program{&app.App{Out: &out, Err: &errs, Now: time.Now}}.main(t.Context(), append(args, "--config", config), nil)
		return out.String(), code
	}
	certificate := []tls.Certificate{*w.Certificate("spiffe://shop.example/ns/wiki/sa/web")}
	caller, callee, gateway := web.Config.EgressAddress+":"+strconv.Itoa(xds.EgressPort), w.Callee.Config.Address, w.Gateways[0].Config.Address
	dial := func(at string) net.Conn {
		address := map[string]string{
			"caller": caller, "terminated": caller, "callee": callee + ":8090", "database": callee + ":5432", "redirects": gateway + ":8081", "plain": gateway + ":8082",
		}[at]
		c, err := net.Dial("tcp", cmp.Or(address, gateway+":"+edgetest.Port))
		if err != nil {
			c, _ = net.Pipe()
			c.Close()
			return c
		}
		t.Cleanup(func() { c.Close() })
		c.SetDeadline(time.Now().Add(4 * mesh.Patience))
		switch at {
		case "caller", "redirects", "plain":
			return c
		case "callee", "database":
			return tls.Client(c, &tls.Config{Certificates: certificate, InsecureSkipVerify: true})
		case "terminated":
			at = "pay.example"
			send(c, "CONNECT pay.example:443 HTTP/1.1\r\nHost: pay.example:443\r\n\r\n")
		}
		return tls.Client(c, &tls.Config{ServerName: at, InsecureSkipVerify: true})
	}
	for _, r := range []refusal{
		{at: "caller", request: mesh.Request("GET", "open.wiki.wiki.mesh", "/open/ready"), status: 200},
		{at: "caller", request: mesh.Request("GET", "one.wiki.wiki.mesh", "/one/ready"), status: 200},
		{at: "caller", request: mesh.Request("GET", "guarded.wiki.mesh", "/ready"), status: 403},
		{at: "terminated", request: mesh.Request("GET", "other.example", "/ready"), status: 403},
		{at: "other.example", request: mesh.Request("GET", "other.example", "/open/ready"), status: 200},
		{at: "open.corp.example", request: mesh.Request("GET", "open.corp.example", "/one/ready"), status: 200},
		{at: "open.corp.example", request: mesh.Request("GET", "open.corp.example", "/rate"), status: 200},
	} {
		w.Until("the proxies to answer "+r.request, poll.Paced(func() bool { status, _ := send(dial(r.at), r.request); return status == r.status }))
	}
	io.WriteString(dial("open.corp.example"), mesh.Request("GET", "open.corp.example", "/one/held"))
	<-held
	database := dial("database")
	io.WriteString(database, "x")
	must(database.Read(make([]byte, 1)))

	began, all := time.Now(), refusals()
	ids := make([]string, len(all))
	for i, r := range all {
		var status int
		if status, ids[i] = send(dial(r.at), r.request); status != r.status || (ids[i] != "") != (r.reason != "" && status != 0) {
			t.Errorf("%s, %.60q: got the status %d and the decision ID %q, want %d", r.at, r.request, status, ids[i], r.status)
		}
	}
	var listed []listedDenial
	find := func(i int) int {
		return slices.IndexFunc(listed, func(d listedDenial) bool {
			if all[i].status == 503 { // the caller's proxy tries again, and each attempt has its own ID
				return d.Path == strings.Fields(all[i].request)[1]
			}
			return d.DecisionID == ids[i] && (ids[i] != "" || d.matches(all[i]))
		})
	}
	for end, missing := time.Now().Add(mesh.Patience), true; missing && time.Now().Before(end); time.Sleep(time.Second / 4) {
		out, _ := ztctl("denied", "-o", "json", "--since", began.Format(time.RFC3339Nano))
		listed, missing = decodeOutput[struct{ Denied []listedDenial }](t, out).Denied, false
		for i, r := range all {
			missing = missing || r.reason != "" && find(i) < 0
		}
	}
	table, _ := ztctl("denied")
	t.Log("\n" + table)
	for i, r := range all {
		if r.reason == "" {
			continue
		}
		j := find(i)
		if j < 0 {
			t.Errorf("%s, %.60q: denied does not list the request", r.at, r.request)
			continue
		}
		d := listed[j]
		listed = slices.Delete(listed, j, j+1)
		if hints := strings.Join(d.Hints, "; "); !d.matches(r) || d.Count != "1" && r.status != 503 || !strings.Contains(hints, r.hint) || strings.Contains(hints, "spec allows") {
			t.Errorf("%s, %.60q: denied lists %+v, want it once with %q and %q", r.at, r.request, d, r.reason, r.hint)
		}
		if ids[i] != "" {
			out, code := ztctl("explain", ids[i])
			if first, _, _ := strings.Cut(out, "\n"); code != app.ExitOK || !strings.Contains(first, "   "+d.Reason) || !strings.Contains(out, r.hint) || strings.Contains(out, "spec allows") {
				t.Errorf("%s, %.60q: explain exits with %d, want %q and %q in:\n%s", r.at, r.request, code, d.Reason, r.hint, out)
			}
		}
	}
	for _, d := range listed {
		if !strings.HasSuffix(d.Path, "/ready") {
			t.Errorf("denied also lists %+v", d)
		}
	}
	if out, _ := ztctl("suggest", "--denied"); !strings.Contains(out, "/closed") || strings.Contains(out, "/large") || strings.Contains(out, "/port") || strings.Contains(out, "/tcp-port") {
		t.Errorf("suggest must propose Grants only for the policy's denials:\n%s", out)
	}
}

// send returns the status and the decision ID of the response to a request. The status is 0 if there is no response.
func send(c net.Conn, request string) (status int, id string) {
	io.WriteString(c, request) // a proxy may respond before it has read everything
	method, _, _ := strings.Cut(request, " ")
	resp, err := http.ReadResponse(bufio.NewReader(c), &http.Request{Method: method})
	if err != nil {
		return 0, ""
	}
	return resp.StatusCode, resp.Header.Get(xds.DecisionHeader)
}

// TestRefusalsAreComplete fails if the proxies get a direct response with a client error that TestRefusals does not provoke.
func TestRefusalsAreComplete(t *testing.T) {
	named := regexp.MustCompile(`respond\("([a-z-]+)",.*, 4\d\d, `)
	for _, file := range must(filepath.Glob("../../xds/*.go")) {
		for _, m := range named.FindAllStringSubmatch(string(must(os.ReadFile(file))), -1) {
			if !slices.ContainsFunc(refusals(), func(r refusal) bool { return r.reason == "route ("+m[1]+")" }) {
				t.Errorf("%s has the direct response %q; add a request for it to refusals", file, m[1])
			}
		}
	}
}
