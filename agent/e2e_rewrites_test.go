package agent_test

import (
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/zttest/edgetest"
	"github.com/ztmesh/ztmesh/internal/zttest/stream"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestLoginUnderRewrites checks that people stay at their own URL, while grants and records have the rewritten path.
func TestLoginUnderRewrites(t *testing.T) {
	t.Parallel()
	const route, app = "{gateways: [edge/public], hosts: [wiki.corp.example], rules: [%s" +
		"{paths: [/app/**], rewrite: {prefix: /}, to: [{service: wiki}]}, {paths: [/], to: [{service: wiki}]}]}", wikiURL + "/app"
	w := loginWorld{edgetest.New(t, edgetest.Config{Documents: map[string]string{
		"EdgeRoute wiki/wiki": fmt.Sprintf(route, ""),
		"Grant wiki/staff":    loginGrant("claims: {groups: [staff]}", `ports: [http], paths: [/docs/**], userPaths: ["/users/{sub}"]`),
		"Grant wiki/open":     "{from: {gateways: [edge/public], anonymous: true}, to: {services: [wiki], ports: [http], paths: [/open]}}",
		"Grant wiki/admin":    loginGrant("claims: {groups: [staff]}, acr: [mfa]", "ports: [http], paths: [/admin/**]"),
		"Grant wiki/reports":  strings.TrimSuffix(loginGrant("subjects: [id-anna]", "ports: [http], paths: [/reports]"), "}") + ", onRequest: {approvers: {provider: corp, subjects: [boss]}}}",
	}}).Start(1), t}

	b := w.Network.Browser()
	for _, path := range []string{"/docs/a?b=%2F", "/users/id-anna", "/admin/x"} { // the callee asks for the login, and then for the step-up
		echo := w.arrives(b, "anna", app+path)
		if echo.Target != path || echo.Header.Get("X-Forwarded-Prefix") != "/app" || echo.Header.Get(logintoken.OriginalPathHeader) != "" {
			t.Errorf("the application received %+v, want %s with the prefix /app", echo, path)
		}
	}
	w.shows(w.Visit(b, "anna", app+"/users/id-bob"), http.StatusForbidden)
	w.shows(w.Visit(b, "anna", app+"/reports"), http.StatusForbidden, "Request wiki/reports")
	w.shows(w.Visit(b, "anna", app+"/docs/%252e"), http.StatusForbidden, "URL not accepted")
	w.shows(w.Visit(b, "anna", loginURL+logintoken.HomeLoginPath), http.StatusOK, wikiHost+"/app/admin")

	server := httptest.NewServer(http.HandlerFunc(func(rw http.ResponseWriter, r *http.Request) {
		json.NewEncoder(rw).Encode(edgetest.Echo{Target: r.RequestURI, Header: r.Header})
	}))
	defer server.Close()
	_, port, _ := net.SplitHostPort(server.Listener.Addr().String())
	exception := func(finding, more string) string {
		return "{finding: " + finding + ", subject: wiki/nas, " + more + "owner: o, reason: r, until: 2040-01-01T00:00:00Z}"
	}
	w.Change(map[string]string{
		"EdgeGateway " + edgetest.Gateway: "{destinations: [{hosts: [localhost], ports: [" + port + "], namespaces: [wiki]}], " + edgetest.GatewaySpec("")[1:],
		"Service wiki/nas":                "{external: {hosts: [localhost], port: " + port + ", tls: {disabled: true}}}",
		"Exception wiki/plain":            exception("plaintext-egress", ""),
		"Exception wiki/nas":              exception("reserved-address", "peers: [127.0.0.0/8], "),
		"Exception edge/nas":              exception("reserved-address", "peers: [127.0.0.0/8], "),
		"Grant wiki/nas":                  "{from: {gateways: [edge/public], users: {provider: corp}}, to: {services: [nas], paths: [/share/a]}}",
		"Workload wiki/closed":            "{serves: [{name: http, port: 8080, protocol: http}]}",
		"EdgeRoute wiki/wiki": fmt.Sprintf(route, "{paths: [/share/**], rewrite: {prefix: /private}, to: [{service: nas}]}, "+
			"{paths: [/nas/**], rewrite: {prefix: /share}, to: [{service: nas}]}, {paths: [/closed/**], rewrite: {prefix: /inner}, to: [{service: closed}]}, "),
	})
	w.Until("the gateway reaches the external service", func() bool { return w.Visit(b, "anna", wikiURL+"/nas/a").Status == http.StatusOK })
	if echo := w.arrives(b, "anna", wikiURL+"/nas/a?b"); echo.Target != "/share/a?b" || echo.Header.Get(logintoken.OriginalPathHeader) != "" {
		t.Errorf("the external service received %+v, want /share/a?b", echo)
	}
	w.shows(w.Visit(b, "anna", wikiURL+"/share/a"), http.StatusForbidden)
	w.shows(w.Visit(b, "anna", wikiURL+"/closed/a"), http.StatusForbidden)

	missing := []string{"wiki/wiki /users/id-bob", "wiki/nas /private/a", "wiki/closed /inner/a"}
	w.Until("the denials are recorded with their rewritten paths", func() bool {
		records, err := w.Admin().ListDecisions(t.Context(), &ztv1.ListDecisionsRequest{})
		for err == nil {
			var resp *ztv1.ListDecisionsResponse
			resp, err = records.Recv()
			for _, r := range resp.GetRecords() {
				missing = slices.DeleteFunc(missing, func(s string) bool { return !r.Allowed && s == r.Service+" "+r.Path })
			}
		}
		return len(missing) == 0
	})
}

// checkRewrites opens streams whose paths the gateway rewrites, and whose backend is a subset. They must last until the rewrite changes.
func (w *leaseWorld) checkRewrites() {
	route := func(prefix string) string {
		rule := "{paths: [/%s/**], query: {v: ['1']}, rewrite: {prefix: %s}, to: [{service: wiki, port: %s, subset: blue}], requestHeaders: {set: {x-mode: routed}}}, "
		return fmt.Sprintf(leaseRoute, fmt.Sprintf(rule, "web", prefix, "http")+fmt.Sprintf(rule, "rpc", prefix, "h2"))
	}
	w.change("EdgeRoute wiki/wiki", route("/one"))
	token, long := w.token("anna", time.Hour), strings.Repeat("x", 25_000) // a lease has no room for two copies of this query
	streams := []*stream.Echo{
		w.request(w.clients[0], wikiURL+"/web/events?v=1&"+long, token), w.request(w.clients[0], wikiURL+"/rpc/a.B/call?v=1", token),
		w.upgrade(w.gateways[0], "GET /web/socket?v=1 HTTP/1.1\r\nHost: wiki.corp.example\r\nConnection: upgrade\r\nUpgrade: websocket", token),
	}
	w.gateways[0].waitMetrics(w.t, "", `zt_agent_leases{kind="events"} 2`, `zt_agent_leases{kind="grpc"} 2`, "zt_agent_leases_unverified 0")
	stream.WantOpen(w.t, streams...)
	w.change("EdgeRoute wiki/wiki", route("/two"))
	stream.WantEnded(w.t, streams...)
	w.change("EdgeRoute wiki/wiki", fmt.Sprintf(leaseRoute, ""))
}
