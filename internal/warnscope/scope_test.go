package warnscope

import (
	"testing"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func TestIncludes(t *testing.T) {
	shop := []string{"shop"}
	mesh, namespace := &ztv1.Warning{}, &ztv1.Warning{Namespaces: shop}
	web := &ztv1.Warning{Namespaces: []string{"bank", "shop"}, Resources: []string{"bank/teller", "shop/web"}}
	for name, tt := range map[string]struct {
		scope *Scope
		want  [3]bool // for mesh, namespace and web
	}{
		"the whole mesh":    {nil, [3]bool{true, true, true}},
		"no namespace":      {&Scope{}, [3]bool{true, false, false}},
		"the namespace":     {&Scope{Namespaces: shop}, [3]bool{true, true, true}},
		"another namespace": {&Scope{Namespaces: []string{"bank"}}, [3]bool{true, false, true}},
		"the workload":      {&Scope{shop, []string{"shop/web"}}, [3]bool{true, true, true}},
		"a shorter name":    {&Scope{shop, []string{"shop/we"}}, [3]bool{true, true, false}},
	} {
		if got := [3]bool{tt.scope.Includes(mesh), tt.scope.Includes(namespace), tt.scope.Includes(web)}; got != tt.want {
			t.Errorf("%s: got %v, want %v", name, got, tt.want)
		}
	}
}
