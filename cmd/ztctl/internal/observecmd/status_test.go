package observecmd

import (
	"slices"
	"testing"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func TestLimitStatusWarnings(t *testing.T) {
	for name, tt := range map[string]struct {
		warning *ztv1.Warning
		want    bool
	}{
		"the whole mesh":                 {&ztv1.Warning{Code: "root-expires", Subject: "0123"}, true},
		"another namespace":              {&ztv1.Warning{Code: "source-failing", Subject: "bank", Namespaces: []string{"bank"}}, false},
		"a call to another namespace":    {&ztv1.Warning{Code: "network-unreachable", Subject: "bank/db", Namespaces: []string{"bank", "shop"}}, true},
		"older server, own workload":     {&ztv1.Warning{Code: "gateway-down", Subject: "shop/public"}, true},
		"older server, foreign workload": {&ztv1.Warning{Code: "gateway-down", Subject: "bank/public"}, false},
		"older server, own instance":     {&ztv1.Warning{Code: "instance-conflict", Subject: "i1"}, true},
		"older server, foreign instance": {&ztv1.Warning{Code: "instance-conflict", Subject: "i2"}, false},
		"older server, own quota":        {&ztv1.Warning{Code: "quota", Subject: "shop"}, true},
		"older server, foreign quota":    {&ztv1.Warning{Code: "quota", Subject: "bank"}, false},
		"older server, foreign source":   {&ztv1.Warning{Code: "source-failing", Subject: "bank"}, false},
	} {
		st := &ztv1.GetStatusResponse{
			Warnings: []*ztv1.Warning{tt.warning},
			Proxies:  []*ztv1.Proxy{{Instance: "i1", Workload: "shop/web"}, {Instance: "i2", Workload: "bank/db"}},
		}
		runner{&app.App{Settings: app.Settings{Scope: "shop"}}}.limitStatus(st)
		if got := len(st.Warnings) == 1; got != tt.want {
			t.Errorf("%s: status -n shop shows the warning: got %t, want %t", name, got, tt.want)
		}
	}
}

func TestLimitStatusKubernetesProblems(t *testing.T) {
	current := &ztv1.KubernetesStatus{Problems: []string{"of the cluster", "of bank"}, Warnings: []*ztv1.Warning{
		{Message: "of the cluster"},
		{Message: "of bank", Namespaces: []string{"bank"}},
		{Message: "of shop", Namespaces: []string{"shop"}},
	}}
	older := &ztv1.KubernetesStatus{Problems: []string{"of any namespace"}}
	runner{&app.App{Settings: app.Settings{Scope: "shop"}}}.limitStatus(&ztv1.GetStatusResponse{Kubernetes: []*ztv1.KubernetesStatus{current, older}})
	if want := []string{"of the cluster", "of shop"}; !slices.Equal(current.Problems, want) || len(current.Warnings) != len(want) {
		t.Errorf("got %v, want the problems and warnings %q", current, want)
	}
	if len(older.Problems) != 1 {
		t.Errorf("got %v, want the older server's problem", older)
	}
}
