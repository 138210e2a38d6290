package policy_test

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/trial"
)

var routedNow = time.Date(2030, 3, 4, 12, 0, 0, 0, time.UTC)

// routedSpecs makes small specs in which routes and grants test the same few paths and headers.
type routedSpecs struct {
	*rand.Rand
	cel bool // grants may have expressions
}

func (g routedSpecs) pick(options ...string) string { return options[g.IntN(len(options))] }

// sometimes returns one of the options in one of n calls, and otherwise "".
func (g routedSpecs) sometimes(n int, options ...string) string {
	if g.IntN(n) > 0 {
		return ""
	}
	return g.pick(options...)
}

func (g routedSpecs) paths() string {
	return g.pick("", "", "paths: [/a], ", "paths: [/a/**], ", "paths: [/a/b, /c/**], ", "paths: [/*/b], ", "paths: [/c/**], ", "paths: [/], ", "paths: [/a/*], ",
		"paths: [/c/**, /z/b/**], ")
}

func (g routedSpecs) rule(services ...string) string {
	text := g.paths() + g.sometimes(4, "methods: [GET], ", "methods: [GET, POST], ", "methods: [DELETE, OPTIONS], ") +
		g.sometimes(4, "headers: {x-tier: [gold]}, ", "headers: {x-tier: [gold, tin]}, ", "headers: {x-team: [red]}, ")
	if text += g.query(); g.IntN(5) == 0 {
		return "{" + text + "redirect: {host: elsewhere.example}}"
	}
	text += g.sometimes(3, "requestHeaders: {set: {x-tier: gold}}, ", "requestHeaders: {add: {x-tier: gold}}, ", "requestHeaders: {remove: [x-tier]}, ",
		"requestHeaders: {set: {x-tier: tin}, add: {x-team: red}}, ", "requestHeaders: {remove: [access-control-request-method]}, ")
	return "{" + text + g.rewrite(text) + "to: [" + g.pick(services...) + "]}"
}

func (g routedSpecs) shopRule() string {
	return g.rule("{service: v1}", "{service: v1}", "{service: v2}", "{service: both}", "{service: files}", "{service: v1}, {service: v2, weight: 0}",
		"{service: v1, weight: 9}, {service: v2}", "{service: v2}, {service: files}",
		g.pick("{status: 500}", "{status: 404}, {service: v2, weight: 0}", "{status: 503}, {service: v1}"))
}

func (g routedSpecs) grant(name, services string) string {
	from := g.pick("anonymous: true", "anonymous: true", "users: {provider: corp}", "users: {provider: corp, claims: {groups: [dev]}}", "users: {provider: partner}")
	to := g.paths() + g.sometimes(3, "methods: [GET], ", "methods: [POST, DELETE], ") + g.sometimes(6, "except: [{paths: [/a/b]}], ", "except: [{methods: [DELETE]}], ")
	if services == "v1" && g.IntN(4) == 0 {
		to = g.paths() + "upgrades: [websocket], "
	}
	if strings.HasPrefix(from, "users") {
		to += g.sometimes(3, "userPaths: ['/c/{sub}/**'], ", "userPaths: ['/{sub}', '/*/{sub}/b'], ")
	}
	when := g.sometimes(3, "when: {headers: {x-tier: [gold]}}", "when: {headers: {x-tier: [gold, 'tin,gold']}}", "when: {headers: {x-team: [red], x-tier: [tin]}}",
		"when: {headers: {origin: ['https://one.corp.example']}}", "until: 2031-01-01T00:00:00Z")
	if g.cel && g.IntN(2) == 0 {
		when = "when: {cel: " + g.pick(`'request.url_path == "/a/b"'`, `'request.url_path == "/a" || request.headers["x-tier"] == "gold"'`,
			`'request.headers["x-tier"] == "gold"'`, `'!("x-tier" in request.headers)'`,
			`'request.headers["x-tier"] == "gold" || request.method == "POST"'`, `'request.headers["x-tier"] != request.headers["x-team"]'`) + "}"
	}
	return fmt.Sprintf("Grant %s {from: {gateways: [%s], %s}, to: {%sservices: [%s]}, %s}", name, g.pick("edge/a", "edge/a, edge/b"), from, to, services, when)
}

