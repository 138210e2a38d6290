package envoyoracle

import (
	"cmp"
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/internal/zttest/specgen"
	"github.com/ztmesh/ztmesh/internal/zttest/trial"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// hostPort is a port on which the gateways of TestHosts may listen.
type hostPort struct {
	plain       bool
	own, public uint32
}

var hostPorts = []hostPort{{false, publicPort, 443}, {false, 9444, 9444}, {true, 9080, 80}, {true, 9081, 9081}}

var defaultPort = regexp.MustCompile(`^(https?://[^/]*):(?:80|443)/`)

// TestHosts compares a real gateway with Index.VisitWith, using random wildcards, schemes and ports. Every rule redirects, so
// a response shows which route was selected.
func TestHosts(t *testing.T) {
	random, h := rand.New(rand.NewPCG(trial.Seed(t), 0)), New(t, specgen.TrustDomain)
	gateway, seen := spec.Ref{Namespace: "edge", Name: "public"}, map[string]int{}
	for left := trial.Length(t, "ZT_GATEWAYS", 3, 10); left > 0 || len(seen) < 4; {
		docs, problems := spec.Parse([]spec.File{{Name: "spec.yaml", Content: []byte(randomHosts(random).YAML())}})
		if problems != nil {
			continue
		}
		left--
		for _, d := range docs {
			if d.GetEdgeRoute() != nil && random.IntN(3) == 0 {
				d.Metadata.DerivedFrom = &ztv1.DerivedFrom{Kind: "HTTPRoute", Namespace: d.Ref().Namespace, Name: d.Ref().Name}
			}
		}
		p, s := h.Proxy(), NewSpec(specgen.TrustDomain, docs)
		conf, err := s.config(h, gateway)
		h.check(err)
		in := conf.Ingress()
		in.Certificates = nil
		for _, port := range in.Ports {
			if !port.Plain {
				in.Certificates = append(in.Certificates, xds.PublicCertificate{Name: "credential/all", Port: port.Port, Hosts: []string{publicName}, Ready: true})
			}
		}
		h.check(p.configure(conf, h.pki.trust(s.Index.Trust())))
		for _, port := range hostPorts {
			if port.own != in.HTTPPort && !slices.ContainsFunc(in.Ports, func(p xds.PublicPort) bool { return p.Port == port.own }) {
				continue
			}
			if problem := compareHosts(p, s, gateway, port, seen); problem != "" {
				t.Fatalf("%s\n%s", problem, s.YAML())
			}
		}
	}
	t.Log(seen)
}

// TestChallengesOnPlainPort checks that a gateway answers the ACME challenges for its own certificates ahead of a plain route,
// and leaves those for other hosts to the route.
func TestChallengesOnPlainPort(t *testing.T) {
	const token = "0123456789012345678901"
	docs, problems := spec.Parse([]spec.File{{Name: "spec.yaml", Content: []byte(zttest.Documents{
		"EdgeGateway shop/public": `{httpPort: 9080, listeners: [{host: "*.pub.test", port: 9443, acme: true}, {host: "*", scheme: http, port: 9080}], acme: {directory: "https://ca.test/"}}`,
		"EdgeRoute shop/secure":   "{gateways: [public], hosts: [one.pub.test], rules: [{redirect: {host: to.test}}]}",
		"EdgeRoute shop/plain":    `{gateways: [public], hosts: ["*"], schemes: [http], rules: [{redirect: {host: to.test}}]}`,
	}.YAML())}})
	if problems != nil {
		t.Fatal(problems)
	}
	h, gateway, s := New(t, specgen.TrustDomain), spec.Ref{Namespace: "shop", Name: "public"}, NewSpec(specgen.TrustDomain, docs)
	p := h.Proxy()
	conf, err := s.config(h, gateway)
	h.check(err)
	conf.Ingress().ACMEThumbprint = "thumbprint"
	h.check(p.configure(conf, h.pki.trust(s.Index.Trust())))
	transport := &http.Transport{}
	defer transport.CloseIdleConnections()
	for _, tt := range []struct {
		host, token string
		answered    bool
	}{{"one.pub.test", token, true}, {"one.pub.test", "short", false}, {"two.pub.test", token, false}, {"other.test", token, false}} {
		path := "/.well-known/acme-challenge/" + tt.token
		req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "http://"+p.at(9080)+path, nil)
		h.check(err)
		req.Host = tt.host
		resp, err := transport.RoundTrip(req)
		h.check(err)
		body, err := io.ReadAll(resp.Body)
		h.check(cmp.Or(err, resp.Body.Close()))
		v := s.Index.VisitWith(gateway, policy.PublicRequest{Plain: true, Host: tt.host, Port: 9080}, policy.Request{Method: "GET", Path: path})
		if (string(body) == token+".thumbprint") != tt.answered || (v.Reason == policy.ReasonGateway) != tt.answered || resp.Header.Get("Location") != v.Location {
			t.Errorf("%+v: got %d %q and the verdict %+v", tt, resp.StatusCode, body, v)
		}
	}
}

