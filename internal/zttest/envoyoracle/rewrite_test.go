package envoyoracle

import (
	"cmp"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/reqgen"
	"github.com/ztmesh/ztmesh/internal/zttest/specgen"
	"github.com/ztmesh/ztmesh/internal/zttest/trial"
	"github.com/ztmesh/ztmesh/xds"
)

var (
	siteGateway  = spec.Ref{Namespace: "shop", Name: "public"}
	siteBackends = []spec.Ref{{Namespace: "shop", Name: "v1"}, {Namespace: "shop", Name: "v2"}}
)

// site is a real gateway with one host, in front of the real proxies of two workloads.
type site struct {
	*Spec
	harness *Harness
	proxies map[spec.Ref]*Proxy
	client  client
	tokens  map[string]string // by subject
}

func newSite(t *testing.T) *site {
	s := &site{harness: New(t, specgen.TrustDomain), proxies: map[spec.Ref]*Proxy{}, tokens: map[string]string{}}
	for _, ref := range append([]spec.Ref{siteGateway}, siteBackends...) {
		s.proxies[ref] = s.harness.Proxy()
	}
	t.Cleanup(s.client.close)
	return s
}

// siteDocuments returns a spec with the given rules and grants. Only v2 accepts encoded slashes. A constant grant keeps the
// gateway's clusters and the provider in use. Each of the other rules gets its own route for the same host.
func siteDocuments(rules, grants []string, others ...string) ([]*spec.Document, spec.Problems) {
	all := zttest.Documents{
		"IdentityProvider mesh/corp": `{issuer: "https://id.test", audiences: [shop], jwks: {uri: "https://id.test/keys"}}`,
		"EdgeGateway shop/public":    fmt.Sprintf(`{listeners: [{host: %s, port: %d, acme: true}], acme: {directory: "https://ca.test/"}}`, publicName, publicPort),
		"Workload shop/v1":           "{serves: [{name: http, port: 8080, protocol: http}]}",
		"Workload shop/v2":           "{serves: [{name: http, port: 8080, protocol: http, encodedSlashes: allow}]}",
		"Grant shop/constant":        "{from: {gateways: [public], users: {provider: corp}}, to: {services: [v1, v2], paths: [/constant]}}",
		"EdgeRoute shop/site":        "{gateways: [public], hosts: [" + publicName + "], rules: [" + strings.Join(rules, ", ") + "]}",
	}
	for i, rule := range others {
		all[fmt.Sprint("EdgeRoute shop/other", i)] = "{gateways: [public], hosts: [" + publicName + "], rules: [" + rule + "]}"
	}
	for i, grant := range grants {
		all[fmt.Sprint("Grant shop/g", i)] = grant
	}
	return spec.Parse([]spec.File{{Name: "spec.yaml", Content: []byte(all.YAML())}})
}

// load configures the proxies, which keep their addresses.
func (s *site) load(docs []*spec.Document) {
	s.Spec = NewSpec(specgen.TrustDomain, docs)
	endpoints := map[string]*xds.Assignment{}
	for _, ref := range append(slices.Clone(siteBackends), siteGateway) {
		conf, err := s.config(s.harness, ref)
		s.harness.check(err)
		for i := range conf.Providers {
			conf.Providers[i].InlineKeys, conf.Providers[i].KeysURI = specgen.JWKS("corp"), ""
		}
		if in := conf.Ingress(); in != nil {
			in.HTTPPort, in.Certificates[0].Ready = 0, true
			s.harness.fleet.SetEndpoints(endpoints)
		}
		p, configure := s.proxies[ref], (*Proxy).update
		if p.address == "" {
			configure = (*Proxy).configure
		}
		s.harness.check(configure(p, conf, s.harness.pki.trust(s.Index.Trust())))
		name := xds.ClusterName(ref.String(), "http")
		endpoints = maps.Clone(endpoints)
		endpoints[name] = xds.NewAssignment(name, []xds.Endpoint{{Address: p.address, Port: 8080}})
	}
	s.client.close()
}

// send sends a request with forged headers. It returns the response, and the request that the application received, if any.
func (s *site) send(r policy.Request) (*http.Response, *Received) {
	number := fmt.Sprint(s.harness.probes.Add(1))
	r.Headers = append(slices.Clip(r.Headers), policy.Header{Name: probeHeader, Value: number},
		policy.Header{Name: logintoken.OriginalPathHeader, Value: "/" + forged}, policy.Header{Name: "x-forwarded-prefix", Value: "/" + forged})
	if r.Token.State == policy.TokenValid {
		subject, _ := r.Token.Claims["sub"].(string)
		if s.tokens[subject] == "" {
			s.tokens[subject] = specgen.Token("corp", map[string]any{"iss": "https://id.test", "aud": "shop", "sub": cmp.Or(subject, "nobody"), "exp": time.Now().Add(time.Hour).Unix()})
		}
		r.Headers = append(r.Headers, policy.Header{Name: "authorization", Value: "Bearer " + s.tokens[subject]})
	}
	return askGateway(s.proxies[siteGateway], &s.client, r), s.harness.app.take(number)
}

