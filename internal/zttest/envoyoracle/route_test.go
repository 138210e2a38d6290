package envoyoracle

import (
	"bufio"
	"cmp"
	"crypto/tls"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/internal/zttest/reqgen"
	"github.com/ztmesh/ztmesh/internal/zttest/specgen"
	"github.com/ztmesh/ztmesh/internal/zttest/trial"
	"github.com/ztmesh/ztmesh/xds"
)

const (
	publicPort, publicName = 9443, "www.pub.test"
	requestsPerGateway     = 100
)

// TestRoutes checks that a real gateway selects the same rule for a request as Index.Route does, using random routes.
// ZT_SEED sets the first spec, and ZT_GATEWAYS sets the number of gateways.
func TestRoutes(t *testing.T) {
	seed, want := trial.Seed(t), trial.Length(t, "ZT_GATEWAYS", 3, 10)
	h, specs := New(t, specgen.TrustDomain), rapid.Custom(specgen.Valid)
	routed, unrouted := 0, 0
	for gateways := 0; gateways < want || routed == 0 || unrouted == 0; seed++ {
		s := NewSpec(specgen.TrustDomain, specs.Example(int(seed)))
		for _, d := range s.Docs {
			if d.GetEdgeGateway() != nil && len(s.Index.PublicHosts(d.Ref())) > 1 {
				// Without an agent, a proxy cannot safely change from one gateway to another (see xds.IsSharedManager).
				found, missed := compareRoutes(t, h.Proxy(), s, d.Ref(), rand.New(rand.NewPCG(seed, 0)))
				gateways, routed, unrouted = gateways+1, routed+found, unrouted+missed
			}
		}
	}
	t.Logf("%d requests matched a rule, and %d matched none", routed, unrouted)
}

// TestRouteSpellings compares the gateway with Index.Route for every short path that consists of unusual segments. The
// second route has enough rules for an index. The other hosts are shared, and their less specific rules come first.
func TestRouteSpellings(t *testing.T) {
	const redirect, forward = "redirect: {host: elsewhere.test}}, ", "to: [{service: web}]}, "
	rules := "{paths: [/a, /b/, /], " + redirect + "{paths: [/a/*], " + forward + "{paths: [/*/b], " + redirect + "{paths: [/b/a/**], " + redirect
	var many string
	for i := range 20 {
		many += fmt.Sprintf("{paths: [/p%d], %s", i, forward)
	}
	route := func(name, rules string) string {
		return "{gateways: [public], hosts: [" + name + ".pub.test], rules: [" + rules + "{to: [{service: web}]}]}"
	}
	mixed := "{paths: [/*/b], " + redirect + "{paths: [/*/*/a], " + forward + "{paths: [/b/*/**], " + redirect + "{paths: [/a/*, /a/*/*], " + forward
	sharing := func(name string) string {
		return "{gateways: [public], hosts: [" + name + ".pub.test], rules: [{paths: [/a/**, /b/a], " + forward + "{paths: [/b], redirect: {host: elsewhere.test}}]}"
	}
	docs, problems := spec.Parse([]spec.File{{Name: "spec.yaml", Content: []byte(zttest.Documents{
		"EdgeGateway shop/public": `{listeners: [{host: "*.pub.test", acme: true}], acme: {directory: "https://ca.test/"}}`,
		"Workload shop/web":       "{serves: [{name: http, port: 8080, protocol: http}]}",
		"EdgeRoute shop/few":      route("few", rules), "EdgeRoute shop/many": route("many", many+rules),
		"EdgeRoute shop/mixed": route("mixed", mixed), "EdgeRoute shop/mixed-in": sharing("mixed"),
		"EdgeRoute shop/large": route("large", many+mixed), "EdgeRoute shop/large-in": sharing("large"),
	}.YAML())}})
	if problems != nil {
		t.Fatal(problems)
	}
	p, s, gateway := New(t, specgen.TrustDomain).Proxy(), NewSpec(specgen.TrustDomain, docs), spec.Ref{Namespace: "shop", Name: "public"}
	runGateway(p, s, gateway)
	var c client
	defer c.close()
	for paths := []string{""}; strings.Count(paths[0], "/") < 3; paths = paths[1:] {
		for _, segment := range []string{"", "a", "b", "A", "%61;x", "b%3Bx", ";x", "%3b", "a%2Fb", "%2eztmesh"} {
			paths = append(paths, paths[0]+"/"+segment)
			for _, host := range []string{"few.pub.test", "many.pub.test", "mixed.pub.test", "large.pub.test"} {
				r, want := policy.Request{Method: "GET", Authority: host, Path: paths[len(paths)-1] + "?q=//;"}, "503" // no agent serves the portal
				if rule, err := s.Index.Route(gateway, r); err == nil {
					want = fmt.Sprintf("/%s/%d", rule.Route, rule.Index)
				}
				if got := selectedRule(p, &c, r); got != want {
					t.Errorf("GET %s%s: got %s, want %s", host, r.Path, got, want)
				}
			}
		}
	}
}

