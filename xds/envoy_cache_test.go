package xds_test

import (
	"fmt"
	"maps"
	"path/filepath"
	"reflect"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"
	"weak"

	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	"github.com/rogpeppe/go-internal/txtar"
	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/internal/zttest/rapidtest"
	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// configWithPort returns the configuration of a workload that serves one HTTP port.
func configWithPort(name string) *xds.Config {
	return &xds.Config{
		TrustDomain: td, Workload: "shop/" + name, ID: id("shop/" + name), MaxConnectionAge: time.Minute, ByAddress: true,
		Inbound: []xds.Inbound{{
			Name: "http", Port: 8080, Target: "127.0.0.1:8080", Protocol: xds.HTTP, Hosts: []string{name + ".shop.mesh"},
			Rules: []xds.Rule{{Grant: "mesh/all", Callers: xdstest.ByWeb(), Methods: []string{"GET"}, Paths: xdstest.Patterns("/a/*")}},
		}},
	}
}

// TestCacheWithSimilarPorts checks that a port never gets the cached messages of a port or rule that has the same name
// but differs in one setting.
func TestCacheWithSimilarPorts(t *testing.T) {
	cache := xds.NewCache(new(sync.Mutex))
	for name, edit := range map[string]func(*xds.Config, *xds.Inbound){
		"by name":        func(c *xds.Config, _ *xds.Inbound) { c.ByAddress = false },
		"age":            func(c *xds.Config, _ *xds.Inbound) { c.MaxConnectionAge = time.Hour },
		"access log":     func(c *xds.Config, _ *xds.Inbound) { c.AccessLog = xds.LogErrors },
		"statistics":     func(c *xds.Config, _ *xds.Inbound) { c.BasicStats = true },
		"SPIRE":          func(c *xds.Config, _ *xds.Inbound) { c.SPIRE = true },
		"number":         func(_ *xds.Config, in *xds.Inbound) { in.Port = 80 },
		"health path":    func(_ *xds.Config, in *xds.Inbound) { in.HealthPath = "/ready" },
		"listed hosts":   func(_ *xds.Config, in *xds.Inbound) { in.ListedHosts = []string{"shop.example"} },
		"per connection": func(_ *xds.Config, in *xds.Inbound) { in.PerConnection = true },
		"HTTP and gRPC":  func(_ *xds.Config, in *xds.Inbound) { in.GRPC = true },
		"timeout":        func(_ *xds.Config, in *xds.Inbound) { in.Timeout = time.Second },
		"slashes":        func(_ *xds.Config, in *xds.Inbound) { in.EncodedSlashes = true },
		"upgrades":       func(_ *xds.Config, in *xds.Inbound) { in.Upgrades = []string{"websocket"} },
		"method":         func(_ *xds.Config, in *xds.Inbound) { in.Rules[0].Methods = []string{"PUT"} },
		"any path":       func(_ *xds.Config, in *xds.Inbound) { in.Rules[0].Paths = nil },
		"any caller":     func(_ *xds.Config, in *xds.Inbound) { in.Rules[0].Callers = xds.Callers{Any: true} },
		"condition":      func(_ *xds.Config, in *xds.Inbound) { in.Rules[0].Sources = []string{"10.0.0.0/8"} },
	} {
		for _, features := range []xds.Features{allFeatures(), {}} {
			in := xdstest.Instance
			in.Features = features
			for i, workload := range []string{"a", "b", "c", "d", "e"} {
				c := configWithPort(workload)
				if i >= 2 {
					edit(c, &c.Inbound[0])
				}
				if _, err := xds.Build(c, in); err != nil {
					t.Fatalf("%s: %v", name, err)
				}
				if err := sameWithCache(cache, c, in); err != nil {
					t.Errorf("%s, workload %s, %+v: %v", name, workload, features, err)
				}
			}
		}
	}
}

// TestEqualPortsShareResources checks that workloads with the same port build none of the shared resources, once the cache
// has seen the port twice.
func TestEqualPortsShareResources(t *testing.T) {
	cache := xds.NewCache(new(sync.Mutex))
	build := func(workload string) *xds.Resources {
		p, err := cache.Prepare(configWithPort(workload), xdstest.Instance.HostFeatures())
		if err != nil {
			t.Fatal(err)
		}
		return p.WithListeners(nil)
	}
	build("first")
	a, b := build("a"), build("b")
	for typeURL, name := range map[string]string{
		xds.ClusterType: xds.AppCluster("http"), xds.RouteType: xds.InboundListener("http"), xds.ExtensionType: xds.EgressPolicy,
	} {
		if r := a.Get(typeURL, name); r == nil || r != b.Get(typeURL, name) {
			t.Errorf("%s is missing or was built twice", name)
		}
	}
}

// withoutCache is like xds.Build, but keeps the versions that a server uses for long lists.
func withoutCache(c *xds.Config, in xds.Instance) (*xds.Resources, error) {
	p, err := xds.Prepare(c, in.HostFeatures())
	if err != nil {
		return nil, err
	}
	return p.ForInstance(in)
}

// sameWithCache returns an error if building with the cache has another result than building without it.
func sameWithCache(cache *xds.Cache, c *xds.Config, in xds.Instance) error {
	p, err := cache.Prepare(c, in.HostFeatures())
	return sameAsFresh(p, err, c, in)
}

// sameAsFresh returns an error if the results of Prepare or Rebuild differ from those of a new build without a cache.
func sameAsFresh(p *xds.Prepared, err error, c *xds.Config, in xds.Instance) error {
	want, wantErr := withoutCache(c, in)
	var got *xds.Resources
	if err == nil {
		p.Intern(func(r *xds.Resource) *xds.Resource { return new(*r) })
		got, err = p.ForInstance(in)
	}
	if fmt.Sprint(err) != fmt.Sprint(wantErr) {
		return fmt.Errorf("got error %v, want %v", err, wantErr)
	}
	if err == nil {
		if diff := diffResources(want, got); diff != "" {
			return fmt.Errorf("the cache changes the resources:\n%s", diff)
		}
	}
	return nil
}

// TestCache checks that one cache that is used concurrently changes the resources of no golden configuration, with
// the instance's own host features, with all of them, and with none. Each configuration is built twice so that the cache
// has its templates, and then with other names, whose lengths change the size of the encoded lengths.
//
// A rejected template changes no result here. On a server, however, a workload that lacks the cause could supply the template.
func TestCache(t *testing.T) {
	files, err := filepath.Glob("testdata/*.txtar")
	if err != nil || len(files) == 0 {
		t.Fatalf("no golden files: %v", err)
	}
	rename := strings.NewReplacer("shop/", strings.Repeat("n-", 30)+"s/", ".shop.", "."+strings.Repeat("n-", 30)+"s.", "orders", "o-1", "name: http", "name: h-2")
	cache := xds.NewCache(new(sync.Mutex))
	var all sync.WaitGroup
	for _, file := range files {
		ar, err := txtar.ParseFile(file)
		if err != nil {
			t.Fatal(err)
		}
		text := input(ar, "config.yaml")
		if text == nil {
			continue
		}
		var c, renamed xds.Config
		var in xds.Instance
		decode(t, text, &c)
		decode(t, []byte(rename.Replace(string(text))), &renamed)
		decode(t, input(ar, "instance.yaml"), &in)
		for _, features := range []xds.Features{in.Features, allFeatures(), wideInstances()[0].Features, {}} {
			in := in
			in.Features = features
			all.Go(func() {
				_, _ = cache.Prepare(&c, in.HostFeatures())
				for _, c := range []*xds.Config{&c, &renamed} {
					if err := sameWithCache(cache, c, in); err != nil {
						t.Errorf("%s, %s, %+v: %.2000v", file, c.Workload, features, err)
					}
				}
			})
		}
	}
	all.Wait()
	if kinds := cache.RejectedTemplates(); kinds != nil {
		t.Errorf("the cache has rejected the templates for %q, so their stand-ins lack something that the build functions read", kinds)
	}
}

func allFeatures() (f xds.Features) {
	v := reflect.ValueOf(&f).Elem()
	for i := range v.NumField() {
		if v.Field(i).Kind() == reflect.Bool {
			v.Field(i).SetBool(true)
		}
	}
	return f
}

// TestCacheWithAnyConfig checks that the entries for one configuration never change the resources of another.
func TestCacheWithAnyConfig(t *testing.T) {
	cache := xds.NewCache(new(sync.Mutex))
	rapidtest.Check(t, func(t *rapid.T) {
		if err := sameWithCache(cache, anyConfig(t), xdstest.Instance); err != nil {
			t.Fatal(err)
		}
	})
}

// wideConfig returns a configuration in which all three kinds of lists are long enough for catalogs.
func wideConfig() *xds.Config {
	c := xdstest.WithCrowd(xdstest.OrdersConfig("127.0.0.1:1", "127.0.0.1:2"))
	c.Destinations, c.ByAddress = variedDestinations()[:6], true
	c.Interception = xds.Interception{Mode: xds.InterceptMesh, Virtual: "240.77.0.0/16"}
	return xdstest.WithLookalikes(c, 0)
}

// wideInstances returns a VM and a pod with all features, and a proxy without an agent.
func wideInstances() []xds.Instance {
	vm := xds.Instance{ID: "i", Address: "10.0.0.1", Egress: "127.0.0.1", Secrets: xds.FromAgent, Features: allFeatures()}
	pod := vm
	vm.Pod, pod.Intercepts = false, false
	return []xds.Instance{vm, pod, gateSetInstance}
}

// TestCatalogs checks that the catalogs of one workload never change the resources of another.
func TestCatalogs(t *testing.T) {
	t.Parallel()
	changes := map[string]func(*xds.Config){
		"nothing":      func(*xds.Config) {},
		"name":         func(c *xds.Config) { c.Workload, c.ID = "shop/other", id("shop/other") },
		"namespace":    func(c *xds.Config) { c.Workload, c.Destinations[0].Aliases = "aaa/other", []string{"short"} },
		"SPIRE":        func(c *xds.Config) { c.SPIRE = true },
		"SPIRE and ID": func(c *xds.Config) { c.SPIRE, c.ID = true, id("shop/other") },
		"routing":      func(c *xds.Config) { c.ByAddress = false },
		"interception": func(c *xds.Config) { c.Interception.Mode = xds.InterceptOff },
		"range":        func(c *xds.Config) { c.Interception.Virtual = "240.78.0.0/16" },
		"other calls":  func(c *xds.Config) { c.Interception.RefuseOthers, c.ByAddress = true, false },
		"served ports": func(c *xds.Config) { c.Interception.Served = []uint32{15006} },
		"settings":     func(c *xds.Config) { c.BasicStats, c.AccessLog, c.MaxConnectionAge = true, xds.LogErrors, time.Minute },
		"trust alias":  func(c *xds.Config) { c.Aliases = []string{"old.example"} },
		"TCP call":     func(c *xds.Config) { c.TCPCalls = []xds.TCPCall{{Service: "shop/s0", Port: "second", LocalPort: 5000}} },
		"permit":       func(c *xds.Config) { c.Permits = []xds.Permit{{Name: "p", ID: id("shop/s0"), Port: "first"}} },
		"identity":     func(c *xds.Config) { c.Destinations[0].ID, c.Kubernetes.Calls[0].To.ID = id("a/b"), id("a/c") },
		"Service host": func(c *xds.Config) { c.Kubernetes.Calls[0].Host = "renamed" },
		"headless": func(c *xds.Config) {
			c.Kubernetes.Calls[0].Via, c.Kubernetes.Calls[0].ClusterIP = xds.ViaAddress, false
		},
		"fewer callers": func(c *xds.Config) { c.Inbound[0].GateSet = c.Inbound[0].GateSet[:100] },
		"invalid port":  func(c *xds.Config) { c.Destinations[0].PortNumber = 0 },
		"invalid set":   func(c *xds.Config) { c.Inbound[0].GateSet[1] = "nobody" },
	}
	for _, in := range wideInstances() {
		cache := xds.NewCache(new(sync.Mutex))
		base, err := cache.Prepare(wideConfig(), in.HostFeatures())
		check(t, err)
		var all sync.WaitGroup
		for name, change := range changes {
			all.Go(func() {
				c := wideConfig()
				change(c)
				if err := sameWithCache(cache, c, in); err != nil {
					t.Errorf("%s, %+v: %.2000v", name, in.Features, err)
				}
			})
		}
		all.Wait()
		runtime.KeepAlive(base)
	}
}

// TestCatalogsWithGoldenFiles is like TestCache, but adds long lists to each configuration.
func TestCatalogsWithGoldenFiles(t *testing.T) {
	t.Parallel()
	files, err := filepath.Glob("testdata/*.txtar")
	check(t, err)
	cache := xds.NewCache(new(sync.Mutex))
	for i, file := range files {
		ar, err := txtar.ParseFile(file)
		check(t, err)
		if text := input(ar, "config.yaml"); text != nil {
			var c xds.Config
			decode(t, text, &c)
			if err := sameWithCache(cache, xdstest.WithLookalikes(xdstest.WithCrowd(&c), 0), wideInstances()[i%2]); err != nil {
				t.Errorf("%s: %.2000v", file, err)
			}
		}
	}
}

// TestCatalogRebuild checks Rebuild while the lists grow and shrink across the length at which they get catalogs. Streams
// may still read the earlier resources, so those must not change.
func TestCatalogRebuild(t *testing.T) {
	for _, in := range wideInstances() {
		p, err := xds.NewCache(new(sync.Mutex)).Prepare(wideConfig(), in.HostFeatures())
		check(t, err)
		p.Intern(func(r *xds.Resource) *xds.Resource { return r })
		for _, n := range [][2]int{{55, 55}, {55, 3}, {3, 55}, {3, 3}, {55, 55}, {55, 55}} {
			c := wideConfig()
			c.Destinations, c.Kubernetes.Calls, c.Inbound[0].GateSet = c.Destinations[:n[0]], c.Kubernetes.Calls[:n[1]], c.Inbound[0].GateSet[:n[0]]
			earlier := p.WithListeners(nil)
			before := earlier.All()
			for i := 3; i < len(c.Kubernetes.Calls); i++ { // the length of this list then changes no cluster
				c.Kubernetes.Calls[i].Via, c.Kubernetes.Calls[i].To = xds.ViaDestination, c.Destinations[0]
			}
			p, err = p.Rebuild(c)
			check(t, err)
			if p.Intern(func(r *xds.Resource) *xds.Resource { return new(*r) }); !slices.Equal(before, earlier.All()) {
				t.Errorf("%+v: Intern changes the earlier resources for lists with the lengths %v", in.Features, n)
			}
			got, err := p.ForInstance(in)
			check(t, err)
			want, err := withoutCache(c, in)
			check(t, err)
			if !maps.Equal(flatten(want), flatten(got)) {
				t.Errorf("%+v: Rebuild and Prepare differ for lists with the lengths %v", in.Features, n)
			}
		}
	}
}

// TestCatalogLifetime checks that workloads share their lists and clusters, and that the Cache alone keeps neither.
func TestCatalogLifetime(t *testing.T) {
	cache, in := xds.NewCache(new(sync.Mutex)), wideInstances()[1]
	var lists []weak.Pointer[xds.Destination]
	var clusters []weak.Pointer[xds.Resource]
	var prepared []*xds.Prepared
	for _, workload := range []string{"shop/a", "shop/b", "bank/a"} {
		c := wideConfig()
		c.Workload, c.ID = workload, id(workload)
		c.Permits = []xds.Permit{{Name: "p", ID: c.ID, Port: "http"}} // affects no other cluster
		p, err := cache.Prepare(c, in.HostFeatures())
		check(t, err)
		prepared, lists = append(prepared, p), append(lists, weak.Make(&p.Config().Destinations[0]))
		clusters = append(clusters, weak.Make(p.WithListeners(nil).Get(xds.ClusterType, c.Destinations[0].Cluster())))
	}
	if lists[0] != lists[1] || clusters[0].Value() == nil || len(slices.Compact(clusters)) != 1 {
		t.Error("the workloads have their own copies")
	}
	clear(prepared)
	runtime.GC()
	if lists[0].Value() != nil || clusters[0].Value() != nil {
		t.Error("the cache keeps a list or a cluster that no workload has")
	}
	runtime.KeepAlive(cache)
}

// TestSharedMetadata checks that the agent receives the same settings and names from routes that have a shared tail.
func TestSharedMetadata(t *testing.T) {
	var routes [2]routev3.RouteConfiguration
	for i := range routes {
		in := wideInstances()[0]
		in.OnDemand = i == 0
		built, err := xds.Build(wideConfig(), in)
		check(t, err)
		encoded := built.Get(xds.RouteType, xds.OutboundHTTP).Any()
		check(t, encoded.UnmarshalTo(&routes[i]))
		if read, err := xds.ReadIntercepted(encoded); err != nil || !read.Calls || read.Hosts == "" {
			t.Errorf("on demand %v: got %+v and %v", in.OnDemand, read, err)
		}
	}
	if !proto.Equal(routes[0].Metadata, routes[1].Metadata) {
		t.Errorf("got %v, want %v", routes[0].Metadata, routes[1].Metadata)
	}
}

// TestCacheSeparatesGateways checks that a gateway, which loads no cluster on demand, does not share the clusters of
// other workloads with the same destinations.
func TestCacheSeparatesGateways(t *testing.T) {
	cache, in := xds.NewCache(new(sync.Mutex)), xdstest.Instance
	in.Secrets, in.Features = xds.FromAgent, allFeatures()
	caller, err := cache.Prepare(xdstest.WebConfig(), in.HostFeatures())
	check(t, err)
	gateway := xdstest.WebConfig()
	gateway.Gateway = new(xds.Gateway)
	_, err = withoutCache(gateway, in)
	check(t, err)
	check(t, sameWithCache(cache, gateway, in))
	runtime.KeepAlive(caller)
}

// publishedEdits change a port that a gateway calls. Its first rule is for visitors, and its last rule is for staff.
var publishedEdits = map[string]func(*xds.Config, *xds.Inbound){
	"paths": func(_ *xds.Config, in *xds.Inbound) { in.Rules[0].Paths = xdstest.Patterns("/public/**") },
	"except": func(_ *xds.Config, in *xds.Inbound) {
		in.Rules[0].Except = []xds.Except{{Paths: []string{"/admin"}}}
	},
	"cel":              func(_ *xds.Config, in *xds.Inbound) { in.Rules[0].CEL = `request.method == "GET"` },
	"staff":            func(_ *xds.Config, in *xds.Inbound) { in.Rules[1].Paths = nil },
	"methods":          func(_ *xds.Config, in *xds.Inbound) { in.Rules[0].Methods = []string{"GET"} },
	"clients":          func(_ *xds.Config, in *xds.Inbound) { in.Rules[0].Clients = []string{"192.0.2.0/24"} },
	"staff clients":    func(_ *xds.Config, in *xds.Inbound) { in.Rules[1].Clients = []string{"2001:db8::/32"} },
	"upgrades":         func(_ *xds.Config, in *xds.Inbound) { in.Upgrades = []string{"websocket"} },
	"slashes":          func(_ *xds.Config, in *xds.Inbound) { in.EncodedSlashes = true },
	"no slashes":       func(_ *xds.Config, in *xds.Inbound) { in.RefusesSlashes = true },
	"continuous":       func(_ *xds.Config, in *xds.Inbound) { in.Continuous = true },
	"route with paths": func(_ *xds.Config, in *xds.Inbound) { in.Entrances[0].AnyPathHosts = nil },
	"own tokens":       func(_ *xds.Config, in *xds.Inbound) { in.Entrances[0].Anonymous = true },
	"x-forwarded":      func(_ *xds.Config, in *xds.Inbound) { in.OAuth2ProxyHeaders = "x-forwarded" },
	"x-auth-request":   func(_ *xds.Config, in *xds.Inbound) { in.OAuth2ProxyHeaders = "x-auth-request" },
	"named users":      func(_ *xds.Config, in *xds.Inbound) { in.OAuth2ProxyProvider = "one" },
	"forwarded token":  func(c *xds.Config, _ *xds.Inbound) { c.Providers[0].KeepToken = true },
	"client claim":     func(c *xds.Config, _ *xds.Inbound) { c.Providers[0].ClientClaim = "azp" },
	"shadow provider":  func(c *xds.Config, _ *xds.Inbound) { c.Providers[1].Enforced = false },
	"lists": func(c *xds.Config, _ *xds.Inbound) {
		c.Providers[0].Lists = []xds.ClaimHeader{{Header: "x-groups", Path: []string{"groups"}}}
	},
}

// publishedConfig returns the configuration of a workload behind a gateway, with some publishedEdits.
func publishedConfig(edits ...string) *xds.Config {
	c, gateway := configWithPort("wiki"), xdstest.CallersNamed(xdstest.PublicGateway)
	c.Providers = []xds.Provider{xdstest.Provider("one", `{"keys":[]}`), xdstest.Provider("two", `{"keys":[]}`)}
	in := &c.Inbound[0]
	xdstest.AddGatewayAccess(in, xdstest.PublicGateway, xdstest.WikiHost)
	in.Entrances[0].AnyPathHosts = []string{xdstest.WikiHost}
	in.Rules = []xds.Rule{
		{Grant: "shop/public", Callers: gateway},
		{Grant: "shop/staff", Callers: gateway, Paths: xdstest.Patterns("/staff"), Conditions: xds.Conditions{Users: &xds.Users{Provider: "one"}}},
	}
	for _, name := range edits {
		publishedEdits[name](c, in)
	}
	return c
}

// TestCacheWithAmbiguousPaths checks that a rule that denies ambiguous paths, because it depends on the path, never shares
// its matcher with the version of the rule that allows them.
func TestCacheWithAmbiguousPaths(t *testing.T) {
	for _, edit := range []string{"paths", "except", "cel"} {
		open, closed := publishedConfig(), publishedConfig(edit, "staff")
		for _, order := range [][]*xds.Config{{open, closed}, {closed, open}} {
			cache := xds.NewCache(new(sync.Mutex))
			for _, c := range order {
				check(t, c.Validate())
				if err := sameWithCache(cache, c, xdstest.Instance); err != nil {
					t.Errorf("%s, open first %t: %.500v", edit, order[0] == open, err)
				}
			}
		}
	}
}

// TestCacheWithAnyEdits makes and undoes random edits, as a server sees them. Neither the Cache nor the parts that Rebuild
// reuses may change a result.
func TestCacheWithAnyEdits(t *testing.T) {
	t.Parallel()
	anyEdits := rapid.SliceOfN(rapid.SampledFrom(slices.Sorted(maps.Keys(publishedEdits))), 1, 3)
	// These edits decide which rules allow ambiguous paths, and matter only in combination.
	pathEdits := rapid.SliceOfN(rapid.SampledFrom([]string{"paths", "except", "cel", "staff"}), 1, 2)
	rapidtest.Check(t, func(t *rapid.T) {
		in := wideInstances()[rapid.IntRange(0, 2).Draw(t, "instance")]
		p, err := xds.NewCache(new(sync.Mutex)).Prepare(publishedConfig(), in.HostFeatures())
		if err != nil {
			t.Fatal(err)
		}
		active := map[string]bool{}
		for range 6 {
			for _, name := range rapid.OneOf(pathEdits, anyEdits).Draw(t, "edits") {
				active[name] = !active[name]
			}
			maps.DeleteFunc(active, func(_ string, on bool) bool { return !on })
			c := publishedConfig(slices.Sorted(maps.Keys(active))...)
			if p, err = p.Rebuild(c); err != nil {
				t.Fatal(err)
			}
			if err := sameAsFresh(p, nil, c, in); err != nil {
				t.Fatalf("with the edits %v: %.2000v", active, err)
			}
		}
	})
}