// parts returns the parts of a random spec. A part can be replaced by the same part of another spec.
func (g routedSpecs) parts() map[string]string {
	parts := map[string]string{
		"port": g.sometimes(4, "port: 8443, ", "port: 8443, publicPort: 443, "), "namespaces": g.pick("shop, bank", "shop, bank", "shop, bank", "bank"),
		"slashes":  g.pick("encodedSlashes: allow", "encodedSlashes: allow", "encodedSlashes: refuse", ""),
		"login":    g.pick("corp", "corp", "partner", ""),
		"gateways": g.pick("edge/a", "edge/a", "edge/a, edge/b", "edge/b"), "hosts": g.pick("one", "one two", "two", "one two"), "bank hosts": g.pick("three", "three", "three two"),
		"cors": g.sometimes(2, "cors: {origins: ['*']}, ", "cors: {origins: ['https://app.example']}, ", "cors: {origins: ['https://app.example'], credentials: true}, ",
			"cors: {origins: ['https://app.example', 'https://one.corp.example'], credentials: true}, "),
		"members": g.pick("v1, v2", "v1, v2", "v2"), "bank rule": g.rule("{service: pay}"), "bank grant": g.grant("bank/g", "pay"),
		"segment": g.sometimes(6, "Segment mesh/s {workloads: [shop/v2], requireUser: corp, allowPreflight: true}"),
		"block": g.sometimes(3, "Block shop/b {users: {provider: corp, subjects: [eve]}, services: [v1], reason: left}",
			"Block shop/b {users: {provider: partner, subjects: [eve]}, services: [v1, v2], reason: left}", "Block shop/b {services: [v2], reason: broken}"),
	}
	parts["sharing route"] = g.sharingRoute()
	for i := range 4 {
		if parts[fmt.Sprint("rule ", i)] = g.shopRule(); i > 0 && g.IntN(3) == 0 {
			parts[fmt.Sprint("rule ", i)] = ""
		}
		parts[fmt.Sprint("grant ", i)] = g.grant(fmt.Sprint("shop/g", i), g.pick("v1", "v1", "v2", "v1, v2", "files", "v1, v2, files"))
	}
	return parts
}

// edited returns the parts with a few edits, which are mostly to the rules.
func (g routedSpecs) edited(parts map[string]string) map[string]string {
	out, other := map[string]string{}, g.parts()
	var names []string
	for name, text := range parts {
		out[name], names = text, append(names, name)
	}
	slices.Sort(names)
	for range 1 + g.IntN(3) {
		a, b := fmt.Sprint("rule ", g.IntN(4)), fmt.Sprint("rule ", g.IntN(4))
		switch name := g.pick(names...); g.IntN(7) {
		case 0:
			out[a], out[b] = out[b], out[a]
		case 1:
			out[a] = other[a]
		case 2:
			out["sharing route"] = other["sharing route"]
		default:
			out[name] = other[name]
		}
	}
	return out
}

// routedDocuments returns the documents for some parts. They may conflict, as the documents of different owners can.
func routedDocuments(parts map[string]string) ([]*spec.Document, spec.Problems) {
	hosts := func(part string) string {
		return strings.ReplaceAll(parts[part], " ", ".corp.example, ") + ".corp.example"
	}
	const acme = "acme: {directory: 'https://ca.example/dir'}"
	login := ""
	if parts["login"] != "" {
		login = ", login: {provider: " + parts["login"] + ", host: login.corp.example, client: edge}"
	}
	rules := slices.DeleteFunc([]string{parts["rule 0"], parts["rule 1"], parts["rule 2"], parts["rule 3"]}, func(s string) bool { return s == "" })
	return documentsOf(
		"IdentityProvider mesh/corp {issuer: 'https://corp.example', audiences: [a], jwks: {uri: 'https://corp.example/keys'}, claims: [{name: groups, kind: list}]}",
		"IdentityProvider mesh/partner {issuer: 'https://partner.example', audiences: [a], jwks: {uri: 'https://partner.example/keys'}}",
		"EdgeGateway edge/a {listeners: [{host: '*.corp.example', "+parts["port"]+"namespaces: ["+parts["namespaces"]+"], acme: true}], "+acme+login+"}",
		"EdgeGateway edge/b {listeners: [{host: '*.corp.example', namespaces: [shop, bank], acme: true}], "+acme+"}",
		"Workload shop/v1 {serves: [{name: http, port: 80, protocol: http, upgrades: [websocket]}]}", "Workload shop/v2 {serves: [{name: http, port: 80, protocol: http}]}",
		"Workload shop/files {serves: [{name: http, port: 80, protocol: http, "+parts["slashes"]+"}]}", "Workload bank/pay {serves: [{name: http, port: 80, protocol: http}]}",
		"Service shop/both {workloads: ["+parts["members"]+"]}",
		"EdgeRoute shop/r {gateways: ["+parts["gateways"]+"], hosts: ["+hosts("hosts")+"], "+parts["cors"]+"rules: ["+strings.Join(rules, ", ")+"]}",
		"EdgeRoute bank/r {gateways: [edge/a], hosts: ["+hosts("bank hosts")+"], rules: ["+parts["bank rule"]+"]}",
		parts["sharing route"], parts["segment"], parts["block"], parts["bank grant"], parts["grant 0"], parts["grant 1"], parts["grant 2"], parts["grant 3"],
	)
}

