package agent_test

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	specs "github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/internal/zttest/trial"
)

// randomSplits generates routes, grants, and calls for a routedMesh from the same few paths and headers.
type randomSplits struct {
	*routedMesh
	*rand.Rand
}

func (g randomSplits) pick(options ...string) string { return options[g.IntN(len(options))] }

func (g randomSplits) pathsAndMethods() string {
	return g.pick("", "", "paths: [/a/**], ", "paths: [/a/b, /c/**], ", "paths: [/, /*/b], ") + g.pick("", "", "", "methods: [GET], ", "methods: [POST, DELETE], ")
}

// changeGrants gives the two workloads different grants, so that a route determines the verdicts.
func (g randomSplits) changeGrants() {
	g.docs["Grant shop/orders"] = "{from: {workloads: [web]}, to: {services: [orders], paths: [/c]}}"
	for _, name := range []string{"v1", "v2"} {
		g.docs["Grant shop/"+name] = fmt.Sprintf("{from: {workloads: [web]}, to: {%sservices: [%s]}, %s}",
			g.pathsAndMethods(), name, g.pick("", "", "when: {headers: {x-tier: [gold]}}"))
	}
}

// withRoute returns the mesh's documents with a random valid route, or sometimes without a route, and their index.
func (g randomSplits) withRoute() (zttest.Documents, *policy.Index) {
	docs := maps.Clone(g.docs)
	for {
		var rules []string
		for range g.IntN(5) {
			rules = append(rules, "{"+g.pathsAndMethods()+
				g.pick("", "", "", "headers: {x-tier: [gold]}, ", "headers: {x-tier: [gold, tin]}, ")+
				g.pick("", "", "", "query: {v: ['1']}, ", "query: {v: ['', 'a b']}, ")+
				g.pick("", "", "timeout: 10m, ", "retry: {attempts: 0}, ", "retry: {attempts: 2}, ", "retry: {nonIdempotent: true}, ")+
				"to: ["+g.pick("{service: v1}", "{service: v2}", "{service: v1}, {service: v2, weight: 2}", "{service: v1, weight: 0}, {service: v2}",
				"{service: v1}, {service: orders, subset: canary, weight: 0}", "{service: orders}", "{status: 500}")+"]}")
		}
		if docs["ServiceRoute shop/orders"] = ""; rules != nil {
			docs["ServiceRoute shop/orders"] = "{service: orders, rules: [" + strings.Join(rules, ", ") + "]}"
		}
		if parsed, problems := specs.Parse([]specs.File{{Name: "spec.yaml", Content: []byte(docs.YAML())}}); problems == nil {
			return docs, policy.New(g.TrustDomain, parsed)
		}
	}
}

func (g randomSplits) call() policy.Request {
	r := policy.Request{
		CallerID: policy.ID(g.TrustDomain, specs.Ref{Namespace: "shop", Name: "web"}), Service: specs.Ref{Namespace: "shop", Name: "orders"},
		Port: "http", Method: g.pick("GET", "GET", "POST", "DELETE"), Time: time.Now(),
		Path: g.pick("/", "/a", "/a/", "/a/b", "/%61/%62", "/A/b", "/ab", "/a/b/c", "/c", "/c/b", "/z/b") +
			g.pick("", "", "", "?v=1", "?%76=%31", "?v=2&v=1", "?v", "?w=1&v=a+b"),
	}
	for range g.IntN(3) {
		r.Headers = append(r.Headers, policy.Header{Name: "x-tier", Value: g.pick("gold", "gold", "tin", "Gold")})
	}
	return r
}

// callOutcomes has the names of the workloads that serve the attempts of a call, and "denied" if some attempts are denied.
// It has only "status" if the caller's proxy responds itself.
type callOutcomes map[string]bool

// verdict returns 0 if no attempt is allowed, 1 if some are, and 2 if all are.
func (o callOutcomes) verdict() int {
	if o["denied"] || o["status"] {
		return min(len(o)-1, 1)
	}
	return 2
}

