package xds_test

import (
	"reflect"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"

	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/internal/zttest/rapidtest"
	"github.com/ztmesh/ztmesh/xds"
)

// openMember returns a workload that may call the given ports, with the short names of its namespace. The list is canonical.
func openMember(n int, ports []xds.Destination) *xds.Config {
	c := member(n)
	c.Destinations, c.Kubernetes = slices.Clone(ports), xds.Kubernetes{}
	namespace, _, _ := strings.Cut(c.Workload, "/")
	for i := range c.Destinations {
		d := &c.Destinations[i]
		if d.Aliases = slices.Clone(d.Aliases); d.HasName(xds.TunnelHost(d.Service)) && strings.HasPrefix(d.Service, namespace+"/") {
			d.Aliases = append(d.Aliases, strings.TrimPrefix(d.Service, namespace+"/"))
		}
		slices.Sort(d.Aliases)
	}
	slices.SortFunc(c.Destinations, func(a, b xds.Destination) int { return strings.Compare(a.Cluster(), b.Cluster()) })
	return c
}

func memberPorts(count int) (ports []xds.Destination) {
	for n := range count {
		ports = append(ports, memberPort(n))
	}
	return ports
}

// splitOffCanary gives a destination a route with a subset.
func splitOffCanary(d *xds.Destination, weight uint32) {
	d.Routes = []xds.ServiceRoute{{
		Endpoints: d.Cluster(), Service: d.Service, Host: d.Host, Workloads: []xds.RoutedWorkload{{Name: d.Service, ID: d.ID}}, Without: "canary",
		Rules: []xds.SiteRule{{Backends: []xds.Backend{
			{Service: d.Service, Port: d.Port, Weight: 1, Without: "canary"}, {Service: d.Service, Port: d.Port, Weight: weight, Subset: "canary"},
		}}},
	}}
}

// TestCatalogsAcrossChanges checks that the workloads of several namespaces, which share the catalogs of services and tables,
// have the results of an ordinary build after each change to a long list.
func TestCatalogsAcrossChanges(t *testing.T) {
	t.Parallel()
	cache := xds.NewCache(new(sync.Mutex))
	changes := []func(ports []xds.Destination, i int) []xds.Destination{
		func(ports []xds.Destination, i int) []xds.Destination { return append(ports, memberPort(100+i)) },
		func(ports []xds.Destination, i int) []xds.Destination { return slices.Delete(ports, i, i+1) },
		func(ports []xds.Destination, i int) []xds.Destination { // a second port
			d := ports[i]
			d.Port, d.Host, d.Aliases, d.PortNumber = "z"+d.Port, "z"+d.Host, nil, d.PortNumber+500
			return append(ports, d)
		},
		func(ports []xds.Destination, _ int) []xds.Destination { // enough numbers for batches
			for i := range ports {
				ports[i].Protocol = xds.TCP
			}
			return ports
		},
	}
	for _, edit := range []func(*xds.Destination){
		func(d *xds.Destination) { d.Protocol = xds.TCP },
		func(d *xds.Destination) { d.PortNumber = 80 },
		func(d *xds.Destination) { d.Number += 1000 },
		func(d *xds.Destination) { d.Timeout++ },
		func(d *xds.Destination) { d.Temporary = true },
		func(d *xds.Destination) { d.Further = true },
		func(d *xds.Destination) { splitOffCanary(d, 0) },
		func(d *xds.Destination) { splitOffCanary(d, 1) },
		func(d *xds.Destination) { d.Ungranted = []uint32{81} },
		func(d *xds.Destination) { d.ID = id("other/workload") },
		func(d *xds.Destination) { d.Aliases = []string{memberPort(0).Host} }, // usually a duplicate
		func(d *xds.Destination) { d.Host = "not a host" },
	} {
		changes = append(changes, func(ports []xds.Destination, i int) []xds.Destination {
			edit(&ports[i])
			return ports
		})
	}
	rapidtest.Check(t, func(t *rapid.T) {
		in, byAddress := rapid.SampledFrom(wideInstances()[:2]).Draw(t, "instance"), rapid.Bool().Draw(t, "by address")
		ports, running := memberPorts(rapid.SampledFrom([]int{50, 53}).Draw(t, "ports")), map[int]*xds.Prepared{}
		for round := range 3 {
			compared := rapid.IntRange(0, 2).Draw(t, "compared")
			for i, n := range []int{0, 1, 3} { // the first two are in one namespace
				c := openMember(n, ports)
				if c.ByAddress = byAddress; n == 1 && ports[0].Protocol == xds.TCP {
					c.TCPCalls = []xds.TCPCall{{LocalPort: 5000, Service: ports[0].Service, Port: ports[0].Port}}
				}
				var p *xds.Prepared
				var err error
				if running[n] == nil {
					p, err = cache.Prepare(c, in.HostFeatures())
				} else {
					p, err = running[n].Rebuild(c)
				}
				if running[n] = p; round > 0 && i == compared {
					if err := sameAsFresh(p, err, c, in); err != nil {
						t.Fatalf("%s: %.2000v", c.Workload, err)
					}
				}
			}
			for range 2 {
				ports = rapid.SampledFrom(changes).Draw(t, "change")(ports, rapid.IntRange(0, 10).Draw(t, "port"))
			}
		}
	})
}

