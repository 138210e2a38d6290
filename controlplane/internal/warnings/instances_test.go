package warnings

import (
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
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

func TestSocketBalancingWarnings(t *testing.T) {
	got := socketBalancingWarnings(&Snapshot{Proxies: []*ztv1.Proxy{
		{Pod: "east/shop/web-0", Connected: true, SocketLoadBalancing: true},
		{Pod: "east/shop/web-1", Connected: true},
		{Pod: "west/shop/web-2", SocketLoadBalancing: true},
		{Connected: true, SocketLoadBalancing: true},
	}})
	if len(got) != 1 || got[0].Subject != "east" || !strings.HasSuffix(got[0].Message, "affected pods: shop/web-0") {
		t.Errorf("got %v, want one warning about shop/web-0 in east", got)
	}
}
