package agent_test

import (
	"bufio"
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/zttest/browser"
	"github.com/ztmesh/ztmesh/internal/zttest/demoidp"
	"github.com/ztmesh/ztmesh/internal/zttest/edgetest"
	"github.com/ztmesh/ztmesh/internal/zttest/stream"
)

const (
	previewURL, plainURL, bankURL = "https://pr-17.corp.example", "http://pr-17.corp.example", "https://bank.corp.example"

	hostsGateway = `{httpPort: 8480, listeners: [{host: "*.corp.example", port: 8443, publicPort: 443, namespaces: [wiki, bank], certificate: corp}%s], ` +
		"login: {provider: corp, host: login.corp.example, credential: client, client: edge}}"
	hostsPorts = "{serves: [{name: http, port: 8080, protocol: http, target: $APP, upgrades: [websocket]}, " +
		"{name: h2, port: 8081, protocol: http2, target: $APP, hosts: [rpc.example]}]%s}"
	plainListener = `, {host: "*", scheme: http, port: 8480, publicPort: 80, namespaces: [wiki]}`
	bankRoute     = "{gateways: [edge/public], hosts: [bank.corp.example], rules: [{to: [{service: pay}]}]}"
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
			"EdgeRoute wiki/wiki":     `{gateways: [edge/public], hosts: ["*.corp.example"], rules: [{to: [{service: wiki, port: http}]}]}`,
			"EdgeRoute wiki/rpc": `{gateways: [edge/public], hosts: ["*.corp.example"], rules: [{paths: [/a.B/*], to: [{service: wiki, port: h2}]}], ` +
				`cors: {origins: ["` + wikiURL + `"], credentials: true}}`,
			"Grant wiki/staff":  loginGrant("claims: {groups: [staff]}", "ports: [http, h2], except: [{paths: [/admin]}]"),
			"Grant wiki/admin":  loginGrant("claims: {groups: [staff]}, acr: [mfa]", "ports: [http], paths: [/admin/**]"),
			"Workload bank/pay": "{serves: [{name: http, port: 8080, protocol: http}]}",
			"Grant bank/staff":  "{from: {gateways: [edge/public], users: {provider: corp, claims: {groups: [staff]}}}, to: {services: [pay]}}",
		},
	}).Start(1), t}
	for _, hosts := range []string{"*:80", "*.corp.example:80"} {
		w.Network.Route(hosts, w.Gateways[0].Config.Address+":8480")
	}
	b, streams := w.Network.Browser(), &leaseWorld{World: w.World, t: t}
	w.arrives(b, "dora", previewURL+"/")
	bystander := streams.request(w.PooledClient(true), previewURL+"/a.B/stream", edgetest.Cookie(b, previewURL))
	for _, step := range []func(){
		w.checkWildcard, w.checkPages, w.checkStepUp, w.checkNewGrant, w.checkLogout, w.checkTakenHost, w.checkWildcardNeeds, w.checkPlainHTTP, w.checkPlainToExternal,
	} {
		step()
		if stream.WantOpen(t, bystander); t.Failed() {
			return
		}
	}
	must(b.Submit(must(b.Open(previewURL+logintoken.LogoutPath))(t), nil))(t)
	stream.WantEnded(t, bystander)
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

// checkTakenHost lets another namespace take a host from the wildcard and give it back.
func (w loginWorld) checkTakenHost() {
	w.Change(map[string]string{"EdgeRoute bank/pay": bankRoute})
	b := w.Network.Browser()
	w.shows(w.Visit(b, "anna", bankURL), http.StatusServiceUnavailable) // the bank has no instance
	cookie := edgetest.Cookie(b, bankURL)
	w.Change(map[string]string{"EdgeRoute bank/pay": ""})
	if resp := w.Get(bankURL, "Cookie", cookie); resp.Status != http.StatusUnauthorized && resp.Status != http.StatusForbidden {
		w.t.Errorf("with a token for the other namespace's route, got %+v, want a denial", resp)
	}
	w.arrives(b, "anna", bankURL+"/")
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
	const anybody = "{from: {gateways: [edge/public], anonymous: true}, to: {services: [wiki], "
	w.Change(map[string]string{
		"EdgeGateway edge/public": fmt.Sprintf(hostsGateway, plainListener),
		"EdgeRoute bank/pay":      bankRoute,
		"EdgeRoute wiki/plain": `{gateways: [edge/public], hosts: ["*"], schemes: [http], rules: [{paths: [/up], redirect: {scheme: https}}, ` +
			"{paths: [/open/limited], requestsPerMinute: 1, maxBodyBytes: 4, to: [{service: wiki, port: http}]}, {paths: [/a.B/*], to: [{service: wiki, port: h2}]}, " +
			"{to: [{service: wiki, port: http}], requestHeaders: {set: {x-mode: plain}}}]}",
		"Grant wiki/open":    anybody + "ports: [http, h2], paths: [/open/*, /a.B/stream]}}",
		"Grant wiki/sockets": anybody + "ports: [http], paths: [/open/stream], upgrades: [websocket]}}",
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
	for _, own := range []string{"Bearer key-of-a-customer", "Basic dTpw"} {
		if _, echo := w.responds(http.StatusOK, plainURL+"/open/a", "Authorization", own); echo.Header.Get("Authorization") != own {
			t.Errorf("the application received %v, want the credentials %q", echo.Header, own)
		}
	}
	if resp := w.Send(http.MethodPost, plainURL+"/open/limited", "too long"); resp.Status != http.StatusRequestEntityTooLarge {
		t.Errorf("a long body got %+v", resp)
	}
	w.Until("the rate limit applies", func() bool { return w.Get(plainURL+"/open/limited").Status == http.StatusTooManyRequests })

	streams := w.openPlainStreams()
	stream.WantOpen(t, streams...)
	w.Change(map[string]string{"Grant wiki/open": "", "Grant wiki/sockets": ""})
	stream.WantEnded(t, streams...)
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
	w.Change(map[string]string{"EdgeGateway edge/public": fmt.Sprintf(gateway, ""), "EdgeRoute wiki/plain": "", "EdgeRoute wiki/nas": ""})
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
