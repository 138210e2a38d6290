package agent_test

import (
	"bufio"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/internal/net/tunnelconn"
	"github.com/ztmesh/ztmesh/internal/zttest/envoy"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/internal/zttest/webca"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

const jumpSpec = `{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: ops, name: jump}, spec: {serves: [{name: echo, port: 7100, protocol: tcp, target: %q}]}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: EdgeGateway, metadata: {namespace: ops, name: edge}, spec: {httpPort: 0, listeners: [{host: in.corp.example, port: 8443, certificate: in}]}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Credential, metadata: {namespace: ops, name: in}, spec: {hosts: [in.corp.example], certificate: {}}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Grant, metadata: {namespace: ops, name: all}, spec: {from: {gateways: [edge], anonymous: true}, to: {services: [jump]}}}
`

// TestSelectInstanceAcrossNetworks checks that a tunnel from an edge gateway reaches only the selected instance behind a
// network gateway.
func TestSelectInstanceAcrossNetworks(t *testing.T) {
	t.Parallel()
	w := newNetworkWorld(t)
	w.Apply(fmt.Sprintf(jumpSpec, w.NewTCPApp()))
	certificate, key := webca.New(t).IssuePEM("in.corp.example")
	mesh.Retry(w.Mesh, "the certificate", func() (*ztv1.SetCredentialResponse, error) {
		return w.Admin().SetCredential(t.Context(), &ztv1.SetCredentialRequest{Credential: "ops/in", Value: []byte(certificate + key)})
	})
	w.run("mesh/site", func(c *agent.Config) { c.Address = w.gateways[0] })
	edge := w.run("ops/edge", func(*agent.Config) {})
	var jumps []*running
	for _, address := range w.hosts {
		jumps = append(jumps, w.run("ops/jump", func(c *agent.Config) { c.Address, c.Servers = address, []string{w.gateways[0] + ":7401"} }))
	}
	first, second := jumps[0].waitServing(t).Instance, jumps[1].waitServing(t).Instance
	echo := func(instance string) error {
		conn, err := tls.Dial("tcp", edge.cfg.Address+":8443", &tls.Config{ServerName: "in.corp.example", InsecureSkipVerify: true, NextProtos: []string{"h2"}})
		if err != nil {
			return err
		}
		tunnel, err := tunnelconn.Open(t.Context(), conn, "jump.ops.mesh:7100", http.Header{xds.TunnelInstanceHeader: {instance}})
		if err != nil {
			return err
		}
		defer tunnel.Close()
		fmt.Fprint(tunnel, "x")
		_, err = tunnel.Read(make([]byte, 1))
		return err
	}
	// An endpoint has the name of its tunnel only if the edge gateway reaches it through the network gateway.
	w.until("the endpoints to use the network gateway", func() error {
		clusters, err := envoy.NewAdmin(filepath.Join(edge.cfg.DataDir, "envoy-admin.sock")).Get(t.Context(), "/clusters")
		for _, instance := range []string{first, second} {
			if want := xds.TunnelName("site", instance, 7100, false); err == nil && !regexp.MustCompile(xds.InstancesSuffix+".*"+want).MatchString(clusters) {
				err = fmt.Errorf("no endpoint %s in:\n%s", want, clusters)
			}
		}
		return err
	})
	for _, instance := range []string{first, second} {
		w.until("a tunnel to "+instance, func() error { return echo(instance) })
	}
	// The agent's metrics add up these statistics.
	stats := must(envoy.NewAdmin(filepath.Join(edge.cfg.DataDir, "envoy-admin.sock")).Get(t.Context(), "/stats?filter=^cluster.svc/.*membership_total"))(t)
	if want := "cluster.svc/ops/jump/echo.membership_total: 2\n"; stats != want {
		t.Errorf("the gateway counts the endpoints as %q, want %q", stats, want)
	}
	jumps[0].stop()
	for range 5 {
		if echo(first) == nil {
			t.Error("a tunnel to the stopped instance was opened")
		}
		check(t, echo(second))
	}
}

// TestTunnelLimit checks that an identity which has used up its tunnels at a network gateway does not affect the others.
func TestTunnelLimit(t *testing.T) {
	t.Parallel()
	const limit = 3
	w := newNetworkWorld(t)
	// The real limit would take too long to reach, so a runtime key lowers it for the clusters of two callers.
	wrapper := filepath.Join(t.TempDir(), "envoy")
	const key = "circuit_breakers.relay/inspect/shop.example/ns/shop/sa/%s.default.max_connections: %d,"
	script := fmt.Sprintf(`#!/bin/sh
[ "$1" = -c ] && set -- "$@" --config-yaml '{layered_runtime: {layers: [{name: test, static_layer: {`+key+key+`}}]}}'
exec %s "$@"`, "web", limit, "neighbor", limit, must(envoy.Find())(t))
	check(t, exec.Command("sh", "-c", `printf %s "$1" >"$0" && chmod +x "$0"`, wrapper, script).Run()) // an inherited descriptor would cause ETXTBSY
	gateway := w.run("mesh/site", func(c *agent.Config) { c.Address, c.Envoy.Path = w.gateways[0], wrapper })
	orders := w.run("shop/orders", func(c *agent.Config) { c.Address, c.Servers = w.hosts[0], []string{w.gateways[0] + ":7401"} })
	name := xds.TunnelName("site", orders.waitServing(t).Instance, 8083, false)
	w.until("the gateway to listen", func() error {
		conn, err := net.Dial("tcp", w.gateways[0]+":15443")
		if err != nil {
			return err
		}
		return conn.Close()
	})
	request := func(conn net.Conn) error {
		fmt.Fprint(conn, "GET / HTTP/1.1\r\nHost: hashed.orders.shop.mesh\r\n\r\n")
		resp, err := http.ReadResponse(bufio.NewReader(conn), nil)
		if err == nil {
			_, err = io.Copy(io.Discard, resp.Body)
		}
		return err
	}
	open := func(caller string) (net.Conn, error) {
		conn := w.inner(w.tunnel(caller, name), caller, "orders.shop.mesh.zt--remote.mesh")
		_ = conn.SetDeadline(time.Now().Add(3 * mesh.Patience))
		err := request(conn)
		if err != nil {
			conn.Close()
		}
		return conn, err
	}
	var tunnels []net.Conn
	opens := func(caller string) {
		w.until("a tunnel of "+caller, func() error {
			conn, err := open(caller)
			if err == nil {
				tunnels = append(tunnels, conn)
			}
			return err
		})
	}
	for _, caller := range []string{"shop/web", "shop/neighbor"} {
		for range limit {
			opens(caller)
		}
		if _, err := open(caller); err == nil {
			t.Errorf("%s has opened more than %d tunnels", caller, limit)
		}
	}

	// With many identities, the callers share a bounded number of clusters. No change of callers ends a tunnel.
	clusters := func() int {
		text := must(envoy.NewAdmin(filepath.Join(gateway.cfg.DataDir, "envoy-admin.sock")).Get(t.Context(), "/clusters"))(t)
		return strings.Count(text, "::default_priority::max_connections::5000\n")
	}
	tunnels[0].Close()
	opens("shop/web")
	var many []string
	for i := range 1100 {
		many = append(many, fmt.Sprintf("{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: team%d, name: w%d}, spec: {}}", i/100, i))
	}
	w.Apply(strings.Join(many, "\n---\n"))
	w.until("the shared clusters", func() error {
		if n := clusters(); n < 512 || n > 1024 {
			return fmt.Errorf("%d clusters have the limit", n)
		}
		return nil
	})
	opens("shop/web")
	for _, conn := range tunnels[1:] {
		check(t, request(conn))
	}
}
