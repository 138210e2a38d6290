package resolve

import (
	"context"
	"errors"
	"log/slog"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	endpointv3 "github.com/envoyproxy/go-control-plane/envoy/config/endpoint/v3"
	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"
	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/protobuf/testing/protocmp"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// fakeResolver is a Resolver whose results are set by the test. Lookups of other names fail.
type fakeResolver struct {
	mu    sync.Mutex // guards the fields below
	names map[string][]string
	asked int
	most  int // the peak number of concurrent lookups
	now   int
	slow  time.Duration
}

func (z *fakeResolver) set(name string, addresses ...string) {
	z.mu.Lock()
	defer z.mu.Unlock()
	if z.names == nil {
		z.names = map[string][]string{}
	}
	z.names[name] = addresses
}

// lookups returns the total number of lookups and the peak number of concurrent lookups.
func (z *fakeResolver) lookups() (asked, most int) {
	z.mu.Lock()
	defer z.mu.Unlock()
	return z.asked, z.most
}

func (z *fakeResolver) LookupNetIP(ctx context.Context, _, host string) ([]netip.Addr, error) {
	z.mu.Lock()
	z.asked++
	z.now++
	z.most = max(z.most, z.now)
	texts, slow := z.names[strings.TrimSuffix(host, ".")], z.slow
	z.mu.Unlock()
	defer func() { z.mu.Lock(); defer z.mu.Unlock(); z.now-- }()
	if slow > 0 {
		select {
		case <-ctx.Done():
			return nil, ctx.Err()
		case <-time.After(slow):
		}
	}
	if len(texts) == 0 {
		return nil, errors.New("no such host")
	}
	var out []netip.Addr
	for _, s := range texts {
		out = append(out, netip.MustParseAddr(s))
	}
	return out, nil
}

// fakeFleet records the addresses that were published for each cluster.
type fakeFleet struct {
	t         *testing.T
	mu        sync.Mutex // guards the fields below
	addresses map[string][]string
	lookups   map[string]*xds.HostLookup
}

func (o *fakeFleet) publish(clusters map[string]*xds.Assignment) {
	o.mu.Lock()
	defer o.mu.Unlock()
	for cluster, r := range clusters {
		if r == nil {
			delete(o.addresses, cluster)
			continue
		}
		var cla endpointv3.ClusterLoadAssignment
		if err := r.ForZone("").Body.UnmarshalTo(&cla); err != nil {
			o.t.Error(err)
		}
		addresses := []string{}
		for _, l := range cla.Endpoints {
			for _, e := range l.LbEndpoints {
				addresses = append(addresses, e.GetEndpoint().Address.GetSocketAddress().Address)
			}
		}
		o.addresses[cluster], o.lookups[cluster] = addresses, xds.ReadHostLookup(r.ForZone("").Body)
	}
}

func (o *fakeFleet) check(want map[string][]string) {
	o.t.Helper()
	o.mu.Lock()
	defer o.mu.Unlock()
	if diff := cmp.Diff(want, o.addresses); diff != "" {
		o.t.Errorf("published addresses (-want +got):\n%s", diff)
	}
}

// start runs a Hosts in a synctest bubble. The returned function reports the number of addresses that were
// filtered out.
func start(t *testing.T, z Resolver) (*Hosts, *fakeFleet, func() (refused float64)) {
	t.Helper()
	fleet, metrics := &fakeFleet{t: t, addresses: map[string][]string{}, lookups: map[string]*xds.HostLookup{}}, prometheus.NewRegistry()
	o := New(Config{
		Resolution: Resolution{Resolver: z}, Publish: fleet.publish, Logger: slog.New(slog.DiscardHandler), Now: time.Now, Metrics: metrics,
	})
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan error, 1)
	go func() { done <- o.Run(ctx) }()
	t.Cleanup(func() {
		cancel()
		if err := <-done; !errors.Is(err, context.Canceled) {
			t.Errorf("Run returned %v", err)
		}
	})
	return o, fleet, func() (n float64) {
		families, err := metrics.Gather()
		if err != nil {
			t.Fatal(err)
		}
		for _, f := range families {
			if f.GetName() == "zt_controlplane_refused_addresses_total" {
				n += f.Metric[0].Counter.GetValue()
			}
		}
		return n
	}
}

// asHosts returns a map of the hosts by cluster.
func asHosts(list ...Host) map[string]Host {
	out := map[string]Host{}
	for _, h := range list {
		out[h.Cluster] = h
	}
	return out
}

