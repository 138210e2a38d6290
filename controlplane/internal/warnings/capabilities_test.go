package warnings

import (
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/wire/capability"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func TestPortRangeWarnings(t *testing.T) {
	const head = "---\napiVersion: ztmesh.dev/v1alpha1\nmetadata: {namespace: shop, name: "
	docs, problems := spec.Parse([]spec.File{{Name: "a.yaml", Content: []byte(head + "web}\nkind: Workload\nspec: {}\n" +
		head + "ftp}\nkind: Service\nspec: {external: {hosts: [ftp.example], portRanges: [50000-50100]}}\n" +
		head + "g}\nkind: Grant\nspec: {from: {workloads: [web]}, to: {services: [ftp]}}\n")}})
	if problems != nil {
		t.Fatal(problems)
	}
	got := portRangeWarnings(&Snapshot{View: view.New("shop.example").With(docs, nil), Proxies: []*ztv1.Proxy{
		{Instance: "old", Workload: "shop/web", Connected: true, Intercepts: true},
		{Instance: "new", Workload: "shop/web", Connected: true, Intercepts: true, PortRanges: true},
		{Instance: "explicit", Workload: "shop/web", Connected: true},
		{Instance: "bystander", Workload: "shop/cart", Connected: true, Intercepts: true},
	}})
	if len(got) != 1 || !strings.HasSuffix(got[0].Message, ": old") {
		t.Errorf("got %v, want one warning about the instance old", got)
	}
}

// TestEffectsComeFromTheTable checks that each warning about a missing capability states the effect from its row.
func TestEffectsComeFromTheTable(t *testing.T) {
	got := map[string]string{}
	for _, w := range List(brokenMesh(t), admin, nil) {
		got[w.Code] = w.Message + "; " + w.Hint
	}
	for code, key := range map[string]string{
		warnOldAgents: "transparent", warnNoInstanceCA: "terminates_tls", warnNoPortRanges: "port_ranges",
		warnNoTargets: "reaches_targets", warnStreamsUnverified: "leases_responses",
	} {
		if want := capability.Named(key).Without; !strings.Contains(got[code], want) {
			t.Errorf("%s: got %q, want a text with %q", code, got[code], want)
		}
	}
}