// TestJoinedEncoding checks that the resources that are joined from encoded fields are valid messages. With a short list,
// they also have the bytes that Go's encoder produces.
func TestJoinedEncoding(t *testing.T) {
	for _, in := range wideInstances()[:2] {
		for _, c := range []*xds.Config{member(0), wideConfig()} {
			built, err := xds.Build(c, in)
			check(t, err)
			for _, r := range built.All() {
				m, err := r.Body.UnmarshalNew()
				check(t, err)
				check(t, m.(interface{ ValidateAll() error }).ValidateAll())
				again, err := proto.MarshalOptions{Deterministic: true}.Marshal(m)
				if check(t, err); len(c.Destinations) <= 50 && r.Type != xds.ListenerType && !slices.Equal(again, r.Body.Value) {
					t.Errorf("pod %t: encoding %s again changes its bytes", in.Pod, r.Name)
				}
			}
		}
	}
}

// TestNewServiceCostsOneEntry checks that a namespace builds nothing for the other services when its list gains one, and
// that it shares the tables without short names with other namespaces.
func TestNewServiceCostsOneEntry(t *testing.T) {
	in := wideInstances()[0]
	cost := func(services int) float64 {
		cache, ports := xds.NewCache(new(sync.Mutex)), memberPorts(services+1)
		var before, after [4]*xds.Prepared
		config := func(i int, ports []xds.Destination) *xds.Config {
			c := openMember(3*i, ports)
			c.Inbound, c.Interception.Served = nil, nil
			return c
		}
		var err error
		for i := range before {
			before[i], err = cache.Prepare(config(i, ports[:services]), in.HostFeatures())
			check(t, err)
		}
		var count float64
		for i := range after {
			c := config(i, ports)
			count, _ = allocations(func() { after[i], err = before[i].Rebuild(c) })
			check(t, err)
		}
		a, b := *after[2].WithListeners(nil), *after[3].WithListeners(nil)
		if reflect.ValueOf(a[xds.ClusterType]).Pointer() != reflect.ValueOf(b[xds.ClusterType]).Pointer() {
			t.Error("two namespaces have their own maps of the same clusters")
		}
		for typeURL, name := range map[string]string{xds.RouteType: "out/dialed", xds.ExtensionType: xds.DialedTargetsName} {
			_, x := a[typeURL][name].Parts()
			if _, y := b[typeURL][name].Parts(); &x[0] != &y[0] {
				t.Errorf("two namespaces have their own copies of %s", name)
			}
		}
		runtime.KeepAlive(before)
		return count
	}
	if small, large := cost(60), cost(600); large > 1.2*small {
		t.Errorf("a new service costs a namespace %.0f allocations among 600 services, and %.0f among 60", large, small)
	}
}