// An observation tells whether the application received all attempts of a request, and whether it received any.
type observation struct{ all, any, omitted bool }

// observe compares the proxies' treatment of a request with the evaluator's. If the evaluator's backends disagree, it repeats
// the request until it has seen both verdicts.
func (s *site) observe(r policy.Request, counts map[string]int) (o observation, problem string) {
	v := s.Index.VisitWith(siteGateway, policy.PublicRequest{Host: publicName}, r)
	want := observation{all: v.Allowed}
	for _, b := range v.Backends {
		want.any, want.omitted = want.any || b.Allowed, want.omitted || s.Index.NeedsAnyPath(b.Request)
	}
	o = observation{all: true, omitted: want.omitted}
	for attempt := 0; attempt == 0 || attempt < 100 && want.all != want.any && o != want; attempt++ {
		resp, got := s.send(r)
		switch o.all, o.any = o.all && got != nil, o.any || got != nil; {
		case v.Location != "" && resp.Header.Get("Location") != v.Location:
			return o, fmt.Sprintf("got the location %q, want %q", resp.Header.Get("Location"), v.Location)
		case got == nil && !slices.Contains([]int{302, 401, 403, 404}, resp.StatusCode) && !spec.IsPortalPath(r.Path):
			return o, fmt.Sprintf("got the status %d, want a denial or a redirect", resp.StatusCode)
		case got == nil:
		case got.Path != cmp.Or(v.Rewritten, r.Path):
			return o, fmt.Sprintf("the application received the path %s, want %s", got.Path, cmp.Or(v.Rewritten, r.Path))
		case got.Header(logintoken.OriginalPathHeader) != nil || slices.Contains(got.Header("x-forwarded-prefix"), "/"+forged):
			return o, fmt.Sprintf("the application received the headers %v", got.Headers)
		}
	}
	routed, _ := s.Index.Route(siteGateway, r) // without a rule, there is no query match
	for kind, is := range map[string]bool{
		"requests": true, "rewritten": o.any && v.Rewritten != "", "redirected": v.Location != "", "split": o.all != o.any,
		"by query": o.any && routed.Query != nil,
	} {
		if is {
			counts[kind]++
		}
	}
	if o != want {
		return o, fmt.Sprintf("got %+v, want %+v by %+v", o, want, v)
	}
	return o, ""
}

// siteSpecs makes small specs in which routes and grants use the same few paths.
type siteSpecs struct{ *rand.Rand }

func (g siteSpecs) pick(options ...string) string { return options[g.IntN(len(options))] }

func (g siteSpecs) rule() string {
	match := g.pick("", "paths: [/a/**], ", "paths: [/a/b/**], ", "paths: [/b/**, /c/a/**], ", "paths: [/c/**], ", "paths: [/a, /*/b], ") +
		g.pick("", "", "", "query: {v: ['1']}, ", "query: {v: ['', 'a b&c'], 'w[x]': [é]}, ") + g.pick("", "", "", "methods: [GET], ", "headers: {x-tier: [gold]}, ")
	prefix := "{prefix: " + g.pick("/", "/", "/a", "/b/", "/c/ada", "'/$1&'", "/.well-known") + "}"
	if g.IntN(6) == 0 {
		return "{" + match + "redirect: " + prefix + "}"
	}
	return "{" + match + g.pick("", "rewrite: "+prefix+", ", "rewrite: "+prefix+", ", "rewrite: {path: "+g.pick("/", "/a/b", "/c/ada")+"}, ") +
		"to: [" + g.pick("{service: v1}", "{service: v2}", "{service: v1}, {service: v2}", "{service: v1, weight: 0}, {service: v2}") + "]}"
}

func (g siteSpecs) grant() string {
	from, to := "anonymous: true", g.pick("", "paths: [/a/**], ", "paths: [/, /b], ", "paths: [/*/b, /c/**], ", "except: [{paths: [/a/b]}], ")
	if g.IntN(3) == 0 {
		from, to = "users: {provider: corp}", g.pick(to, "userPaths: ['/c/{sub}/**'], ")
	}
	return "{from: {gateways: [public], " + from + "}, to: {" + to + g.pick("", "", "methods: [GET], ") + "services: [" + g.pick("v1", "v2", "v1, v2", "v1, v2") + "]}}"
}

