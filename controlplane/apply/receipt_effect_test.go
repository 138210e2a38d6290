package apply

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

type effectFunc func(st *state.State, before, at *view.View, r *logv1.Revision) (*Effect, error)

// closeOpenMesh returns a function that computes the effect of deleting a grant from every workload to every service.
func closeOpenMesh(tb testing.TB, workloads int) func(effectFunc) *Effect {
	const header = "---\napiVersion: ztmesh.dev/v1alpha1\n"
	var text strings.Builder
	text.WriteString(header + "kind: Grant\nmetadata: {namespace: mesh, name: open}\nspec: {from: {anyWorkload: true}, to: {allServices: true, ports: [http]}, reason: onboarding}\n")
	for i := range workloads {
		fmt.Fprintf(&text, header+"kind: Workload\nmetadata: {namespace: shop, name: w%d}\n", i)
		text.WriteString("spec: {serves: [{name: http, port: 8443, target: \"127.0.0.1:8080\", protocol: http}]}\n")
	}
	docs, problems := spec.Parse([]spec.File{{Name: "open.yaml", Content: []byte(text.String())}})
	if len(problems) > 0 {
		tb.Fatal(problems)
	}
	grant := spec.Key{Kind: spec.KindGrant, Namespace: "mesh", Name: "open"}
	before := view.New("shop.example").With(docs, nil)
	after := before.With(nil, []spec.Key{grant})
	return func(between effectFunc) *Effect {
		e, err := between(state.New(), before, after, &logv1.Revision{When: timestamppb.Now(), Changes: []*logv1.Change{{Key: logKey(grant)}}})
		if err != nil {
			tb.Fatal(err)
		}
		return e
	}
}

// TestCompactEffect checks that a compact effect represents the same pairs as a complete one, with one set per port.
func TestCompactEffect(t *testing.T) {
	const workloads = 40
	effect := closeOpenMesh(t, workloads)
	compact, complete := effect(CompactEffectBetween), effect(EffectBetween)
	if n := compact.ClosedCount(); n != workloads*workloads || n != len(complete.Closed) || compact.Closed != nil {
		t.Errorf("the compact effect counts %d pairs and lists %d, and the complete one lists %d", n, len(compact.Closed), len(complete.Closed))
	}
	for i := range workloads {
		ref := spec.Ref{Namespace: "shop", Name: fmt.Sprint("w", i)}
		if sets := compact.ClosedAt(ref); len(sets) != 1 || sets[0].Service != ref || len(sets[0].SourceIDs) != workloads {
			t.Errorf("%s has the closed sets %v", ref, sets)
		}
	}
	if sets := compact.ClosedAt(spec.Ref{Namespace: "shop", Name: "other"}); len(sets) > 0 {
		t.Errorf("an unknown workload has the closed sets %v", sets)
	}
}

// BenchmarkCloseOpenMesh compares both forms of the effect for 4 million pairs.
func BenchmarkCloseOpenMesh(b *testing.B) {
	effect := closeOpenMesh(b, 2000)
	for name, between := range map[string]effectFunc{"sets": CompactEffectBetween, "pairs": EffectBetween} {
		b.Run(name, func(b *testing.B) {
			for b.Loop() {
				effect(between)
			}
		})
	}
}

// TestLastChange checks that the backward search finds the same last time-based change as a full scan, even
// when the interval spans years.
func TestLastChange(t *testing.T) {
	workload := func(name string) string {
		return "---\napiVersion: ztmesh.dev/v1alpha1\nkind: Workload\nmetadata: {namespace: shop, name: " + name + "}\nspec: {serves: [{name: http, port: 8080, protocol: http}]}\n"
	}
	text := workload("web") + workload("orders")
	for n, when := range []string{`start: "09:00", end: "17:30"`, `start: "22:00", end: "06:00"`, `days: [mon], start: "12:00", end: "12:01"`} {
		text += fmt.Sprintf("---\napiVersion: ztmesh.dev/v1alpha1\nkind: Grant\nmetadata: {namespace: shop, name: g%d}\n"+
			"spec: {when: {windows: [{zone: Europe/Berlin, %s}]}, from: {workloads: [web]}, to: {services: [orders], methods: [GET], paths: [/]}}\n", n, when)
	}
	docs, problems := spec.Parse([]spec.File{{Content: []byte(text)}})
	if len(problems) > 0 {
		t.Fatal(problems)
	}
	ix := policy.New("shop.example", docs)
	epoch := time.Date(2026, 11, 1, 12, 0, 0, 0, time.UTC)
	for minutes := range 4 * 24 * 6 {
		until := epoch.Add(time.Duration(10*minutes) * time.Minute)
		from := until.Add(-time.Duration(minutes*minutes%5000) * time.Minute)
		want := from
		for at, ok := ix.NextChange(want); ok && !at.After(until); at, ok = ix.NextChange(want) {
			want = at
		}
		if got := lastChange(ix, from, until); !got.Equal(want) {
			t.Fatalf("from %v until %v: %v, want %v", from, until, got, want)
		}
	}
	if got := lastChange(ix, epoch.AddDate(-100, 0, 0), epoch); got.After(epoch) || epoch.Sub(got) > 24*time.Hour {
		t.Errorf("in a hundred years, the last change is at %v, want it within a day of the end", got)
	}
	if got := lastChange(ix, epoch, epoch.Add(-time.Hour)); !got.Equal(epoch) {
		t.Errorf("until an earlier time: %v, want %v", got, epoch)
	}
}