// TestHostLookups checks which hosts the agents are asked to resolve, and what they learn about the servers.
func TestHostLookups(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		z := &fakeResolver{}
		z.set("a.example", "192.0.2.1")
		o, fleet, _ := start(t, z)
		synctest.Wait()
		o.mu.Lock()
		o.cfg.Resolution.OnAgents = true
		o.mu.Unlock()
		service := spec.Key{Kind: spec.KindService, Namespace: "shop", Name: "api"}
		o.SetHosts(asHosts(
			Host{Cluster: "ext/a", Name: "a.example", Port: 443, NamedBy: service},
			Host{Cluster: "ext/proxied", Name: "a.example", NamedBy: service, Proxied: true},
			Host{Cluster: "ext/server", Name: "zt.example", NamedBy: service},
			Host{Cluster: "ext/address", Name: "192.0.2.7", NamedBy: service},
			Host{Cluster: "jwks/a", Name: "a.example", NamedBy: spec.Key{Kind: spec.KindIdentityProvider}},
		), []string{"127.0.0.1", "zt.example"})
		check := func(what string, want map[string]*xds.HostLookup) {
			t.Helper()
			time.Sleep(34 * time.Second)
			synctest.Wait()
			fleet.mu.Lock()
			defer fleet.mu.Unlock()
			maps.DeleteFunc(fleet.lookups, func(_ string, l *xds.HostLookup) bool { return l == nil })
			if diff := cmp.Diff(want, fleet.lookups, cmpopts.EquateComparable(netip.Addr{}, netip.Prefix{})); diff != "" {
				t.Errorf("%s (-want +got):\n%s", what, diff)
			}
		}
		check("while a server's address is unknown", map[string]*xds.HostLookup{})
		z.set("zt.example", "10.0.0.1")
		want := map[string]*xds.HostLookup{"ext/a": {
			Service: "shop/api", Host: "a.example", Port: 443, Servers: []netip.Prefix{netip.MustParsePrefix("10.0.0.1/32")},
			Addresses: []netip.Addr{netip.MustParseAddr("192.0.2.1")},
		}}
		check("resolved", want)
		z.set("a.example")
		want["ext/a"].Unresolved = true
		check("after a failure", want)
		z.set("a.example", "192.0.2.1")
		want["ext/a"].Unresolved = false
		check("after a recovery", want)
	})
}

// TestResolution checks that addresses are published when they are first resolved and when they change, and
// that lookups stop when a host is removed. If a lookup fails, the name must keep its last addresses.
func TestResolution(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		z := &fakeResolver{slow: time.Millisecond} // uses the bubble's clock, so no lookup finishes before the test sleeps
		z.set("a.example", "192.0.2.2", "192.0.2.1", "::ffff:192.0.2.1")
		z.set("b.example", "2001:db8::1")
		o, fleet, _ := start(t, z)
		a, b, c := Host{Cluster: "ext/a", Name: "a.example", Port: 443}, Host{Cluster: "ext/b", Name: "b.example", Port: 443}, Host{Cluster: "ext/c", Name: "c.example", Port: 443}
		o.SetHosts(asHosts(a, b, c), nil)
		fleet.check(map[string][]string{"ext/a": {}, "ext/b": {}, "ext/c": {}})
		time.Sleep(2 * time.Millisecond)
		synctest.Wait()
		fleet.check(map[string][]string{"ext/a": {"192.0.2.1", "192.0.2.2"}, "ext/b": {"2001:db8::1"}, "ext/c": {}})

		z.set("a.example", "192.0.2.3")
		z.set("b.example")
		time.Sleep(34 * time.Second)
		synctest.Wait()
		fleet.check(map[string][]string{"ext/a": {"192.0.2.3"}, "ext/b": {"2001:db8::1"}, "ext/c": {}})

		o.SetHosts(asHosts(b), nil)
		fleet.check(map[string][]string{"ext/b": {"2001:db8::1"}})
		o.SetHosts(asHosts(a, b), nil) // the cached addresses of a were dropped when it was removed
		time.Sleep(2 * time.Millisecond)
		synctest.Wait()
		fleet.check(map[string][]string{"ext/a": {"192.0.2.3"}, "ext/b": {"2001:db8::1"}})

		o.SetHosts(nil, nil)
		synctest.Wait()
		before, _ := z.lookups()
		time.Sleep(time.Hour)
		if after, _ := z.lookups(); after != before {
			t.Errorf("%d lookups without hosts", after-before)
		}
	})
}

