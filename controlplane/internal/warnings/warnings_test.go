package warnings

import (
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/internal/warnscope"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// editorOf returns the "sees" function of an editor.
func editorOf(namespace string) func(...string) bool {
	return func(namespaces ...string) bool { return slices.Contains(namespaces, namespace) }
}

func admin(...string) bool { return true }

// TestEveryWarning provokes each code in the table of checks, and pins what the warning concerns and who may read it.
func TestEveryWarning(t *testing.T) {
	t.Parallel()
	type row struct{ code, namespaces, resources, audience string }
	want := []row{
		{"backend-down", "shop", "shop/beta shop/cart", "shared"},
		{"backend-empty", "shop", "shop/canary shop/orders", "shared"},
		{"backend-moved", "shop", "shop/canary shop/orders", "shared"},
		{"bundle-expires", "", "", "universal"},
		{"certificate-expired", "edge", "edge/public", "shared"},
		{"certificate-expiring", "edge", "edge/public", "shared"},
		{"certificate-missing", "edge", "edge/public", "shared"},
		{"certificate-renewal", "edge", "edge/public", "shared"},
		{"consent-missing", "shop", "shop/crm shop/reserved", "shared"},
		{"credential-expired", "shop", "shop/key shop/pay shop/web", "shared"},
		{"credential-expiring", "shop", "shop/crm shop/token shop/web", "shared"},
		{"credential-missing", "shop", "shop/key shop/pay shop/web", "shared"},
		{"credential-missing", "shop", "shop/crm shop/token shop/web", "shared"},
		{"destinations-unsupported", "edge", "edge/db edge/public", "shared"},
		{"documents-withheld", "shop", "shop/site", "shared"},
		{"exception-expires", "shop", "shop/legacy shop/orders", "private"},
		{"foreign-address", "shop", "shop/orders", "shared"},
		{"gateway-down", "edge", "edge/exit", "shared"},
		{"gateway-down", "mesh", "mesh/lab", "shared"},
		{"gateway-old-envoy", "edge", "edge/public", "shared"},
		{"gateway-unusable", "shop", "shop/gone shop/lost", "shared"},
		{"grant-expires", "shop", "shop/orders shop/temporary shop/web", "private"},
		{"instance-ca-missing", "shop", "shop/web", "shared"},
		{"instance-conflict", "shop", "shop/orders", "shared"},
		{"listeners-draining", "edge", "edge/public", "shared"},
		{"login-failing", "edge", "edge/public", "shared"},
		{"login-refused", "edge", "edge/public", "shared"},
		{"login-unchecked", "edge", "edge/public", "shared"},
		{"login-unchecked", "", "", "shared"},
		{"network-unreachable", "bank lab shop", "bank/teller lab/db shop/web", "private"},
		{"oauth-tokens-revoked", "shop", "shop/crm shop/token shop/web", "shared"},
		{"old-root-expires", "", "", "shared"},
		{"port-ranges-unsupported", "shop", "shop/ftp shop/web", "shared"},
		{"quota", "lab", "", "shared"},
		{"quota", "mesh", "", "shared"},
		{"root-expires", "", "", "universal"},
		{"root-prepared", "", "", "shared"},
		{"route-bypassed", "shop", "shop/canary shop/orders", "private"},
		{"routing-by-name", "", "", "shared"},
		{"routing-old-agents", "", "", "shared"},
		{"socket-load-balancing", "", "", "shared"},
		{"source-failing", "shop", "", "private"},
		{"streams-unverified", "edge", "edge/public", "shared"},
		{"unusable-bundle", "", "", "universal"},
		{"unusable-ca", "shop", "shop/ftp", "shared"},
		{"unusable-keys", "mesh", "mesh/corp", "shared"},
		{"virtual-range", "", "", "shared"},
	}
	var got []row
	for _, s := range []*Snapshot{brokenMesh(t), agingMesh(t)} {
		for _, w := range List(s, admin, nil) {
			gets := func(namespace string, scope *warnscope.Scope) bool {
				return slices.ContainsFunc(List(s, editorOf(namespace), scope), func(o *ztv1.Warning) bool { return o.Code == w.Code && o.Subject == w.Subject })
			}
			r := row{w.Code, strings.Join(w.Namespaces, " "), strings.Join(w.Resources, " "), "private"}
			if gets("other", &warnscope.Scope{Namespaces: []string{"other"}}) {
				r.audience = "universal"
			} else if gets("other", nil) {
				r.audience = "shared"
			}
			for _, namespace := range w.Namespaces {
				if !gets(namespace, nil) || !gets(namespace, &warnscope.Scope{Namespaces: []string{namespace}}) {
					t.Errorf("the editor of %s does not get %v from both the status and the check", namespace, w)
				}
			}
			got = append(got, r)
		}
	}
	slices.SortStableFunc(got, func(a, b row) int { return strings.Compare(a.code, b.code) })
	if diff := cmp.Diff(want, got, cmp.AllowUnexported(row{})); diff != "" {
		t.Errorf("the warnings (-want +got):\n%s", diff)
	}
	var codes []string
	for _, r := range got {
		codes = append(codes, r.code)
	}
	if diff := cmp.Diff(Codes(), sorted(codes)); diff != "" {
		t.Errorf("each code needs a row in the table of checks, and a cause in brokenMesh or agingMesh (-table +provoked):\n%s", diff)
	}
}

// TestScope checks the warnings in an admin's check of a namespace or a workload.
func TestScope(t *testing.T) {
	t.Parallel()
	s := brokenMesh(t)
	mesh := []string{"login-unchecked", "routing-old-agents", "socket-load-balancing", "unusable-bundle"}
	for name, tt := range map[string]struct {
		scope warnscope.Scope
		want  []string
	}{
		"a caller's namespace": {warnscope.Scope{Namespaces: []string{"bank"}}, []string{"network-unreachable"}},
		"a service":            {warnscope.Scope{Namespaces: []string{"shop"}, Resources: []string{"shop/cart"}}, []string{"backend-down", "source-failing"}},
		"a caller": {warnscope.Scope{Namespaces: []string{"shop"}, Resources: []string{"shop/web"}}, []string{
			"credential-expired", "credential-expiring", "credential-missing", "grant-expires", "instance-ca-missing", "network-unreachable",
			"oauth-tokens-revoked", "port-ranges-unsupported", "source-failing",
		}},
	} {
		var got []string
		for _, w := range List(s, admin, &tt.scope) {
			got = append(got, w.Code)
		}
		if diff := cmp.Diff(sorted(append(tt.want, mesh...)), sorted(got)); diff != "" {
			t.Errorf("%s: the codes (-want +got):\n%s", name, diff)
		}
	}
}

func TestPrivateWarningWithoutNamespaces(t *testing.T) {
	table := []check{{find: func(*Snapshot) []*ztv1.Warning { return []*ztv1.Warning{{Code: "new", Subject: "shop/web"}} }}}
	if got := run(table, nil, filter{sees: editorOf("shop")}); got != nil {
		t.Errorf("an editor got %v, want no warning", got)
	}
	if got := run(table, nil, filter{sees: admin}); len(got) != 1 {
		t.Errorf("an admin got %v, want one warning", got)
	}
}

// TestUnreachableCallers checks that an editor learns only about the callers of its own namespace or of its own service.
func TestUnreachableCallers(t *testing.T) {
	t.Parallel()
	s := brokenMesh(t)
	for namespace, want := range map[string][]string{"bank": {"bank/teller"}, "shop": {"shop/web"}, "lab": {"bank/teller", "shop/web"}} {
		list := List(s, editorOf(namespace), nil)
		w := list[slices.IndexFunc(list, func(w *ztv1.Warning) bool { return w.Code == warnUnreachable })]
		for _, caller := range []string{"bank/teller", "shop/web"} {
			if named := strings.Contains(w.String(), caller); named != slices.Contains(want, caller) {
				t.Errorf("the editor of %s got %v, want only the callers %v", namespace, w, want)
			}
		}
	}
}
