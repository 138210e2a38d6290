package policy_test

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/trial"
)

var reviews = spec.Ref{Namespace: "shop", Name: "reviews"}

// splitSpecs makes small specs in which a ServiceRoute and the grants of its workloads test the same few paths and headers.
type splitSpecs struct{ routedSpecs }

func (g splitSpecs) route() string {
	var rules []string
	for range 1 + g.IntN(3) {
		rules = append(rules, "{"+g.paths()+g.sometimes(4, "methods: [GET], ", "methods: [POST, DELETE], ")+g.sometimes(5, "query: {v: [new]}, ")+
			g.sometimes(3, "headers: {x-tier: [gold]}, ", "headers: {x-tier: [gold, tin]}, ")+g.pick("timeout: 1s", "to: [{service: v1}]", "to: [{service: v2}]",
			"to: [{service: v1}, {service: v2, weight: 0}]", "to: [{service: v2}, {service: v3}]", "to: [{service: reviews, subset: new}]",
			g.pick("to: [{status: 500}]", "to: [{status: 404}, {service: v1, weight: 0}]", "to: [{status: 503}, {service: v2}]"))+"}")
	}
	return "ServiceRoute shop/r {service: reviews, rules: [" + strings.Join(rules, ", ") + "]}"
}

func (g splitSpecs) parts() map[string]string {
	parts := map[string]string{
		"route": g.pick(g.route(), g.route(), g.route(), ""), "service": "Service shop/reviews {workloads: [" + g.pick("v1, v2, v3", "v1, v2, v3", "v1, v2") + "]}",
		"block": g.sometimes(3, "Block shop/b {workloads: [web], services: [v2], reason: r}", "Block shop/b {users: {provider: corp, subjects: [eve]}, services: [v1], reason: r}"),
		"v1":    "Workload shop/v1 {serves: [{name: http, port: 80, protocol: http, upgrades: [websocket]" + g.sometimes(2, ", encodedSlashes: allow") + "}]}",
		"v2":    "Workload shop/v2 {serves: [{name: http, port: 80, protocol: http" + g.sometimes(2, ", encodedSlashes: allow") + "}]}",
	}
	for i, service := range []string{"reviews", "v1", "v2", g.pick("v1", "v2", "v3", "v1, v3")} {
		from := g.pick("workloads: [web]", "workloads: [web, batch]", "namespaces: [shop]")
		if i == 0 {
			from = "workloads: [web, batch]" // a caller that gains or loses the Service has no moved calls
		}
		to := g.paths() + g.sometimes(3, "methods: [GET], ", "methods: [POST, DELETE], ") + g.sometimes(6, "except: [{paths: [/a/b]}], ")
		if service == "v1" && g.IntN(5) == 0 {
			to = g.paths() + "upgrades: [websocket], "
		}
		parts[fmt.Sprint("grant ", i)] = fmt.Sprintf("Grant shop/g%d {from: {%s%s}, to: {%sservices: [%s]}, %s}", i, from, g.sometimes(6, ", users: {provider: corp}"),
			to, service, g.sometimes(5, "when: {headers: {x-tier: [gold]}}", "until: 2031-01-01T00:00:00Z"))
	}
	return parts
}

// pair returns a spec and a copy with another route, and sometimes with a further edit. A route may name a workload that
// is not a member, as it can after a rollback.
func (g splitSpecs) pair() (docs [2][]*spec.Document) {
	for {
		parts, other := g.parts(), g.parts()
		var problems [2]spec.Problems
		for i := range docs {
			docs[i], problems[i] = documentsOf(append(slices.Sorted(maps.Values(parts)),
				"IdentityProvider mesh/corp {issuer: 'https://corp.example', audiences: [a], jwks: {uri: 'https://corp.example/keys'}}",
				"Workload shop/web {}", "Workload shop/batch {}", "Workload shop/cron {}", "Workload shop/v3 {serves: [{name: http, port: 80, protocol: http}]}")...)
			for _, name := range []string{"route", g.sometimes(2, slices.Sorted(maps.Keys(parts))...)} {
				parts[name] = other[name]
			}
		}
		if problems[0] == nil && problems[1] == nil {
			return docs
		}
	}
}