// TestQuestions checks that only single-label names and server names are looked up without a trailing dot.
// Only those names may be expanded with search domains or found in the hosts file.
func TestQuestions(t *testing.T) {
	o := New(Config{Publish: func(map[string]*xds.Assignment) {}, Metrics: prometheus.NewRegistry()})
	o.SetHosts(nil, []string{"ztd-1.internal"})
	for name, want := range map[string]string{
		"db.example": "db.example.", "db.example.": "db.example.", "db": "db", "192.0.2.1": "192.0.2.1", "2001:db8::1": "2001:db8::1",
		"ztd-1.internal": "ztd-1.internal",
	} {
		if got := o.queryName(name); got != want {
			t.Errorf("to look up %s, the resolver is asked for %s, want %s", name, got, want)
		}
	}
}

// TestReservedAddresses covers CVE-2021-32783, CVE-2022-29153 and CVE-2026-41413. Loopback, link-local,
// metadata service and server addresses must be filtered out of the first lookup and of later lookups (DNS
// rebinding), except while an Exception allows them.
func TestReservedAddresses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		z := &fakeResolver{}
		bad := []string{
			"127.0.0.1", "127.255.0.9", "::1", "::ffff:127.0.0.1", "0.0.0.0", "::", "0.1.2.3", "169.254.169.254", "fe80::1",
			"fe80::1%eth0", "224.0.0.1", "ff02::1", "255.255.255.255", "240.0.0.1", "fd00:ec2::254", "100.100.100.200",
			"168.63.129.16", "192.0.0.192", "::127.0.0.1", "64:ff9b::7f00:1", "64:ff9b::a9fe:a9fe", "64:ff9b:1::a9fe:a9fe", "2002:7f00:1::1", "2002:a9fe:a9fe::",
			"2001:0:0:0:0:0:80ff:fffe", "fec0::1",
			"198.51.100.7", "198.51.100.8", // the servers, by address and by name
		}
		z.set("servers.example", "198.51.100.8")
		z.set("a.example", append(slices.Clone(bad), "192.0.2.1", "10.1.2.3", "64:ff9b::c000:201")...)
		z.set("rebound.example", "192.0.2.9")
		o, fleet, refused := start(t, z)
		servers := []string{"198.51.100.7", "servers.example"}
		a, rebound := Host{Cluster: "ext/a", Name: "a.example", Port: 443}, Host{Cluster: "ext/r", Name: "rebound.example", Port: 80}
		o.SetHosts(asHosts(a, rebound), servers)
		synctest.Wait()
		good := []string{"10.1.2.3", "192.0.2.1", "64:ff9b::c000:201"}
		fleet.check(map[string][]string{"ext/a": good, "ext/r": {"192.0.2.9"}})
		if n := refused(); n < float64(len(bad)-3) { // some addresses are duplicates after unmapping
			t.Errorf("%v addresses are counted as refused", n)
		}

		z.set("rebound.example", "169.254.169.254", "127.0.0.1")
		time.Sleep(34 * time.Second)
		synctest.Wait()
		fleet.check(map[string][]string{"ext/a": good, "ext/r": {}})

		rebound.Allowed = []netip.Prefix{netip.MustParsePrefix("127.0.0.0/8")}
		o.SetHosts(asHosts(a, rebound), servers)
		fleet.check(map[string][]string{"ext/a": good, "ext/r": {"127.0.0.1"}})
		z.set("rebound.example") // all further lookups fail, and the Exception expires
		rebound.Allowed = nil
		o.SetHosts(asHosts(a, rebound), servers)
		fleet.check(map[string][]string{"ext/a": good, "ext/r": {}})

		// A server has the same address as a host.
		o.SetHosts(asHosts(a, rebound), append(servers, "192.0.2.1"))
		fleet.check(map[string][]string{"ext/a": {"10.1.2.3", "64:ff9b::c000:201"}, "ext/r": {}})
		// Nothing is published while the address of a server is unknown.
		o.SetHosts(asHosts(a, rebound), append(servers, "unknown.example"))
		fleet.check(map[string][]string{"ext/a": {}, "ext/r": {}})
	})
}

// TestResolverIsSlow checks that the number of concurrent lookups is limited, that each lookup times out, and
// that Run returns without waiting for the timeouts.
func TestResolverIsSlow(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		z := &fakeResolver{slow: time.Hour}
		o, fleet, _ := start(t, z)
		hosts := map[string]Host{}
		for i := range 40 {
			cluster := "ext/" + strings.Repeat("x", i+1)
			hosts[cluster] = Host{Cluster: cluster, Name: strings.Repeat("x", i+1) + ".example", Port: 1}
		}
		began := time.Now()
		o.SetHosts(hosts, nil)
		time.Sleep(time.Millisecond)
		synctest.Wait()
		if _, most := z.lookups(); most != maxLookups {
			t.Errorf("%d simultaneous lookups, want %d", most, maxLookups)
		}
		time.Sleep(5*lookupTimeout + time.Second)
		if asked, _ := z.lookups(); asked < 40 {
			t.Errorf("%d of 40 names were looked up within %v", asked, time.Since(began))
		}
		fleet.mu.Lock()
		defer fleet.mu.Unlock()
		if len(fleet.addresses) != 40 {
			t.Errorf("%d clusters were published, want 40", len(fleet.addresses))
		}
	})
}

