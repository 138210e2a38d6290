//go:build linux

// Package edge_test compares an edge gateway with a hand-written Envoy gateway, and measures logouts. It runs a real
// server, agents and proxies. See docs/development/benchmarks.md for the method and the results.
package edge_test

import (
	"crypto/tls"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/zttest/loadgen"
	"github.com/ztmesh/ztmesh/xds"
)

const (
	rounds       = 11
	logouts      = 10
	routeChanges = 3
)

// BenchmarkEdge alternates between ztmesh and the baselines, with one connection and one ES256 token for each user. The callee's
// proxy causes most of the difference from the default baseline, whose second proxy authorizes nothing. Storing the claims costs
// each ztmesh proxy about 17 µs, and Envoy stores either all claims of a token or none.
func BenchmarkEdge(b *testing.B) {
	for b.Loop() {
		d := newBed(b)
		d.measureRequests()
		d.measureLogouts()
	}
}

func (d *bed) measureRequests() {
	var cookies, largeCookies, lookalikes, bearers []string
	for i := range users {
		cookie := d.login(d.small, i)
		cookies, largeCookies = append(cookies, "Cookie: "+cookie), append(largeCookies, "Cookie: "+d.login(d.large[0], i))
		lookalikes = append(lookalikes, "Cookie: "+d.signAgain(cookie))
		bearers = append(bearers, "Authorization: Bearer "+d.Provider.BearerToken(userName(i), "api", nil))
	}
	cached, uncached := d.baseline(true), d.baseline(false)
	setups := []struct {
		name    string
		site    site
		headers []string
	}{
		{"cookie", d.small, cookies},
		{"cookie-cached", cached, lookalikes},
		{"cookie-default", uncached, lookalikes},
		{"bearer", d.small, bearers},
		{"bearer-cached", cached, bearers},
		{"bearer-default", uncached, bearers},
		{"large", d.large[0], largeCookies},
		{"chunked", d.small, cookies},
	}
	var variants []*loadgen.Variant
	for _, s := range setups {
		path := "/orders/7?page=2"
		if s.name == "chunked" { // each response starts a lease
			path = "/chunked"
		}
		l := d.connect(s.site, path, s.headers)
		defer l.Close()
		variants = append(variants, &loadgen.Variant{Load: l, Proxies: []int{s.site.gateway.pid, s.site.callee.pid}})
	}
	before, got := d.traffic(), map[string]*loadgen.Measured{}
	for i, m := range loadgen.Alternate(d.b, rounds, variants) {
		got[setups[i].name] = m
		fmt.Printf("%s: %s requests/s; us of CPU per request: %s, gateway's Envoy %s, callee's %s\n", setups[i].name, m.Rate, m.CPU, m.Each[0], m.Each[1])
	}
	after := d.traffic()

	for _, token := range []string{"cookie", "bearer"} {
		for _, baseline := range []string{"default", "cached"} {
			name, ours, theirs := "edge-"+token+"-over-"+baseline, got[token], got[token+"-"+baseline]
			loadgen.Figure(os.Stdout, name+"-throughput", ours.Rate.Over(theirs.Rate), ">=", 0.85)
			fmt.Printf("%s-cpu: both proxies %s, gateway alone %s\n", name, ours.CPU.Over(theirs.CPU), ours.Each[0].Over(theirs.Each[0]))
		}
	}
	loadgen.Figure(os.Stdout, "edge-large-over-small-cpu", got["large"].CPU.Over(got["cookie"].CPU), "<=", 1.1)
	loadgen.Figure(os.Stdout, "edge-large-over-small-throughput", got["large"].Rate.Over(got["cookie"].Rate), ">=", 0.91)
	fmt.Printf("edge-chunked-over-cookie: throughput %s, CPU time of the gateway %s\n",
		got["chunked"].Rate.Over(got["cookie"].Rate), got["chunked"].Each[0].Over(got["cookie"].Each[0]))

	requests := after.requests - before.requests
	if requests == 0 || before.agentCalls < users {
		d.b.Fatalf("Envoy's statistics lack the requests or the logins: %+v, %+v", before, after)
	}
	loadgen.Goal(os.Stdout, "edge-calls-to-agents", after.agentCalls-before.agentCalls, "calls", "<=", 0)
	// The proxies send counts and sampled decisions at intervals. The bytes would reveal messages on an open stream.
	fmt.Printf("during %.0f requests, the proxies sent %.0f other calls and %.0f bytes off the request path\n",
		requests, after.otherCalls-before.otherCalls, after.otherBytes-before.otherBytes)
}

