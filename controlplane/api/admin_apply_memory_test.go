package api

import (
	"fmt"
	"strings"
	"testing"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// listOf returns a YAML list of the results of a format for the numbers below n.
func listOf(format string, n int) string {
	items := make([]string, n)
	for i := range items {
		items[i] = fmt.Sprintf(format, i)
	}
	return "[" + strings.Join(items, ", ") + "]"
}

// repeatedDocuments returns the results of a function for the numbers below n.
func repeatedDocuments(n int, document func(i int) string) string {
	var b strings.Builder
	for i := range n {
		b.WriteString(document(i))
	}
	return b.String()
}

// pathGrant returns a Grant with an entry for each combination of a caller and a path. The callers are w0, w1 and so on.
func pathGrant(name, services string, callers, paths int) string {
	return quotaDocument("Grant", "shop", name, fmt.Sprintf("{from: {workloads: %s}, to: {services: %s, paths: %s}}", listOf("w%d", callers), services, listOf("/p%d/**", paths)))
}

func memoryQuota(namespace string, mib int) string {
	return quotaDocument("Mesh", "mesh", "mesh", fmt.Sprintf("{trustDomain: shop.example, quotas: [{namespaces: [%s], memoryMiB: %d}]}", namespace, mib))
}

// TestMemoryQuota checks that every way of changing documents is subject to the quota, and that a namespace that is over its quota can
// still keep, shrink and block.
func TestMemoryQuota(t *testing.T) {
	s := newQuotaServer(t)
	ctx, workloads := as(t.Context(), "root"), numbered("shop", "w", 256)
	large := pathGrant("large", "[w0]", 256, 256)
	s.apply(workloads)
	for _, req := range []*ztv1.ApplyRequest{
		{Files: files(workloads + large)}, {Files: files(workloads + large), DryRun: true}, {Files: files(workloads + large), Shadow: true}, {Files: files(large), Merge: true},
	} {
		_, err := s.try(req)
		for _, want := range []string{"in each proxy of shop/w0", "the memoryMiB quota allows 256 MiB", "Grant shop/large needs", "spec.from.workloads (256) × spec.to.paths (256)"} {
			wantOverQuota(t, err, want)
		}
	}

	stored := s.apply(memoryQuota("shop", 2000) + workloads + large).Revision
	s.apply(memoryQuota("shop", 1))
	s.apply(workloads + large + workloadYAML("shop", "other"))
	s.rejects(workloads+large+pathGrant("more", "[w0]", 1, 1), "Grant shop/more needs")
	if _, err := s.Block(ctx, &ztv1.BlockRequest{Namespace: "shop", Name: "now", Block: &ztv1.Block{Workloads: []string{"w1"}, Reason: "INC-1"}}); err != nil {
		t.Errorf("ztctl block in a namespace that is over its quota: %s", problemText(err))
	}
	s.apply(workloads + large + quotaDocument("Block", "shop", "all", "{workloads: "+listOf("w%d", 256)+", reason: INC-2}"))
	s.apply(workloads + pathGrant("large", "[w0]", 256, 255))
	_, err := s.Rollback(ctx, &ztv1.RollbackRequest{Revision: stored, Namespaces: []string{"shop"}})
	wantOverQuota(t, err, "Grant shop/large needs")
}

// TestMemoryQuotaOfOthers checks that one namespace's documents never cause another namespace's change to be rejected.
func TestMemoryQuotaOfOthers(t *testing.T) {
	s := newQuotaServer(t)
	route := quotaDocument("ServiceRoute", "shop", "split", "{service: w0, rules: "+listOf("{query: {q%d"+strings.Repeat("q", 200)+": [a]}, to: [{service: w0, subset: v1}]}", 40)+"}")
	shop := workloadYAML("shop", "w0") + quotaDocument("Grant", "shop", "g", "{from: {namespaces: [bank]}, to: {services: [w0]}}") + route
	s.apply(memoryQuota("shop", 4000) + shop + workloadYAML("bank", "first"))
	s.apply(memoryQuota("shop", 256))
	s.apply(numbered("bank", "teller", 3))
	s.rejects(shop+workloadYAML("shop", "w1")+strings.ReplaceAll(strings.Replace(route, "split", "other", 1), "w0", "w1")+
		quotaDocument("Grant", "shop", "h", "{from: {namespaces: [bank]}, to: {services: [w1]}}"), "in the proxies of a workload in another namespace")
}

func TestMemoryQuotaInServers(t *testing.T) {
	s := newQuotaServer(t)
	workloads := numbered("shop", "w", 256)
	s.apply(workloads + pathGrant("g", listOf("w%d", 40), 100, 100))
	more := &ztv1.ApplyRequest{Files: files(pathGrant("h", listOf("w1%02d", 100), 100, 100)), Merge: true}
	_, err := s.try(more)
	wantOverQuota(t, err, "more memory in a server than the 256 MiB")
}

func TestMemoryQuotaOfGateway(t *testing.T) {
	s := newQuotaServer(t)
	routes := func(namespace string) string {
		return repeatedDocuments(10, func(i int) string {
			return quotaDocument("EdgeRoute", namespace, fmt.Sprint("r", i), fmt.Sprintf("{gateways: [edge/public], hosts: [%s%d.example], schemes: [http], rules: [{redirect: {host: a.example}}]}", namespace, i))
		})
	}
	s.apply(meshWithQuota("memoryMiB: 1") + quotaDocument("EdgeGateway", "edge", "public", `{listeners: [{host: "*", scheme: http, port: 8080, namespaces: ["*"]}]}`))
	s.apply(routes("a") + routes("b"))
	s.rejects(routes("c"), "all namespaces together would need about 3 MiB of memory in each proxy of edge/public")
	s.apply(quotaDocument("Mesh", "mesh", "mesh", `{trustDomain: shop.example, virtualCIDR: 240.77.0.0/22, quotas: [{namespaces: ["*"], memoryMiB: 1}, {namespaces: [edge], memoryMiB: 2}]}`))
	s.apply(routes("c"))
}

// TestMemoryQuotaAtEgressGateway checks the costs that a namespace causes only in the gateway.
func TestMemoryQuotaAtEgressGateway(t *testing.T) {
	s := newQuotaServer(t)
	service := func(i int, via string) string {
		return quotaDocument("Service", "shop", fmt.Sprint("e", i), fmt.Sprintf("{external: {hosts: [h%d.example], port: 443%s}}", i, via))
	}
	callers := repeatedDocuments(1000, func(i int) string { return quotaDocument("Workload", "shop", fmt.Sprint("w", i), "{}") })
	s.apply(quotaDocument("EdgeGateway", "edge", "out", "{egress: {namespaces: [shop]}}") + callers + service(0, ", via: edge/out") + pathGrant("g", "[e0]", 1, 1))
	s.rejects(callers+repeatedDocuments(60, func(i int) string { return service(i, ", via: edge/out") })+
		quotaDocument("Grant", "shop", "g", "{from: {namespaces: [shop]}, to: {services: "+listOf("e%d", 60)+"}}"), "in each proxy of edge/out")

	_, err := s.try(&ztv1.ApplyRequest{Files: files(callers + service(0, "") + pathGrant("g", "[e0]", 200, 256)), Shadow: true})
	wantOverQuota(t, err, "the enforced and proposed rules of namespace shop")
}

// TestLimitsOfLists checks the limits that apply before anything is compiled.
func TestLimitsOfLists(t *testing.T) {
	s := newQuotaServer(t)
	s.rejects(numbered("shop", "w", 256)+repeatedDocuments(2, func(i int) string {
		return quotaDocument("Grant", "shop", fmt.Sprint("g", i), "{from: {spiffeIDs: "+listOf("spiffe://other.example/%d", 1024)+"}, to: {services: "+listOf("w%d", 256)+"}}")
	}), "would have 1572864 entries, counted once for each port (they have 0 now), but its memoryMiB quota allows 1048576")
	s.rejects(workloadYAML("shop", "w")+repeatedDocuments(257, func(i int) string {
		return quotaDocument("Service", "shop", fmt.Sprint("s", i), "{workloads: [w]}")
	}), "the Services that list one workload of namespace shop would have 257 entries")
	s.rejects(repeatedDocuments(10, func(i int) string {
		return quotaDocument("Block", "shop", fmt.Sprint("b", i), "{reason: r, workloads: "+listOf("w%d", 1024)+"}")
	}), "would list 10240 callers and users")
}

// TestMemoryOfBlocks checks that long Blocks cannot exhaust a proxy with many ports.
func TestMemoryOfBlocks(t *testing.T) {
	s := newQuotaServer(t)
	s.apply(quotaDocument("Workload", "shop", "web", "{serves: "+listOf("{name: p%[1]d, port: 80%02[1]d, protocol: http}", 30)+"}") +
		quotaDocument("Grant", "shop", "g", "{from: {namespaces: [shop]}, to: {services: [web], ports: "+listOf("p%d", 30)+"}}"))
	block := func(name string) error {
		b := &ztv1.Block{Reason: "INC-1"}
		for i := range 1000 {
			b.SpiffeIds = append(b.SpiffeIds, fmt.Sprint("spiffe://shop.example/ns/shop/sa/", name, i))
		}
		_, err := s.Block(as(t.Context(), "root"), &ztv1.BlockRequest{Namespace: "shop", Name: name, Block: b})
		return err
	}
	if err := block("a"); err != nil {
		t.Fatal(problemText(err))
	}
	wantOverQuota(t, block("b"), "the Blocks of namespace shop would need")

	other := workloadYAML("shop", "other")
	narrow := quotaDocument("Block", "shop", "c", "{reason: r, services: [other], spiffeIDs: "+listOf("spiffe://shop.example/ns/shop/sa/c%d", 1000)+"}")
	if _, err := s.try(&ztv1.ApplyRequest{Files: files(other + narrow), Merge: true}); err != nil {
		t.Fatal(problemText(err))
	}
	_, err := s.try(&ztv1.ApplyRequest{Files: files(strings.Replace(narrow, "services: [other], ", "", 1)), Merge: true})
	wantOverQuota(t, err, "the Blocks of namespace shop would need")
}

// TestMemoryQuotaAdmitsLargeNamespaces checks that the default is above the needs of large but ordinary specs.
func TestMemoryQuotaAdmitsLargeNamespaces(t *testing.T) {
	const gateway = `{listeners: [{host: "*", scheme: http, port: 8080, namespaces: [shop]}], egress: {namespaces: [shop]}}`
	base := quotaDocument("EdgeGateway", "edge", "public", gateway) +
		quotaDocument("IdentityProvider", "mesh", "corp", "{issuer: 'https://id.example', audiences: [api], jwks: {uri: 'https://id.example/keys'}}")
	for name, documents := range map[string]string{
		"1,000 routes, each with its own service": numbered("shop", "w", 1000) + repeatedDocuments(1000, func(i int) string {
			return quotaDocument("EdgeRoute", "shop", fmt.Sprint("r", i), fmt.Sprintf("{gateways: [edge/public], hosts: [h%d.example], schemes: [http], rules: [{to: [{service: w%[1]d}]}]}", i)) +
				quotaDocument("Grant", "shop", fmt.Sprint("g", i), fmt.Sprintf("{from: {gateways: [edge/public], anonymous: true}, to: {services: [w%d]}}", i))
		}),
		"1,000 rules in one route": workloadYAML("shop", "w") +
			quotaDocument("EdgeRoute", "shop", "r", "{gateways: [edge/public], hosts: [h.example], schemes: [http], rules: "+listOf("{paths: [/api/v1/thing%d/**], to: [{service: w}]}", 1000)+"}"),
		"1,000 callers of 20 paths": numbered("shop", "w", 1000) + pathGrant("g", "[w0]", 1000, 20),
		"100 Grants for 200 users each": workloadYAML("shop", "w") + repeatedDocuments(100, func(i int) string {
			return quotaDocument("Grant", "shop", fmt.Sprint("g", i), "{from: {gateways: [edge/public], users: {provider: corp, subjects: "+listOf("user%d@corp.example", 200)+"}}, "+
				"to: {services: [w], methods: [GET, PUT], paths: "+listOf(fmt.Sprint("/", i, "/%d/**"), 10)+"}}")
		}),
		"300 external hosts": workloadYAML("shop", "w") + repeatedDocuments(300, func(i int) string {
			return quotaDocument("Service", "shop", fmt.Sprint("e", i), fmt.Sprintf("{external: {hosts: [h%d.example], port: 443, via: edge/public}}", i)) +
				quotaDocument("Grant", "shop", fmt.Sprint("g", i), fmt.Sprintf("{from: {workloads: [w]}, to: {services: [e%d]}}", i))
		}),
		"an external API with 100 paths for 20 callers": numbered("shop", "w", 20) + pathGrant("g", "[api]", 20, 100) +
			quotaDocument("Service", "shop", "api", "{external: {hosts: [api.example], port: 443, via: edge/public}}"),
		"100 canaries with 250 callers": numbered("shop", "w", 250) + quotaDocument("Grant", "shop", "g", "{from: {namespaces: [shop]}, to: {services: "+listOf("w%d", 250)+"}}") +
			repeatedDocuments(100, func(i int) string {
				return quotaDocument("ServiceRoute", "shop", fmt.Sprint("r", i), fmt.Sprintf("{service: w%d, rules: [{to: [{service: w%[1]d, weight: 9}, {service: w%[1]d, subset: canary}]}]}", i))
			}),
	} {
		t.Run(name, func(t *testing.T) { newQuotaServer(t).apply(base + documents) })
	}
}