// TestPlainListenerDrainsNoHTTPS checks that a plain listener on the httpPort changes no HTTPS listener.
func TestPlainListenerDrainsNoHTTPS(t *testing.T) {
	build := func(more string) *xds.Resource {
		docs, problems := spec.Parse([]spec.File{{Name: "spec.yaml", Content: []byte(zttest.Documents{
			"EdgeGateway shop/public": `{listeners: [{host: a.test, acme: true}` + more + `], acme: {directory: "https://ca.test/"}}`,
		}.YAML())}})
		conf, err := compile.Workload(policy.New(specgen.TrustDomain, docs), nil, spec.Ref{Namespace: "shop", Name: "public"})
		if problems != nil || err != nil {
			t.Fatal(problems, err)
		}
		for i := range conf.Ingress().Certificates {
			conf.Ingress().Certificates[i].Ready = true
		}
		r, err := xds.Build(conf, xds.Instance{ID: "i", Address: "127.0.0.2", Egress: "127.0.0.2", Secrets: xds.FromADS, Features: xds.Features{OptimizesEdge: true}})
		if err != nil {
			t.Fatal(err)
		}
		return r.Get(xds.ListenerType, xds.PublicRoutes(443))
	}
	if before, after := build(""), build(`, {host: "*", scheme: http}`); before == nil || !reflect.DeepEqual(before, after) {
		t.Errorf("the HTTPS listener changed from %v to %v", before, after)
	}
}

func randomHosts(random *rand.Rand) zttest.Documents {
	pick := func(list ...string) string { return list[random.IntN(len(list))] }
	listener := func(port hostPort, hosts ...string) string {
		kind := "certificate: wild"
		if port.plain {
			kind = "scheme: http"
		}
		return fmt.Sprintf("{host: %q, port: %d, publicPort: %d, %s, namespaces: [%s]}", pick(hosts...), port.own, port.public, kind, pick("shop, bank", "shop, bank", "shop", "bank"))
	}
	listeners := []string{listener(hostPorts[0], "*.pub.test", "**.pub.test", "*"), listener(hostPorts[random.IntN(2)], "*.p.pub.test", "one.pub.test")}
	if random.IntN(4) > 0 {
		listeners = append(listeners, listener(hostPorts[2], "*", "**.pub.test"), listener(hostPorts[2+random.IntN(2)], "*.p.pub.test", "two.pub.test"))
	}
	forHTTPS := ", httpPort: 9080, login: {provider: corp, host: login.pub.test, client: edge}"
	if len(listeners) > 2 && random.IntN(5) == 0 {
		listeners, forHTTPS = listeners[2:], ""
	}
	docs := zttest.Documents{
		"IdentityProvider mesh/corp": `{issuer: "https://corp.test", audiences: [a], jwks: {uri: "https://corp.test/keys"}}`,
		"Credential edge/wild":       `{hosts: ["*.pub.test", "*.p.pub.test"], certificate: {}}`,
		"EdgeGateway edge/public":    "{listeners: [" + strings.Join(listeners, ", ") + "]" + forHTTPS + "}",
	}
	for i, name := range []string{"shop/a", "shop/b", "shop/c", "bank/d", "bank/e"} {
		schemes := pick("https", "http", "http, https")
		swap := map[string]string{"https": "{paths: [/swap], redirect: {scheme: http}}, ", "http": "{paths: [/swap], redirect: {scheme: https}}, "}[schemes]
		swap += fmt.Sprintf("{paths: [/port/**], redirect: {scheme: %s, port: %s, prefix: /to}}, {paths: [/status], to: [{status: %s}]}, ",
			pick("http", "https"), pick("80", "443", "8083"), pick("404", "500", "503"))
		docs["EdgeRoute "+name] = fmt.Sprintf("{gateways: [edge/public], hosts: [%q], schemes: [%s], rules: [%s{paths: [%s], redirect: {host: %s, path: /%d}}]%s}",
			pick("one.pub.test", "two.pub.test", "a.p.pub.test", "*.pub.test", "*.pub.test", "**.pub.test", "*.p.pub.test", "*"), schemes, swap,
			pick("/**", "/**", "/a"), pick("to.test", "to.test:444"), i, pick("", `, cors: {origins: ["https://app.test"]}`))
	}
	return docs
}

