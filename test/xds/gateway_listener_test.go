package xds_test

import (
	"bufio"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

const receivedSubject = ">" + logintoken.SubjectHeader

// TestIngress sends requests through a real gateway to a real callee.
func TestIngress(t *testing.T) {
	t.Parallel()
	t.Run("released proxy", func(t *testing.T) { testIngress(t, false) })
	t.Run("current proxy", func(t *testing.T) { testIngress(t, true) })
}

func testIngress(t *testing.T, optimizes bool) {
	t.Parallel()
	p, conf, idp := newPKI(t), xdstest.PublicConfig(), newSigner(t, "one")
	conf.Providers = []xds.Provider{xdstest.Provider("one", idp.jwks())}
	c := newControl(t, p)
	c.optimizes = optimizes
	c.countTraffic().interval = 250 * time.Millisecond
	m := newPublicMesh(t, p, c, conf)

	// No login is valid until the gateway has the list of ended logins.
	m.send("GET", xdstest.WikiHost, "/", "Cookie", m.cookie(xdstest.WikiHost, "alice")).expect(t, 401)
	m.acceptLogins()

	t.Run("routes", m.testRoutes)
	t.Run("header values", m.testHeaderValues)
	t.Run("forwarded headers", m.testForwardedHeaders)
	t.Run("plain HTTP", m.testPlainHTTP)
	t.Run("cookies", m.testCookies)
	t.Run("invalid logins", m.testInvalidLogins)
	t.Run("bearer tokens", func(t *testing.T) {
		m.send("GET", xdstest.WikiHost, "/", "Authorization", "bearer "+idp.token(t, claims(), nil)).expect(t, 200)
		m.send("GET", xdstest.WikiHost, "/", "Authorization", "Bearer "+idp.token(t, claims("aud", "other"), nil)).expect(t, 401)
		m.send("GET", xdstest.WikiHost, "/", "Authorization", "Basic YTpi", "Cookie", m.cookie(xdstest.WikiHost, "alice")).expect(t, 200, ">Authorization", "Basic YTpi")
	})
	t.Run("own tokens", func(t *testing.T) {
		for _, token := range []string{"Bearer 1|se+cret", "Bearer " + idp.token(t, claims("aud", "other"), nil)} {
			m.send("GET", xdstest.BlogHost, "/", "Authorization", token).expect(t, 200, ">Authorization", token, receivedSubject, "")
			m.send("GET", xdstest.BlogHost, "/secret", "Authorization", token).expect(t, 401, "www-authenticate", "Bearer")
		}
	})
	t.Run("denials", m.testDenials)
	t.Run("denied paths", m.testDeniedPaths)
	t.Run("error pages", m.testErrorPages)
	t.Run("cross-site requests", m.testCrossSite)
	t.Run("WebSockets", m.testWebSockets)
	t.Run("tunnels", m.testTunnels)
	t.Run("client addresses", m.testClientAddresses)
	t.Run("portal", m.testPortal)
	t.Run("sizes", m.testSizes)
	t.Run("ended logins", m.testEndedLogins)
	t.Run("certificates", m.testCertificates)
	t.Run("load balancers", m.testLoadBalancers)
	t.Run("rates", m.testRates)
	t.Run("many rules", m.testManyRules)
	t.Run("counts", m.testCounts)

	check(t, m.Stop(patience)) // stopping Envoy flushes its access log
	log := m.Log()
	if strings.Contains(log, "eyJ") || strings.Contains(log, "private") || strings.Contains(log, "script log") {
		t.Error("the log has a token, a query or a script's error")
	}
	if !strings.Contains(log, `"user":"alice"`) || !strings.Contains(log, `"client":"192.0.2.7"`) {
		t.Error("the access log lacks a user or a client")
	}
}

func (m *publicMesh) testRoutes(t *testing.T) {
	m.send("GET", "BLOG.corp.example.:444", "/").expect(t, 200, "strict-transport-security", "")
	m.send("GET", "unknown.corp.example", "/").expect(t, 404)
	for _, port := range []string{"x@other.example", ".other.example", "443,other.example"} {
		m.sendTo(xdstest.HTTPSPort, xdstest.BlogHost, "", publicRequest("GET", xdstest.BlogHost+":"+port, "/")).expect(t, 400)
	}
	m.send("DELETE", xdstest.BlogHost, "/").expect(t, 404)
	m.send("GET", "192.0.2.1", xds.HealthPath).expect(t, 200)
	m.send("GET", xdstest.BlogHost+":444", "/old/page?a=b").expect(t, 301, "location", "https://"+xdstest.BlogHost+":444/new?a=b")
	m.send("GET", xdstest.BlogHost, "/%6Fl%64").expect(t, 301)
	m.send("DELETE", xdstest.BlogHost, "/%2eztmesh/whoami").expect(t, 200) // only the portal accepts this method
	m.send("GET", xdstest.BlogHost+":444", "/moved?a=b").expect(t, 307, "location", "https://other.example/moved?a=b")
	m.send("GET", xdstest.BlogHost, "/", "X-Beta", "yes", "X-Tier", "1", "X_Tier", "2").
		expect(t, 200, ">X-Tier", "100% %PROTOCOL%", ">X_Tier", "", ">X-Beta", "", "x-served", "beta")
	m.send("GET", xdstest.BlogHost, "/", "X-Beta", "axb").expect(t, 200, "x-served", "")

	seen := map[int]bool{} // one backend is anonymous, and the other requires a user
	m.until(func() bool {
		seen[m.send("GET", xdstest.WikiHost, "/canary").status] = true
		return seen[200] && seen[401]
	})
	if len(seen) > 2 {
		t.Errorf("the weighted backends responded with %v", seen)
	}
	// A process on the gateway's host cannot use the gateway's identity.
	if a := m.call("wiki.wiki.mesh", "GET", "/", false); a.reason != xds.ReasonNoGrant {
		t.Errorf("a local call got %d %q", a.status, a.reason)
	}
}

// testHeaderValues checks that a route's values arrive unchanged, even if they look like Envoy's commands.
func (m *publicMesh) testHeaderValues(t *testing.T) {
	rule, values, want := &m.conf.Gateway.Ingress.Sites[1].Rules[3], map[string]string{}, []string{}
	for i, v := range []string{
		`%DYNAMIC_METADATA(["\u0025ENVIRONMENT(PATH)\u0025"])%`, `%UPSTREAM_METADATA( ["a", "\u0025UNKNOWN\u0025"] )%`, "%PER_REQUEST_STATE(a)%",
		"%%PER_REQUEST_STATE(a)%PER_REQUEST_STATE(b)%%", strings.Repeat("%DYNAMIC_METADATA(", 4096/18), strings.Repeat("%", 4096),
	} {
		name := fmt.Sprint("X-Text-", i)
		values[strings.ToLower(name)], want = v, append(want, name, v, ">"+name, v)
	}
	rule.RequestHeaders.Add, rule.ResponseHeaders.Set = values, values
	m.update()
	m.until(func() bool { return m.send("GET", xdstest.BlogHost, "/", "X-Beta", "yes").header.Get("X-Text-0") != "" })
	m.send("GET", xdstest.BlogHost, "/", "X-Beta", "yes").expect(t, 200, want...)
}

func (m *publicMesh) testForwardedHeaders(t *testing.T) {
	forged := []string{"X-Forwarded-For", "198.51.100.1, 192.0.2.7", "X_Custom", "kept"}
	for _, name := range []string{
		"X-Forwarded-Host", "X-Forwarded-Proto", "X-Forwarded-Port", "X-Forwarded-Client-Cert", "X_Forwarded_For", "Forwarded", "X-Real-IP", "X-Request-Id",
		"X-Envoy-Retry-On", "X-Envoy-Other", "X-Ztmesh-Subject", "X-Ztmesh-Users", "X_Ztmesh_User", "X-Ztmesh-Certificate", "Traceparent", "X-B3-Sampled",
	} {
		forged = append(forged, name, "forged")
	}
	for _, tt := range []struct {
		port                        uint32
		sni, host, preamble, client string
	}{
		{xdstest.HTTPSPort, xdstest.BlogHost, xdstest.BlogHost, "", "127.0.0.1"},
		{xdstest.ProxiedPort, "proxied.corp.example", "proxied.corp.example", "PROXY TCP4 192.0.2.9 192.0.2.1 1000 443\r\n", "192.0.2.9"},
		{xdstest.BalancedPort, "", "balanced.corp.example", "", "192.0.2.7"},
	} {
		a := m.sendTo(tt.port, tt.sni, tt.preamble, publicRequest("GET", tt.host+":444", "/", forged...)).expect(t, 200,
			">X-Forwarded-For", tt.client+","+m.in.Address, ">X-Real-Ip", tt.client, ">X-Forwarded-Proto", "https", ">X-Forwarded-Host", tt.host+":444",
			">X_Custom", "kept", ">X-Ztmesh-Certificate", "", ">X-Envoy-External-Address", "")
		if strings.Contains(a.body, "forged") || !strings.Contains(a.body, "host="+tt.host+":444\n") {
			t.Errorf("the application received:\n%s", a.body)
		}
	}
	if _, err := m.connect(xdstest.ProxiedPort, "proxied.corp.example", ""); err == nil {
		t.Error("a connection without a PROXY header was accepted")
	}
}

// testClientAddresses checks that a rule's Clients apply to the address that the gateway has determined, whatever the
// client and the route state.
func (m *publicMesh) testClientAddresses(t *testing.T) {
	const proxied, balanced, target = "proxied.corp.example", "balanced.corp.example", xdstest.TunnelHost + ":5432"
	web, tunnels := &m.wiki.conf.Inbound[0].Rules[0], &m.wiki.conf.Inbound[1].TunnelRules[0]
	route := &m.conf.Gateway.Ingress.Sites[1].Rules[3].RequestHeaders
	forged := []string{"X-Real-IP", "192.0.2.9", "X_Real_IP", "192.0.2.9", "X-Beta", "yes"}
	request := publicRequest("GET", xdstest.BlogHost, "/", append(forged, "X-Forwarded-For", "192.0.2.9")...)
	tunnel := func(preamble string) int {
		c, err := m.connect(xdstest.ProxiedPort, proxied, preamble)
		check(t, err)
		defer c.Close()
		io.WriteString(c, publicRequest("CONNECT", target, target, append(forged, logintoken.Header, m.token(xdstest.TunnelHost, "alice"))...))
		resp, err := http.ReadResponse(bufio.NewReader(c), &http.Request{Method: "CONNECT"})
		check(t, err)
		return resp.StatusCode
	}
	const outside = "PROXY TCP4 198.51.100.1 192.0.2.1 1000 443\r\n"
	use := func(clients []string, status, tunnelStatus int) {
		web.Clients, tunnels.Clients = clients, clients
		m.wiki.apply(m.wiki.build(m.wiki.conf).All()...)
		m.until(func() bool {
			return m.sendTo(xdstest.HTTPSPort, xdstest.BlogHost, "", request).status == status && tunnel(outside) == tunnelStatus
		})
	}
	route.Set["x-real-ip"], route.Set["x-changed"] = "192.0.2.9", "yes"
	m.update()
	m.until(func() bool {
		return m.sendTo(xdstest.HTTPSPort, xdstest.BlogHost, "", request).receivedHeader("x-changed") != ""
	})
	use([]string{"192.0.2.0/24", "2001:db8::/32"}, 401, 403)

	for preamble, allowed := range map[string]bool{
		"PROXY TCP4 192.0.2.9 192.0.2.1 1000 443\r\n": true, "PROXY TCP6 2001:db8::9 2001:db8::1 1000 443\r\n": true,
		outside: false, "PROXY TCP6 2001:db9::9 2001:db8::1 1000 443\r\n": false,
	} {
		got := m.sendTo(xdstest.ProxiedPort, proxied, preamble, publicRequest("GET", proxied, "/", forged...)).status
		if opened := tunnel(preamble); (got == 200) != allowed || (opened == 200) != allowed {
			t.Errorf("%q: got status %d for a request and %d for a tunnel, want allowed = %t", preamble, got, opened, allowed)
		}
	}
	for hops, want := range map[string]int{"198.51.100.1, 192.0.2.9": 200, "::ffff:192.0.2.9": 200, "192.0.2.9, 198.51.100.1": 401, "192.0.2.9, unknown": 401} {
		m.sendTo(xdstest.BalancedPort, "", "", publicRequest("GET", balanced, "/", append(forged, "X-Forwarded-For", hops)...)).expect(t, want)
	}
	use(nil, 200, 200)
}

// testLoadBalancers checks that the ranges apply to the TCP peer, whatever it states, and that changing them closes nothing.
func (m *publicMesh) testLoadBalancers(t *testing.T) {
	const proxied, balanced = "proxied.corp.example", "balanced.corp.example"
	const preamble = "PROXY TCP4 192.0.2.9 192.0.2.1 1000 443\r\n"
	use := func(ranges []string, status int) {
		m.conf.Ingress().LoadBalancers = map[uint32][]string{xdstest.ProxiedPort: ranges, xdstest.BalancedPort: ranges}
		m.update()
		m.until(func() bool {
			return m.sendTo(xdstest.ProxiedPort, proxied, preamble, publicRequest("GET", proxied, "/")).status == status &&
				m.sendTo(xdstest.BalancedPort, "", "", publicRequest("GET", balanced, "/", "X-Forwarded-For", "192.0.2.9")).status == status
		})
	}
	open, err := m.connect(xdstest.ProxiedPort, proxied, preamble)
	check(t, err)
	use([]string{"192.0.2.0/24", "fd00::/8"}, 0)
	m.send("GET", xdstest.BlogHost, "/").expect(t, 200)
	use([]string{"127.0.0.0/8", "192.0.2.0/24"}, 200)
	if a := exchange(open, publicRequest("GET", proxied, "/")).expect(t, 200); a.header.Get("Connection") == "close" {
		t.Error("a change of the ranges drained an open connection")
	}
	use(nil, 200)
}

func (m *publicMesh) testPlainHTTP(t *testing.T) {
	send := func(request string) answer {
		c, err := net.DialTimeout("tcp", m.address(xdstest.PlainPort), patience)
		check(t, err)
		defer c.Close()
		c.SetDeadline(time.Now().Add(patience))
		return exchange(c, request)
	}
	send(publicRequest("GET", xdstest.WikiHost+":8480", "/a?b")).expect(t, 308, "location", "https://"+xdstest.WikiHost+"/a?b")
	send(publicRequest("GET", xdstest.LoginHost, "/")).expect(t, 308, "location", "https://"+xdstest.LoginHost+":4443/")
	send(publicRequest("GET", "other.example", "/")).expect(t, 404, "content-type", "text/plain")
	send(publicRequest("GET", "other.example", "/", "Accept", "text/html,*/*")).expectPage(t, 404, "Page not found")
	send("GET "+xds.HealthPath+" HTTP/1.0\r\n\r\n").expect(t, 200)
	const challenge, token = "/.well-known/acme-challenge/", "0123456789-abcdefghij_K"
	for _, host := range []string{xdstest.WikiHost, "new.corp.example"} {
		if a := send(publicRequest("GET", host, challenge+token+"?/private")).expect(t, 200); a.body != token+".thumb-print" {
			t.Errorf("the response to a challenge is %q", a.body)
		}
	}
	send(publicRequest("GET", "new.corp.example", challenge+token+"<b>")).expect(t, 404)
}

func (m *publicMesh) testCookies(t *testing.T) {
	login := m.cookie(xdstest.WikiHost, "alice")
	for _, headers := range [][]string{
		{"Cookie", "a=1; " + login + "; __Host-zt-seed=x; b=2,3"},
		{"Cookie", "a=1", "Cookie", login, "Cookie", "b=2,3"},
		{"Cookie", "__Host-zt=old;a=1;\t" + login + ";__HOST-ZT=x; c=1 __Host-zt=y;b=2,3;"},
	} {
		want := []string{receivedSubject, "alice", ">Cookie", "a=1; b=2,3"}
		m.send("GET", xdstest.WikiHost, "/", headers...).expect(t, 200, want...)
		m.sendHTTP2("GET", xdstest.WikiHost, "/", nil, headers...).expect(t, 200, want...)
	}
	m.send("GET", "WIKI.corp.example.:444", "/", "Cookie", login).expect(t, 200, receivedSubject, "alice", ">Cookie", "")
	m.send("GET", xdstest.WikiHost, "/", logintoken.Header, m.token(xdstest.WikiHost, "bob"), "Cookie", "__Host-zt=old").expect(t, 200, receivedSubject, "bob", ">Cookie", "")
	m.send("GET", xdstest.BlogHost, "/", "Cookie", m.cookie(xdstest.BlogHost, "alice")).expect(t, 200, receivedSubject, "alice")

	set := url.Values{"Set-Cookie": {"a=1; Expires=Wed, 21 Oct 2099 07:28:00 GMT", "__Host-zt=x; Secure", "=__host-ZT-seed=x", "b=2; Path=/__Host-zt"}}
	m.send("GET", xdstest.BlogHost, "/?"+set.Encode()).expect(t, 200, "set-cookie", set["Set-Cookie"][0]+"|"+set["Set-Cookie"][3])
}

func (m *publicMesh) testInvalidLogins(t *testing.T) {
	for host, status := range map[string]int{xdstest.WikiHost: 401, xdstest.BlogHost: 200} {
		valid, other := m.token(host, "alice"), m.token(host, "mallory")
		for name, token := range map[string]string{
			"expired":         m.token(host, "alice", "exp", time.Now().Add(-time.Minute).Unix()),
			"another host":    m.token(xdstest.StoreHost, "alice"),
			"another gateway": m.token(host, "alice", "aud", logintoken.Audience("edge/other", host)),
			"another issuer":  m.token(host, "alice", "iss", logintoken.Issuer("two")),
			"no sequence":     m.token(host, "alice", logintoken.SequenceClaim, nil),
			"wrong signature": valid[:strings.LastIndex(valid, ".")] + other[strings.LastIndex(other, "."):],
			"two tokens":      valid + "," + valid,
			"no token":        "a.b.c",
		} {
			t.Run(name, func(t *testing.T) {
				m.send("GET", host, "/", "Cookie", logintoken.Cookie+"="+token).expect(t, status, receivedSubject, "", ">Cookie", "")
				m.send("GET", host, "/", logintoken.Header, token).expect(t, status, receivedSubject, "")
			})
		}
	}
}

func (m *publicMesh) testDenials(t *testing.T) {
	page, login := []string{"Sec-Fetch-Mode", "navigate"}, []string{"Cookie", m.cookie(xdstest.WikiHost, "alice")}
	const origin, allowOrigin = "https://app.example", "access-control-allow-origin"

	// The gateway denies the first request, and the callee denies the second.
	for _, host := range []string{xdstest.WikiHost, xdstest.BlogHost} {
		m.send("GET", host, "/secret?private=%2F", page...).expect(t, 302, "location", logintoken.LoginPath+"?/secret?private=%2F", "cache-control", "no-store")
		m.send("GET", host, "/secret", "Accept", "text/html,*/*").expect(t, 302)
		m.send("GET", host, "/secret", "Accept", "text/html", "Sec-Fetch-Mode", "cors").expect(t, 401, "location", "")
		m.send("GET", host, "/secret").expect(t, 401, "www-authenticate", "Bearer", xds.DecisionHeader, "...")
		m.sendHTTP2("HEAD", host, "/secret", nil).expect(t, 401)
		m.send("POST", host, "/secret", page...).expect(t, 401, "content-type", "text/html...")
		m.sendHTTP2("POST", host, "/pkg.S/M", nil, "Content-Type", "application/grpc").expect(t, 200, "grpc-status", "16")
	}
	for _, path := range []string{"/ungranted", "/secret"} {
		a := m.send("GET", xdstest.WikiHost, path+"?a", slices.Concat(page, login)...)
		a.expect(t, 302, "location", logintoken.DeniedPath+a.header.Get(xds.DecisionHeader)+"?"+path+"?a", xds.DecisionHeader, "...")
		a = m.send("PATCH", xdstest.WikiHost, path, append(login, "Origin", origin)...).expect(t, 403, allowOrigin, origin, xds.DecisionHeader, "...")
		if !strings.Contains(a.body, a.header.Get(xds.DecisionHeader)) {
			t.Errorf("the body %q lacks the decision ID", a.body)
		}
		m.sendHTTP2("POST", xdstest.WikiHost, path, nil, append(login, "Content-Type", "application/grpc")...).expect(t, 200, "grpc-status", "7")
	}
	m.send("GET", xdstest.BlogHost, "/?forbidden&X-Ztmesh-Reason=forged", page...).expect(t, 403, "location", "", ">Sec-Fetch-Mode", "navigate")

	m.send("GET", xdstest.WikiHost, "/", "Origin", origin).expect(t, 401, allowOrigin, origin, "vary", "Origin")
	m.send("GET", xdstest.WikiHost, "/ungranted", "Origin", "https://other.example").expect(t, 401, allowOrigin, "")
	m.send("GET", xdstest.WikiHost, "/old", "Origin", origin).expect(t, 302, allowOrigin, origin, "access-control-allow-credentials", "true")
	m.send("GET", xdstest.WikiHost, "/old", "Origin", "https://other.example").expect(t, 302, allowOrigin, "")
	m.send("GET", xdstest.WikiHost, "/old").expect(t, 302, allowOrigin, "")
	m.send("OPTIONS", xdstest.WikiHost, "/old", "Origin", origin, "Access-Control-Request-Method", "POST").
		expect(t, 200, allowOrigin, origin, "access-control-allow-credentials", "true", "access-control-max-age", "60")
	m.send("OPTIONS", xdstest.WikiHost, "/", "Origin", "https://other.example", "Access-Control-Request-Method", "POST").expect(t, 200, allowOrigin, "")

	want := xds.IngressDenial{Service: "wiki/ungranted", Port: "http", Client: "127.0.0.1", Provider: "one", Subject: "alice", Redirected: true}
	decision := m.send("GET", xdstest.WikiHost, "/ungranted", slices.Concat(page, login)...).header.Get(xds.DecisionHeader)
	m.until(func() bool {
		m.c.mu.Lock()
		defer m.c.mu.Unlock()
		for _, e := range m.c.logs {
			if got, ok := xds.ReadIngressDenial(e.GetCommonProperties()); ok && xds.ReadLogged(e).ID == decision {
				if got != want {
					t.Errorf("the decision log has %+v, want %+v", got, want)
				}
				return true
			}
		}
		return false
	})
}

// testDeniedPaths checks that a denial because of the path says so, and neither asks for a user nor redirects.
func (m *publicMesh) testDeniedPaths(t *testing.T) {
	page, login := []string{"Sec-Fetch-Mode", "navigate"}, []string{"Cookie", m.cookie(xdstest.BlogHost, "alice")}
	for _, path := range []string{"/users/a%2Fb", "/users/a%2520b", "/users/../secret"} {
		for _, headers := range [][]string{nil, page, login, slices.Concat(page, login)} {
			a := m.send("GET", xdstest.BlogHost, path+`?"<b>`, headers...).expect(t, 403, "location", "", xds.DecisionHeader, "...")
			link := strings.Contains(a.body, `href="`+logintoken.LoginPath+"?"+path+`?&#34;&#60;b&#62;"`)
			if !strings.Contains(a.body, "URL not accepted") || strings.Contains(a.body, "<b>") || link != slices.Equal(headers, page) {
				t.Errorf("GET %s with %d headers got the body %q", path, len(headers)/2, a.body)
			}
		}
	}
	m.sendHTTP2("POST", xdstest.BlogHost, "/pkg.S%2FM", nil, "Content-Type", "application/grpc").expect(t, 200, "grpc-status", "7")
}

func (m *publicMesh) testCrossSite(t *testing.T) {
	const sibling = "https://other.corp.example"
	for _, host := range []string{xdstest.WikiHost, xdstest.BlogHost} {
		login := []string{"Cookie", m.cookie(host, "alice")}
		for _, tt := range []struct {
			method, origin, site string
			want                 int
		}{
			{"POST", "", "", 200},
			{"POST", "https://" + host, "", 200},
			{"POST", "null", "same-origin", 200},
			{"GET", sibling, "same-site", 200},
			{"POST", sibling, "same-site", 403},
			{"POST", sibling, "", 403},
			{"POST", "http://" + host, "", 403},
			{"POST", "https://" + host + ":444", "", 403},
			{"POST", "null", "", 403},
			{"POST", "", "cross-site", 403},
			{"POST", "https://app.example", "cross-site", map[string]int{xdstest.WikiHost: 200, xdstest.BlogHost: 403}[host]},
		} {
			headers := slices.Clone(login)
			if tt.origin != "" {
				headers = append(headers, "Origin", tt.origin)
			}
			if tt.site != "" {
				headers = append(headers, "Sec-Fetch-Site", tt.site)
			}
			status, user := tt.want, map[int]string{200: "alice"}[tt.want]
			if host == xdstest.BlogHost { // the blog's requests continue without the user
				status = 200
			}
			a := m.send(tt.method, host, "/", headers...)
			if a.status != status || a.receivedHeader(logintoken.SubjectHeader) != user || a.receivedHeader(logintoken.CrossSiteHeader) != "" {
				t.Errorf("%s: %+v: got %d, want %d and the user %q\n%s", host, tt, a.status, status, user, a.body)
			}
		}
		a := m.send("POST", host, "/secret", append(login, "Origin", sibling, "Sec-Fetch-Mode", "navigate")...).expect(t, 403)
		if !strings.Contains(a.body, "from another site") {
			t.Errorf("%s: a path without an anonymous rule got the body %q", host, a.body)
		}
	}
	m.send("GET", xdstest.WikiHost, "/", "Cookie", m.cookie(xdstest.WikiHost, "alice"), "Origin", sibling, "Connection", "Upgrade", "Upgrade", "websocket").expect(t, 403)
	m.send("POST", xdstest.BlogHost, "/", "Origin", sibling).expect(t, 200)
}

// openSocket opens a WebSocket, and returns a function that checks that it works.
func (m *publicMesh) openSocket(t *testing.T, host, path string, headers ...string) (works func(text string)) {
	t.Helper()
	if works = m.trySocket(t, host, path, headers...); works == nil {
		t.Fatal("the upgrade timed out")
	}
	return works
}

// trySocket is like openSocket, but returns nil if the handshake gets status 504.
func (m *publicMesh) trySocket(t *testing.T, host, path string, headers ...string) (works func(text string)) {
	t.Helper()
	c, err := m.connect(xdstest.HTTPSPort, host, "")
	check(t, err)
	io.WriteString(c, publicRequest("GET", host, path, append(headers, "Connection", "Upgrade", "Upgrade", "websocket")...))
	r := bufio.NewReader(c)
	resp, err := http.ReadResponse(r, nil)
	if err == nil && resp.StatusCode == http.StatusGatewayTimeout {
		c.Close()
		return nil
	}
	if err != nil || resp.StatusCode != 101 {
		t.Fatalf("upgrade: %v, %v", resp, err)
	}
	return func(text string) {
		t.Helper()
		fmt.Fprintln(c, text)
		if got, err := r.ReadString('\n'); got != text+"\n" {
			t.Fatalf("the WebSocket returned %d bytes, %v", len(got), err)
		}
	}
}

func (m *publicMesh) testWebSockets(t *testing.T) {
	login := m.cookie(xdstest.WikiHost, "alice")
	m.openSocket(t, xdstest.WikiHost, "/", "Cookie", login, "Origin", "https://"+xdstest.WikiHost)("hello")
	m.send("GET", xdstest.WikiHost, "/", "Accept", "text/html", "Connection", "Upgrade", "Upgrade", "websocket").expect(t, 401)

	for origin, want := range map[string]string{"https://" + xdstest.WikiHost: "200", "https://" + xdstest.BlogHost: "403"} {
		c, err := m.connect(xdstest.HTTPSPort, xdstest.WikiHost, "", "h2")
		check(t, err)
		io.WriteString(c, http2.ClientPreface)
		f := http2.NewFramer(c, c)
		check(t, f.WriteSettings())
		var block strings.Builder
		enc := hpack.NewEncoder(&block)
		for h := range slices.Chunk([]string{":method", "CONNECT", ":protocol", "websocket", ":scheme", "https", ":authority", xdstest.WikiHost, ":path", "/", "cookie", login, "origin", origin}, 2) {
			check(t, enc.WriteField(hpack.HeaderField{Name: h[0], Value: h[1]}))
		}
		check(t, f.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: []byte(block.String()), EndHeaders: true}))
		f.ReadMetaHeaders = hpack.NewDecoder(4096, nil)
		for {
			frame, err := f.ReadFrame()
			check(t, err)
			if h, ok := frame.(*http2.MetaHeadersFrame); ok {
				if got := h.PseudoValue("status"); got != want {
					t.Errorf("extended CONNECT from %s: got %s, want %s", origin, got, want)
				}
				break
			}
		}
	}
}