// call returns a random call to the Service. Its path is not ambiguous.
func (g splitSpecs) call() policy.Request {
	r := g.request(nil).Request
	r.CallerID, r.Service, r.Port, r.Authority = policy.ID("td.example", spec.Ref{Namespace: "shop", Name: g.pick("web", "web", "batch", "cron")}), reviews, "http", ""
	r.Path = g.pick("/", "/a", "/a/", "/a/b", "/A/b", "/a/b/c", "/a/z", "/c", "/c/b", "/z", "/z/b", "/a%2Fb", "/c/a%2Fb", "/a//b", "/a;x") + g.sometimes(2, "?v=new", "?v=old&v=new")
	return r
}

// TestDiffWithServiceRoutes edits random specs. The moved sets must contain exactly the calls that reach other workloads and
// get another verdict. Every other call whose verdict changes must be in a set of one of its workloads.
func TestDiffWithServiceRoutes(t *testing.T) {
	g, counts := splitSpecs{routedSpecs{Rand: rand.New(rand.NewPCG(trial.Seed(t), 0))}}, map[string]int{}
	for round := 0; round < trial.Length(t, "ZT_ROUTE_SPECS", 100, 1000) || len(counts) < 4; round++ {
		docs := g.pair()
		before, after := policy.New("td.example", docs[0]), policy.New("td.example", docs[1])
		changes, err := policy.DiffWithRoutes(before, after, changedKeys(docs[0], docs[1]), routedNow, notCanceled)
		if round%3 == 2 && err == nil {
			changes, err = policy.DiffWithRoutesAsIfMany(before, after, changedKeys(docs[0], docs[1]), routedNow, false)
		}
		if err != nil {
			t.Fatal(err)
		}
		var calls []policy.Request
		for _, c := range changes {
			if c.Moved != nil {
				if calls = append(calls, c.Witness); c.May != c.Moved.Partial || !c.Contains(c.Witness) {
					t.Fatalf("round %d: the example does not match its set:\n%s", round, describeChanges([]policy.Change{c}))
				}
			}
		}
		for range 200 {
			calls = append(calls, g.call())
		}
		for _, r := range calls {
			if problem := checkMovedCall(before, after, changes, r, counts); problem != "" {
				t.Fatalf("round %d: %+v %s\nsets:\n%s\nbefore:\n%s\nafter:\n%s", round, r, problem, describeChanges(changes), specText(docs[0]), specText(docs[1]))
			}
		}
	}
	t.Log(counts)
}

// checkMovedCall describes how the sets contradict the verdicts for a call, or returns "".
func checkMovedCall(before, after *policy.Index, changes []policy.Change, r policy.Request, counts map[string]int) string {
	atAny := func(ix *policy.Index, has func(policy.Request) bool) bool {
		return slices.ContainsFunc(ix.Receivers(r, ""), func(w spec.Ref) bool {
			at := r
			at.Service, at.Authority = w, ""
			return has(at)
		})
	}
	allowedAtAny := func(ix *policy.Index) bool {
		return atAny(ix, func(at policy.Request) bool { return ix.Decide(at).Allowed })
	}
	var got, want []string
	for _, c := range changes {
		if c.Moved != nil && c.Contains(r) {
			got = append(got, fmt.Sprint("allowed ", c.Allowed, ", partial ", c.Moved.Partial))
		}
	}
	was, is := before.DecideCall(r, "").Allowed, after.DecideCall(r, "").Allowed
	switch stays := slices.Equal(before.Receivers(r, ""), after.Receivers(r, "")); {
	case stays && was != is && !atAny(after, func(at policy.Request) bool {
		return slices.ContainsFunc(changes, func(c policy.Change) bool { return c.Contains(at) })
	}):
		return "changes its verdict, but is in no set of its workloads"
	case stays, before.RouteOfCall(r, "") == nil && after.RouteOfCall(r, "") == nil:
	case was != is:
		want = []string{fmt.Sprint("allowed ", is, ", partial false")}
	case allowedAtAny(before) != allowedAtAny(after):
		want = []string{fmt.Sprint("allowed ", allowedAtAny(after), ", partial true")}
	}
	if !slices.Equal(got, want) {
		return fmt.Sprintf("is in the sets %q, want %q", got, want)
	}
	if want != nil {
		counts[want[0]]++
	}
	return ""
}

