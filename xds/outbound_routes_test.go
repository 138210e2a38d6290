package xds_test

import (
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	luaspecifierv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/router/cluster_specifiers/lua/v3"
	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/testing/protocmp"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// variedDestinations returns three services for each combination of the settings that routes depend on.
func variedDestinations() (out []xds.Destination) {
	changes := []func(http, tcp *xds.Destination){
		func(_, _ *xds.Destination) {},
		func(d, _ *xds.Destination) { d.Protocol = xds.GRPC },
		func(d, _ *xds.Destination) { d.Protocol, d.Aliases = xds.TCP, nil },
		func(d, _ *xds.Destination) { d.Upgrades = []string{"websocket"} },
		func(d, _ *xds.Destination) { d.Timeout = time.Second },
		func(d, _ *xds.Destination) { d.IdleTimeout = time.Second },
		func(d, _ *xds.Destination) { d.PerConnection = true },
		func(d, _ *xds.Destination) { d.Affinity.Cookie = "SESSION" },
		func(d, _ *xds.Destination) { d.Affinity.Header = "x-user" },
		func(_, d *xds.Destination) { d.PortNumber++ },
		func(_, d *xds.Destination) { d.Protocol, d.Host = xds.HTTP, "second."+d.Host },
	}
	for i := range 3 * len(changes) {
		name := fmt.Sprint("s", i)
		tcp := xds.Destination{Service: "shop/" + name, Port: "second", ID: id("shop/" + name), Protocol: xds.TCP, Host: name + ".shop.mesh", PortNumber: 5432, Number: uint32(i + 1)}
		http := tcp
		http.Port, http.Protocol, http.PortNumber, http.Aliases = "first", xds.HTTP, 8080, []string{name}
		changes[i%len(changes)](&http, &tcp)
		out = append(out, http, tcp)
	}
	return out
}

// TestSharedHostsEqualSeparate checks that each domain has the same routes, whether or not virtual hosts are shared.
func TestSharedHostsEqualSeparate(t *testing.T) {
	conf := xdstest.WebConfig()
	conf.Destinations, conf.TCPCalls = variedDestinations(), nil
	conf.Interception = xds.Interception{Mode: xds.InterceptMesh, Virtual: "240.77.0.0/16"}
	routes := func(name string, onDemand bool) *routev3.RouteConfiguration {
		features := xds.Features{InternalListeners: true, Intercepts: true, Transparent: true, OnDemand: onDemand}
		built, err := xds.Build(conf, xds.Instance{ID: "i", Address: "10.0.0.1", Egress: "127.0.0.1", Secrets: xds.FromAgent, Features: features})
		check(t, err)
		rc := &routev3.RouteConfiguration{}
		check(t, built.Get(xds.RouteType, name).Any().UnmarshalTo(rc))
		return rc
	}
	for _, conf.ByAddress = range []bool{false, true} {
		for _, name := range []string{xds.OutboundHTTP, "out/dialed"} {
			separate, shared := routes(name, false), routes(name, true)
			if len(shared.VirtualHosts) > len(separate.VirtualHosts)/2 {
				t.Errorf("%s still has %d of %d virtual hosts", name, len(shared.VirtualHosts), len(separate.VirtualHosts))
			}
			for _, host := range slices.Concat(separate.VirtualHosts, shared.VirtualHosts) {
				for _, domain := range host.Domains {
					if want, got := hostFor(t, conf, separate, domain), hostFor(t, conf, shared, domain); !proto.Equal(want, got) {
						t.Fatalf("%s, domain %s (-separate +shared):\n%s", name, domain, cmp.Diff(want, got, protocmp.Transform()))
					}
				}
			}
		}
	}
}

// hostFor returns the virtual host that matches a domain, without names and with the results of all table lookups.
func hostFor(t *testing.T, conf *xds.Config, rc *routev3.RouteConfiguration, domain string) *routev3.VirtualHost {
	target, _, _ := strings.Cut(domain, "|")
	for _, domain := range []string{domain, target + "|*"} {
		at := slices.IndexFunc(rc.VirtualHosts, func(h *routev3.VirtualHost) bool { return slices.Contains(h.Domains, domain) })
		if at < 0 {
			continue
		}
		host := proto.CloneOf(rc.VirtualHosts[at])
		host.Name, host.Domains = "", nil
		for _, r := range host.Routes {
			r.Name = ""
			if denial := r.GetDirectResponse(); denial != nil {
				denial.Body = nil // a shared virtual host does not name the workload
			}
			action := r.GetRoute()
			if table := action.GetClusterSpecifierPlugin(); table != "" {
				action.ClusterSpecifier = &routev3.RouteAction_Cluster{Cluster: lookUpCluster(t, rc, table, domain)}
			}
			for _, d := range conf.Destinations {
				if action.GetHostRewrite() != "" && strings.HasSuffix(action.GetCluster(), "/"+d.Service+"/"+d.Port) {
					action.HostRewriteSpecifier = &routev3.RouteAction_HostRewriteLiteral{HostRewriteLiteral: d.Host}
				}
			}
		}
		return host
	}
	return nil
}

var tableEntries = regexp.MustCompile(`entries = (".*")`)

func lookUpCluster(t *testing.T, rc *routev3.RouteConfiguration, table, domain string) string {
	at := slices.IndexFunc(rc.ClusterSpecifierPlugins, func(p *routev3.ClusterSpecifierPlugin) bool { return p.Extension.Name == table })
	var lua luaspecifierv3.LuaConfig
	check(t, rc.ClusterSpecifierPlugins[at].Extension.TypedConfig.UnmarshalTo(&lua))
	entries, err := strconv.Unquote(tableEntries.FindStringSubmatch(lua.SourceCode.GetInlineString())[1])
	check(t, err)
	for line := range strings.Lines(entries) {
		if words := strings.Fields(line); slices.Contains(words[1:], strings.TrimSuffix(domain, ".")) {
			return words[0]
		}
	}
	target, _, _ := strings.Cut(domain, "|")
	return strings.TrimPrefix(target, "http/")
}

// TestSharedHostsWithOwnNumbers checks that services share virtual hosts although each has its own port numbers, and that
// no service's names can make a regular expression too large for Envoy.
func TestSharedHostsWithOwnNumbers(t *testing.T) {
	const services = 500
	conf := xdstest.WebConfig()
	conf.Destinations, conf.TCPCalls = nil, nil
	for i := range uint32(services) {
		name := fmt.Sprint("s", i)
		main := xds.Destination{
			Service: "shop/" + name, Port: "main", ID: id("shop/" + name), Protocol: xds.HTTP, Host: "main." + name + ".shop.mesh",
			PortNumber: 1000 + i, Ungranted: []uint32{3000 + i},
		}
		rpc := main
		rpc.Port, rpc.Protocol, rpc.Host, rpc.PortNumber = "rpc", xds.GRPC, "rpc."+name+".shop.mesh", 2000+i
		main.Aliases = []string{name + ".shop.mesh"}
		for j := 0; i%100 == 0 && j < 200; j++ {
			main.Aliases = append(main.Aliases, fmt.Sprintf("%s.%d.%s.test", strings.Repeat("k", 60), j, name))
		}
		conf.Destinations = append(conf.Destinations, main, rpc)
	}
	built, err := xds.Build(conf, xds.Instance{ID: "i", Address: "10.0.0.1", Egress: "127.0.0.1", Secrets: xds.FromAgent, Features: xds.Features{InternalListeners: true, OnDemand: true}})
	check(t, err)
	rc := &routev3.RouteConfiguration{}
	check(t, built.Get(xds.RouteType, xds.OutboundHTTP).Any().UnmarshalTo(rc))
	if got, want := len(rc.VirtualHosts), services/20; got > want {
		t.Errorf("building the routes: got %d virtual hosts, want at most %d", got, want)
	}
	for _, host := range rc.VirtualHosts {
		for _, r := range host.Routes {
			for _, h := range r.Match.Headers {
				if got, want := len(h.GetStringMatch().GetSafeRegex().GetRegex()), 8<<10; got > want {
					t.Errorf("the virtual host %s has a regular expression of %d bytes, want at most %d", host.Name, got, want)
				}
			}
		}
	}
}