func (m *publicMesh) testTunnels(t *testing.T) {
	const target = xdstest.TunnelHost + ":5432"
	m.send("CONNECT", target, target).expect(t, 401)
	m.send("CONNECT", target, target, logintoken.Header, m.token(xdstest.WikiHost, "alice")).expect(t, 401)
	m.send("CONNECT", "db.other.mesh:1", "db.other.mesh:1").expect(t, 404, xds.TunnelErrorHeader, xds.TunnelUnknownService)
	m.send("CONNECT", xdstest.BlogHost+":443", xdstest.BlogHost+":443").expect(t, 404)
	m.until(func() bool { // the callee's filters for tunnels may lag behind their ACK
		c, err := m.connect(xdstest.HTTPSPort, xdstest.LoginHost, "")
		check(t, err)
		defer c.Close()
		io.WriteString(c, publicRequest("CONNECT", target, target, logintoken.Header, m.token(xdstest.TunnelHost, "alice")))
		r := bufio.NewReader(c)
		if resp, err := http.ReadResponse(r, &http.Request{Method: "CONNECT"}); err != nil || resp.StatusCode != 200 {
			return false
		}
		greeting, _ := r.ReadString('\n')
		return greeting == "hello\n"
	})
}

func (m *publicMesh) testPortal(t *testing.T) {
	for _, host := range []string{xdstest.LoginHost, xdstest.WikiHost} {
		m.send("GET", host, logintoken.LoginPath+"?Set-Cookie=__Host-zt%3Dprivate", "Cookie", "__Host-zt-seed=x", logintoken.ClientHeader, "forged", "Origin", "https://app.example").
			expect(t, 200, ">Cookie", "__Host-zt-seed=x", ">"+logintoken.ClientHeader, "127.0.0.1", "set-cookie", "__Host-zt=private", "access-control-allow-origin", "")
	}
	m.sendHTTP2("POST", xdstest.LoginHost, logintoken.BackChannelPath+"?private", strings.NewReader(strings.Repeat("x", 129<<10))).expect(t, 413)
	m.send("GET", xdstest.LoginHost, "/").expect(t, 302, "location", "/.ztmesh/")
	m.send("GET", xdstest.LoginHost, "/other").expect(t, 404)

	// Only a verified user causes a renewal. This user's key makes publicApp set a cookie.
	token := m.token(xdstest.WikiHost, "alice", logintoken.UserClaim, "Set-Cookie=renewed")
	forged := token[:strings.LastIndexByte(token, '.')] + ".AAAA"
	m.send("GET", xdstest.WikiHost, "/secret", logintoken.Header, forged, "Sec-Fetch-Site", "same-origin").expect(t, 401, "set-cookie", "")
	m.send("GET", xdstest.WikiHost, "/secret", logintoken.Header, token, "Sec-Fetch-Site", "same-origin").expect(t, 403, "set-cookie", "renewed")
}

