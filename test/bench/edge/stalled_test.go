//go:build linux

package edge_test

import (
	"context"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/edgetest"
	"github.com/ztmesh/ztmesh/internal/zttest/envoy"
	"github.com/ztmesh/ztmesh/internal/zttest/loadgen"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/internal/zttest/poll"
)

const (
	stalledDownloads = 200
	gatewayMemory    = 512 << 20
	smallRequestTime = 10 * time.Second
)

// BenchmarkStalled compares small requests through a gateway with and without stalled downloads. The gateway's agent and
// Envoy run in a cgroup with the chart's memory limit, so the benchmark requires root.
func BenchmarkStalled(b *testing.B) {
	for _, protocol := range []string{"http1", "http2"} {
		b.Run(protocol, func(b *testing.B) {
			for b.Loop() {
				benchmarkStalled(b, "edge-stalled-"+protocol, protocol == "http2")
			}
		})
	}
}

func benchmarkStalled(b *testing.B, name string, http2 bool) {
	app := &loadgen.Staller{}
	w := edgetest.New(b, edgetest.Config{App: app.ServeHTTP, Documents: map[string]string{
		"EdgeRoute wiki/wiki": "{gateways: [edge/public], hosts: [wiki.corp.example], rules: [{to: [{service: wiki, port: http}]}]}",
		"Grant wiki/staff":    "{from: {gateways: [edge/public], anonymous: true}, to: {services: [wiki], ports: [http]}}",
	}})
	w.Run(edgetest.Workload)
	group := newCgroup(b, gatewayMemory)
	gateway := runLimitedGateway(b, w, group)
	visitor := w.PooledClient(http2)
	poll.Wait(b, mesh.Patience, "the gateway to work", func() error { return loadgen.Echo(b.Context(), visitor, edgetest.WikiURL) })

	wait := func() { time.Sleep(smallRequestTime) }
	without := smallRequests(b, visitor, wait)
	var downloads *loadgen.Stalled
	starting := smallRequests(b, visitor, func() { downloads = app.Downloads(b, w.PooledClient(http2), edgetest.WikiURL, stalledDownloads) })
	with := smallRequests(b, visitor, wait)
	peak := group.peak()
	reset := downloads.Finish(b, stalledDownloads)

	log, err := os.ReadFile(gateway.Log())
	if err != nil {
		b.Fatal(err)
	}
	fmt.Printf("%s: %d of %d downloads were reset; the cgroup's peak was %d MiB\n", name, reset, stalledDownloads, peak>>20)
	fmt.Printf("%s: small requests without downloads: %s; while they start: %s; while they are stalled: %s\n", name, without, starting, with)
	loadgen.Goal(os.Stdout, name+"-restarts", float64(strings.Count(string(log), "envoy started")-1), "restarts", "<=", 0)
	loadgen.Goal(os.Stdout, name+"-failures", float64(without.failed+starting.failed+with.failed), "requests", "<=", 0)
	loadgen.Goal(os.Stdout, name+"-p99", float64(with.p99())/float64(without.p99()), "x", "<=", 3)
}

// runLimitedGateway starts a real ztagent for the gateway, which finds its memory limit in its cgroup.
func runLimitedGateway(b *testing.B, w *edgetest.World, group cgroup) *zttest.Process {
	dir, address := mesh.ShortDir(b), w.Loopback()
	binary, err := envoy.Find()
	if err == nil {
		err = os.WriteFile(filepath.Join(dir, "token"), []byte(w.Token(edgetest.Gateway)), 0o600)
	}
	if err != nil {
		b.Fatal(err)
	}
	p, err := zttest.Start(zttest.Command{Name: "gateway", Path: "/bin/sh", Dir: dir, Log: filepath.Join(dir, "log"), Args: []string{
		"-c", `echo $$ >"$0" && exec "$@"`, filepath.Join(group.dir, "cgroup.procs"),
		filepath.Join(zttest.Programs(b), "ztagent"), "run", "--workload", edgetest.Gateway, "--server", w.Servers[0].Addresses().Node,
		"--data-dir", "state", "--token-file", "token", "--address", address, "--egress-address", w.Loopback(),
		"--envoy", binary, "--envoy-concurrency", "2", "--drain-timeout", "0",
	}})
	if err != nil {
		b.Fatal(err)
	}
	b.Cleanup(func() { p.Stop(mesh.Patience) })
	w.Network.Route("*.corp.example", address+":"+edgetest.Port)
	return p
}

// latencies are the results of small requests.
type latencies struct {
	sorted []time.Duration
	failed int
}

func (l latencies) p99() time.Duration { return l.sorted[len(l.sorted)*99/100] }

func (l latencies) String() string {
	return fmt.Sprintf("%d sent, %d failed, p99 %s", len(l.sorted), l.failed, l.p99().Round(time.Microsecond))
}

// smallRequests sends one small request after another for as long as a function runs.
func smallRequests(b *testing.B, client *http.Client, during func()) (out latencies) {
	calls := zttest.StartCalls(b.Context(), 1, time.Millisecond, func(ctx context.Context) error {
		start := time.Now()
		err := loadgen.Echo(ctx, client, edgetest.WikiURL)
		if out.sorted = append(out.sorted, time.Since(start)); err != nil {
			out.failed++
			b.Log(err)
		}
		return nil
	})
	during()
	_, _ = calls.Stop() // no call returns an error
	slices.Sort(out.sorted)
	return out
}

// cgroup is a memory cgroup of version 1 or 2.
type cgroup struct{ dir, peakFile string }

func newCgroup(b *testing.B, limit int) cgroup {
	own, err := os.ReadFile("/proc/self/cgroup")
	if err != nil {
		b.Fatal(err)
	}
	// In version 2, a cgroup that has processes cannot have children with limits.
	parent, limitFile, peakFile := "/sys/fs/cgroup", "memory.max", "memory.peak"
	if v1 := regexp.MustCompile(`:memory:(.*)`).FindSubmatch(own); v1 != nil {
		parent, limitFile, peakFile = "/sys/fs/cgroup/memory"+string(v1[1]), "memory.limit_in_bytes", "memory.max_usage_in_bytes"
	}
	dir, err := os.MkdirTemp(parent, "ztmesh-bench")
	if err != nil {
		b.Fatalf("creating a cgroup failed; run the benchmark as root: %v", err)
	}
	b.Cleanup(func() { poll.Wait(b, mesh.Patience, "the cgroup to be empty", func() error { return os.Remove(dir) }) })
	if err := os.WriteFile(filepath.Join(dir, limitFile), []byte(strconv.Itoa(limit)), 0o600); err != nil {
		b.Fatal(err)
	}
	return cgroup{dir, peakFile}
}

// The peak method returns the most memory that the cgroup has used, or 0 if the kernel does not report it.
func (c cgroup) peak() int {
	text, _ := os.ReadFile(filepath.Join(c.dir, c.peakFile))
	n, _ := strconv.Atoi(strings.TrimSpace(string(text)))
	return n
}