// runGateway makes a proxy the given gateway, with the changes of revealRules.
func runGateway(p *Proxy, s *Spec, gateway spec.Ref) *xds.Config {
	conf, err := s.config(p.harness, gateway)
	p.harness.check(err)
	conf.Gateway.Egress = nil // that role needs an agent
	revealRules(conf.Ingress())
	p.harness.check(p.configure(conf, p.harness.pki.trust(s.Index.Trust())))
	return conf
}

// compareRoutes sends random requests to a gateway, and returns how many of them matched a rule and how many did not.
func compareRoutes(t *testing.T, p *Proxy, s *Spec, gateway spec.Ref, random *rand.Rand) (routed, unrouted int) {
	conf := runGateway(p, s, gateway)
	g, hosts := reqgen.New(specgen.TrustDomain, s.Docs), append(s.Index.PublicHosts(gateway), "other.pub.test")
	var c client
	defer c.close()
	for range requestsPerGateway {
		r, ok := g.To(random.IntN, spec.Ref{})
		r = g.AsClient(random.IntN, r)
		// The callee rejects these paths, wherever the gateway sends them.
		if !ok || r.TCP || policy.CanonicalPaths(r.Path) == nil || !strings.Contains(" GET POST DELETE PUT OPTIONS ", " "+r.Method+" ") || r.Path == policy.HealthPath {
			continue
		}
		host := strings.NewReplacer("**", "a.b", "*", "a").Replace(hosts[random.IntN(len(hosts))])
		r.Authority = []string{host, host, host + ":443", strings.ToUpper(host), host + "."}[random.IntN(5)]
		if random.IntN(3) == 0 {
			r.Headers = append(r.Headers, policy.Header{Name: []string{"x-team", "x-tier"}[random.IntN(2)], Value: []string{"red", "blue"}[random.IntN(2)]})
		}
		want := "404"
		if rule, err := s.Index.Route(gateway, r.Request); err == nil {
			want, routed = fmt.Sprintf("/%s/%d", rule.Route, rule.Index), routed+1
		} else {
			unrouted++
		}
		got := selectedRule(p, &c, r.Request)
		if path, _, _ := strings.Cut(r.Path, "?"); got == logintoken.Prefix && path == "/" && host == conf.Ingress().Login.Host {
			got = "404" // a login host without a route redirects its root to the agent's pages
		}
		if got != want {
			t.Fatalf("gateway %s: got %s, want %s for %+v\n%s", gateway, got, want, r.Request, s.YAML())
		}
	}
	return routed, unrouted
}

// revealRules makes every rule redirect to a path that names the rule, and moves all hosts to one port and certificate.
func revealRules(in *xds.GatewayIngress) {
	in.Ports, in.HTTPPort, in.AllAddresses = []xds.PublicPort{{Port: publicPort}}, 0, false
	in.Certificates = []xds.PublicCertificate{{Name: "credential/all", Port: publicPort, Hosts: []string{publicName}, Ready: true}}
	if in.Login != nil {
		in.Login.Port = publicPort
	}
	for i := range in.Sites {
		s := &in.Sites[i]
		s.CORS, s.RequestsPerMinute = nil, 0
		for j := range s.Routes {
			s.Routes[j].CORS, s.Routes[j].RequestsPerMinute = nil, 0
		}
		s.Hosts = slices.DeleteFunc(s.Hosts, func(h xds.PublicHost) bool { return h.Plain }) // see TestHosts
		for j := range s.Hosts {
			s.Hosts[j].Port = publicPort
		}
		for j, r := range s.Rules {
			to := &xds.Redirect{Path: fmt.Sprintf("/%s/%d", s.Route, j), Status: 302, MatchesCleanPath: r.Redirect != nil && r.Redirect.MatchesCleanPath}
			s.Rules[j] = xds.SiteRule{Paths: r.Paths, Methods: r.Methods, Headers: r.Headers, Query: r.Query, Redirect: to}
			if m := r.Merged; m != nil {
				if to.Path, s.Rules[j].Merged = fmt.Sprintf("/%s/%d", s.Routes[m.Route].Route, m.Rule), m; r.Backends == nil && r.Statuses == nil && r.Redirect == nil {
					s.Rules[j].Redirect = nil // the response to a preflight
				}
			}
		}
	}
}