func (m *publicMesh) testSizes(t *testing.T) {
	chunked := func(n int) io.Reader { return io.MultiReader(strings.NewReader(strings.Repeat("x", n))) }
	m.sendHTTP2("POST", xdstest.BlogHost, "/upload", chunked(1000)).expect(t, 200)
	m.sendHTTP2("POST", xdstest.BlogHost, "/upload", chunked(1001)).expect(t, 413)
	m.sendHTTP2("POST", xdstest.BlogHost, "/upload", chunked(1001), "Content-Type", "application/grpc").expect(t, 200, "grpc-status", "8")
	m.sendHTTP2("POST", xdstest.BlogHost, "/", chunked(3<<20)).expect(t, 200)
	for _, path := range []string{"/upload?a", "/%75pload", "/users/7/avatar"} {
		m.send("POST", xdstest.BlogHost, path, "Content-Length", "1001").expect(t, 413)
	}
	m.sendHTTP2("POST", xdstest.BlogHost, "/users/7/8/avatar", chunked(1001)).expect(t, 200)
}

func (m *publicMesh) testEndedLogins(t *testing.T) {
	status := func(user string, edit ...any) int {
		return m.send("GET", xdstest.WikiHost, "/", "Cookie", m.cookie(xdstest.WikiHost, user, edit...)).status
	}
	carol := m.cookie(xdstest.WikiHost, "carol")
	m.send("GET", xdstest.WikiHost, "/", "Cookie", carol).expect(t, 200) // the gateway now has the token in its caches
	m.ended = []xds.EndedLogin{
		{Key: logintoken.SessionKey(xdstest.PublicGateway, "one", "carol"), Sequence: 1000},
		{Key: logintoken.SessionKey(xdstest.PublicGateway, "one", "carol"), Sequence: 5},
		{Key: logintoken.UserKey(xdstest.PublicGateway, "one", "dave"), Sequence: 1_800_000_000_000},
		{Key: "*", Sequence: 999},
		{Key: `"]] error()`, Sequence: 1},
	}
	for i := range 10_000 {
		m.ended = append(m.ended, xds.EndedLogin{Key: logintoken.UserKey(xdstest.PublicGateway, "one", fmt.Sprint(i)), Sequence: 1000})
	}
	m.update()
	m.until(func() bool { return m.send("GET", xdstest.WikiHost, "/", "Cookie", carol).status == 401 })
	nested := map[string]any{logintoken.SequenceClaim: 9999, logintoken.SessionClaim: "}"}
	got := []int{
		status("alice"), status("carol", logintoken.SequenceClaim, 1001), status("dave", logintoken.SequenceClaim, 1_800_000_000_001),
		status("dave", logintoken.SequenceClaim, 1_800_000_000_000), status("carol", "a", nested), status("9999"),
		status("alice", logintoken.SequenceClaim, 999),
	}
	if want := []int{200, 200, 200, 401, 401, 401, 401}; !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
	m.send("GET", xdstest.BlogHost, "/", "Cookie", m.cookie(xdstest.BlogHost, "carol")).expect(t, 200, receivedSubject, "")
}

