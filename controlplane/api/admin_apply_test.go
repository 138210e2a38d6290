package api

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// TestDetail checks that the responses to an apply, a dry run and a revision listing include the old and new
// documents only at the requested level of Detail.
func TestDetail(t *testing.T) {
	t.Parallel()
	l := newFakeLog(t)
	l.autoCommit = true
	s, ctx := newServer(l), as(t.Context(), "root")
	apply := func(detail ztv1.Detail, dry bool, yaml string) *ztv1.ApplyResponse {
		t.Helper()
		resp, err := s.Apply(ctx, &ztv1.ApplyRequest{Files: files(yaml), Detail: detail, DryRun: dry})
		if err != nil {
			t.Fatal(err)
		}
		return resp
	}
	before := workloadYAML("a", "stays") + grantYAML("a", "goes", "a/stays", "stays", "/z") + grantYAML("a", "g", "a/stays", "stays", "/x")
	after := workloadYAML("a", "stays") + grantYAML("a", "comes", "a/stays", "stays", "/z") + grantYAML("a", "g", "a/stays", "stays", "/y")
	apply(0, false, before)
	for detail, want := range map[ztv1.Detail][]string{
		ztv1.Detail_DETAIL_UNSPECIFIED: {"add after", "change before after", "remove before"},
		ztv1.Detail_DETAIL_ALL:         {"add after", "change before after", "remove before"},
		ztv1.Detail_DETAIL_DIFFERENCES: {"add", "change before after", "remove"},
		ztv1.Detail_DETAIL_NAMES:       {"add", "change", "remove"},
	} {
		if got := summarize(apply(detail, true, after).Changes); !slices.Equal(got, want) {
			t.Errorf("dry run, %v: %q, want %q", detail, got, want)
		}
		if got := summarize(apply(detail, false, after).Changes); !slices.Equal(got, want) {
			t.Errorf("%v: %q, want %q", detail, got, want)
		}
		resp, err := s.ListRevisions(ctx, &ztv1.ListRevisionsRequest{PageSize: 1, Detail: detail, Stale: true})
		if err != nil {
			t.Fatal(err)
		}
		if got := summarize(resp.Revisions[0].Changes); !slices.Equal(got, want) {
			t.Errorf("revision, %v: %q, want %q", detail, got, want)
		}
		apply(detail, false, before)
	}
}

// summarize returns the action of each change, and which of the two documents (before, after) it includes.
// The result is sorted.
func summarize(changes []*ztv1.Change) []string {
	var out []string
	for _, c := range changes {
		text := c.Action
		if c.Before != "" {
			text += " before"
		}
		if c.After != "" {
			text += " after"
		}
		out = append(out, text)
	}
	slices.Sort(out)
	return out
}

// TestWarnings checks that an apply warns only about the documents that it writes and the services that they
// affect, and does not repeat earlier warnings.
func TestWarnings(t *testing.T) {
	t.Parallel()
	const external = "---\napiVersion: ztmesh.dev/v1alpha1\nkind: Service\nmetadata: {namespace: shop, name: pay}\n" +
		"spec: {external: {hosts: [pay.example], port: 443}}\n"
	l := newFakeLog(t)
	l.autoCommit = true
	s := newServer(l)
	for _, step := range []struct {
		what, yaml string
		want       []string
	}{
		{"nothing to warn about", workloadYAML("shop", "web") + workloadYAML("shop", "orders") + external, nil},
		{"the first grant to an external host", grantYAML("shop", "pays", "web", "pay", "/*"), []string{"ZT3005 Service shop/pay"}},
		{"a grant to another service", grantYAML("shop", "web-orders", "web", "orders", "/*"), nil},
	} {
		resp, err := s.Apply(as(t.Context(), "root"), &ztv1.ApplyRequest{Merge: true, Files: files(step.yaml)})
		if err != nil {
			t.Fatalf("%s: %v", step.what, err)
		}
		var got []string
		for _, w := range resp.Warnings {
			got = append(got, w.Code+" "+w.File)
		}
		if !slices.Equal(got, step.want) {
			t.Errorf("%s: warnings %q, want %q", step.what, got, step.want)
		}
	}
}

// allocsPerGrant returns the number of allocations for an apply that changes one grant. The mesh has the
// given number of namespaces and of workloads per namespace, with five grants per workload.
func allocsPerGrant(t *testing.T, namespaces, workloads int) float64 {
	t.Helper()
	l := newFakeLog(t)
	l.autoCommit = true
	s, ctx := newServer(l), as(t.Context(), "root")
	var b strings.Builder
	for n := range namespaces {
		ns := fmt.Sprint("n", n)
		for w := range workloads {
			b.WriteString(workloadYAML(ns, fmt.Sprint("w", w)))
			for g := range 5 {
				from := fmt.Sprintf("n%d/w%d", (n+g)%namespaces, (w+g)%workloads)
				b.WriteString(grantYAML(ns, fmt.Sprintf("w%d-g%d", w, g), from, fmt.Sprint("w", w), fmt.Sprint("/v", g)))
			}
		}
	}
	if _, err := s.Apply(ctx, &ztv1.ApplyRequest{Files: files(b.String())}); err != nil {
		t.Fatal(err)
	}
	n := 0
	return testing.AllocsPerRun(20, func() {
		n++
		resp, err := s.Apply(ctx, &ztv1.ApplyRequest{Merge: true, Files: files(grantYAML("n0", "w0-g0", "n0/w1", "w0", fmt.Sprint("/x", n)))})
		if err != nil || len(resp.Changes) != 1 {
			t.Fatalf("%d changes, %v", len(resp.GetChanges()), err)
		}
	})
}