// selectedRule sends a request, and returns the path to which it is redirected or else the status.
func selectedRule(p *Proxy, c *client, r policy.Request) string {
	resp := askGateway(p, c, r)
	location, _, _ := strings.Cut(resp.Header.Get("Location"), "?")
	to, err := url.Parse(location)
	p.harness.check(err)
	return cmp.Or(to.Path, fmt.Sprint(resp.StatusCode))
}

// askGateway sends a request to a gateway, and returns the response without its body.
func askGateway(p *Proxy, c *client, r policy.Request) *http.Response {
	if c.conn == nil {
		dialer := tls.Dialer{Config: &tls.Config{InsecureSkipVerify: true, ServerName: publicName}} // other tests verify the certificate
		conn, err := dialer.DialContext(p.harness.t.Context(), "tcp", p.at(publicPort))
		p.harness.check(err)
		c.conn = conn
	}
	var lines []string
	for _, h := range r.Headers {
		lines = append(lines, h.Name+": "+h.Value)
	}
	p.harness.check(c.conn.SetDeadline(time.Now().Add(mesh.Patience)))
	_, err := io.WriteString(c.conn, mesh.Request(r.Method, r.Authority, r.Path, lines...))
	p.harness.check(err)
	resp, err := http.ReadResponse(bufio.NewReader(c.conn), nil)
	p.harness.check(err)
	p.harness.check(resp.Body.Close())
	if resp.Close {
		c.close()
	}
	return resp
}

// TestOwnResponses checks the statuses and redirects with which a gateway responds itself, and the shares of a rule's statuses.
func TestOwnResponses(t *testing.T) {
	docs, problems := siteDocuments([]string{
		"{paths: [/split/**], rewrite: {prefix: /}, retry: {}, to: [{service: v1}, {status: 404}, {status: 500, weight: 2}, {status: 503, weight: 0}]}",
		"{paths: [/404], to: [{status: 404}]}", "{paths: [/500], rewrite: {path: /a}, to: [{status: 500}]}", "{paths: [/503], to: [{status: 503}, {service: v2, weight: 0}]}",
		"{paths: [/https], redirect: {port: 443, path: /a}}", "{paths: [/http], redirect: {scheme: http, port: 80}}",
		"{paths: [/port], redirect: {port: 80}}", "{paths: [/host], redirect: {host: to.test, port: 443}}",
	}, []string{"{from: {gateways: [public], anonymous: true}, to: {services: [v1], paths: [/]}}"})
	if problems != nil {
		t.Fatal(problems)
	}
	s := newSite(t)
	s.load(docs)
	send := func(path string, headers ...policy.Header) string {
		resp, _ := s.send(policy.Request{Method: "POST", Authority: publicName + ":9443", Path: path, Headers: headers})
		return cmp.Or(resp.Header.Get("Location"), resp.Header.Get("Grpc-Status"), fmt.Sprint(resp.StatusCode))
	}
	for path, want := range map[string]string{
		"/404": "404", "/500": "500", "/503": "503", "/https?q": "https://www.pub.test/a?q", "/http": "http://www.pub.test/http",
		"/port": "https://www.pub.test:80/port", "/host": "https://to.test/host",
	} {
		v := s.Index.VisitWith(siteGateway, policy.PublicRequest{Host: publicName, Port: publicPort}, policy.Request{Method: "POST", Path: path})
		if got := send(path); got != want || cmp.Or(v.Location, fmt.Sprint(v.Status)) != want {
			t.Errorf("%s: got %s and the verdict %+v, want %s", path, got, v, want)
		}
	}
	if got := strings.Replace(send("/http?\xff"), ":80", "", 1); got != "400" && got != "http://www.pub.test/http?\xff" {
		t.Errorf("got %q for a query that is not UTF-8, want the same query", got)
	}
	for path, want := range map[string]string{"/404": "12", "/unmatched": "12", "/500": "14", "/503": "14"} {
		if got := send(path, policy.Header{Name: "content-type", Value: "application/grpc"}); got != want {
			t.Errorf("%s: got the gRPC status %s, want %s", path, got, want)
		}
	}
	counts := map[string]int{}
	for range 800 {
		counts[send("/split")]++
	}
	if len(counts) != 3 || counts["200"] < 120 || counts["404"] < 120 || counts["500"] < 310 { // six standard deviations
		t.Errorf("got the statuses %v, want 200, 404 and 500 in the ratio 1:1:2", counts)
	}
}
