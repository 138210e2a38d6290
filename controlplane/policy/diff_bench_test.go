package policy_test

import (
	"fmt"
	"os"
	"regexp"
	"runtime/debug"
	"strconv"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/plan"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func printFigure(name string, value float64, unit string, limit float64) {
	result := "met"
	if value > limit {
		result = "short"
	}
	fmt.Printf("figure %s %.3g %s goal <= %g %s\n", name, value, unit, limit, result)
}

// peakMemory returns the peak memory use of the process since the previous call, in MiB.
func peakMemory(b *testing.B) float64 {
	status, err := os.ReadFile("/proc/self/status")
	if err != nil {
		b.Fatal(err)
	}
	kib, _ := strconv.Atoi(string(regexp.MustCompile(`VmHWM:\s*(\d+)`).FindSubmatch(status)[1]))
	debug.FreeOSMemory()
	if err := os.WriteFile("/proc/self/clear_refs", []byte("5"), 0); err != nil {
		b.Fatal(err)
	}
	return float64(kib) / 1024
}

// BenchmarkPlan measures the work that "ztctl plan" does after parsing. The two specs have 10,000 workloads
// and 50,000 grants each, and differ in one grant.
func BenchmarkPlan(b *testing.B) {
	peakMemory(b)
	change := plan.Change{TrustDomain: "td.example", Stored: fleet(), Written: fleet(), Now: time.Unix(1<<31, 0)}
	change.Written[2].GetGrant().To.Methods = []string{"GET", "PUT"}
	for b.Loop() {
		checked := make(chan spec.Problems)
		go func() { checked <- change.Problems() }()
		p, err := plan.Make(change, notCanceled)
		if problems := <-checked; err != nil || problems != nil || len(p.Allowed) != 1 || len(p.Denied) != 1 {
			b.Fatal(problems, err, p.Allowed, p.Denied)
		}
	}
	printFigure("plan-of-one-grant", b.Elapsed().Seconds()/float64(b.N), "s", 1)
	printFigure("plan-memory", peakMemory(b), "MiB", 1024)
}

// BenchmarkNever indexes the spec from fleet and proves that one Segment of 1,000 workloads can never call
// another Segment.
func BenchmarkNever(b *testing.B) {
	docs := fleet()
	add := func(kind, name string, d *ztv1.Document) {
		d.ApiVersion, d.Kind, d.Metadata = spec.APIVersion, kind, &ztv1.Metadata{Namespace: spec.MeshNamespace, Name: name}
		docs = append(docs, &spec.Document{Document: d})
	}
	from, to := &ztv1.Segment{}, &ztv1.Segment{Admits: []string{"from"}} // only the absence of grants separates the Segments
	for i := range 10 {
		from.Namespaces, to.Namespaces = append(from.Namespaces, "ns"+strconv.Itoa(10*i+7)), append(to.Namespaces, "ns"+strconv.Itoa(10*i+3))
	}
	add(spec.KindSegment, "from", &ztv1.Document{Spec: &ztv1.Document_Segment{Segment: from}})
	add(spec.KindSegment, "to", &ztv1.Document{Spec: &ztv1.Document_Segment{Segment: to}})
	never := &ztv1.Statement{From: &ztv1.Caller{Segments: []string{"from"}}, To: &ztv1.Target{Namespaces: to.Namespaces}}
	add(spec.KindAssertion, "apart", &ztv1.Document{Spec: &ztv1.Document_Assertion{Assertion: &ztv1.Assertion{Never: []*ztv1.Statement{never}}}})
	for b.Loop() {
		if results := policy.RunTests(policy.New("td.example", docs), docs, time.Unix(1<<31, 0)); len(results) != 1 || results[0].Problem != nil {
			b.Fatalf("%+v", results[0].Problem)
		}
	}
	printFigure("never-between-segments", b.Elapsed().Seconds()/float64(b.N), "s", 2)
}