// signAgain returns a cookie with the same claims and algorithm that the hand-written gateways accept.
func (d *bed) signAgain(cookie string) string {
	d.b.Helper()
	payload, err := base64.RawURLEncoding.DecodeString(strings.Split(cookie, ".")[1])
	d.check(err)
	var claims map[string]any
	d.check(json.Unmarshal(payload, &claims))
	claims["iss"], claims["aud"] = d.Provider.Issuer(), "api"
	return logintoken.Cookie + "=" + d.Provider.Sign(claims)
}

// connect opens one connection for each header, and checks that the site denies a request without such a header.
func (d *bed) connect(s site, path string, headers []string) (l loadgen.Load) {
	d.b.Helper()
	open := func(status int, header string) *loadgen.Client {
		request := loadgen.Wire(status, "GET", s.host, path, "User-Agent: benchmark", "Accept: */*", header)
		c, err := loadgen.Dial(s.address(), &tls.Config{ServerName: s.host, InsecureSkipVerify: true}, []loadgen.Request{request})
		d.check(err)
		d.check(c.Ask())
		return c
	}
	loadgen.Load{open(http.StatusUnauthorized, "Cookie: a=b")}.Close()
	for _, h := range headers {
		l = append(l, open(http.StatusOK, h))
	}
	return l
}

// traffic counts what the mesh's proxies have sent.
type traffic struct {
	requests   float64 // from gateways to callees
	agentCalls float64 // for login pages and leases
	otherCalls float64 // to the remaining clusters off the request path
	otherBytes float64 // to all clusters off the request path
}

func (d *bed) traffic() (t traffic) {
	d.b.Helper()
	for _, p := range []proxy{d.small.gateway, d.small.callee, d.large[0].gateway, d.large[0].callee} {
		text, err := p.admin.Get(d.b.Context(), "/stats?filter="+url.QueryEscape(`^cluster\..*\.upstream_(rq|cx_tx_bytes)_total$`))
		d.check(err)
		for line := range strings.Lines(text) {
			name, number, _ := strings.Cut(strings.TrimSpace(line), ": ")
			n, err := strconv.ParseFloat(number, 64)
			d.check(err)
			switch calls := strings.HasSuffix(name, "rq_total"); {
			case strings.HasPrefix(name, "cluster.svc/") && calls:
				t.requests += n
			case strings.HasPrefix(name, "cluster.svc/"), strings.HasPrefix(name, "cluster.app/"):
			case calls && (strings.HasPrefix(name, "cluster."+xds.PortalCluster+".") || strings.HasPrefix(name, "cluster."+xds.DelayedLeaseCluster+".")):
				t.agentCalls += n
			case calls:
				t.otherCalls += n
			default:
				t.otherBytes += n
			}
		}
	}
	return t
}

func (d *bed) measureLogouts() {
	var idle, busy []float64
	for range logouts {
		idle = append(idle, d.logout().Seconds())
	}
	loadgen.Goal(os.Stdout, "edge-logout-slowest", slices.Max(idle), "s", "<=", 2)

	// Envoy applies no logout while it loads a route table. Logouts follow each other until the new route works.
	for i := routes; i < routes+routeChanges; i++ {
		key, spec := largeRoute(i)
		var change sync.WaitGroup
		change.Go(func() { d.Change(map[string]string{key: spec}) })
		for done := false; !done && !d.b.Failed(); {
			busy, done = append(busy, d.logout().Seconds()), true
			for _, s := range d.large {
				d.use(s)
				done = done && d.Get("https://"+largeHost(i)).Status == http.StatusUnauthorized
			}
		}
		change.Wait()
	}
	loadgen.Goal(os.Stdout, "edge-logout-during-route-change-slowest", slices.Max(busy), "s", "<=", 2)
	fmt.Printf("seconds for a logout: %s; during route changes: %s over %d logouts\n", loadgen.Series(idle), loadgen.Series(busy), len(busy))
}

// logout logs a user in and out. It returns the time from the start of the logout until both instances of the large
// gateway deny a copy of the cookie.
func (d *bed) logout() time.Duration {
	d.b.Helper()
	address, cookie := "https://"+d.large[0].host, d.login(d.large[0], 0)
	await := func(status int) {
		for _, s := range d.large {
			d.use(s)
			d.Until(fmt.Sprint("the cookie gets the status ", status), func() bool { return d.Get(address, "Cookie", cookie).Status == status })
		}
	}
	await(http.StatusOK)
	start := time.Now()
	if r := d.Send(http.MethodPost, address+logintoken.LogoutPath, "", "Cookie", cookie); r.Status/100 != 3 {
		d.b.Fatalf("the logout failed: %+v", r)
	}
	await(http.StatusUnauthorized)
	return time.Since(start)
}
