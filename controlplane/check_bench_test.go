package controlplane_test

import (
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/internal/wire/recentcalls"
	"github.com/ztmesh/ztmesh/internal/zttest/adsclient"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// simulateAgent connects an instance as a proxy that accepts its configuration, and as an agent whose application works. The
// agent takes 50 ms for each reading, and stops responding while frozen is true.
func simulateAgent(c *cluster, in *mesh.Instance, frozen *atomic.Bool) {
	conn := c.Servers[0].Dial(in.Address, in.Node)
	ads, err := adsclient.Open(c.t.Context(), conn, in.ID)
	c.check(err)
	c.check(ads.Subscribe(xds.ClusterType))
	c.check(ads.Subscribe(xds.ListenerType))
	go func() {
		for resp, err := ads.Recv(); err == nil && ads.Ack(resp) == nil; resp, err = ads.Recv() {
		}
	}()
	stream, err := ztv1.NewNodeServiceClient(conn).Confirm(c.t.Context())
	c.check(err)
	go func() {
		for q, err := stream.Recv(); err == nil; q, err = stream.Recv() {
			reading := &ztv1.ProxyReading{Now: timestamppb.Now()}
			calls := &ztv1.RecentCalls{State: recentcalls.Working, Total: 100, Last: reading.Now}
			for _, name := range q.Clusters {
				cluster := &ztv1.ClusterReading{Name: name}
				if _, ok := recentcalls.ParseQuery(name); ok {
					cluster.Calls, cluster.Application = calls, &ztv1.ApplicationReport{Calls: calls}
				} else if strings.HasPrefix(name, "app/") || strings.HasPrefix(name, "svc/") {
					cluster.Hosts = []*ztv1.HostReading{{Address: "127.0.0.1:80"}}
				}
				reading.Clusters = append(reading.Clusters, cluster)
			}
			time.Sleep(min(time.Duration(len(q.Clusters)), 1) * 50 * time.Millisecond)
			if !frozen.Load() {
				stream.Send(&ztv1.ConfirmRequest{Ask: q.Ask, Reading: reading})
			}
		}
	}()
}

// BenchmarkCheck measures Check in a mesh of 1,000 workloads, each of which has a simulated agent and five callers. The
// quietest of the 5,000 edges fails. In a second run, ten agents do not respond.
func BenchmarkCheck(b *testing.B) {
	const workloads, callers = 1000, 5
	c := &cluster{mesh.New(b, mesh.Config{TrustDomain: trustDomain}), b}
	name := func(i int) string { return fmt.Sprintf("team-%d/service-%d", i%workloads/100, i%workloads) }
	var yaml strings.Builder
	samples := make([][]*ztv1.TrafficSample, workloads)
	for i := range workloads {
		namespace, service, _ := strings.Cut(name(i), "/")
		var from []string
		for n := 1; n <= callers; n++ {
			from, samples[i] = append(from, name(i+n)), append(samples[i], succeededFrom(name(i+n), name(i), 1000))
		}
		yaml.WriteString(document("Workload", namespace, service, "{serves: [{name: http, port: 80, protocol: http}]}") +
			document("Grant", namespace, service, "{from: {workloads: ["+strings.Join(from, ", ")+"]}, to: {services: ["+service+"], methods: [GET]}}"))
	}
	samples[500][0] = succeededFrom(name(501), name(500), 4)
	samples[500][0].Status = 500
	c.Submit(yaml.String())
	var instances []*mesh.Instance
	frozen := make([]atomic.Bool, workloads)
	for i := range workloads {
		instances = append(instances, c.EnrolAgent(name(i)))
		simulateAgent(c, instances[i], &frozen[i])
	}
	c.Until("all proxies are connected", func() bool {
		return !slices.ContainsFunc(c.Status(), func(p *ztv1.Proxy) bool { return !p.Connected })
	})
	for round := range uint64(3) {
		for i, in := range instances {
			c.report(c.Servers[0], in, round+1, samples[i]...)
		}
	}
	measure := func(figure string) {
		began := time.Now()
		resp, err := c.Admin().Check(b.Context(), &ztv1.CheckRequest{})
		c.check(err)
		took, verdict := time.Since(began), "met"
		if took > 10*time.Second {
			verdict = "short"
		}
		fmt.Printf("figure %s %.3g s goal <= 10 %s\n", figure, took.Seconds(), verdict)
		if first := resp.Problems[0]; first.Code != "calls-fail" || first.Caller != name(501) || first.Service != name(500) || resp.Instances != workloads {
			b.Errorf("the first problem of %d instances is %v", resp.Instances, first)
		}
		for _, p := range resp.Problems {
			if p.Severity == "unknown" {
				b.Log(p.Message)
			}
		}
	}
	for b.Loop() {
		measure("check-1000-agents")
	}
	for i := range 10 {
		frozen[i*99].Store(true)
	}
	measure("check-1000-agents-10-frozen")
}
