package policy_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"strconv"
	"testing"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/loadgen"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

const (
	transfer = 16 << 20              // the size of one upload or download, in bytes
	distance = 50 * time.Millisecond // the simulated round-trip time between distant proxies
	inFlight = 4 << 20               // the most data that Linux sends in one round trip, with the default net.ipv4.tcp_wmem
)

// work describes one traffic pattern to measure.
type work struct {
	name        string
	request     loadgen.Request
	connections int
	rounds      int
	far         bool // adds the round-trip time distance between the proxies

	accessLog     xds.AccessLog
	perConnection bool

	goal    float64 // the minimum throughput, relative to the hand-written configuration
	cpuGoal float64 // the maximum CPU time, relative to the hand-written configuration, or 0 if there is no goal
}

// smallWorks returns the modes in which small requests are measured.
func smallWorks() []work {
	get := loadgen.Wire(200, "GET", "orders.near.mesh", "/3")
	return []work{
		{name: "small", request: get, connections: callers, rounds: 15, goal: 0.8},
		{name: "small-errors-log", request: get, connections: callers, rounds: 15, accessLog: xds.LogErrors, goal: 0.85},
		{name: "small-per-connection", request: get, connections: 2, rounds: 15, perConnection: true, goal: 1.1},
	}
}

// transferWorks returns the uploads and downloads.
func transferWorks() []work {
	upload := loadgen.Wire(200, "POST", "orders.near.mesh", "/", "Content-Length: "+strconv.Itoa(transfer))
	upload.Text = append(upload.Text, make([]byte, transfer)...)
	download := loadgen.Wire(200, "GET", "orders.near.mesh", "/"+strconv.Itoa(transfer))
	far := func(r loadgen.Request) loadgen.Request {
		r.Text = bytes.Replace(r.Text, []byte("near"), []byte("far"), 1)
		return r
	}
	return []work{
		{name: "upload", request: upload, connections: 2, rounds: 5, goal: 0.95, cpuGoal: 1.1},
		{name: "download", request: download, connections: 2, rounds: 5, goal: 0.95, cpuGoal: 1.1},
		{name: "far-upload", request: far(upload), connections: 1, rounds: 3, far: true, goal: 0.95, cpuGoal: 1.1},
		{name: "far-download", request: far(download), connections: 1, rounds: 3, far: true, goal: 0.95, cpuGoal: 1.1},
	}
}

// BenchmarkPath compares calls through the mesh with calls through two proxies that are configured as in
// Envoy's documentation. The mesh proxies count their traffic.
func BenchmarkPath(b *testing.B) {
	for _, w := range append(smallWorks(), transferWorks()...) {
		b.Run(w.name, func(b *testing.B) {
			for b.Loop() {
				d := newBed(b)
				d.app = newTransferApp(b)
				d.beside(w, d.documented(w.far), d.meshed(w))
			}
		})
	}
	b.Run("instructions", benchmarkInstructions)
}

// beside measures the same traffic through the hand-written configuration and through the mesh, alternating
// between the two.
func (d *bed) beside(w work, hand, meshed *pair) {
	d.b.Helper()
	var both []*loadgen.Variant
	for _, p := range []*pair{hand, meshed} {
		both = append(both, variant(d.callers(p, w), p.caller, p.callee))
	}
	got := loadgen.Alternate(d.b, w.rounds, both)
	for i, name := range []string{"by hand", "mesh"} {
		fmt.Printf("path-%s, %s: %s requests/s; us of CPU per request: %s, caller's Envoy %s, callee's %s\n",
			w.name, name, got[i].Rate, got[i].CPU, got[i].Each[0], got[i].Each[1])
		both[i].Load.Close()
	}
	loadgen.Figure(os.Stdout, "path-"+w.name+"-throughput", got[1].Rate.Over(got[0].Rate), ">=", w.goal)
	if cpu := got[1].CPU.Over(got[0].CPU); w.cpuGoal > 0 {
		loadgen.Figure(os.Stdout, "path-"+w.name+"-cpu", cpu, "<=", w.cpuGoal)
	} else {
		fmt.Printf("path-%s-cpu: %s over %d rounds\n", w.name, cpu, len(cpu))
	}
}

// callers opens connections to the caller's proxy and sends one warm-up request on each.
func (d *bed) callers(p *pair, w work) loadgen.Load {
	d.b.Helper()
	var l loadgen.Load
	for range w.connections {
		c, err := loadgen.Dial(net.JoinHostPort(p.caller.address, fmt.Sprint(xds.EgressPort)), nil, []loadgen.Request{w.request})
		d.check(err)
		d.check(c.Ask())
		l = append(l, c)
	}
	return l
}