// documentsOf parses documents of the form "Grant shop/g {…}", and skips empty lines.
func documentsOf(lines ...string) ([]*spec.Document, spec.Problems) {
	var text strings.Builder
	for _, line := range lines {
		if words := strings.SplitN(line, " ", 3); line != "" {
			namespace, name, _ := strings.Cut(words[1], "/")
			fmt.Fprintf(&text, "---\napiVersion: %s\nkind: %s\nmetadata: {namespace: %s, name: %s}\nspec: %s\n", spec.APIVersion, words[0], namespace, name, words[2])
		}
	}
	return spec.Parse([]spec.File{{Name: "spec.yaml", Content: []byte(text.String())}})
}

// pair returns a spec and an edited copy. It draws again if a document is invalid, as when a rule can never match.
func (g routedSpecs) pair(t testing.TB) (docs [2][]*spec.Document) {
	var problems spec.Problems
	for range 1000 {
		parts := g.parts()
		if docs[0], problems = routedDocuments(parts); problems != nil {
			continue
		}
		if docs[1], problems = routedDocuments(g.edited(parts)); problems == nil {
			return docs
		}
	}
	t.Fatalf("every random spec had problems such as %v, want a valid one", problems)
	return docs
}

// clientRequest is a request to a gateway.
type clientRequest struct {
	gateway spec.Ref
	policy.Request
}

func (r clientRequest) visit(ix *policy.Index) policy.Visit {
	public, _ := policy.ParsePublicRequest(spec.Scheme(r.PlainHTTP) + "://" + r.Authority)
	return ix.VisitWith(r.gateway, public, r.Request)
}

// reachesAny reports whether at least one workload that can receive the request allows it.
func (r clientRequest) reachesAny(ix *policy.Index, v policy.Visit) bool {
	for _, b := range v.Backends {
		for _, b.Request.Service = range ix.Resolve(b.Service) {
			routed := slices.ContainsFunc(ix.Destinations(r.gateway), func(d policy.Destination) bool { return d.Service == b.Service && d.Port.Name == b.Port })
			if routed && ix.Decide(b.Request).Allowed {
				return true
			}
		}
	}
	return v.Allowed
}

// isOmitted reports whether a request loses its login, or has a path that the sets omit, in the spec that allows it.
func (r clientRequest) isOmitted(ix *policy.Index, v policy.Visit) bool {
	for _, b := range v.Backends {
		for _, b.Request.Service = range ix.Resolve(b.Service) {
			if b.Request.Token.State != r.Token.State && !r.PlainHTTP || ix.NeedsAnyPath(b.Request) {
				return true
			}
		}
	}
	return false
}