func (m *publicMesh) testCertificates(t *testing.T) {
	serial := func(sni string) int64 {
		c, err := m.connect(xdstest.HTTPSPort, sni, "")
		if err != nil {
			return 0
		}
		defer c.Close()
		return c.ConnectionState().PeerCertificates[0].SerialNumber.Int64()
	}
	for sni, want := range map[string]int64{"WIKI.corp.example": 1, xdstest.StoreHost: 0, "new.corp.example": 0, "a.b.corp.example": 0, "": 0} {
		if got := serial(sni); got != want {
			t.Errorf("%q has the certificate %d, want %d", sni, got, want)
		}
	}
	open, err := m.connect(xdstest.HTTPSPort, xdstest.WikiHost, "")
	check(t, err)
	in := m.conf.Gateway.Ingress
	in.Certificates[0].Hosts, in.Certificates[1].Ready = append(in.Certificates[0].Hosts, "corp.example"), true
	m.c.set(m.in.ID, publicSecret(t, "acme/"+xdstest.StoreHost, 2), publicSecret(t, "credential/corp", 3))
	m.update()
	m.until(func() bool { return serial(xdstest.StoreHost) == 2 && serial("corp.example") == 3 })
	exchange(open, publicRequest("GET", xdstest.BlogHost, "/")).expect(t, 200, "connection", "")
	if n, err := m.Admin.Stat(t.Context(), "listener_manager.listener_in_place_updated"); n != 1 {
		t.Errorf("Envoy updated %d listeners in place, want 1: %v", n, err)
	}
	m.sendTo(xdstest.HTTPSPort, xdstest.StoreHost, "", publicRequest("GET", xdstest.StoreHost, "/")).expect(t, 200)
	m.sendTo(xdstest.HTTPSPort, xdstest.StoreHost, "", publicRequest("GET", xdstest.LimitedHost, "/")).expect(t, 421)
}