// TestPodsWithGrantsForWorkloads checks the plan and the lint for a pod that calls a Kubernetes Service, and whose grants name
// only the workloads behind it.
func TestPodsWithGrantsForWorkloads(t *testing.T) {
	const (
		pod   = "{attest: {kubernetes: {cluster: east}}, serves: [{name: http, port: 80, protocol: http}]}"
		getV2 = "Grant shop/read {from: {workloads: [web]}, to: {services: [v2], methods: [GET]}}"
		allV2 = "Grant shop/read {from: {workloads: [web]}, to: {services: [v2]}}"
	)
	toV1, toV2 := reviewsRoute("{to: [{service: v1}, {service: v2, weight: 0}]}"), reviewsRoute("{to: [{service: v1, weight: 0}, {service: v2}]}")
	named := func(route string) string {
		return strings.Replace(route, "rules:", "kubernetesService: front, rules:", 1)
	}
	for name, c := range map[string]struct {
		web           string
		before, after []string
		want          string // the Kubernetes Service through which a POST is newly denied
		warns         bool
	}{
		"a weight":          {pod, []string{getV2, toV1}, []string{getV2, toV2}, "reviews", true},
		"a named Service":   {pod, []string{getV2, named(toV1)}, []string{getV2, named(toV2)}, "front", true},
		"a grant":           {pod, []string{toV2}, []string{getV2, toV2}, "reviews", true},
		"a skipped backend": {pod, []string{toV1}, []string{toV2}, "", false},
		"a status":          {pod, []string{toV1}, []string{reviewsRoute("{to: [{service: v2}, {status: 500}]}")}, "reviews", false},
		"the same access":   {pod, []string{allV2, toV1}, []string{allV2, toV2}, "", false},
		"a caller on a VM":  {"{}", []string{getV2, toV1}, []string{getV2, toV2}, "", true},
	} {
		var docs [2][]*spec.Document
		for i, more := range [][]string{c.before, c.after} {
			var problems spec.Problems
			if docs[i], problems = documentsOf(append(more, "Workload shop/web "+c.web, "Workload shop/v1 "+pod, "Workload shop/v2 "+pod,
				"Service shop/reviews {workloads: [v1, v2]}", "Grant shop/all {from: {workloads: [web]}, to: {services: [v1]}}")...); problems != nil {
				t.Fatal(problems)
			}
		}
		before, after := policy.New("td.example", docs[0]), policy.New("td.example", docs[1])
		changes, err := policy.DiffWithRoutes(before, after, changedKeys(docs[0], docs[1]), routedNow, notCanceled)
		if err != nil {
			t.Fatal(err)
		}
		post, got := policy.Request{CallerID: "spiffe://td.example/ns/shop/sa/web", Service: reviews, Port: "http", Method: "POST", Path: "/", Time: routedNow}, ""
		for _, change := range changes {
			if change.Moved != nil && !change.Allowed && change.May && change.Contains(post) {
				got += change.Moved.KubernetesService
			}
		}
		if got != c.want || got != "" && (!before.DecideCall(post, got).Allowed || after.DecideCall(post, got).Allowed) {
			t.Errorf("%s: a POST is newly denied through %q, want %q and the same verdicts from DecideCall; sets:\n%s", name, got, c.want, describeChanges(changes))
		}
		if warns := slices.ContainsFunc(after.Lint(), func(w policy.Warning) bool { return w.Code == spec.WarnRoutedSplit }); warns != c.warns {
			t.Errorf("%s: got the warnings %v, want %s: %v", name, after.Lint(), spec.WarnRoutedSplit, c.warns)
		}
	}
}