// compareHosts sends requests for many hosts to one port, and describes the first difference. It counts the kinds of outcome.
func compareHosts(p *Proxy, s *Spec, gateway spec.Ref, port hostPort, seen map[string]int) string {
	transport := &http.Transport{
		TLSClientConfig: &tls.Config{InsecureSkipVerify: true, ServerName: publicName}, // other tests verify the certificate
		DialContext: func(ctx context.Context, network, _ string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, network, p.at(port.own))
		},
	}
	defer transport.CloseIdleConnections()
	client := http.Client{Transport: transport, Timeout: mesh.Patience, CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }}
	for _, host := range strings.Fields("one.pub.test two.pub.test x.pub.test login.pub.test p.pub.test a.p.pub.test x.p.pub.test a.b.p.pub.test " +
		"a.one.pub.test pub.test xpub.test other.test localhost web.shop.mesh") {
		authorities := []string{fmt.Sprint(host, ":", port.public), fmt.Sprint(strings.ToUpper(host), ":", port.public)}
		if port.public == spec.SchemePort(port.plain) {
			authorities = append(authorities, host)
		}
		for _, path := range []string{"/a", "/b?q", "/swap?q", "/port/x:80/?q=%25:443/", "/status"} {
			public := policy.PublicRequest{Method: "GET", Plain: port.plain, Host: host, Port: port.public, Path: path}
			v := s.Index.VisitWith(gateway, public, policy.Request{Method: "GET", Path: path})
			if v.Route != (spec.Ref{}) {
				seen[fmt.Sprintf("plain=%t wildcard=%t", port.plain, s.Index.WildcardOf(gateway, policy.Request{Authority: host, PlainHTTP: port.plain}) != "")]++
			}
			for _, authority := range authorities {
				req, err := http.NewRequestWithContext(p.harness.t.Context(), http.MethodGet, spec.Scheme(port.plain)+"://"+publicName+path, nil)
				p.harness.check(err)
				req.Host = authority
				resp, err := client.Do(req)
				p.harness.check(err)
				p.harness.check(resp.Body.Close())
				got := strings.ToLower(resp.Header.Get("Location"))
				if !strings.Contains(got, "/to/") { // only a redirect with a port always omits the default port
					got = defaultPort.ReplaceAllString(got, "$1/")
				}
				if got != v.Location || resp.StatusCode != int(cmp.Or(v.Status, http.StatusNotFound)) {
					return fmt.Sprintf("GET %s%s at %+v: got %d %s, want %+v", authority, path, port, resp.StatusCode, resp.Header.Get("Location"), v)
				}
			}
		}
	}
	return ""
}
