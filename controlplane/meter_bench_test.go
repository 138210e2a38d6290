package controlplane_test

import (
	"context"
	"fmt"
	"path/filepath"
	"strings"
	"testing"
	"time"

	collectorv1 "go.opentelemetry.io/proto/otlp/collector/metrics/v1"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/internal/wire/trafficstats"
	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// BenchmarkTrafficReports measures the CPU time that a ztd process spends on the traffic reports of 10,000 busy proxies.
// The mesh has 1,000 workloads with five callers each. One instance of each workload has a TLS connection, on which it
// sends the reports of ten proxies at evenly spaced times. The figures exclude only the work that the process does
// without any connection.
func BenchmarkTrafficReports(b *testing.B) {
	const proxies, workloads, callers, duration = 10_000, 1000, 5, 10 * time.Second
	c := &cluster{mesh.New(b, mesh.Config{TrustDomain: trustDomain}), b}
	name := func(i int) (namespace, name string) {
		return fmt.Sprint("team-", i%workloads/100), fmt.Sprint("service-", i%workloads)
	}
	var yaml strings.Builder
	samples := make([][]*ztv1.TrafficSample, workloads)
	for i := range workloads {
		namespace, service := name(i)
		var from []string
		for n := 1; n <= callers; n++ {
			callerNamespace, caller := name(i + n)
			from = append(from, callerNamespace+"/"+caller)
			samples[i] = append(samples[i], succeededFrom(from[n-1], namespace+"/"+service, 1000))
		}
		yaml.WriteString(document("Workload", namespace, service, "{serves: [{name: http, port: 80, protocol: http}]}") +
			document("Grant", namespace, service, "{from: {workloads: ["+strings.Join(from, ", ")+"]}, to: {services: ["+service+"], methods: [GET]}}"))
	}
	c.Submit(yaml.String())
	instances := make([]*mesh.Instance, workloads)
	for i := range instances {
		namespace, service := name(i)
		instances[i] = c.EnrolAt(namespace+"/"+service, "127.0.0.1")
	}

	// A separate process takes over the server's directory and ports, so that its CPU time excludes the clients.
	s := c.Servers[0]
	at := s.Addresses()
	s.Stop()
	dir := b.TempDir()
	c.check(zttest.Build(dir, "./cmd/ztd"))
	ztd, err := zttest.Start(zttest.Command{
		Name: "ztd", Path: filepath.Join(dir, "ztd"), Log: filepath.Join(dir, "ztd.log"),
		Args: []string{"run", "--data-dir", s.Dir, "--admin-listen", at.Admin, "--node-listen", at.Node, "--cluster-listen", at.Cluster, "--local-listen", at.Local},
	})
	c.check(err)
	defer ztd.Kill()
	c.Until("ztd is ready", func() bool { return strings.Contains(zttest.Tail(ztd.Log(), 100), `"ready"`) })
	// percentDuring returns the percentage of a core that the server uses while a function runs for the given time.
	percentDuring := func(length time.Duration, run func()) float64 {
		before := s.Metric("process_cpu_seconds_total")
		run()
		return 100 * (s.Metric("process_cpu_seconds_total") - before) / length.Seconds()
	}
	time.Sleep(duration / 2) // the server finishes its startup
	idle := percentDuring(duration, func() { time.Sleep(duration) })
	b.Logf("the idle server uses %.2g%% of a core", idle)

	conns := make([]*grpc.ClientConn, workloads)
	streams := make([]ztv1.NodeService_ReportTrafficClient, workloads)
	for i, in := range instances {
		conns[i] = c.Dial(at.Node, in.Node, grpc.WithStaticStreamWindowSize(1<<20)) // like agents and Envoy, sends no pings to measure bandwidth
		streams[i], err = ztv1.NewNodeServiceClient(conns[i]).ReportTraffic(b.Context())
		c.check(err)
	}

	// load lets every instance report for a while, and returns the percentage of a core that the reports have used.
	load := func(length, interval time.Duration, send func(ctx context.Context, instance int) error) float64 {
		spacing := interval / proxies
		return percentDuring(length, func() {
			g, ctx := errgroup.WithContext(b.Context())
			began := time.Now()
			for i := range workloads {
				g.Go(func() error {
					for due := time.Duration(i) * spacing; due < length; due += workloads * spacing {
						if err := wait.For(ctx, time.After(due-time.Since(began))); err != nil {
							return err
						}
						if err := send(ctx, i); err != nil {
							return err
						}
					}
					return nil
				})
			}
			c.check(g.Wait())
		}) - idle
	}
	sequences := make([]uint64, workloads)
	report := func(_ context.Context, i int) error {
		sequences[i]++
		if err := streams[i].Send(&ztv1.ReportTrafficRequest{Epoch: 1, Sequence: sequences[i], Samples: samples[i]}); err != nil {
			return err
		}
		_, err := streams[i].Recv()
		return err
	}
	flush := func(ctx context.Context, i int) error {
		_, err := collectorv1.NewMetricsServiceClient(conns[i]).Export(ctx, flushOf(time.Now(), samples[i]...))
		return err
	}
	figure := func(name string, percent float64) {
		verdict := "met"
		if percent > 10 {
			verdict = "short"
		}
		fmt.Printf("figure %s %.3g %% goal <= 10 %s\n", name, percent, verdict)
	}
	load(2*time.Second, trafficstats.ReportInterval, report) // creates the edges
	for b.Loop() {
		figure("traffic-agent-reports", load(duration, trafficstats.ReportIntervalFor(proxies), report))
		figure("traffic-agentless-flushes", load(duration, trafficstats.FlushInterval, flush))
	}
	if edges, wrong := s.Metric("zt_meter_edges"), s.Metric("zt_meter_unattributed_total"); edges != workloads*callers || wrong > 0 {
		b.Errorf("the server has %v edges and %v unattributed requests", edges, wrong)
	}
}