// TestUnresolved checks the status reported for hosts that cannot be resolved, and that no other hosts are
// listed.
func TestUnresolved(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		z := &fakeResolver{slow: time.Millisecond} // so that no lookup finishes before the first check
		z.set("good.example", "192.0.2.1")
		z.set("here.example", "127.0.0.1", "::1")
		z.set("moved.example", "192.0.2.2")
		o, _, _ := start(t, z)
		named := func(kind, ref, name string) Host {
			return Host{Cluster: kind + ref, Name: name, Port: 443, NamedBy: spec.Key{Kind: kind, Namespace: "shop", Name: ref}}
		}
		o.SetHosts(asHosts(
			named(spec.KindService, "good", "good.example"), named(spec.KindService, "here", "here.example"),
			named(spec.KindService, "typo", "tpyo.example"), named(spec.KindIdentityProvider, "login", "tpyo.example"),
			named(spec.KindService, "moved", "moved.example"),
		), []string{"198.51.100.1"})
		if got := o.Unresolved(); len(got) != 0 {
			t.Errorf("before anything was looked up: %v", got)
		}
		time.Sleep(time.Second)
		z.set("moved.example")
		time.Sleep(34 * time.Second)
		synctest.Wait()
		want := []*ztv1.UnresolvedHost{
			{
				Host: "here.example", NamedBy: []string{"Service shop/here"}, Reason: "the host resolves only to reserved addresses: 127.0.0.1, ::1",
				Hint: "if these addresses are intended, allow them with an Exception (finding: reserved-address) in the namespace whose machine connects",
			},
			{
				Host: "moved.example", NamedBy: []string{"Service shop/moved"}, Reason: "no such host; calls still use the last known addresses: 192.0.2.2",
				Hint: "add the host to DNS or to the hosts file of every server, or correct its name; the lookup is retried every 30s",
			},
			{
				Host: "tpyo.example", NamedBy: []string{"IdentityProvider shop/login", "Service shop/typo"}, Reason: "no such host",
				Hint: "add the host to DNS or to the hosts file of every server, or correct its name; the lookup is retried every 30s",
			},
		}
		if diff := cmp.Diff(want, o.Unresolved(), protocmp.Transform()); diff != "" {
			t.Errorf("unresolved (-want +got):\n%s", diff)
		}

		o.SetHosts(asHosts(named(spec.KindService, "good", "good.example")), []string{"ztd-9.example"})
		time.Sleep(time.Second)
		if got := o.Unresolved(); len(got) != 1 || !strings.Contains(got[0].Reason, "server ztd-9.example can be resolved: no such host") {
			t.Errorf("with a server whose name does not resolve: %v", got)
		}
	})
}

// slowZone is a Resolver that never responds for the names below slow.example.
type slowZone struct{ Resolver }

func (z slowZone) LookupNetIP(ctx context.Context, network, host string) ([]netip.Addr, error) {
	if strings.HasSuffix(host, ".slow.example.") {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	return z.Resolver.LookupNetIP(ctx, network, host)
}

// TestSlowNamespace checks that the slow names of one namespace do not delay the names of another namespace,
// including a name that both namespaces refer to.
func TestSlowNamespace(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		z := &fakeResolver{}
		z.set("pay.example", "192.0.2.1")
		o, fleet, _ := start(t, slowZone{z})
		hosts, want := map[string]Host{}, map[string][]string{}
		add := func(namespace, name string, addresses ...string) {
			cluster := xds.ExternalCluster(namespace+"/x", name)
			hosts[cluster] = Host{Cluster: cluster, Name: name, Port: 443, NamedBy: spec.Key{Kind: spec.KindService, Namespace: namespace, Name: "x"}}
			want[cluster] = append([]string{}, addresses...)
		}
		for i := range 40 {
			add("other", strings.Repeat("a", i+1)+".slow.example")
		}
		add("other", "pay.example", "192.0.2.1")
		o.SetHosts(maps.Clone(hosts), nil)
		synctest.Wait()
		add("shop", "pay.example", "192.0.2.1")
		o.SetHosts(hosts, nil)
		synctest.Wait()
		fleet.check(want)
	})
}
