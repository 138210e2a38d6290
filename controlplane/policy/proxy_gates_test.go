package policy_test

import (
	"cmp"
	"slices"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/rapidtest"
	"github.com/ztmesh/ztmesh/internal/zttest/specgen"
)

// TestGatesOfBlocks checks that a Block closes the gates that a grant opens, and that the closed pairs are
// marked as blocked.
func TestGatesOfBlocks(t *testing.T) {
	ix := policy.New("shop.example", parse(t, timedShop))
	before, after := at(t, "2026-06-01T11:00:00Z"), at(t, "2026-06-01T12:00:00Z")
	const web = "spiffe://shop.example/ns/shop/sa/web"
	want := []policy.Pair{
		{Service: spec.Ref{Namespace: "shop", Name: "multi"}, Port: "rpc", SourceID: web, Blocked: true},
		{Service: spec.Ref{Namespace: "shop", Name: "orders"}, Port: "http", SourceID: web, Blocked: true},
	}
	bare := ix.With(nil, []spec.Key{key(spec.KindBlock, "web")})
	if got := ix.Closed(bare, []spec.Key{key(spec.KindBlock, "web")}, before, before); !slices.Equal(got, want) {
		t.Errorf("closed %v, want %v", got, want)
	}
	if got := ix.Opened(ix, nil, before, after); len(got) != 2 {
		t.Errorf("opened %v", got)
	}
	if got := ix.Closed(ix, nil, after, at(t, "2026-06-01T17:00:00Z")); len(got) != 1 || got[0].Blocked || got[0].Port != "raw" {
		t.Errorf("closed %v", got)
	}
	if ix.Admits(want[1].Service, "http", web, before) || !ix.Admits(want[1].Service, "http", web, after) {
		t.Error("Admits ignores the Block or its end")
	}
}

// TestGates checks Closed and Opened against a brute-force comparison of the pairs that two specs admit at
// two times.
func TestGates(t *testing.T) {
	closed := 0
	rapidtest.CheckUntil(t, func() bool { return closed > 0 }, func(t *rapid.T) {
		docs := specgen.Approved(t, specgen.Any(t))
		c := drawChange(t, docs)
		old, ix := policy.New(specgen.TrustDomain, docs), policy.New(specgen.TrustDomain, c.after)
		was, now := drawTime(t), drawTime(t)
		before, after := pairs(old, was), pairs(ix, now)
		if got, want := ix.Closed(old, c.keys, was, now), minus(before, after); !slices.Equal(bare(got), want) {
			t.Fatalf("changed %v: closed %v too many, %v too few", c.keys, minus(bare(got), want), minus(want, bare(got)))
		}
		if got, want := ix.Opened(old, c.keys, was, now), minus(after, before); !slices.Equal(bare(got), want) {
			t.Fatalf("changed %v: opened %v too many, %v too few", c.keys, minus(bare(got), want), minus(want, bare(got)))
		}
		closed += len(minus(before, after))
	})
	if closed == 0 {
		t.Error("no gate was ever closed")
	}
}

// drawTime returns one of a few times, chosen so that documents become active or expire between them.
func drawTime(t *rapid.T) time.Time {
	return rapid.SampledFrom([]time.Time{
		time.Date(2026, 3, 28, 1, 0, 0, 0, time.UTC), time.Date(2026, 3, 30, 10, 30, 0, 0, time.UTC), time.Date(2026, 7, 1, 20, 0, 0, 0, time.UTC),
	}).Draw(t, "moment")
}

// bare returns a copy of the pairs without Blocked.
func bare(list []policy.Pair) []policy.Pair {
	out := slices.Clone(list)
	for i := range out {
		out[i].Blocked = false
	}
	return out
}

// pairs returns every pair that a spec admits at a time.
func pairs(ix *policy.Index, now time.Time) []policy.Pair {
	var out []policy.Pair
	ix.Workloads(func(w *policy.Workload) bool {
		for _, p := range w.Ports {
			for _, id := range ix.Callers(slices.Concat(ix.Rules(w.Ref, p.Name), ix.RequestableRules(w.Ref, p.Name))) {
				if ix.Admits(w.Ref, p.Name, id, now) {
					out = append(out, policy.Pair{Service: w.Ref, Port: p.Name, SourceID: id})
				}
			}
		}
		return true
	})
	ix.Gateways(func(g *policy.Gateway) bool {
		for _, f := range ix.GatewayServices(g.Ref) {
			for port, ids := range map[string][]string{policy.GatewayPort(f.Service, false): f.Requesters, policy.GatewayPort(f.Service, true): f.Connectors} {
				for _, id := range ids {
					if ix.Admits(g.Ref, port, id, now) {
						out = append(out, policy.Pair{Service: g.Ref, Port: port, SourceID: id})
					}
				}
			}
		}
		return true
	})
	slices.SortFunc(out, func(a, b policy.Pair) int {
		return cmp.Or(a.Service.Compare(b.Service), strings.Compare(a.Port, b.Port), strings.Compare(a.SourceID, b.SourceID))
	})
	return out
}

// minus returns the pairs that are in a and not in b.
func minus(a, b []policy.Pair) []policy.Pair {
	return slices.DeleteFunc(slices.Clone(a), func(p policy.Pair) bool { return slices.Contains(b, p) })
}