// request returns a random request, or one that differs from an example in a few parts.
func (g routedSpecs) request(near []policy.Change) clientRequest {
	r := clientRequest{spec.Ref{Namespace: "edge", Name: "a"}, policy.Request{Time: routedNow}}
	fresh := len(near) == 0 || g.IntN(2) == 0
	if !fresh {
		c := near[g.IntN(len(near))]
		r = clientRequest{c.Public.Gateway, c.Witness}
	}
	header := func(name string, values ...string) func() {
		return func() {
			r.Headers = slices.DeleteFunc(slices.Clone(r.Headers), func(h policy.Header) bool { return h.Name == name })
			if value := g.sometimes(2, values...); value != "" {
				r.Headers = append(r.Headers, policy.Header{Name: name, Value: value})
			}
		}
	}
	user := func(provider, subject, group string) policy.Token {
		return policy.Token{State: policy.TokenValid, Provider: provider, Claims: map[string]any{"sub": subject, "groups": []any{group}}}
	}
	for _, vary := range []func(){
		func() { r.gateway.Name = g.pick("a", "a", "b") },
		func() {
			r.Authority = g.pick("one", "one", "two", "three") + ".corp.example" + g.sometimes(3, ":443", ":8443")
		},
		func() {
			if r.Method, r.Upgrade = g.pick("GET", "GET", "POST", "DELETE", "OPTIONS", "PATCH", "WS"), ""; r.Method == "WS" {
				r.Method, r.Upgrade = "GET", "websocket"
			}
		},
		func() {
			r.Path = g.pick("/", "/a", "/a/", "/a/b", "/A/b", "/a/b/c", "/a/z", "/c", "/c/b", "/c/z", "/z", "/z/b", "/a%2Fb", "/c/a%2Fb", "/a/z%2Fz", "/a//b", "/.ztmesh",
				"//", "/;x", "//a", "/a;x", "/a/;x", "/a//", "/a;x/b", "/a/b;x", "/;x/c/z", "/z;x//b", "/a;x%2Fb", "/a/b%3B")
			r.Path = g.respelled(r.Path)
		},
		header("x-tier", "gold", "tin", "tin,gold", "lead"), header("x-team", "red", "blue"), header("access-control-request-method", "GET", "POST"),
		header("origin", "https://app.example", "https://one.corp.example", "https://two.corp.example", "https://evil.example"),
		func() {
			r.Token = []policy.Token{
				{},
				{},
				{},
				user("corp", "ada", "dev"), user("corp", "bob", "ops"), user("corp", "eve", "dev"), user("partner", "ada", ""),
				user("partner", "eve", ""),
				{State: policy.TokenInvalid},
			}[g.IntN(9)]
		},
		func() { r.Time = routedNow.AddDate(g.IntN(5)/4, 0, 0) },
	} {
		if fresh || g.IntN(5) == 0 {
			vary()
		}
	}
	r.CallerID = policy.ID("td.example", r.gateway)
	return r
}

func publicChanges(changes []policy.Change) (out []policy.Change) {
	for _, c := range changes {
		if out = append(out, c.Published...); c.Public != nil {
			out = append(out, c)
		}
	}
	return out
}

// TestDiffWithRoutes edits random specs. The public sets must contain exactly the requests that Visit decides differently.
func TestDiffWithRoutes(t *testing.T) {
	random := rand.New(rand.NewPCG(trial.Seed(t), 0))
	counts := map[string]int{}
	rounds, kinds := trial.Length(t, "ZT_ROUTE_SPECS", 100, 1000), []string{"flipped", "partial", "published", "by a route", "by port", "by the gateway", "may", "rewritten"}
	for round := 0; round < rounds || slices.ContainsFunc(kinds, func(kind string) bool { return counts[kind] == 0 }); round++ {
		if round > rounds+1000 {
			t.Fatalf("the random specs had the cases %v, want some of each of %q", counts, kinds)
		}
		g := routedSpecs{random, round%5 == 0}
		docs := g.pair(t)
		before, after := policy.New("td.example", docs[0]), policy.New("td.example", docs[1])
		changes, err := policy.DiffWithRoutes(before, after, changedKeys(docs[0], docs[1]), routedNow, notCanceled)
		if round%2 == 1 && err == nil {
			changes, err = policy.DiffWithRoutesAsIfMany(before, after, changedKeys(docs[0], docs[1]), routedNow, round%4 == 1)
		}
		if err != nil {
			t.Fatalf("round %d: %v, want no error\nbefore:\n%s\nafter:\n%s", round, err, specText(docs[0]), specText(docs[1]))
		}
		problem := checkExamples(before, after, changes, counts)
		for sets, i := publicChanges(changes), 0; i < 400 && problem == ""; i++ {
			problem = checkVerdict(before, after, changes, g.request(sets), counts)
		}
		if problem != "" {
			t.Fatalf("round %d: %s\nsets:\n%s\nbefore:\n%s\nafter:\n%s", round, problem, describeChanges(publicChanges(changes)), specText(docs[0]), specText(docs[1]))
		}
	}
	t.Log(counts)
}

// checkExamples returns a description of the first set whose example is wrong, or "".
func checkExamples(before, after *policy.Index, changes []policy.Change, counts map[string]int) string {
	for _, c := range publicChanges(changes) {
		r := clientRequest{c.Public.Gateway, c.Witness}
		opaque := strings.Contains(fmt.Sprint(c.Where, c.Except), "request.")
		switch flips := r.visit(before).Allowed != c.Allowed && r.visit(after).Allowed == c.Allowed; {
		case c.May != (opaque || c.Public.Partial):
			return fmt.Sprintf("May is %v for the example %+v, want it only for expressions and partial sets", c.May, r)
		case c.Public.Unrouted != "" && c.Public.Unrouted != c.Before.Reason && c.Public.Unrouted != c.After.Reason:
			return fmt.Sprintf("the example %+v is %+v and then %+v, want the reason %s", r, c.Before, c.After, c.Public.Unrouted)
		case !opaque && (!c.Contains(c.Witness) || flips == c.Public.Partial):
			return fmt.Sprintf("the example %+v is %+v and then %+v, want it to match its set", r, c.Before, c.After)
		}
		for kind, is := range map[string]bool{"by port": c.Public.Ports != nil, "by the gateway": len(c.Public.Backends) == 0, "may": opaque, "rewritten": c.Public.RewriteBefore != c.Public.RewriteAfter} {
			if is {
				counts[kind]++
			}
		}
	}
	return ""
}

