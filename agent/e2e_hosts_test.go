package agent_test

import (
	"bufio"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/zttest/browser"
	"github.com/ztmesh/ztmesh/internal/zttest/demoidp"
	"github.com/ztmesh/ztmesh/internal/zttest/edgetest"
	"github.com/ztmesh/ztmesh/internal/zttest/stream"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const (
	previewURL, plainURL, bankURL = "https://pr-17.corp.example", "http://pr-17.corp.example", "https://bank.corp.example"

	hostsGateway = `{httpPort: 8480, listeners: [{host: "*.corp.example", port: 8443, publicPort: 443, namespaces: [wiki, bank], certificate: corp}%s], ` +
		"login: {provider: corp, host: login.corp.example, credential: client, client: edge}}"
	hostsPorts = "{serves: [{name: http, port: 8080, protocol: http, target: $APP, upgrades: [websocket]}, " +
		"{name: h2, port: 8081, protocol: http2, target: $APP, hosts: [rpc.example]}]%s}"
	plainListener = `, {host: "*", scheme: http, port: 8480, publicPort: 80, namespaces: [wiki, bank]}`
	bankRoute     = "{gateways: [edge/public], hosts: [bank.corp.example], rules: [{to: [{service: pay}]}]}"
	wikiRoute     = "{gateways: [edge/public], hosts: [%q], rules: [{to: [{service: wiki, port: http}]}]}"
	rpcRoute      = `{gateways: [edge/public], hosts: [%q], rules: [{paths: [/a.B/*], to: [{service: wiki, port: h2}]}], cors: {origins: ["` + wikiURL + `"], credentials: true}}`
	anybody       = "{from: {gateways: [edge/public], anonymous: true}, to: {services: [wiki], "
)

// TestWildcardsAndPlainHTTP serves every host through a wildcard, and then adds a plain listener to the running gateway.
func TestWildcardsAndPlainHTTP(t *testing.T) {
	t.Parallel()
	weak := edgetest.User("walt", "staff")
	weak.Code = ""
	w := loginWorld{edgetest.New(t, edgetest.Config{
		Provider: demoidp.Config{Users: []demoidp.User{edgetest.User("carl", "staff"), edgetest.User("dora", "staff"), weak}},
		App: func(rw http.ResponseWriter, r *http.Request) {
			if strings.HasSuffix(r.URL.Path, "/stream") {
				echoStream(rw, r)
			} else {
				json.NewEncoder(rw).Encode(edgetest.Echo{Host: r.Host, Target: r.RequestURI, Header: r.Header})
			}
		},
		Documents: map[string]string{
			"Mesh mesh/mesh":          "{trustDomain: shop.example, routing: name}",
			"EdgeGateway edge/public": fmt.Sprintf(hostsGateway, ""),
			"Workload wiki/wiki":      fmt.Sprintf(hostsPorts, ""),
			"EdgeRoute wiki/wiki":     fmt.Sprintf(wikiRoute, "*.corp.example"),
			"EdgeRoute wiki/rpc":      fmt.Sprintf(rpcRoute, "*.corp.example"),
			"Grant wiki/staff":        loginGrant("claims: {groups: [staff]}", "ports: [http, h2], except: [{paths: [/admin]}]"),
			"Grant wiki/admin":        loginGrant("claims: {groups: [staff]}, acr: [mfa]", "ports: [http], paths: [/admin/**]"),
			"Workload bank/pay":       "{serves: [{name: http, port: 8080, protocol: http}]}",
			"Grant bank/staff":        "{from: {gateways: [edge/public], users: {provider: corp, claims: {groups: [staff]}}}, to: {services: [pay]}}",
		},
	}).Start(1), t}
	for _, hosts := range []string{"*:80", "*.corp.example:80"} {
		w.Network.Route(hosts, w.Gateways[0].Config.Address+":8480")
	}
	b, streams := w.Network.Browser(), &leaseWorld{World: w.World, t: t}
	w.arrives(b, "dora", previewURL+"/")
	bystander := streams.request(w.PooledClient(true), previewURL+"/a.B/stream", edgetest.Cookie(b, previewURL))
	for _, step := range []func(){
		w.checkWildcard, w.checkPages, w.checkStepUp, w.checkNewGrant, w.checkLogout, w.checkMovedHost, w.checkTakenHost, w.checkMovedAPIHost,
		w.checkWildcardNeeds, w.checkPlainHTTP, w.checkPlainToExternal,
	} {
		step()
		if stream.WantOpen(t, bystander); t.Failed() {
			return
		}
	}
	must(b.Submit(must(b.Open(previewURL+logintoken.LogoutPath))(t), nil))(t)
	stream.WantEnded(t, bystander)
	w.checkLastWildcard()
	w.checkForeignWildcard()
	w.checkPlainBehindBalancer()
}

// TestOnlyPlainListeners starts a gateway without an HTTPS listener, and then adds and removes one. The gateway must confirm each change.
func TestOnlyPlainListeners(t *testing.T) {
	t.Parallel()
	plain := map[string]string{
		"EdgeGateway edge/public": "{listeners: [" + plainListener[2:] + "]}",
		"EdgeRoute wiki/wiki":     "{schemes: [http], " + fmt.Sprintf(wikiRoute, "*.corp.example")[1:],
		"Grant wiki/staff":        anybody + "ports: [http]}}",
	}
	w := loginWorld{edgetest.New(t, edgetest.Config{}), t}
	w.Change(plain)
	w.Callee, w.Gateways = w.Run(edgetest.Workload), []*edgetest.Agent{w.Run(edgetest.Gateway)}
	w.Use(w.Gateways[0])
	w.Network.Route("*.corp.example:80", w.Gateways[0].Config.Address+":8480")
	for range 2 {
		w.Change(plain)
		w.Until("the plain listener serves", func() bool { return w.Get(plainURL).Status == http.StatusOK })
		w.Change(map[string]string{
			"EdgeGateway edge/public": fmt.Sprintf(hostsGateway, plainListener),
			"EdgeRoute wiki/wiki":     "{schemes: [http, https], " + fmt.Sprintf(wikiRoute, "*.corp.example")[1:],
		})
		w.responds(http.StatusOK, plainURL)
		w.Until("the HTTPS listener serves", func() bool { return fetchOK(w.PooledClient(false), previewURL) == nil })
	}
}

// responds sends a GET request and checks its status. The headers are pairs of names and values.
func (w loginWorld) responds(status int, address string, headers ...string) (resp browser.Response, echo edgetest.Echo) {
	w.t.Helper()
	if resp = w.Get(address, headers...); resp.Status != status {
		w.t.Errorf("GET %s with %.20q: got %+v, want status %d", address, headers, resp, status)
	}
	_ = json.Unmarshal([]byte(resp.Body), &echo) // only the application responds with JSON
	return resp, echo
}

func (w loginWorld) checkWildcard() {
	t, b := w.t, w.Network.Browser()
	if echo := w.arrives(b, "anna", previewURL+"/a?b"); echo.Host != "pr-17.corp.example" || echo.Header.Get(logintoken.SubjectHeader) != "id-anna" {
		t.Errorf("the application received %+v", echo)
	}
	cookie := edgetest.Cookie(b, previewURL)
	w.responds(http.StatusUnauthorized, "https://pr-18.corp.example", "Cookie", cookie)
	w.responds(http.StatusOK, previewURL, "Authorization", "Bearer "+w.Provider.BearerToken("anna", "api", nil))
	w.responds(http.StatusNotFound, loginURL+"/a", "Cookie", cookie)

	got, problem := w.Call(logintoken.CLIExchangePath, w.CLIToken(b, "anna", ""), logintoken.ExchangeRequest{Host: "pr-18.corp.example"})
	if problem != nil {
		t.Fatal(problem)
	}
	w.responds(http.StatusOK, "https://pr-18.corp.example", logintoken.Header, got.Token)
	w.responds(http.StatusUnauthorized, previewURL, logintoken.Header, got.Token)

	// Only one of the two routes on the wildcard has a CORS policy.
	for path, want := range map[string]string{"/a.B/call": wikiURL, "/other": ""} {
		preflight := w.Send(http.MethodOptions, previewURL+path, "", "Origin", wikiURL, "Access-Control-Request-Method", "POST")
		resp := w.Send(http.MethodPost, previewURL+path, "", "Origin", wikiURL, "Sec-Fetch-Site", "same-site", "Cookie", cookie)
		if preflight.Header.Get("Access-Control-Allow-Origin") != want || resp.Header.Get("Access-Control-Allow-Origin") != want || (resp.Status == http.StatusOK) != (want != "") {
			t.Errorf("%s: the preflight got %+v, and the request got %+v; want the allowed origin %q", path, preflight, resp, want)
		}
	}
}

// cookieFor logs in at an origin in a new browser, and returns the cookie.
func (w loginWorld) cookieFor(origin string, status int) string {
	w.t.Helper()
	b := w.Network.Browser()
	w.shows(w.Visit(b, "anna", origin), status)
	return edgetest.Cookie(b, origin)
}

// checkMovedHost moves a host between the routes of one namespace, which must keep its logins.
func (w loginWorld) checkMovedHost() {
	var cookies []string
	for _, change := range []map[string]string{
		{"EdgeRoute wiki/docs": fmt.Sprintf(wikiRoute, "docs.corp.example")},
		{"EdgeRoute wiki/docs": ""},
		{"EdgeRoute wiki/wiki": fmt.Sprintf(wikiRoute, "**.corp.example"), "EdgeRoute wiki/rpc": fmt.Sprintf(rpcRoute, "**.corp.example")},
	} {
		cookies = append(cookies, w.cookieFor(docsURL, http.StatusOK))
		w.Change(change)
		for i, cookie := range cookies {
			if resp := w.Send(http.MethodPost, docsURL, "", "Cookie", cookie); resp.Status != http.StatusOK {
				w.t.Errorf("after the change %v, login %d got %+v", change, i+1, resp)
			}
		}
	}
}

// drops checks that the gateway neither forwards nor renews a login. A backend's own denial would have the status 403.
func (w loginWorld) drops(origin, cookie string) {
	w.t.Helper()
	w.responds(http.StatusUnauthorized, origin, "Cookie", cookie)
	w.responds(http.StatusUnauthorized, origin, logintoken.Header, strings.TrimPrefix(cookie, logintoken.Cookie+"="))
	page := w.Get(origin+logintoken.DeniedPath+"id?/", "Cookie", cookie, "Sec-Fetch-Mode", "navigate")
	if renewal := w.Get(origin+logintoken.Prefix+"renew", "Cookie", cookie); strings.Contains(cookiesSetBy(renewal)+cookiesSetBy(page), logintoken.Cookie+"=ey") ||
		strings.Contains(page.Body, "anna") {
		w.t.Errorf("the servers accepted the login for %s: %+v, %+v", origin, renewal, page)
	}
}

// checkTakenHost lets another namespace take a host from the wildcard and give it back. The bank has no instance, so the
// requests that the gateway forwards to it get the status 503.
func (w loginWorld) checkTakenHost() {
	ofWildcard := w.cookieFor(bankURL, http.StatusOK)
	w.Change(map[string]string{"EdgeRoute wiki/docs": fmt.Sprintf(wikiRoute, "bank.corp.example")})
	ofExactHost := w.cookieFor(bankURL, http.StatusOK)
	w.Change(map[string]string{"EdgeRoute wiki/docs": "", "EdgeRoute bank/pay": bankRoute})
	w.drops(bankURL, ofWildcard)
	w.drops(bankURL, ofExactHost)

	b := w.Network.Browser()
	w.shows(w.Visit(b, "anna", bankURL), http.StatusServiceUnavailable)
	w.Change(map[string]string{"EdgeRoute bank/pay": ""})
	w.drops(bankURL, edgetest.Cookie(b, bankURL))
	w.arrives(b, "anna", bankURL+"/")

	// A logout ends the whole session, even at a host that no longer accepts the token.
	w.arrives(b, "anna", docsURL+"/")
	elsewhere := edgetest.Cookie(b, docsURL)
	w.Change(map[string]string{"EdgeRoute bank/pay": bankRoute})
	must(b.Submit(must(b.Open(bankURL+logintoken.LogoutPath))(w.t), nil))(w.t)
	w.ends(docsURL, elsewhere)
	w.Change(map[string]string{"EdgeRoute bank/pay": ""})
}

// loadDocs returns the status of a page load.
func (w loginWorld) loadDocs(cookie string) int {
	return w.Get(docsURL+"/", "Cookie", cookie, "Sec-Fetch-Mode", "navigate", "Sec-Fetch-Dest", "document").Status
}

// checkMovedAPIHost lets another namespace take a page's API host from the wildcard. The host then rejects its cookies, so
// the page must repeat its login, but only once.
func (w loginWorld) checkMovedAPIHost() {
	with := func(route, field string) string { return "{" + field + ", " + route[1:] }
	const cors = `cors: {origins: ["` + docsURL + `"], credentials: true}`
	w.Change(map[string]string{
		"EdgeRoute wiki/docs": with(fmt.Sprintf(wikiRoute, "docs.corp.example"), "apiHosts: [bank.corp.example]"),
		"EdgeRoute wiki/wiki": with(fmt.Sprintf(wikiRoute, "**.corp.example"), cors),
	})
	for _, bank := range []string{with(bankRoute, cors), ""} {
		cookie := w.cookieFor(docsURL, http.StatusOK)
		if status := w.loadDocs(cookie); status != http.StatusOK {
			w.t.Errorf("a page load with a new login got status %d", status)
		}
		w.Change(map[string]string{"EdgeRoute bank/pay": bank})
		if status := w.loadDocs(cookie); status != http.StatusFound {
			w.t.Errorf("after the API host's move, a page load got status %d, want a redirect to a new login", status)
		}
	}
	w.Change(map[string]string{"EdgeRoute wiki/docs": "", "EdgeRoute wiki/wiki": fmt.Sprintf(wikiRoute, "**.corp.example")})
}

// checkLastWildcard removes all wildcards. Their tokens remain bound to their namespace, unlike those of an exact host.
func (w loginWorld) checkLastWildcard() {
	w.Change(map[string]string{"EdgeRoute bank/pay": ""})
	ofWildcard := w.cookieFor(bankURL, http.StatusOK)
	w.Change(map[string]string{"EdgeRoute wiki/wiki": fmt.Sprintf(wikiRoute, "bank.corp.example"), "EdgeRoute wiki/rpc": ""})
	ofExactHost := w.cookieFor(bankURL, http.StatusOK)
	w.Change(map[string]string{"EdgeRoute wiki/wiki": "", "EdgeRoute bank/pay": bankRoute})
	w.drops(bankURL, ofWildcard)
	w.responds(http.StatusServiceUnavailable, bankURL, "Cookie", ofExactHost)
}

// checkForeignWildcard lets another namespace add and remove a wildcard that matches a page's API host. The page must keep its login.
func (w loginWorld) checkForeignWildcard() {
	w.Change(map[string]string{
		"EdgeRoute wiki/docs": fmt.Sprintf(wikiRoute, "docs.corp.example"),
		"EdgeRoute wiki/rpc":  strings.Replace(fmt.Sprintf(rpcRoute, "rpc.corp.example"), wikiURL, docsURL, 1),
	})
	for _, route := range []string{strings.Replace(bankRoute, "bank.corp.example", `"*"`, 1), bankRoute} {
		cookie := w.cookieFor(docsURL, http.StatusOK)
		w.Change(map[string]string{"EdgeRoute bank/pay": route})
		if status := w.loadDocs(cookie); status != http.StatusOK {
			w.t.Errorf("after the bank applied the route %s, a page load got status %d, want 200", route, status)
		}
	}
}

// checkWildcardNeeds checks that an existing login gets a claim that the wildcard's backend starts to receive.
func (w loginWorld) checkWildcardNeeds() {
	_, cookie := w.loggedIn("anna")
	w.Change(map[string]string{
		"IdentityProvider mesh/corp": "{issuer: $ISSUER, audiences: [api], jwks: {uri: $JWKS, ca: $CA}, claims: [{name: groups, kind: list}], forward: {groupsClaim: groups}}",
		"Workload wiki/wiki":         fmt.Sprintf(hostsPorts, ", oauth2ProxyHeaders: x-forwarded, oauth2ProxyProvider: corp"),
	})
	w.Until("the request has the groups, and the response has a new cookie", func() bool {
		resp, echo := w.responds(http.StatusOK, wikiURL, "Cookie", cookie)
		return echo.Header.Get("X-Forwarded-Groups") == "staff" && strings.HasPrefix(cookiesSetBy(resp), logintoken.Cookie)
	})
}

func (w loginWorld) checkPlainHTTP() {
	t, b := w.t, w.Network.Browser()
	redirects := func(from string, status int, to string) {
		t.Helper()
		if resp, _ := w.responds(status, from); resp.Header.Get("Location") != to {
			t.Errorf("%s leads to %q, want %s", from, resp.Header.Get("Location"), to)
		}
	}
	redirects(plainURL+"/open/a", http.StatusPermanentRedirect, previewURL+"/open/a")
	w.Change(map[string]string{
		"EdgeGateway edge/public": fmt.Sprintf(hostsGateway, plainListener),
		"EdgeRoute bank/pay":      bankRoute,
		"EdgeRoute wiki/plain": `{gateways: [edge/public], hosts: ["*"], schemes: [http], rules: [{paths: [/up], redirect: {scheme: https}}, ` +
			"{paths: [/open/limited], requestsPerMinute: 1, maxBodyBytes: 4, to: [{service: wiki, port: http}]}, {paths: [/a.B/*], to: [{service: wiki, port: h2}]}, " +
			"{to: [{service: wiki, port: http}], requestHeaders: {set: {x-mode: plain}}}]}",
		"EdgeRoute bank/plain": "{gateways: [edge/public], hosts: [old.corp.example], schemes: [http], rules: [{rewrite: {prefix: /v2}, to: [{service: pay}]}]}",
		"Grant wiki/open":      anybody + "ports: [http, h2], paths: [/open/*, /a.B/stream]}}",
		"Grant wiki/sockets":   anybody + "ports: [http], paths: [/open/stream], upgrades: [websocket]}}",
	})
	w.Until("the plain listener serves", func() bool { return w.Get("http://any.example/open/a").Status == http.StatusOK })
	redirects(plainURL+"/up?a", http.StatusFound, previewURL+"/up?a")
	redirects("http://bank.corp.example/a", http.StatusPermanentRedirect, bankURL+"/a")
	redirects("http://login.corp.example/a", http.StatusPermanentRedirect, loginURL+"/a")
	w.responds(http.StatusNotFound, plainURL+logintoken.LoginPath)
	w.responds(http.StatusNotFound, "http://wiki.wiki.mesh/open/a")
	w.shows(must(b.Open(plainURL+"/private"))(t), http.StatusForbidden, "plain HTTP never has a user")

	w.arrives(b, "anna", previewURL+"/")
	for name, value := range map[string]string{
		"Cookie": edgetest.Cookie(b, previewURL), logintoken.Header: b.Cookies(previewURL)[logintoken.Cookie],
		"Authorization": "Bearer " + w.Provider.BearerToken("anna", "api", nil),
	} {
		w.responds(http.StatusOK, previewURL+"/private", name, value)
		w.responds(http.StatusForbidden, plainURL+"/private", name, value, "X-Forwarded-Proto", "https")
		_, echo := w.responds(http.StatusOK, plainURL+"/open/a", name, value, "X-Forwarded-Proto", "https")
		if h := echo.Header; h.Get(logintoken.SubjectHeader)+h.Get(name) != "" || h.Get("X-Forwarded-Proto") != "http" || h.Get("X-Mode") != "plain" {
			t.Errorf("with a user in %s, the application received %v", name, h)
		}
	}
	jwt := w.Provider.BearerToken("anna", "api", nil)
	for _, header := range []string{"Bearer ." + jwt, "Bearer " + strings.Replace(jwt, ".", "..", 1), "bEARER   " + jwt + ".", "Bearer\t" + jwt + "==", "Basic dTpw, Bearer " + jwt} {
		w.responds(http.StatusForbidden, plainURL+"/private", "Authorization", header)
		if _, echo := w.responds(http.StatusOK, plainURL+"/open/a", "Authorization", header); echo.Header.Get(logintoken.SubjectHeader)+echo.Header.Get("Authorization") != "" {
			t.Errorf("with the header %.20q, the application received %v", header, echo.Header)
		}
	}
	for _, own := range []string{"Bearer key-of-a-customer", "Bearer key.secret", "Basic dTpw"} {
		if _, echo := w.responds(http.StatusOK, plainURL+"/open/a", "Authorization", own); echo.Header.Get("Authorization") != own {
			t.Errorf("the application received %v, want the credentials %q", echo.Header, own)
		}
	}
	if resp := w.Send(http.MethodPost, plainURL+"/open/limited", "too long"); resp.Status != http.StatusRequestEntityTooLarge {
		t.Errorf("a long body got %+v", resp)
	}
	w.Until("the rate limit applies", func() bool { return w.Get(plainURL+"/open/limited").Status == http.StatusTooManyRequests })

	w.checkPlainRecord()

	streams := w.openPlainStreams()
	stream.WantOpen(t, streams...)
	w.Change(map[string]string{"Grant wiki/open": "", "Grant wiki/sockets": ""})
	stream.WantEnded(t, streams...)
}

// checkPlainRecord checks that the gateway's own denial is recorded with the rewrite of the plain route.
func (w loginWorld) checkPlainRecord() {
	w.responds(http.StatusForbidden, "http://old.corp.example/a")
	w.Until("the denial has the path /v2/a", func() bool {
		records := must(w.Admin().ListDecisions(w.t.Context(), &ztv1.ListDecisionsRequest{Service: "bank/pay"}))(w.t)
		for page, err := records.Recv(); err == nil; page, err = records.Recv() {
			if slices.ContainsFunc(page.Records, func(r *ztv1.DecisionRecord) bool { return r.Host == "old.corp.example" && r.Path == "/v2/a" }) {
				return true
			}
		}
		return false
	})
}

// checkPlainBehindBalancer sends the PROXY protocol to a plain port, and then blocks the service.
func (w loginWorld) checkPlainBehindBalancer() {
	gateway := func(balancers string) string {
		return fmt.Sprintf(hostsGateway, ", {host: hooks.example, scheme: http, port: 8481, namespaces: [wiki], proxyProtocol: true, loadBalancerCIDRs: ["+balancers+"]}")
	}
	w.Change(map[string]string{
		"EdgeGateway edge/public": gateway("127.0.0.0/8"), "Service wiki/nas": "", "Grant wiki/nas": "", "Grant wiki/nas-open": "",
		"Exception wiki/plain": "", "Exception wiki/nas": "", "Exception edge/nas": "",
		"EdgeRoute wiki/plain": "{gateways: [edge/public], hosts: [hooks.example], schemes: [http], rules: [{to: [{service: wiki, port: http}]}]}",
		"Grant wiki/open":      anybody + "ports: [http]}, when: {sourceCIDRs: [192.0.2.0/24]}}",
	})
	// The status is 0 if the gateway closes the connection.
	send := func(preamble, headers string) (status int, body string) {
		conn, err := new(net.Dialer).DialContext(w.t.Context(), "tcp", w.Gateways[0].Config.Address+":8481")
		if err != nil {
			return 0, ""
		}
		defer conn.Close()
		fmt.Fprint(conn, preamble+"GET /a HTTP/1.1\r\nHost: hooks.example\r\n"+headers+"\r\n")
		resp, err := http.ReadResponse(bufio.NewReader(conn), nil)
		if err != nil {
			return 0, ""
		}
		defer resp.Body.Close()
		return resp.StatusCode, string(must(io.ReadAll(resp.Body))(w.t))
	}
	gets := func(what, preamble string, want int) {
		w.Until(fmt.Sprint(what, " gets status ", want), func() bool { status, _ := send(preamble, ""); return status == want })
	}
	const inside, outside = "PROXY TCP4 192.0.2.9 192.0.2.1 1000 80\r\n", "PROXY TCP4 198.51.100.1 192.0.2.1 1000 80\r\n"
	gets("a client in the grant's range", inside, http.StatusOK)
	gets("another client", outside, http.StatusForbidden)
	gets("a connection without the preamble", "", 0)
	w.responds(http.StatusPermanentRedirect, "http://login.corp.example/") // the httpPort needs no preamble

	w.Change(map[string]string{"Block mesh/anna": "{users: {provider: corp, subjects: [id-anna]}, reason: r}"})
	repeated := "Authorization: Basic dTpw\r\nAuthorization: Bearer " + w.Provider.BearerToken("anna", "api", nil) + "\r\n"
	if status, body := send(inside, repeated); status != http.StatusOK || !strings.Contains(body, `"X-Real-Ip":["192.0.2.9"]`) || strings.Contains(body, "Authorization") {
		w.t.Errorf("with a blocked user's token in a second header, got %d %s, want an anonymous request from 192.0.2.9", status, body)
	}
	w.Change(map[string]string{"Block wiki/all": "{services: [wiki], reason: r}"})
	w.Until("the Block denies the request", func() bool {
		status, _ := send(inside, "")
		return status == http.StatusForbidden || status == http.StatusServiceUnavailable
	})
	w.Change(map[string]string{"Block wiki/all": ""})
	gets("a client after the Block", inside, http.StatusOK)
	w.Change(map[string]string{"EdgeGateway edge/public": gateway("10.0.0.0/8")})
	gets("a peer that is no load balancer", inside, 0)
}

// checkPlainToExternal sends plain HTTP to an external service, for which the gateway itself decides. It then removes the listener.
func (w loginWorld) checkPlainToExternal() {
	server := httptest.NewServer(http.HandlerFunc(func(rw http.ResponseWriter, r *http.Request) {
		rw.Header().Set("Location", "http://"+r.Host+"/next")
		json.NewEncoder(rw).Encode(edgetest.Echo{Header: r.Header})
	}))
	defer server.Close()
	_, port, _ := net.SplitHostPort(server.Listener.Addr().String())
	const reserved = "{finding: reserved-address, subject: wiki/nas, peers: [127.0.0.0/8], owner: o, reason: r, until: 2040-01-01T00:00:00Z}"
	gateway := "{destinations: [{hosts: [localhost], ports: [" + port + "], namespaces: [wiki]}], " + hostsGateway[1:]
	w.Change(map[string]string{
		"EdgeGateway edge/public": fmt.Sprintf(gateway, plainListener),
		"Service wiki/nas":        "{external: {hosts: [localhost], port: " + port + ", tls: {disabled: true}}}",
		"Exception wiki/plain":    "{finding: plaintext-egress, subject: wiki/nas, owner: o, reason: r, until: 2040-01-01T00:00:00Z}",
		"Exception wiki/nas":      reserved, "Exception edge/nas": reserved,
		"Grant wiki/nas":      "{from: {gateways: [edge/public], users: {provider: corp}}, to: {services: [nas]}}",
		"Grant wiki/nas-open": "{from: {gateways: [edge/public], anonymous: true}, to: {services: [nas], paths: [/open]}}",
		"EdgeRoute wiki/nas":  `{gateways: [edge/public], hosts: [nas.corp.example], schemes: [http, https], rules: [{to: [{service: nas}]}]}`,
	})
	b := w.Network.Browser()
	w.Until("the gateway reaches the external service", func() bool { return w.Visit(b, "anna", "https://nas.corp.example/a").Status == http.StatusOK })
	user := []string{"Cookie", edgetest.Cookie(b, "https://nas.corp.example"), "Authorization", "Bearer " + w.Provider.BearerToken("anna", "api", nil)}
	w.responds(http.StatusForbidden, "http://nas.corp.example/a", user...)
	for _, origin := range []string{"http://nas.corp.example", "https://nas.corp.example"} {
		if resp, _ := w.responds(http.StatusOK, origin+"/open", user...); resp.Header.Get("Location") != origin+"/next" {
			w.t.Errorf("the response at %s has the location %q", origin, resp.Header.Get("Location"))
		}
	}
	w.Change(map[string]string{"EdgeGateway edge/public": fmt.Sprintf(gateway, ""), "EdgeRoute wiki/plain": "", "EdgeRoute bank/plain": "", "EdgeRoute wiki/nas": ""})
	w.Until("the port only redirects again", func() bool { return w.Get(plainURL+"/open/a").Status == http.StatusPermanentRedirect })
}

// openPlainStreams opens a gRPC call and a WebSocket without TLS.
func (w loginWorld) openPlainStreams() []*stream.Echo {
	t, h2c := w.t, &http.Transport{DialContext: w.Network.Dial, Protocols: &http.Protocols{}}
	h2c.Protocols.SetUnencryptedHTTP2(true)
	t.Cleanup(h2c.CloseIdleConnections)
	call := (&leaseWorld{World: w.World, t: t}).request(&http.Client{Transport: h2c}, plainURL+"/a.B/stream", "")

	conn := must(w.Network.Dial(t.Context(), "tcp", "any.example:80"))(t)
	t.Cleanup(func() { conn.Close() })
	fmt.Fprint(conn, "GET /open/stream HTTP/1.1\r\nHost: any.example\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n")
	r := bufio.NewReader(conn)
	resp := must(http.ReadResponse(r, nil))(t)
	if resp.Body.Close(); resp.StatusCode != http.StatusSwitchingProtocols {
		t.Fatalf("the WebSocket got %+v", resp)
	}
	socket := stream.New("a plain WebSocket", conn)
	go socket.Receive(r)
	return []*stream.Echo{call, socket}
}
