package drains_test

import (
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/google/go-cmp/cmp"
	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/internal/drains"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/capability"
	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/rapidtest"
	"github.com/ztmesh/ztmesh/internal/zttest/specgen"
	"github.com/ztmesh/ztmesh/xds"
)

var mesh = zttest.Documents{
	"Mesh mesh/mesh": "{trustDomain: shop.example}",
	"EdgeGateway edge/public": "{httpPort: 0, listeners: [{host: a.example, trustedHops: 1, namespaces: [shop], certificate: a}, " +
		"{host: b.example, trustedHops: 1, namespaces: [shop], certificate: b}]}",
	"Credential edge/a":   "{hosts: [a.example], certificate: {}}",
	"Credential edge/b":   "{hosts: [b.example], certificate: {}}",
	"Credential edge/new": "{hosts: [b.example], certificate: {}}",
	"EdgeRoute shop/site": "{gateways: [edge/public], hosts: [a.example, b.example], rules: [{to: [{service: db, port: http}]}]}",
	"Workload shop/web":   "{tcpCalls: [{service: 'db:pg', localPort: 5432}]}",
	"Workload shop/db":    "{serves: [{name: pg, port: 5432, protocol: tcp}, {name: http, port: 8080, protocol: http}]}",
	"Grant shop/web":      "{from: {workloads: [web]}, to: {services: [db], ports: [pg]}}",
}

func index(t *testing.T, documents zttest.Documents) *policy.Index {
	t.Helper()
	docs, problems := spec.Parse([]spec.File{{Name: "spec.yaml", Content: []byte(documents.YAML())}})
	if len(problems) > 0 {
		t.Fatal(problems)
	}
	return policy.New("shop.example", docs)
}

func TestFind(t *testing.T) {
	t.Parallel()
	const gateway, db = "EdgeGateway edge/public", "Workload shop/db"
	for name, tt := range map[string]struct {
		key, old, new string
		host          capability.Host
		want          []string
	}{
		"a removed Grant": {key: "Grant shop/web", old: mesh["Grant shop/web"]},
		"a removed route": {key: "EdgeRoute shop/site", old: mesh["EdgeRoute shop/site"]},
		"a removed port":  {key: db, old: "{name: pg, port: 5432, protocol: tcp}, "},
		"a port's target": {key: db, old: "port: 5432", new: "port: 5432, target: '127.0.0.1:1'"},
		"load balancers":  {key: gateway, old: "namespaces:", new: "loadBalancerCIDRs: [10.0.0.0/8], namespaces:"},
		"trustedHops":     {key: gateway, old: "trustedHops: 1", new: "trustedHops: 2", want: []string{"12h tunnels, WebSockets and HTTP streams through edge/public:443"}},
		"allAddresses":    {key: gateway, old: "httpPort: 0", new: "httpPort: 0, allAddresses: true", want: []string{"12h tunnels, WebSockets and HTTP streams through edge/public:443"}},
		"one certificate": {key: gateway, old: "certificate: b", new: "certificate: new", want: []string{"12h tunnels, WebSockets and HTTP streams through edge/public:443 (b.example)"}},
		"a local port":    {key: "Workload shop/web", old: "5432", new: "5433", want: []string{"12h outbound connections of shop/web to shop/db"}},
		"idleTimeout": {key: db, old: "protocol: tcp", new: "protocol: tcp, idleTimeout: 2h", want: []string{
			"12h TCP connections and tunnels to shop/db:pg", "12h outbound connections of shop/web to shop/db",
		}},
		"idleTimeout without an agent": {key: db, old: "protocol: tcp", new: "protocol: tcp, idleTimeout: 2h", host: capability.Agentless, want: []string{
			"10m TCP connections and tunnels to shop/db:pg", "10m outbound connections of shop/web to shop/db",
		}},
		"a TCP port becomes an HTTP port": {key: db, old: "protocol: tcp", new: "protocol: http", want: []string{
			"10m TCP connections and tunnels to shop/db:pg", "12h WebSockets and HTTP streams to shop/db:http",
			"12h outbound connections of shop/web to shop/db",
		}},
		"tracing": {key: "Mesh mesh/mesh", old: "}", new: ", tracing: {collector: 'https://spans.example:4317'}}", host: capability.Intercepting, want: []string{
			"12h TCP connections and tunnels to shop/db:pg", "12h WebSockets and HTTP streams to shop/db:http",
			"12h outbound connections of shop/db, shop/web", "12h tunnels, WebSockets and HTTP streams through edge/public:443",
		}},
	} {
		edited := maps.Clone(mesh)
		edited[tt.key] = strings.ReplaceAll(mesh[tt.key], tt.old, tt.new)
		old, next := index(t, mesh), index(t, edited)
		proxies := func(spec.Ref) []drains.Proxy {
			if tt.host == 0 {
				return []drains.Proxy{drains.Default(capability.Explicit)}
			}
			return []drains.Proxy{drains.Default(tt.host)}
		}
		var got []string
		for _, w := range drains.Find(old, next, next.AllWorkloads(old), proxies, nil) {
			got = append(got, strings.Replace(w.Message, " after this change, the proxies end the currently open", "", 1))
		}
		if diff := cmp.Diff(tt.want, got); diff != "" {
			t.Errorf("%s: the warnings (-want +got):\n%s", name, diff)
		}
	}
}

// TestDrainedListeners compares the listeners that the shortcuts find with those that differ in the complete resources.
func TestDrainedListeners(t *testing.T) {
	t.Parallel()
	cache := xds.NewCache(new(sync.Mutex))
	rapidtest.Check(t, func(t *rapid.T) {
		docs := specgen.Valid(t)
		old, next := policy.New(specgen.TrustDomain, docs), policy.New(specgen.TrustDomain, specgen.Edited(t, docs))
		host := drains.Default(rapid.SampledFrom([]capability.Host{capability.Agentless, capability.Explicit, capability.Intercepting, capability.Sidecar}).Draw(t, "host")).Host
		listeners := func(c *xds.Config) map[string]*xds.Resource {
			p, err := cache.Prepare(c, host)
			if err != nil {
				return nil
			}
			all, err := p.ForInstance(xds.Instance{ID: "i", Address: "10.0.0.1", Egress: "127.0.0.1", Secrets: host.Secrets, Features: host.Features})
			if err != nil {
				t.Fatal(err)
			}
			return (*all)[xds.ListenerType]
		}
		for _, ref := range next.AllWorkloads(old) {
			before, _ := compile.Workload(old, nil, ref)
			after, _ := compile.Workload(next, nil, ref)
			if before == nil || after == nil || before.Gateway != nil || after.Gateway != nil { // TestFind covers the updates in place
				continue
			}
			was, is := listeners(before), listeners(after)
			if was == nil || is == nil {
				continue
			}
			got, err := cache.DrainedListeners(before, after, host)
			if err != nil {
				t.Fatal(err)
			}
			for _, name := range slices.Sorted(maps.Keys(was)) {
				_, found := got[name]
				if is[name] != nil && found != (is[name].Version != was[name].Version) && !strings.HasPrefix(name, "out/dynamic/") && name != "out/websockets" {
					t.Fatalf("%s: the listener %s is among %v: %t, want the opposite", ref, name, got, found)
				}
			}
		}
	})
}
