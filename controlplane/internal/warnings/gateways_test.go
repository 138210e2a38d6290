package warnings

import (
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func TestOldEnvoyWarnings(t *testing.T) {
	const head = "---\napiVersion: ztmesh.dev/v1alpha1\nkind: EdgeGateway\nmetadata: {namespace: edge, name: "
	docs, problems := spec.Parse([]spec.File{{Name: "a.yaml", Content: []byte(head + "exit}\nspec: {egress: {namespaces: [shop]}}\n" +
		head + "public}\nspec: {listeners: [{host: shop.example, namespaces: [shop], certificate: shop}]}\n")}})
	if problems != nil {
		t.Fatal(problems)
	}
	got := oldEnvoyWarnings(&Snapshot{View: view.New("shop.example").With(docs, nil), Proxies: []*ztv1.Proxy{
		{Instance: "old", Workload: "edge/public", Connected: true, EnvoyVersion: "1.39.3"},
		{Instance: "oldest supported", Workload: "edge/public", Connected: true, EnvoyVersion: "1.40.0"},
		{Instance: "future", Workload: "edge/public", Connected: true, EnvoyVersion: "1.100.0"},
		{Instance: "at an older server", Workload: "edge/public", Connected: true},
		{Instance: "egress", Workload: "edge/exit", Connected: true, EnvoyVersion: "1.39.3"},
		{Instance: "bystander", Workload: "shop/web", Connected: true, EnvoyVersion: "1.39.3"},
	}})
	if len(got) != 1 || !strings.HasSuffix(got[0].Message, ": old (1.39.3)") {
		t.Errorf("got %v, want one warning about the instance old", got)
	}
}
