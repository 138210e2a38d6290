package e2e_test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/xds"
)

// TestAccessLogModes checks which requests and connections a proxy logs in each mode, and that a Workload's mode
// overrides the Mesh's.
func TestAccessLogModes(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{})
	app := m.NewHandler(func(w http.ResponseWriter, r *http.Request) {
		if status, err := strconv.Atoi(r.Header.Get("Status")); err == nil {
			w.WriteHeader(status)
		} else if code := r.Header.Get("Code"); code != "" {
			w.Header().Set("Content-Type", "application/grpc")
			w.Header().Set(http.TrailerPrefix+"Grpc-Status", code)
			_, _ = w.Write(make([]byte, 5))
			// Flush so that Go does not set Content-Length. Otherwise, the client could disconnect before the proxy
			// has read the trailers.
			w.(http.Flusher).Flush()
		}
	})
	tcpApp := m.NewTCPApp()
	setMode := func(mode string) {
		m.Submit(documentOf("Mesh", "mesh/mesh", "{trustDomain: shop.example, accessLog: errors}") + documentOf("Workload", "shop/web", "{}") +
			documentOf("Workload", "shop/orders", fmt.Sprintf(`{%s serves: [{name: http, port: 8080, protocol: http2, target: %q},
  {name: tcp, port: 7000, protocol: tcp, target: %q}, {name: down, port: 7001, protocol: tcp, target: "%s:1"},
  {name: closed, port: 7002, protocol: tcp, target: %[3]q}]}`, mode, app, tcpApp, m.Loopback())) +
			documentOf("Grant", "shop/http", "{from: {workloads: [web]}, to: {services: [orders], ports: [http], paths: [/ok]}}") +
			documentOf("Grant", "shop/tcp", "{from: {workloads: [web]}, to: {services: [orders], ports: [tcp, down]}}"))
	}
	setMode("")
	web := m.Certificate("spiffe://shop.example/ns/shop/sa/web")
	errors := []string{"in/closed", "in/down", "in/http 200 5", "in/http 403", "in/http 404", "in/http 500", "out/http 403"}
	for _, step := range []struct {
		mode string
		want []string
	}{
		{"", errors},
		{"accessLog: off,", nil},
		{"accessLog: all,", append([]string{"in/http 200", "in/http 200", "in/http 200 0", "in/http 302", "in/tcp"}, errors...)},
	} {
		setMode(step.mode)
		orders := m.Run("shop/orders") // the log is complete only when Envoy stops, so each step has its own proxy
		for _, headers := range [][]string{
			nil,
			{"Status: 302"},
			{"Status: 404"},
			{"Status: 500"},
			{"Content-Type: application/grpc-web"},
			{"Content-Type: application/grpc", "Code: 0"},
			{"Content-Type: application/grpc", "Code: 5"},
		} {
			orders.Raw(8080, web, mesh.Request("POST", "orders.shop.mesh", "/ok", headers...))
		}
		orders.Raw(8080, web, mesh.Request("GET", "orders.shop.mesh", "/admin"))
		orders.Raw(8080, web, mesh.Request("GET", "orders.shop.mesh", xds.HealthPath))
		_, err := orders.Call(&http.Client{Transport: &http.Transport{DisableKeepAlives: true}}, "GET", "other.shop.mesh", "/")
		check(t, err)
		for _, port := range []uint32{7000, 7001, 7002} {
			echo(t, orders, port, web)
		}
		check(t, orders.Stop(mesh.Patience))
		if diff := cmp.Diff(slices.Sorted(slices.Values(step.want)), logLines(t, orders.Log())); diff != "" {
			t.Errorf("%q (-want +got):\n%s%s", step.mode, diff, orders.Log())
		}
	}
}

// logLines returns the listener, the status and the gRPC status of each access log entry, sorted.
func logLines(t *testing.T, log string) (out []string) {
	t.Helper()
	for line := range strings.Lines(log) {
		if !strings.HasPrefix(line, "{") {
			continue
		}
		var entry struct {
			Listener           string
			Status, GRPCStatus json.Number
		}
		check(t, json.Unmarshal([]byte(line), &entry))
		out = append(out, strings.TrimSpace(fmt.Sprint(entry.Listener, " ", entry.Status, " ", entry.GRPCStatus)))
	}
	slices.Sort(out)
	return out
}