func (m *publicMesh) testRates(t *testing.T) {
	// A bucket gains a token each minute, which a very slow machine could notice. Only first requests must pass.
	exhaust := func(path string, headers ...string) {
		t.Helper()
		m.send("GET", xdstest.LimitedHost, path, headers...).expect(t, 200)
		m.until(func() bool { return m.send("GET", xdstest.LimitedHost, path, headers...).status == 429 })
	}
	started := time.Now()
	exhaust("/")
	exhaust("/own")
	for i := range 25 { // more than Envoy's default number of buckets
		exhaust("/", "Cookie", m.cookie(xdstest.LimitedHost, fmt.Sprint("user", i)))
	}
	blog := &m.conf.Gateway.Ingress.Sites[1]
	blog.RequestsPerMinute, blog.Rules[0].Redirect.Status = 100_000_000, 302
	m.update()
	m.until(func() bool { return m.send("GET", xdstest.BlogHost, "/old").status == 302 })
	byUser := m.send("GET", xdstest.LimitedHost, "/", "Cookie", m.cookie(xdstest.LimitedHost, "user0"), "Origin", "https://app.example")
	byAddress := m.sendHTTP2("POST", xdstest.LimitedHost, "/", nil, "Content-Type", "application/grpc", "X-Forwarded-For", "192.0.2.1")
	page := m.send("GET", xdstest.LimitedHost, "/", pageLoad...)
	if time.Since(started) < 55*time.Second {
		page.expectPage(t, 429, "Too many requests", "retry-after", "60")
		byUser.expect(t, 429, "retry-after", "60", "access-control-allow-origin", "https://app.example")
		byAddress.expect(t, 200, "grpc-status", "8")
	}
}