// checkVerdict describes how the sets contradict the verdicts for a request, or returns "".
func checkVerdict(before, after *policy.Index, changes []policy.Change, r clientRequest, counts map[string]int) string {
	was, is := r.visit(before), r.visit(after)
	want := map[string]bool{}
	switch wasAny, isAny := r.reachesAny(before, was), r.reachesAny(after, is); {
	case was.Allowed != is.Allowed:
		want[fmt.Sprint("allowed ", is.Allowed, ", partial false")] = true
		counts["flipped"]++
	case wasAny != isAny:
		want[fmt.Sprint("allowed ", isAny, ", partial true")] = true
		counts["partial"]++
	}
	got, own, published := map[string]bool{}, 0, 0
	for _, c := range changes {
		for _, set := range publicChanges([]policy.Change{c}) {
			if !set.Contains(r.Request) {
				continue
			}
			if got[fmt.Sprint("allowed ", set.Allowed, ", partial ", set.Public.Partial)] = true; c.Public == nil {
				published++
			} else if !set.Overlaps {
				own++
			}
		}
	}
	counts["published"], counts["by a route"] = counts["published"]+published, counts["by a route"]+own
	// The sets omit the gateway's own answers for paths with encoded slashes.
	optional := strings.Contains(r.Path, "%2F") && (was.Reason == policy.ReasonGateway || is.Reason == policy.ReasonGateway)
	if is.Allowed || !was.Allowed && r.reachesAny(after, is) {
		optional = optional || r.isOmitted(after, is)
	} else {
		optional = optional || r.isOmitted(before, was)
	}
	switch {
	case fmt.Sprint(got) != fmt.Sprint(want) && (!optional || len(got) > 0):
		return fmt.Sprintf("%+v\nis %+v\nand then %+v\nbut is in the sets %v, want %v", r, was, is, got, want)
	case own > 1 || own > 0 && published > 0:
		return fmt.Sprintf("%+v is in %d sets of its own and %d published sets, want it reported once", r, own, published)
	}
	return ""
}

// TestReaching checks that a request is in the set of a rule exactly if that rule handles it and lists the workload.
func TestReaching(t *testing.T) {
	g, v2 := routedSpecs{Rand: rand.New(rand.NewPCG(trial.Seed(t), 0))}, spec.Ref{Namespace: "shop", Name: "v2"}
	for reached, round := 0, 0; round < 10 || reached == 0; round++ {
		docs := g.pair(t)[0]
		ix := policy.New("td.example", docs)
		route := docs[slices.IndexFunc(docs, func(d *spec.Document) bool { return d.GetEdgeRoute() != nil })]
		for range 100 {
			r := g.request(nil)
			r.Path, r.Method = strings.ReplaceAll(r.Path, "%2F", "/"), strings.Replace(r.Method, "OPTIONS", "PUT", 1) // no preflights
			var want, got []int
			if routed, err := ix.Route(r.gateway, r.Request); err == nil && routed.Route == route.Ref() {
				for _, b := range route.GetEdgeRoute().GetRules()[routed.Index].GetTo() {
					if slices.Contains(ix.Resolve(spec.Ref{Namespace: "shop", Name: b.GetService()}), v2) {
						want, reached = []int{routed.Index}, reached+1
					}
				}
			}
			all, err := ix.Reaching(r.gateway, v2, "http")
			for _, reach := range all {
				if host, _, _ := strings.Cut(r.Authority, ":"); reach.Route == route.Ref() && slices.Contains(reach.Hosts, host) && reach.Has(r.Request) {
					got = append(got, reach.Rule)
				}
			}
			if err != nil || !slices.Equal(got, want) {
				t.Fatalf("%+v is in the sets of the rules %v (error %v), want %v\n%s", r, got, err, want, specText(docs))
			}
		}
	}
}
