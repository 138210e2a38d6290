package pod_test

import (
	"context"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/health"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/ztmesh/ztmesh/agent/pod"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/xds"
)

func TestProbes(t *testing.T) {
	app := http.NewServeMux()
	app.HandleFunc("/ok", func(w http.ResponseWriter, r *http.Request) {
		if want := r.URL.Query().Get("host"); want != "" && (r.Host != want || r.Header.Get("X-Key") != "k") {
			w.WriteHeader(http.StatusBadRequest)
		}
		w.Write([]byte("secret"))
	})
	app.Handle("/moved", http.RedirectHandler("/missing", http.StatusFound))
	app.Handle("/circle", http.RedirectHandler("/circle", http.StatusFound))
	app.Handle("/away", http.RedirectHandler("http://login.example/missing", http.StatusFound))
	checks, rpc := health.NewServer(), grpc.NewServer()
	checks.SetServingStatus("down", healthv1.HealthCheckResponse_NOT_SERVING)
	healthv1.RegisterHealthServer(rpc, checks)
	port := func(s *httptest.Server) int {
		t.Cleanup(s.Close)
		return s.Listener.Addr().(*net.TCPAddr).Port
	}
	raw := httptest.NewUnstartedServer(nil)
	go rpc.Serve(raw.Listener)
	defer rpc.Stop()
	plain, secure, grpcPort := port(httptest.NewServer(app)), port(httptest.NewTLSServer(app)), port(raw)

	for want, probes := range map[int][]pod.Probe{
		http.StatusOK: {
			{Protocol: "http", Port: plain, Path: "ok"},
			{Protocol: "http", Port: plain, Path: "/ok?host=a", Header: http.Header{"Host": {"a"}, "X-Key": {"k"}}},
			{Protocol: "http", Port: plain, Path: "/away"},
			{Protocol: "https", Port: secure, Path: "/ok"},
			{Protocol: "tcp", Port: plain},
			{Protocol: "grpc", Port: grpcPort},
		},
		http.StatusServiceUnavailable: {
			{Protocol: "http", Port: plain, Path: "/ok?host=a"},
			{Protocol: "http", Port: plain, Path: "/moved"},
			{Protocol: "http", Port: plain, Path: "/circle"},
			{Protocol: "tcp", Port: 0},
			{Protocol: "grpc", Port: grpcPort, Path: "down"},
		},
	} {
		for _, p := range probes {
			got := httptest.NewRecorder()
			pod.Probes{"app/a": p}.Handler("192.0.2.1", func(context.Context) bool { return true }, func(string, error) {}).
				ServeHTTP(got, httptest.NewRequest("GET", pod.ProbesPath+"app/a?host=ignored", nil))
			if got.Code != want || got.Body.Len() > 0 {
				t.Errorf("%+v: got %d %q, want %d without a body", p, got.Code, got.Body, want)
			}
		}
	}
}

func TestPortsAreReserved(t *testing.T) {
	if want := []uint32{xds.PodOutboundPort, xds.PodInboundPort, pod.ProbePort}; !slices.Equal(spec.SidecarPorts, want) {
		t.Errorf("the spec reserves %v, want %v", spec.SidecarPorts, want)
	}
}