// testManyRules checks that the index of a large site selects the same rules as a list does.
func (m *publicMesh) testManyRules(t *testing.T) {
	blog := &m.conf.Gateway.Ingress.Sites[1]
	var rules []xds.SiteRule
	for i, pattern := range append([]string{"/a/b", "/*/c", "/a/**", "/a/b/d", "/ab", "/"}, strings.Fields("/d /e /f /g /h /i /j /k /l /m /n /o")...) {
		rules = append(rules, xds.SiteRule{Paths: xdstest.Patterns(pattern), Redirect: &xds.Redirect{Host: fmt.Sprintf("r%d.example", i), Status: 303}})
	}
	// These values and paths are too long for one regular expression.
	long := xds.SiteRule{Headers: []xds.Header{{Name: "x-long"}}, Redirect: &xds.Redirect{Host: "long.example", Status: 308}}
	long.Paths = xdstest.Patterns("/"+strings.Repeat("y", 2047), "/"+strings.Repeat("z", 2047))
	for i := range 20 {
		long.Headers[0].Values = append(long.Headers[0].Values, fmt.Sprint(i, strings.Repeat(`"\`, 2000)))
	}
	blog.Rules = append(rules, long)
	m.update()
	m.until(func() bool { return m.send("GET", xdstest.BlogHost, "/o").status == 303 })
	for path, want := range map[string]int{"/a/b?c": 0, "/a/%62": 0, "/a/c": 1, "/ab/c": 1, "/a": 2, "/a/b/d": 2, "/a/b/": 2, "/ab": 4, "/%61b": 4, "/?%41": 5} {
		m.send("GET", xdstest.BlogHost, path).expect(t, 303, "location", fmt.Sprintf("https://r%d.example%s", want, path))
	}
	m.send("GET", xdstest.BlogHost, long.Paths[1].Value, "X-Long", long.Headers[0].Values[19]).expect(t, 308)
	m.send("GET", xdstest.BlogHost, long.Paths[1].Value, "X-Long", "19").expect(t, 404)
	m.send("GET", xdstest.BlogHost, "/abc").expect(t, 404)
	m.send("GET", xdstest.BlogHost, logintoken.LoginPath).expect(t, 200)
}

// testCounts checks that the gateway counts the requests for services that it has answered itself, and no others.
func (m *publicMesh) testCounts(t *testing.T) {
	want := []string{
		"> wiki/ungranted http default 403 denied", "> wiki/wiki http cross-site 403 denied", "> wiki/wiki http token 401 denied",
		"> wiki/wiki http 413 client_error", "> wiki/wiki http 429 client_error",
	}
	var totals map[string]uint64
	m.until(func() bool {
		totals = m.c.counts.totals()
		return !slices.ContainsFunc(want, func(description string) bool { return totals[description] == 0 })
	})
	for description := range totals {
		if strings.HasPrefix(description, "> ") && (strings.Contains(description, " 404 ") || strings.HasSuffix(description, " success")) {
			t.Errorf("the gateway counted %q", description)
		}
	}
}

// TestIngressWithoutCertificates starts a gateway that has no certificate yet and whose agent serves no portal.
func TestIngressWithoutCertificates(t *testing.T) {
	t.Parallel()
	p, conf := newPKI(t), xdstest.PublicConfig()
	c, in := newControl(t, p), conf.Gateway.Ingress
	conf.Destinations, conf.Tracing = nil, &xds.Tracing{Protocol: xds.GRPC, Host: "collector.example", Port: 4317}
	for i := range in.Certificates {
		in.Certificates[i].Ready = false
	}
	m := &publicMesh{proxy: newProxy(t, p, c, conf)}
	t.Run("plain HTTP", m.testPlainHTTP)
	if _, err := m.connect(xdstest.BalancedPort, "", ""); err == nil {
		t.Error("a handshake succeeded without a certificate")
	}
	in.Certificates[0].Ready = true
	c.set(m.in.ID, publicSecret(t, "credential/corp", 1))
	m.update()
	m.until(func() bool { return m.send("GET", xdstest.LoginHost, logintoken.LoginPath).status == 503 })
}
