package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"strings"
	"testing"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
)

// TestMain lets the test binary act as ztbench, because ztbench starts copies of itself as child processes.
func TestMain(m *testing.M) {
	// On a busy machine, a late response would otherwise be attributed to the next round and counted as wasted.
	quietTime = time.Second
	if len(os.Args) > 1 && (os.Args[1] == "server" || os.Args[1] == "proxies") {
		main()
		return
	}
	os.Exit(m.Run())
}

// TestRun checks that every experiment reaches exactly the expected proxies on each kind of server, with and
// without TLS.
func TestRun(t *testing.T) {
	for _, plain := range []bool{false, true} {
		t.Run(fmt.Sprintf("plaintext=%t", plain), func(t *testing.T) {
			t.Parallel()
			b := &bench{
				load: workload{services: 12, proxies: 2}, rounds: 2, repeat: 1, plain: plain, timeout: defaultTimeout,
				only:      []string{cold, renew, grant, endpoint, wide, reconnect},
				baselines: []string{kindFloor, kindSnapshot},
				progress:  func(text string, args ...any) { t.Logf(text, args...) },
			}
			r, err := b.run(t.Context())
			if err != nil {
				t.Fatal(err)
			}
			for _, kind := range []string{kindMesh, kindFloor, kindSnapshot} {
				for experiment, reached := range map[string]int{cold: 24, grant: 4, endpoint: 10, wide: 24} {
					row := r.find(kind, experiment)
					switch {
					case row == nil:
						t.Errorf("%s, %s: not measured", kind, experiment)
					case row.Reached != reached || row.Responses < reached || row.Wasted != 0 || row.Last == 0:
						t.Errorf("%s, %s: reached %d of %d with %d responses, %d wasted; the last after %s", kind, experiment, row.Reached, reached, row.Responses, row.Wasted, row.Last)
					}
				}
			}
			if row := r.find(kindMesh, renew); (row == nil) != plain || row != nil && (row.Reached != 24 || row.CPU == 0) {
				t.Errorf("renewals: %+v", row)
			}
			if row := r.find(kindMesh, reconnect); row == nil || row.Responses != 0 {
				t.Errorf("proxies that reconnected with up-to-date resources received responses: %+v", row)
			}
			var out bytes.Buffer
			if err := r.table(&out); err != nil {
				t.Fatal(err)
			}
			if err := r.figures(b.load, &out); err != nil {
				t.Fatal(err)
			}
			if n := strings.Count(out.String(), "figure "); n < 6 {
				t.Errorf("%d figures:\n%s", n, out.String())
			}
			t.Log("\n" + out.String())
		})
	}
}

// TestFailureOfOtherVersion checks that this version is measured and reported although the other one fails.
func TestFailureOfOtherVersion(t *testing.T) {
	t.Parallel()
	var out strings.Builder
	cmd := root(nil, &out, t.Output())
	cmd.SetArgs(strings.Fields("run -w 10x1 --only cold --against none --before false"))
	if err := cmd.ExecuteContext(t.Context()); err == nil || !strings.HasPrefix(err.Error(), kindBefore) {
		t.Errorf("got %v, want the failure of the other version", err)
	}
	for _, want := range []string{"figure fleet-10x1-mtls-cold ", "the results are incomplete: before"} {
		if !strings.Contains(out.String(), want) {
			t.Errorf("the report lacks %q:\n%s", want, &out)
		}
	}
}

// TestRestartWithTakenPort checks that the server can restart while its port number is in use on 127.0.0.1, and that
// a failed restart reports the cause.
func TestRestartWithTakenPort(t *testing.T) {
	t.Parallel()
	m, err := startMesh(t.Context(), "", t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	defer m.conn.Close()
	own := m.addresses.Plain
	restartBeside := func(address string) error {
		if err := m.stop(); err != nil {
			t.Fatal(err)
		}
		if l, err := net.Listen("tcp", address); err == nil { // otherwise, another program has the port
			defer l.Close()
		}
		return m.start(t.Context())
	}
	_, port, _ := net.SplitHostPort(own)
	if err := restartBeside(net.JoinHostPort("127.0.0.1", port)); err != nil || m.addresses.Plain != own {
		t.Errorf("the server restarted at %q, want %s: %v", m.addresses.Plain, own, err)
	}
	if err := restartBeside(own); err == nil || !strings.Contains(err.Error(), "address already in use") {
		t.Errorf("a restart without the server's port returned %v", err)
	}
	if err := m.stop(); err != nil {
		t.Error(err)
	}
}

// TestParseWorkload checks that invalid workloads are rejected.
func TestParseWorkload(t *testing.T) {
	for text, want := range map[string]workload{"100x10": {services: 100, proxies: 10}, "10x1": {services: 10, proxies: 1}} {
		if got, err := parseWorkload(text); err != nil || got != want {
			t.Errorf("%s is %v, %v", text, got, err)
		}
	}
	for _, text := range []string{"", "100", "9x1", "10x0", "-10x1", "10xx1", "ax1"} {
		if got, err := parseWorkload(text); err == nil {
			t.Errorf("%q is %v", text, got)
		}
	}
}

// TestFloorWaitsForStreams checks that a push waits for a proxy that has not connected yet or that
// disconnects before its ACK.
func TestFloorWaitsForStreams(t *testing.T) {
	f := newFloor()
	l, err := net.Listen("tcp", anyPort)
	if err != nil {
		t.Fatal(err)
	}
	g := grpc.NewServer()
	discoveryv3.RegisterAggregatedDiscoveryServiceServer(g, f)
	served := make(chan error, 1)
	go func() { served <- g.Serve(l) }()
	t.Cleanup(func() {
		g.Stop()
		if err := <-served; err != nil {
			t.Error(err)
		}
	})
	conn, err := grpc.NewClient("passthrough:///"+l.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })

	// come connects a proxy and returns once the proxy has received the push.
	come := func() (acknowledge func() error, leave context.CancelFunc) {
		t.Helper()
		ctx, cancel := context.WithCancel(t.Context())
		s, err := discoveryv3.NewAggregatedDiscoveryServiceClient(conn).DeltaAggregatedResources(ctx)
		if err != nil {
			t.Fatal(err)
		}
		acknowledge = func() error { return s.Send(&discoveryv3.DeltaDiscoveryRequest{ResponseNonce: "1"}) }
		err = s.Send(&discoveryv3.DeltaDiscoveryRequest{Node: &corev3.Node{Id: "a"}})
		_, first := s.Recv()
		err = errors.Join(err, first, acknowledge())
		_, pushed := s.Recv()
		if err := errors.Join(err, pushed); err != nil {
			t.Fatal(err)
		}
		return acknowledge, cancel
	}
	type result struct {
		response
		error
	}
	pushed := make(chan result, 1)
	go func() {
		a, err := f.handle(t.Context(), request{Op: "push", IDs: []string{"a"}})
		pushed <- result{a, err}
	}()
	_, leave := come()
	leave()
	acknowledge, leave := come()
	defer leave()
	if err := acknowledge(); err != nil {
		t.Fatal(err)
	}
	if r := <-pushed; r.error != nil || r.Times["a"].IsZero() {
		t.Errorf("%+v, %v", r.response, r.error)
	}
}