// evaluateCall returns the outcomes that the evaluator predicts.
func evaluateCall(ix *policy.Index, r policy.Request) callOutcomes {
	out := callOutcomes{}
	if ix.DecideCall(r, "").Reason == policy.ReasonStatus {
		out["status"] = true
	}
	for _, r.Service = range ix.Receivers(r, "") {
		if ix.Decide(r).Allowed {
			out[r.Service.Name] = true
		} else {
			out["denied"] = true
		}
	}
	return out
}

// observeCall sends a call several times, and continues until it has seen the given number of outcomes.
func (m *routedMesh) observeCall(r policy.Request, outcomes int) callOutcomes {
	m.t.Helper()
	conn, out := must(m.dial(m.t.Context(), "", ""))(m.t), callOutcomes{}
	defer conn.Close()
	check(m.t, conn.SetDeadline(time.Now().Add(mesh.Patience)))
	var headers []string
	for _, h := range r.Headers {
		headers = append(headers, h.Name+": "+h.Value)
	}
	for attempt := 0; attempt < 3 || attempt < 200 && len(out) < outcomes; attempt++ {
		switch got := must(mesh.Exchange(conn, mesh.Request(r.Method, "orders.shop.mesh", r.Path, headers...)))(m.t); got.Status {
		case http.StatusOK:
			out[got.Body] = true
		case http.StatusForbidden:
			out["denied"] = true
		case http.StatusInternalServerError:
			out["status"] = true
		default:
			out[fmt.Sprintf("%+v", got)] = true
		}
	}
	return out
}

// TestRandomServiceRoutes replaces random routes in a running mesh. As soon as an apply has completed, each call must reach
// the workloads and get the verdicts that the evaluator predicts. The plan must list exactly the calls whose verdict changed.
func TestRandomServiceRoutes(t *testing.T) {
	t.Parallel()
	g := randomSplits{newRoutedMesh(t, "protocol: http", "{timeout: 10m}"), rand.New(rand.NewPCG(trial.Seed(t), 0))}
	mesh.Until(t, "both workloads respond", func() bool {
		return maps.Equal(g.observeCall(policy.Request{Method: "GET", Path: "/"}, 2), callOutcomes{"v1": true, "v2": true})
	})
	type move struct{ allowed, partial bool }
	rounds, counts := trial.Length(t, "ZT_SPLIT_SPECS", 8, 80), map[move]int{}
	for round := 0; round < rounds || len(counts) < 4; round++ {
		if round > rounds+200 {
			t.Fatalf("the plans had the changes %+v, want all four kinds", counts)
		}
		g.changeGrants()
		var docs [2]zttest.Documents
		var indexes [2]*policy.Index
		for side := range docs {
			docs[side], indexes[side] = g.withRoute()
		}
		changed := []specs.Key{{Kind: specs.KindServiceRoute, Namespace: "shop", Name: "orders"}}
		changes := must(policy.DiffWithRoutes(indexes[0], indexes[1], changed, time.Now(), t.Context().Err))(t)
		var calls []policy.Request
		for _, c := range changes {
			calls = append(calls, c.Witness)
		}
		for range 40 {
			calls = append(calls, g.call())
		}
		verdicts := make([][2]int, len(calls))
		for side := range docs {
			g.Apply(docs[side].YAML())
			for i, r := range calls {
				want := evaluateCall(indexes[side], r)
				got := g.observeCall(r, len(want))
				if verdicts[i][side] = got.verdict(); !maps.Equal(got, want) {
					t.Fatalf("round %d: %+v: got the outcomes %v, want %v\n%s", round, r, got, want, docs[side].YAML())
				}
			}
		}
		for i, r := range calls {
			if len(r.Headers) > 1 {
				continue // a plan does not describe the calls that repeat a header; see docs/reference/analysis.md
			}
			var got, want []move
			for _, c := range changes {
				if c.Contains(r) {
					got = append(got, move{c.Allowed, c.Moved != nil && c.Moved.Partial})
				}
			}
			if was, is := verdicts[i][0], verdicts[i][1]; was != is {
				want = []move{{allowed: is > was, partial: max(was, is) < 2}}
				counts[want[0]]++
			}
			if !slices.Equal(got, want) {
				t.Fatalf("round %d: %+v: the plan has %+v, want %+v\nbefore:\n%s\nafter:\n%s", round, r, got, want, docs[0].YAML(), docs[1].YAML())
			}
		}
	}
	t.Logf("%+v", counts)
}
