package xds_test

import (
	"fmt"
	"maps"
	"net/netip"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/internal/zttest/rapidtest"
	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// memberName returns the name of a workload, or of its namespace or its port. The names have many lengths.
func memberName(prefix string, n int) string {
	return fmt.Sprint(prefix, strings.Repeat("-x", n*7%25), n)
}

func memberRef(n int) string { return memberName("n", n/3) + "/" + memberName("w", n) }

// memberPort returns the HTTP port of a workload, as its callers in other namespaces see it.
func memberPort(n int) xds.Destination {
	namespace, name, _ := strings.Cut(memberRef(n), "/")
	port, host := memberName("p", n), xds.TunnelHost(memberRef(n))
	return xds.Destination{
		Service: memberRef(n), Port: port, ID: id(memberRef(n)), Protocol: xds.HTTP, PortNumber: uint32(2000 + n), Number: uint32(1 + n),
		Host: host, Aliases: []string{port + "." + host, name + "." + namespace},
	}
}

// member returns a workload that has five callers and five destinations. All its names and port numbers are its own.
func member(n int) *xds.Config {
	own := memberPort(n)
	in := xds.Inbound{
		Name: own.Port, Port: own.PortNumber, Target: fmt.Sprint("127.0.0.1:", own.PortNumber), Protocol: xds.HTTP, Hosts: []string{own.Host, own.Aliases[0]},
		Rules: []xds.Rule{{Grant: own.Service, Methods: []string{"GET"}, Paths: xdstest.Patterns("/a/*")}},
	}
	c := &xds.Config{
		TrustDomain: td, Workload: own.Service, ID: own.ID, MaxConnectionAge: time.Minute, ByAddress: true,
		Interception: xds.Interception{Mode: xds.InterceptAll, Virtual: "240.77.0.0/16", Served: []uint32{in.Port}},
	}
	for i := range 5 {
		caller, d := id(memberRef(n+10+i)), memberPort(n+1+i)
		in.Gate = append(in.Gate, xds.GateEntry{ID: caller, Key: xds.GateKey(c.Workload, in.Name, caller)})
		in.Rules[0].Callers.IDs = append(in.Rules[0].Callers.IDs, caller)
		c.Destinations = append(c.Destinations, d)
		c.Kubernetes.Calls = append(c.Kubernetes.Calls, xds.KubernetesCall{
			Name: "kubernetes/main/" + d.Service + "/80", Addresses: []string{fmt.Sprint("10.96.0.", d.Number%250)}, Port: 80, To: d,
			Via: xds.ViaEndpoints, Host: d.Aliases[1] + ".svc", Hosts: []string{d.Aliases[1] + ".svc", d.Host}, ClusterIP: true,
		})
	}
	c.Inbound = []xds.Inbound{in}
	return c
}

// memberFeatures holds the edits that turn a result of member into a workload of another kind of mesh.
func memberFeatures() map[string]func(c *xds.Config) {
	external := func(c *xds.Config) {
		c.Egress = []xds.Egress{{
			Service: "mesh/pay", Hosts: []string{"pay.example"}, Port: 443, Protocol: xds.HTTP,
			Rules: []xds.Rule{{Grant: "mesh/pays", Callers: xds.Callers{IDs: []string{c.ID}}}},
		}, {Service: "mesh/sql", Hosts: []string{"sql.example"}, Port: 5432, Protocol: xds.TCP, ConnectionGrant: "mesh/queries"}}
		c.TCPCalls = append(c.TCPCalls, xds.TCPCall{LocalPort: 5432, Service: "mesh/sql", Port: xds.ExternalPort})
	}
	return map[string]func(*xds.Config){
		"nothing":  func(*xds.Config) {},
		"by name":  func(c *xds.Config) { c.ByAddress = false },
		"SPIRE":    func(c *xds.Config) { c.SPIRE = true },
		"external": external,
		"tracing": func(c *xds.Config) {
			c.Tracing = &xds.Tracing{Protocol: xds.GRPC, Host: "otel.example", Port: 4317, Cluster: xds.CollectorCluster("otel")}
		},
		"health path": func(c *xds.Config) { c.Inbound[0].HealthPath = "/" + c.Inbound[0].Name },
		"networks": func(c *xds.Config) {
			c.Networks = []xds.Network{{Name: "east", ID: id("mesh/east"), Addresses: []string{"192.0.2.1:15443"}}}
		},
		"Block": func(c *xds.Config) {
			c.Inbound[0].Blocks = []xds.Block{{Name: "mesh/stolen", Callers: &xds.Callers{IDs: []string{id("a/b")}}}}
		},
		"TCP port": func(c *xds.Config) {
			in := c.Inbound[0]
			in.Name, in.Port, in.Protocol, in.Hosts, in.HealthPath = "t"+in.Name, in.Port+1000, xds.TCP, nil, ""
			in.Rules = []xds.Rule{{Grant: c.Workload, Callers: in.Rules[0].Callers}}
			c.Inbound, c.Interception.Served = append(c.Inbound, in), append(c.Interception.Served, in.Port)
		},
		"TCP call": func(c *xds.Config) {
			d := &c.Destinations[0]
			d.Protocol, d.PortNumber = xds.TCP, 5432
			c.TCPCalls = append(c.TCPCalls, xds.TCPCall{LocalPort: 15006, Service: d.Service, Port: d.Port})
		},
	}
}

// allocations returns the number of allocations and of allocated bytes in one call.
func allocations(f func()) (count, bytes float64) {
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	f()
	runtime.ReadMemStats(&after)
	return float64(after.Mallocs - before.Mallocs), float64(after.TotalAlloc - before.TotalAlloc)
}

// TestTemplatesSaveWork checks that a workload takes a small part of the work of an ordinary build if the cache has seen
// similar ones. A template that stops matching changes no result, so only this test notices it.
func TestTemplatesSaveWork(t *testing.T) {
	const similar, maxShare = 10, 0.08
	for name, feature := range memberFeatures() {
		for _, in := range wideInstances()[:2] {
			var prepared []*xds.Prepared
			cache, c := xds.NewCache(new(sync.Mutex)), new(xds.Config)
			var got float64
			for n := range similar {
				c = member(n)
				feature(c)
				got, _ = allocations(func() {
					p, err := cache.Prepare(c, in.HostFeatures())
					check(t, err)
					prepared = append(prepared, p)
				})
			}
			ordinary, _ := allocations(func() { _, _ = xds.Prepare(c, in.HostFeatures()) })
			if t.Logf("%s, pod %t: %.0f of %.0f allocations", name, in.Pod, got, ordinary); got > maxShare*ordinary {
				t.Errorf("%s, pod %t: a build with the cache has %.0f allocations, want at most %v of %.0f", name, in.Pod, got, maxShare, ordinary)
			}
			if err := sameAsFresh(prepared[similar-1], nil, c, in); err != nil {
				t.Errorf("%s, pod %t: %.2000v", name, in.Pod, err)
			}
		}
	}
}

// TestTemplatesSaveMemory checks that a workload holds much less than the bytes of its resources.
func TestTemplatesSaveMemory(t *testing.T) {
	const workloads = 100
	liveHeap := func() int {
		runtime.GC()
		var stats runtime.MemStats
		runtime.ReadMemStats(&stats)
		return int(stats.HeapAlloc)
	}
	cache, in := xds.NewCache(new(sync.Mutex)), wideInstances()[0]
	var all []*xds.Resources
	before, size := 0, 0
	for n := range 10 + workloads {
		if n == 10 {
			before, size = liveHeap(), 0
		}
		c := member(n)
		memberFeatures()["tracing"](c) // every connection manager then names the workload
		p, err := cache.Prepare(c, in.HostFeatures())
		check(t, err)
		built, err := p.ForInstance(in)
		check(t, err)
		all = append(all, built)
		for _, r := range built.All() {
			size += r.Size()
		}
	}
	if held := liveHeap() - before; held > size/2 {
		t.Errorf("%d workloads hold %d bytes for resources with %d bytes, want at most half", workloads, held, size)
	}
	runtime.KeepAlive(all)
	runtime.KeepAlive(cache)
}

// TestTemplatesWithAnyMember checks that no workload gets anything of another that has filled the cache.
func TestTemplatesWithAnyMember(t *testing.T) {
	t.Parallel()
	cache, edits := xds.NewCache(new(sync.Mutex)), memberFeatures()
	edits["blocked egress"] = func(c *xds.Config) {
		for i := range c.Egress {
			c.Egress[i].Blocks = []xds.Block{{Name: "mesh/one", Callers: &xds.Callers{IDs: []string{id(memberRef(3))}}}}
		}
	}
	edits["ungranted host"] = func(c *xds.Config) {
		c.Destinations[1].Aliases = append(c.Destinations[1].Aliases, "api.example")
		c.UngrantedEgress = []xds.Egress{{Service: "mesh/api", Hosts: []string{"api.example"}, Port: 443, Protocol: xds.HTTP}}
	}
	edits["permit"] = func(c *xds.Config) {
		c.Permits = []xds.Permit{{Name: "p", ID: c.Destinations[1].ID, Port: c.Destinations[1].Port, Peers: []netip.Prefix{netip.MustParsePrefix("10.0.0.0/8")}}}
	}
	edits["cookie"] = func(c *xds.Config) { c.Destinations[2].Affinity.Cookie, c.Drained = "SESSION", c.Workload }
	edits["ungranted port"] = func(c *xds.Config) { c.Destinations[3].Ungranted = []uint32{80} }
	edits["no plain name"] = func(c *xds.Config) { c.Inbound[0].Hosts = c.Inbound[0].Hosts[1:] }
	edits["listed host"] = func(c *xds.Config) { c.Inbound[0].ListedHosts = []string{"shop.example"} }
	edits["fixed target"] = func(c *xds.Config) { c.Inbound[0].FixedTarget = true }
	edits["text like a hole"] = func(c *xds.Config) {
		c.Inbound[0].Rules[0].Headers = []xds.Header{{Name: "x-a", Values: []string{"#~#00", "#~#02"}}}
	}
	edits["text like a bad hole"] = func(c *xds.Config) { c.Inbound[0].Rules[0].CEL = `request.host == "\x23~\x23ff"` }
	names := slices.Sorted(maps.Keys(edits))
	rapidtest.Check(t, func(t *rapid.T) {
		in := rapid.SampledFrom(wideInstances()).Draw(t, "instance")
		common := rapid.SliceOfNDistinct(rapid.SampledFrom(names), 0, 6, rapid.ID).Draw(t, "edits")
		first := rapid.IntRange(0, 3).Draw(t, "first")
		for n := first; n < first+4; n++ {
			c := member(n)
			if n == first+3 { // the last workload differs in one respect
				other := rapid.SampledFrom(names).Draw(t, "other")
				if i := slices.Index(common, other); i >= 0 {
					common = slices.Delete(common, i, i+1)
				} else {
					common = append(common, other)
				}
			}
			for _, name := range common {
				edits[name](c)
			}
			if n < first+2 {
				_, _ = cache.Prepare(c, in.HostFeatures())
			} else if err := sameWithCache(cache, c, in); err != nil {
				t.Fatalf("%s: %.2000v", c.Workload, err)
			}
		}
	})
}

// TestTextLikeHole checks that a rule keeps a value that looks like a hole.
func TestTextLikeHole(t *testing.T) {
	cache := xds.NewCache(new(sync.Mutex))
	for _, text := range []string{"#~#00", "#~#ff", "#~#"} {
		for n := range 3 {
			c := member(n)
			c.Inbound[0].Rules[0].Headers = []xds.Header{{Name: "x-a", Values: []string{text}}}
			check(t, sameWithCache(cache, c, gateSetInstance))
		}
	}
	if got, want := cache.RejectedTemplates(), []string{"policy", "policy", "policy"}; !slices.Equal(got, want) {
		t.Errorf("got rejected templates for %q, want %q", got, want)
	}
}