// pair returns a valid spec, and a copy in which one rule or one grant differs.
func (g siteSpecs) pair() (docs [2][]*spec.Document, changed []spec.Key) {
	for {
		rules, grants := []string{g.rule(), g.rule(), g.rule()}[:1+g.IntN(3)], []string{g.grant(), g.grant()}
		others := []string{g.rule()}[:g.IntN(3)/2]
		before, problems := siteDocuments(rules, grants, others...)
		key := spec.Key{Kind: spec.KindEdgeRoute, Namespace: "shop", Name: "site"}
		if g.IntN(4) == 0 {
			grants[0], key = g.grant(), spec.Key{Kind: spec.KindGrant, Namespace: "shop", Name: "g0"}
		} else {
			rules[g.IntN(len(rules))] = g.rule()
		}
		if after, more := siteDocuments(rules, grants, others...); problems == nil && more == nil {
			return [2][]*spec.Document{before, after}, []spec.Key{key}
		}
	}
}

func (g siteSpecs) request(near *reqgen.Generator, now time.Time) policy.Request {
	r := reqgen.Request{Request: policy.Request{Method: g.pick("GET", "GET", "DELETE"), Time: now}}
	r.Path = g.pick("", "/a", "/a", "/%61", "/b", "/c", "/c/a", "/a/b", "//a", "/a;x") + g.pick("/", "/a", "/b", "/ada", "/c/ada", "/c/bob", "/a/b/", "/%62") +
		g.pick("", "", "", "", g.pick("/../b", "/%2e%2e", "/.%2E;x/a", "//b", "/;x", "%2Fb", "%2f..%5cb", "%252e", "%00", "%c0%af", "%4", "/.x", "%25z"))
	if g.IntN(10) == 0 {
		r.Path = g.pick("/a", "/c") + g.pick("", "/.ztmesh/x", "/.well-known/ztmesh/health", "/%7atmesh/health", "/.ztmeshx")
	}
	if g.IntN(2) == 0 {
		r.Headers = []policy.Header{{Name: "x-tier", Value: "gold"}}
	}
	if g.IntN(2) == 0 {
		r.Token = policy.Token{State: policy.TokenValid, Provider: "corp", Claims: map[string]any{"sub": g.pick("ada", "bob")}}
	}
	r = near.AsClient(g.IntN, r)
	r.CallerID, r.Authority = policy.ID(specgen.TrustDomain, siteGateway), publicName
	return r.Request
}

// TestRewrites changes random specs with rewrites, query matches and splits. Before and after each change, real proxies must
// treat each request as the evaluator does, and the plan must contain exactly the requests that they treat differently.
// ZT_REWRITE_SPECS sets the number of changes.
func TestRewrites(t *testing.T) {
	s, g, counts := newSite(t), siteSpecs{rand.New(rand.NewPCG(trial.Seed(t), 0))}, map[string]int{}
	rounds, kinds := trial.Length(t, "ZT_REWRITE_SPECS", 8, 80), []string{"rewritten", "redirected", "split", "by query", "planned"}
	for round := 0; round < rounds || slices.ContainsFunc(kinds, func(kind string) bool { return counts[kind] == 0 }); round++ {
		if round > rounds+200 {
			t.Fatalf("the random specs had the cases %v, want some of each of %q", counts, kinds)
		}
		docs, changed := g.pair()
		before, after, now := NewSpec(specgen.TrustDomain, docs[0]), NewSpec(specgen.TrustDomain, docs[1]), time.Now()
		changes, err := policy.DiffWithRoutes(before.Index, after.Index, changed, now, t.Context().Err)
		s.harness.check(err)
		var sets []policy.Change
		var requests []policy.Request
		for _, c := range changes {
			if sets = append(sets, c.Published...); c.Public != nil {
				sets = append(sets, c)
			}
		}
		for _, c := range sets {
			c.Witness.Authority = publicName
			requests = append(requests, c.Witness)
		}
		for near := reqgen.New(specgen.TrustDomain, docs[g.IntN(2)]); len(requests) < requestsPerGateway; {
			requests = append(requests, g.request(near, now))
		}
		var seen [2][]observation
		for side := range docs {
			s.load(docs[side])
			counts["specs"]++
			for _, r := range requests {
				o, problem := s.observe(r, counts)
				if seen[side] = append(seen[side], o); problem != "" {
					t.Fatalf("round %d: %+v: %s\n%s", round, r, problem, s.YAML())
				}
			}
		}
		for i, r := range requests {
			if problem := comparePlan(sets, r, seen[0][i], seen[1][i], counts); problem != "" {
				t.Fatalf("round %d: %+v: %s\nbefore:\n%s\nafter:\n%s", round, r, problem, before.YAML(), after.YAML())
			}
		}
	}
	t.Log(counts)
}

