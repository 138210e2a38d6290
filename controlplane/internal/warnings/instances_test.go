package warnings

import (
	"slices"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/warnscope"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func TestSocketBalancingWarnings(t *testing.T) {
	got := socketBalancingWarnings(&Snapshot{sees: admin, Proxies: []*ztv1.Proxy{
		{Pod: "east/shop/web-0", Connected: true, SocketLoadBalancing: true},
		{Pod: "east/shop/web-1", Connected: true},
		{Pod: "west/shop/web-2", SocketLoadBalancing: true},
		{Connected: true, SocketLoadBalancing: true},
	}})
	if len(got) != 1 || got[0].Subject != "east" || !strings.HasSuffix(got[0].Message, "affected pods: shop/web-0") {
		t.Errorf("got %v, want one warning about shop/web-0 in east", got)
	}
}

// TestSocketBalancingInEditorsCheck checks that an editor's check reports the editor's affected pods, and no others.
func TestSocketBalancingInEditorsCheck(t *testing.T) {
	t.Parallel()
	s := brokenMesh(t)
	s.Proxies = []*ztv1.Proxy{
		{Workload: "bank/teller", Pod: "east/bank/teller-0", Connected: true, SocketLoadBalancing: true},
		{Workload: "lab/db", Pod: "east/lab/db-0", Connected: true},
		{Workload: "shop/web", Pod: "east/retail/web-0", Connected: true, SocketLoadBalancing: true},
	}
	for namespace, want := range map[string]string{"bank": "bank/teller-0", "lab": "", "shop": "retail/web-0"} {
		list, got := List(s, editorOf(namespace), &warnscope.Scope{Namespaces: []string{namespace}}), ""
		if i := slices.IndexFunc(list, func(w *ztv1.Warning) bool { return w.Code == warnSocketLoadBalancing }); i >= 0 {
			_, got, _ = strings.Cut(list[i].Message, "affected pods: ")
		}
		if got != want {
			t.Errorf("the editor of %s got the pods %q, want %q", namespace, got, want)
		}
	}
}
