package policy_test

import (
	"fmt"
	"runtime"
	"syscall"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/reqgen"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// fleetWith returns the documents of a fleet without its mesh-wide grant, and a function that adds a document to them. If
// the parameter is false, the fleet has no grants at all.
func fleetWith(grants bool) (docs *[]*spec.Document, add func(namespace, name string, body any)) {
	docs = new([]*spec.Document)
	for _, d := range fleet() {
		if grants && d.Ref().Namespace != spec.MeshNamespace || d.GetGrant() == nil {
			*docs = append(*docs, d)
		}
	}
	return docs, func(namespace, name string, body any) {
		d := &ztv1.Document{ApiVersion: spec.APIVersion, Metadata: &ztv1.Metadata{Namespace: namespace, Name: name}}
		switch body := body.(type) {
		case *ztv1.Grant:
			d.Kind, d.Spec = spec.KindGrant, &ztv1.Document_Grant{Grant: body}
		case *ztv1.Segment:
			d.Kind, d.Spec = spec.KindSegment, &ztv1.Document_Segment{Segment: body}
		case *ztv1.Service:
			d.Kind, d.Spec = spec.KindService, &ztv1.Document_Service{Service: body}
		case *ztv1.EdgeGateway:
			d.Kind, d.Spec = spec.KindEdgeGateway, &ztv1.Document_EdgeGateway{EdgeGateway: body}
		case *ztv1.EdgeRoute:
			d.Kind, d.Spec = spec.KindEdgeRoute, &ztv1.Document_EdgeRoute{EdgeRoute: body}
		}
		*docs = append(*docs, &spec.Document{Document: d})
	}
}

// cpuTime returns the CPU time that the process has used.
func cpuTime(b *testing.B) time.Duration {
	var u syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &u); err != nil {
		b.Fatal(err)
	}
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}

// BenchmarkChains measures the queries over several hops in meshes of 10,000 workloads. The CPU time includes indexing the
// documents and listing the hops of each chain.
func BenchmarkChains(b *testing.B) {
	const workloads, namespaces = 10_000, 100
	ns := func(i int) string { return fmt.Sprintf("ns%d", i%namespaces) }
	name := func(i int) string { return fmt.Sprintf("w%d", i) }
	http := []string{"http"}

	// Every workload has five grants, and 1,000 workloads have a public route.
	narrow, add := fleetWith(true)
	add("edge", "public", &ztv1.EdgeGateway{Listeners: []*ztv1.GatewayListener{{Host: "*.example.test", Namespaces: []string{"*"}, Acme: true}}})
	for i := workloads - 1000; i < workloads; i++ {
		gateways := []string{"edge/public"}
		add(ns(i), name(i), &ztv1.EdgeRoute{Gateways: gateways, Hosts: []string{name(i) + ".example.test"}, Rules: []*ztv1.RouteRule{
			{Paths: []string{"/old/**"}, Redirect: &ztv1.RouteRedirect{Path: "/"}}, {To: []*ztv1.RouteBackend{{Service: name(i)}}},
		}})
		add(ns(i), name(i)+"-public", &ztv1.Grant{
			From: &ztv1.Caller{Gateways: gateways, Anonymous: true}, To: &ztv1.Target{Services: []string{name(i)}, Paths: []string{"/pub/**"}},
		})
	}

	// Every pair of workloads is granted many times, but a Segment keeps half of the mesh out of reach.
	wide, add := fleetWith(false)
	closed := &ztv1.Segment{}
	for i := range namespaces {
		if i >= namespaces/2 {
			closed.Namespaces = append(closed.Namespaces, ns(i))
		}
		add("mesh", ns(i), &ztv1.Grant{From: &ztv1.Caller{Namespaces: []string{ns(i)}}, To: &ztv1.Target{AllServices: true, Ports: http}})
		add(ns(i), "api", &ztv1.Service{External: &ztv1.External{Hosts: []string{ns(i) + ".api.test"}, Port: 443}})
		add(ns(i), "api", &ztv1.Grant{From: &ztv1.Caller{AnyWorkload: true}, To: &ztv1.Target{Services: []string{"api"}}})
	}
	add("mesh", "closed", closed)
	add("mesh", "open", &ztv1.Grant{From: &ztv1.Caller{AnyWorkload: true}, To: &ztv1.Target{AllServices: true, Ports: http}})
	for i := range workloads {
		add(ns(i), name(i), &ztv1.Grant{From: &ztv1.Caller{AnyWorkload: true}, To: &ztv1.Target{Services: []string{name(i)}}})
	}

	// Each workload may call only the next one.
	line, add := fleetWith(false)
	for i := 1; i < workloads; i++ {
		add(ns(i), name(i), &ztv1.Grant{From: &ztv1.Caller{Workloads: []string{ns(i-1) + "/" + name(i-1)}}, To: &ztv1.Target{Services: []string{name(i)}}})
	}

	from := func(ix *policy.Index) (*policy.Chains, error) {
		return policy.ChainsFrom(ix, "ns1/w101", reqgen.Start, notCanceled)
	}
	visitors := func(ix *policy.Index) (*policy.Chains, error) {
		return policy.ChainsFromAnonymous(ix, spec.Ref{}, reqgen.Start, notCanceled)
	}
	to := func(service string) func(*policy.Index) (*policy.Chains, error) {
		return func(ix *policy.Index) (*policy.Chains, error) {
			return policy.ChainsTo(ix, "", service, reqgen.Start, notCanceled)
		}
	}
	for _, test := range []struct {
		name  string
		docs  []*spec.Document
		query func(*policy.Index) (*policy.Chains, error)
	}{
		{"narrow-from", *narrow, from},
		{"narrow-anonymous", *narrow, visitors},
		{"narrow-to", *narrow, to("ns99/w9999")},
		{"wide-from", *wide, from},
		{"wide-to", *wide, to("ns99/w9999")},
		{"wide-to-external", *wide, to("ns1/api")},
		{"line-from", *line, from},
	} {
		b.Run(test.name, func(b *testing.B) {
			var indexing time.Duration
			runtime.GC()
			first := cpuTime(b)
			for b.Loop() {
				start := cpuTime(b)
				ix := policy.New("td.example", test.docs)
				indexing += cpuTime(b) - start
				found, err := test.query(ix)
				if err != nil {
					b.Fatal(err)
				}
				if len(found.Chains) < workloads*4/10 {
					b.Fatalf("got %d chains, want a large part of the mesh", len(found.Chains))
				}
				for _, c := range found.Chains {
					c.Hops(16)
				}
				b.ReportMetric(float64(len(found.Chains)), "chains")
			}
			b.ReportMetric(indexing.Seconds()/float64(b.N), "s-indexing")
			printFigure("chains-"+test.name, (cpuTime(b)-first).Seconds()/float64(b.N), "s", 2)
		})
	}
}