// meshed starts the mesh proxies for a caller and a callee, with a grant that allows the call.
func (d *bed) meshed(w work) *pair {
	d.b.Helper()
	d.features.CountsTraffic, d.features.OnDemand, d.features.IsolatesStreams = true, true, true // the defaults of ztagent
	d.features.SmallBuffers, d.features.RecordsRefusals, d.features.CountsAnswers = true, true, d.features.CountsTraffic
	ns := map[bool]string{false: "near", true: "far"}[w.far]
	docs := []*spec.Document{
		workload(ns, "web"),
		workload(ns, "orders", &ztv1.Port{Name: "http", Port: 8080, Target: d.app, Protocol: "http", PerConnection: w.perConnection}),
		grant(ns, "web-orders", &ztv1.Grant{From: &ztv1.Caller{Workloads: []string{"web"}}, To: &ztv1.Target{Services: []string{"orders"}}}),
	}
	ix := policy.New(trustDomain, docs).WithDefaultRouting(spec.RoutingAddress) // the defaults of a new cluster
	start := func(name string, change func(*xds.Resources)) *proxy {
		c, err := compile.Workload(ix, nil, spec.Ref{Namespace: ns, Name: name})
		d.check(err)
		c.AccessLog = w.accessLog
		return d.proxy(c, change)
	}
	p := &pair{callee: start("orders", nil)}
	cluster := xds.ClusterName(ns+"/orders", "http")
	if w.far {
		host, port := d.away(p.callee.address, 8080)
		d.endpoints[cluster] = xds.NewAssignment(cluster, []xds.Endpoint{{Address: host, Port: port}})
	}
	p.caller = start("web", func(r *xds.Resources) {
		if w.perConnection {
			d.forward(r, cluster)
		}
	})
	return p
}

// away returns an address that forwards connections to the given address. It delays each direction by half of
// distance, and only inFlight limits its bandwidth.
func (d *bed) away(address string, port uint32) (host string, at uint32) {
	d.b.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	d.check(err)
	d.b.Cleanup(func() { l.Close() })
	go func() {
		for {
			near, err := l.Accept()
			if err != nil {
				return
			}
			there, err := net.Dial("tcp", net.JoinHostPort(address, fmt.Sprint(port)))
			if err != nil {
				near.Close()
				continue
			}
			go delay(there, near)
			go delay(near, there)
		}
	}()
	return "127.0.0.1", uint32(l.Addr().(*net.TCPAddr).Port) // a port number always fits
}

// delay copies data from one connection to another, delaying it by half of distance.
func delay(to, from net.Conn) {
	type piece struct {
		due  time.Time
		data []byte
	}
	travelling := make(chan piece, 4096) // larger than any flow-control window
	go func() {
		defer close(travelling)
		for window := semaphore.NewWeighted(inFlight); ; {
			b := make([]byte, 64<<10)
			n, err := from.Read(b)
			if n > 0 && window.Acquire(context.Background(), int64(n)) == nil {
				time.AfterFunc(distance, func() { window.Release(int64(n)) })
				travelling <- piece{time.Now().Add(distance / 2), b[:n]}
			}
			if err != nil {
				return
			}
		}
	}()
	defer to.Close()
	defer from.Close()
	for p := range travelling {
		time.Sleep(time.Until(p.due))
		if _, err := to.Write(p.data); err != nil {
			from.Close()
			for range travelling { // drain the channel until the reader exits
			}
			return
		}
	}
}

// newTransferApp runs an application that accepts request bodies and responds to "GET /N" with N bytes.
func newTransferApp(b *testing.B) (target string) {
	b.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		b.Fatal(err)
	}
	bodies := bytes.Repeat([]byte{'x'}, transfer)
	srv := &http.Server{ReadHeaderTimeout: mesh.Patience, Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		n, _ := strconv.Atoi(r.URL.Path[1:])
		_, err := io.Copy(io.Discard, r.Body)
		w.Header().Set("Content-Length", strconv.Itoa(n))
		if err == nil {
			_, _ = w.Write(bodies[:min(n, len(bodies))])
		}
	})}
	done := make(chan struct{})
	go func() {
		defer close(done)
		if err := srv.Serve(l); !errors.Is(err, http.ErrServerClosed) {
			b.Error(err)
		}
	}()
	b.Cleanup(func() { srv.Close(); <-done })
	return l.Addr().String()
}