// TestOneGrantCostsWhatItChanges checks that the work for one changed grant hardly depends on the number of
// namespaces or on the size of a namespace.
func TestOneGrantCostsWhatItChanges(t *testing.T) {
	small := allocsPerGrant(t, 2, 10)
	for what, large := range map[string]float64{"many namespaces": allocsPerGrant(t, 100, 10), "a large namespace": allocsPerGrant(t, 2, 500)} {
		t.Logf("allocations: %.0f in a mesh of 120 documents, %.0f in one of 6,000 with %s", small, large, what)
		if large > 1.5*small {
			t.Errorf("%.0f allocations in a small mesh, %.0f in one with %s", small, large, what)
		}
	}
}

// olderCluster is a cluster with a member that supports only log formats up to 3.
type olderCluster struct{ Cluster }

func (olderCluster) Readable(f state.Feature) error {
	if f.Format() <= 3 {
		return nil
	}
	return &state.FormatError{Needs: f.Format(), Reads: 3, Server: "old"}
}

// TestServicesGetVirtualAddresses checks that no virtual addresses are assigned while a member runs an older
// version. Once no such member remains, the next change assigns an address to every service. A service keeps
// its address even after it is deleted.
func TestServicesGetVirtualAddresses(t *testing.T) {
	t.Parallel()
	l := newFakeLog(t)
	l.autoCommit = true
	s := newServer(l)
	apply := func(yaml string) {
		t.Helper()
		if _, err := s.Apply(as(t.Context(), "root"), &ztv1.ApplyRequest{Files: files(yaml)}); err != nil {
			t.Fatal(err)
		}
	}
	check := func(want map[string]uint32) {
		t.Helper()
		if d := cmp.Diff(want, maps.Collect(l.State().VirtualAddresses())); d != "" {
			t.Error(d)
		}
	}
	caller := "---\napiVersion: ztmesh.dev/v1alpha1\nkind: Workload\nmetadata: {namespace: shop, name: caller}\nspec: {}\n"
	s.cfg.Cluster = olderCluster{}
	apply(workloadYAML("shop", "web") + workloadYAML("shop", "api") + caller)
	check(map[string]uint32{})
	s.cfg.Cluster = fakeCluster{}
	apply(workloadYAML("bank", "teller"))
	check(map[string]uint32{"bank/teller": 1, "shop/api": 2, "shop/web": 3})
	apply(workloadYAML("shop", "web") + caller) // deletes api
	apply(workloadYAML("shop", "db") + caller)
	apply(workloadYAML("shop", "cache") + caller +
		"---\napiVersion: ztmesh.dev/v1alpha1\nkind: Service\nmetadata: {namespace: shop, name: mail}\nspec: {external: {hosts: [mail.example], port: 443}}\n")
	check(map[string]uint32{"bank/teller": 1, "shop/api": 2, "shop/web": 3, "shop/db": 4, "shop/cache": 5, "shop/mail": 6})
}

// TestInterceptionBesideAnOlderServer checks that Place succeeds for an instance that uses interception while
// a member runs an older version, and that the response shows that interception was not registered.
func TestInterceptionBesideAnOlderServer(t *testing.T) {
	t.Parallel()
	l := newFakeLog(t)
	l.autoCommit = true
	s := newServer(l)
	if _, err := s.Apply(as(t.Context(), "root"), &ztv1.ApplyRequest{Files: files(workloadYAML("a", "free"))}); err != nil {
		t.Fatal(err)
	}
	l.enroll(t, "web-1", "192.0.2.7")
	ctx := context.WithValue(t.Context(), callKey{}, call{principal: Principal{Role: RoleNode, Name: "web-1"}})
	intercepts := true
	for _, older := range []bool{true, false} {
		s.cfg.Cluster = fakeCluster{}
		if older {
			s.cfg.Cluster = olderCluster{}
		}
		resp, err := s.Place(ctx, &ztv1.PlaceRequest{Zone: "north", Intercepts: &intercepts})
		in, _ := l.State().Instance("web-1")
		if err != nil || resp.Intercepts == older || in.Intercepts == older || in.Zone != "north" {
			t.Errorf("with an older server: %v; got %v, %v, registered %v", older, resp, err, in)
		}
	}
}

// TestRemovalBesideAnOlderServer checks that a deleted workload's name can be reused, unless a member ran an
// older version at the time of deletion. Older servers do not support suspended instances, so the name is
// tombstoned instead.
func TestRemovalBesideAnOlderServer(t *testing.T) {
	t.Parallel()
	for older, says := range map[bool]string{false: "", true: "the name shop/web is reserved because the workload was deleted"} {
		l := newFakeLog(t)
		l.autoCommit = true
		s := newServer(l)
		if older {
			s.cfg.Cluster = olderCluster{}
		}
		apply := func(yaml string) error {
			_, err := s.Apply(as(t.Context(), "root"), &ztv1.ApplyRequest{Files: files(yaml)})
			return err
		}
		if err := errors.Join(apply(workloadYAML("shop", "web")+workloadYAML("shop", "api")), apply(workloadYAML("shop", "api"))); err != nil {
			t.Fatal(err)
		}
		s.cfg.Cluster = fakeCluster{} // the name stays tombstoned after the older server has left
		err := apply(workloadYAML("shop", "web") + workloadYAML("shop", "api"))
		st, _ := apierr.Status(err)
		if details := fmt.Sprint(st.Details()); (err != nil) != older || !strings.Contains(details, says) {
			t.Errorf("with an older server: %v; %v %s", older, err, details)
		}
	}
}