// comparePlan describes how the sets of a plan contradict the observations of a request, or returns "".
func comparePlan(sets []policy.Change, r policy.Request, was, is observation, counts map[string]int) string {
	got, want := "", ""
	if was.all != is.all {
		want = fmt.Sprint("allowed ", is.all, ", partial false")
	} else if was.any != is.any {
		want = fmt.Sprint("allowed ", is.any, ", partial true")
	}
	for _, c := range sets {
		if c.Contains(r) {
			if got = fmt.Sprint("allowed ", c.Allowed, ", partial ", c.Public.Partial); got != want {
				break
			}
		}
	}
	if got != "" {
		counts["planned"]++
	}
	if got == want || got == "" && (was.omitted || is.omitted) {
		return ""
	}
	return fmt.Sprintf("the proxies went from %+v to %+v, but the plan has %q, want %q", was, is, got, want)
}

// TestRewriteDetails checks what the evaluator does not model, and the largest expressions that validation accepts.
func TestRewriteDetails(t *testing.T) {
	const to = ", to: [{service: v1}]}"
	name, value, long := strings.Repeat("n", 256), strings.Repeat("v", 1024), "/"+strings.Repeat("p", 2044)
	docs, problems := siteDocuments([]string{
		"{paths: [/api/**, /shop/api/**], rewrite: {prefix: /}" + to,
		"{paths: [/team/v1/**, /other/**], rewrite: {prefix: /v1}" + to,
		"{paths: [" + long + "/**], query: {" + name + ": [" + value + "]}, rewrite: {prefix: /}, requestsPerMinute: 1000" + to,
		"{query: {do: [login]}, rewrite: {path: /login}, requestsPerMinute: 1" + to,
		"{rewrite: {prefix: /site}" + to,
	}, []string{"{from: {gateways: [public], anonymous: true}, to: {services: [v1]}}"})
	if problems != nil {
		t.Fatal(problems)
	}
	s := newSite(t)
	s.load(docs)
	for _, tt := range [][2]string{
		{"/%61pi?q=%2F", "/?q=%2F below [/api]"},
		{"/shop/api/x/", "/x/ below [/shop/api]"},
		{"/team/v1/x", "/v1/x below [/team]"},
		{"/other/x", "/v1/x below []"},
		{long + "?x&" + name + "=" + value, "/?x&" + name + "=" + value + " below [" + long + "]"},
		{"/../x", "403"},
		{"/?do=login", "/login?do=login below []"},
		{"/?do=login", "429"},
		{"/?do=other&do=login", "429"},
		{"/?x;%64o=login", "429"},
		{"/?do=other", "/site/?do=other below []"},
	} {
		resp, received := s.send(policy.Request{Method: "GET", Authority: publicName, Path: tt[0]})
		got := fmt.Sprint(resp.StatusCode)
		if received != nil {
			got = fmt.Sprint(received.Path, " below ", received.Header("x-forwarded-prefix"))
		}
		if got != tt[1] {
			t.Errorf("GET %s: got %s, want %s", tt[0], got, tt[1])
		}
	}
}

// TestAmbiguousRewrites compares the gateway's test for ambiguous paths with the evaluator's, for every short path that
// consists of unusual parts. The callee cannot help, because it never sees the path.
func TestAmbiguousRewrites(t *testing.T) {
	docs, problems := siteDocuments([]string{"{rewrite: {path: /x}, to: [{service: v1}]}"}, []string{"{from: {gateways: [public], anonymous: true}, to: {services: [v1]}}"})
	if problems != nil {
		t.Fatal(problems)
	}
	s := newSite(t)
	s.load(docs)
	parts := []string{"", "/", `\`, "%2f", ".", "%2E", "%3b", "?", "%", "%25", "4", "%41", "%1f", "%7F", "%C1", "%e0", "%f0", "%8f"}
	for i := range trial.Length(t, "ZT_AMBIGUOUS_PATHS", 2*len(parts)*len(parts), len(parts)*len(parts)*len(parts)) {
		n := len(parts)
		path := "/" + parts[i%n] + parts[i/n%n] + parts[(i/n/n+i+i/n)%n]
		if _, problem := s.observe(policy.Request{Method: "GET", Authority: publicName, Path: path}, map[string]int{}); problem != "" {
			t.Errorf("GET %s: %s", path, problem)
		}
	}
}
