package policy_test

import (
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/trial"
)

// edgeVersions returns versions of the documents on which a gateway and its backends depend.
func edgeVersions(t *testing.T) []*spec.Document {
	t.Helper()
	docs, _ := edgeSpec(t)
	approved, err := policy.ApprovedGrant(docs[len(docs)-1], "dba-1", "ann", edgeNow.AddDate(0, 0, 1), "1", "corp/bob")
	if err != nil {
		t.Fatal(err)
	}
	docs = append(append(docs, docs...), approved)
	const http, anonymous = "serves: [{name: http, port: 8080, protocol: http}", throughPublic + "anonymous: true}, "
	for _, d := range [][3]string{
		{"Mesh", "mesh/mesh", "trustDomain: shop.example, trustDomainAliases: [old.example], routing: name"},
		{"IdentityProvider", "mesh/corp", strings.Replace(corpProvider, "[shop]", "[other]", 1)},
		{"IdentityProvider", "mesh/corp", `issuer: "https://id.example/corp", audiences: [shop], jwks: {uri: "https://id.example/keys"}`},
		{"Credential", "edge/wild", "hosts: [a.example], certificate: {}"},
		{"EdgeGateway", "edge/public", gatewayAdmitting("shop", "httpPort: 0")},
		{"EdgeGateway", "edge/public", gatewayAdmitting("wiki", corpLogin)},
		{"EdgeGateway", "edge/public", `listeners: [{host: "*.corp.example", acme: true, namespaces: ["*"]}], acme: {directory: "https://ca.example"}`},
		{"Workload", "shop/web", http + ", {name: admin, port: 81, protocol: http}, {name: ssh, port: 22, protocol: tcp}]"},
		{"Workload", "shop/next", http + "]"},
		{"Workload", "shop/next", http + ", {name: ssh, port: 22, protocol: tcp}]"},
		{"Workload", "wiki/web", http + "]"},
		{"Service", "shop/front", "workloads: [web, next]"},
		{"Service", "shop/front", "workloads: [next]"},
		{"EdgeRoute", "shop/web", routeTo("shop.corp.example", "{service: front}")},
		{"EdgeRoute", "shop/web", routeTo("shop.corp.example", "{service: web, port: http}, {service: next, weight: 0}")},
		{"EdgeRoute", "shop/next", routeTo("next.corp.example", "{service: next}, {service: front}")},
		{"EdgeRoute", "wiki/web", routeTo("shop.corp.example, wiki.corp.example", "{service: web}")},
		{"EdgeRoute", "edge/own", "gateways: [public], hosts: [www.corp.example], rules: [{redirect: {host: b.example}}]"},
		{"Grant", "shop/visitors", anonymous + "to: {services: [front], ports: [http]}"},
		{"Grant", "shop/visitors", anonymous + "to: {services: [next]}, mode: shadow"},
		{"Grant", "shop/dba", strings.Replace(dbOnRequest, "[db]", "[front], ports: [http, ssh]", 1)},
		{"Grant", "shop/inside", "from: {segments: [dmz]}, to: {services: [web, db]}"},
		{"Grant", "shop/inside", "from: {workloads: [edge/public, db]}, to: {services: [web]}"},
		{"Grant", "wiki/all", anonymous + "to: {services: [web]}"},
		{"Grant", "mesh/ssh", throughPublic + "users: {provider: corp}}, to: {allServices: true, ports: [ssh, http]}"},
		{"Segment", "mesh/inner", "namespaces: [shop], admits: [dmz], requireUser: corp, allowPreflight: true"},
		{"Segment", "mesh/dmz", "workloads: [edge/public]"},
		{"Segment", "mesh/dmz", "namespaces: [edge]"},
		{"Block", "mesh/b", "users: {provider: corp, subjects: [ann]}, reason: r"},
		{"Block", "mesh/b", "workloads: [edge/public], reason: r"},
		{"Block", "shop/b", "namespaces: [edge], services: [db, front], reason: r"},
	} {
		docs = append(docs, parseAll(t, oneDocument(d[0], d[1], d[2]))...)
	}
	return docs
}

// TestGatewayChanges changes one document at a time. It compares the incremental results with full recomputations, and
// checks that only grants for gateways list a gateway's identity.
func TestGatewayChanges(t *testing.T) {
	versions, random := edgeVersions(t), rand.New(rand.NewPCG(trial.Seed(t), 2))
	stored := map[spec.Key]*spec.Document{}
	old := policy.New("shop.example", nil)
	before, closed := configs(old), 0
	for step, steps := 0, trial.ByTier(t, 150, 600); step < steps || closed == 0 && step < 10*steps; step++ {
		d := versions[random.IntN(len(versions))]
		changed := []spec.Key{d.Key()}
		ix := old.With([]*spec.Document{d}, nil)
		if stored[d.Key()] = d; random.IntN(4) == 0 || (d.GetSegment() != nil || d.GetBlock() != nil) && random.IntN(2) == 0 {
			ix = old.With(nil, changed)
			delete(stored, d.Key())
		}
		after := configs(policy.New("shop.example", slices.Collect(maps.Values(stored))))
		if !maps.Equal(after, configs(ix)) {
			t.Fatalf("step %d: after %s, the index differs from a new index", step, d.Key())
		}
		if got, want := ix.Touched(old, changed), diff(before, after); !slices.Equal(got, want) {
			t.Fatalf("step %d: %s touched %v, want %v", step, d.Key(), got, want)
		}
		got := bare(ix.Closed(old, changed, edgeNow, edgeNow))
		got = slices.DeleteFunc(got, func(p policy.Pair) bool { return p.SourceID != policy.ID("shop.example", publicGateway) })
		if want := minus(gatewayPairs(old), gatewayPairs(ix)); !slices.Equal(got, want) {
			t.Fatalf("step %d: %s closed %v, want %v", step, d.Key(), got, want)
		}
		checkGatewayRules(t, ix)
		if _, err := policy.Diff(old, ix, changed, edgeNow, notCanceled); err != nil {
			t.Fatal(err)
		}
		ix.Lint()
		old, before, closed = ix, after, closed+len(got)
	}
	if closed == 0 {
		t.Error("the gateway never lost access to a port")
	}
}

func gatewayPairs(ix *policy.Index) (out []policy.Pair) {
	ix.Workloads(func(w *policy.Workload) bool {
		for _, p := range w.Ports {
			if id := policy.ID("shop.example", publicGateway); ix.Admits(w.Ref, p.Name, id, edgeNow) {
				out = append(out, policy.Pair{Service: w.Ref, Port: p.Name, SourceID: id})
			}
		}
		return true
	})
	slices.SortFunc(out, policy.Pair.Compare)
	return out
}

func checkGatewayRules(t *testing.T, ix *policy.Index) {
	t.Helper()
	ix.WorkloadsAndGateways(func(w *policy.Workload) bool {
		c, err := compile.Workload(ix, nil, w.Ref)
		if err != nil {
			t.Fatal(err)
		}
		for _, in := range c.Inbound {
			for _, r := range in.Rules {
				forWorkloads := r.Grant == "shop/inside" || !in.Protocol.IsHTTP()
				if forWorkloads && ix.IsGateway(publicGateway) && slices.Contains(r.Callers.IDs, policy.ID("shop.example", publicGateway)) {
					t.Fatalf("%s:%s: the rule of %s lists the gateway", w.Ref, in.Name, r.Grant)
				}
			}
		}
		return true
	})
}
