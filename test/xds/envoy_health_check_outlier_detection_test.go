package xds_test

import (
	"bufio"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"slices"
	"testing"
	"time"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// TestLateHealthCheckIsNotReported checks a health check whose handshake starts after the TLS inspector has given up,
// as on a busy machine. The proxy must not report it as a caller outside the mesh.
func TestLateHealthCheckIsNotReported(t *testing.T) {
	t.Parallel()
	const checker, stranger = "127.0.0.21", "127.0.0.22"
	o := newNonMeshProxy(t, time.Hour)
	conn := o.from(checker, nonMeshGreeter)
	time.Sleep(time.Second) // the delay is the fault
	_, _ = io.Copy(io.Discard, tls.Client(conn, &tls.Config{
		ServerName: xdstest.OrdersHost, NextProtos: []string{"ztmesh-health"}, CurvePreferences: []tls.CurveID{tls.CurveP384}, InsecureSkipVerify: true,
	}))
	_ = conn.Close()
	_, _ = io.Copy(io.Discard, tls.Client(o.from(stranger, nonMeshTLS), &tls.Config{InsecureSkipVerify: true}))
	o.waitRefused(stranger, "secure", xds.SentTLS)
	o.c.mu.Lock()
	defer o.c.mu.Unlock()
	if slices.ContainsFunc(o.c.refused, func(r xds.Refused) bool { return r.Address.String() == checker }) {
		t.Errorf("the health check is reported: %v", o.c.refused)
	}
}

// TestTCPHealth checks that the proxy of a TCP service responds to health checks itself, so that they never
// reach the application. This must also hold on server-first ports, and when either proxy has a configuration
// from an earlier release.
func TestTCPHealth(t *testing.T) {
	withoutHealth := func(m proto.Message) {
		l := m.(*listenerv3.Listener)
		l.FilterChains, l.ListenerFilters, l.ListenerFiltersTimeout = l.FilterChains[:1], nil, nil
	}
	byConnecting := func(m proto.Message) {
		c := m.(*clusterv3.Cluster)
		c.TransportSocketMatches, c.HealthChecks[0].TransportSocketMatchCriteria = nil, nil
		c.HealthChecks[0].HealthChecker = &corev3.HealthCheck_TcpHealthCheck_{TcpHealthCheck: &corev3.HealthCheck_TcpHealthCheck{}}
	}
	web := xds.Callers{IDs: []string{id("shop/web")}}
	ports := []struct {
		name           string
		serverFirst    bool
		callee, caller func(proto.Message)
		healthy        uint64
	}{
		{name: "client-first", healthy: 1},
		{name: "server-first", serverFirst: true, healthy: 1},
		{name: "earlier-callee", serverFirst: true, callee: withoutHealth}, // called anyway, because no other instance is healthy
		{name: "earlier-caller", caller: byConnecting, healthy: 1},
		{name: "closed"}, // the gate denies all callers
	}
	p := newPKI(t)
	c := newControl(t, p)
	served, conf := xdstest.GreeterConfig(""), xdstest.WebConfig()
	served.Inbound, conf.Destinations, conf.TCPCalls = nil, nil, nil
	apps := make([]*tcpApp, len(ports))
	for i, tt := range ports {
		apps[i] = newTCPApp(t)
		number := uint32(7000 + i)
		in := xds.Inbound{Name: tt.name, Port: number, Target: apps[i].target, Protocol: xds.TCP, ServerFirst: tt.serverFirst}
		if tt.name != "closed" {
			in.Gate = []xds.GateEntry{{ID: id("shop/web"), Key: "zt." + tt.name}}
			in.Rules = []xds.Rule{{Grant: "shop/greets", Callers: web}}
		}
		served.Inbound = append(served.Inbound, in)
		conf.Destinations = append(conf.Destinations, xds.Destination{
			Service: "shop/greeter", Port: tt.name, ID: id("shop/greeter"), Protocol: xds.TCP, Host: tt.name + ".greeter.shop.mesh", PortNumber: number,
		})
		conf.TCPCalls = append(conf.TCPCalls, xds.TCPCall{LocalPort: number, Service: "shop/greeter", Port: tt.name})
	}
	for _, tt := range ports {
		if tt.serverFirst {
			c.set("i-shop-greeter", xds.Peers(served, tt.name, p.bundle()))
		}
	}
	edited := func(r *xds.Resource, edit func(proto.Message)) *xds.Resource {
		m, err := r.Any().UnmarshalNew()
		check(t, err)
		edit(m)
		return xdstest.WithHash(t, r.Name, m)
	}
	const old = "earlier-callee"
	greeter := newProxy(t, p, c, served, "in/"+old, "gate/shop/greeter/"+old, "tcppolicy/shop/greeter/"+old)
	r := greeter.build(served)
	(*r)[xds.ListenerType]["in/"+old] = edited(r.Get(xds.ListenerType, "in/"+old), withoutHealth)
	greeter.apply(r.All()...)
	c.set("i-shop-web", endpoints(conf, greeter.in.Address)...)
	caller := newProxy(t, p, c, conf, "svc/shop/greeter/earlier-caller")
	caller.apply(edited(caller.build(conf).Get(xds.ClusterType, "svc/shop/greeter/earlier-caller"), byConnecting))

	for i, tt := range ports {
		number := uint32(7000 + i)
		caller.until(func() bool {
			checks, err := greeter.Stat(t.Context(), fmt.Sprintf("listener.%s_%d.downstream_cx_total", greeter.in.Address, number))
			check(t, err)
			healthy, err := caller.Stat(t.Context(), "cluster."+conf.Destinations[i].Cluster()+".membership_healthy")
			check(t, err)
			return healthy == tt.healthy && checks >= 2-healthy
		})
		if n := apps[i].accepted.Load(); n != 0 {
			t.Errorf("%s: %d health checks reached the application", tt.name, n)
		}
		conn, err := net.Dial("tcp", caller.address(number))
		check(t, err)
		defer conn.Close()
		check(t, conn.SetDeadline(time.Now().Add(patience)))
		if !tt.serverFirst {
			_, err = conn.Write([]byte("x"))
			check(t, err)
		}
		if word, _ := bufio.NewReader(conn).ReadString('\n'); (word == "hello\n") != (tt.name != "closed") {
			t.Errorf("%s: a client received %q", tt.name, word)
		}
	}
}
