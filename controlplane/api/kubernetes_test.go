package api

import (
	"strings"
	"testing"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func meshOwning(owns string) string {
	return documentYAML("Mesh", "mesh", "mesh", "{trustDomain: shop.example, kubernetes: [{name: main, owns: ["+owns+"]}]}")
}

// TestOwnershipByPattern follows namespaces that a pattern matches through changes by a cluster and by an admin.
func TestOwnershipByPattern(t *testing.T) {
	s := newQuotaServer(t)
	outcome := func(problems []*ztv1.Problem, err error) (text string) {
		for _, p := range problems {
			if strings.HasPrefix(p.Code, "ZT4") {
				text += p.Code + " " + p.Message
			}
		}
		if err != nil {
			return problemText(err)
		}
		return text
	}
	admin := func(req *ztv1.ApplyRequest) string {
		resp, err := s.try(req)
		return outcome(resp.GetWarnings(), err)
	}
	apply := func(yaml string) string { return admin(&ztv1.ApplyRequest{Files: files(yaml)}) }
	cluster := func(namespace string) string {
		resp, problems, err := s.ApplyFromCluster(t.Context(), "main", &ztv1.ApplyRequest{Files: files(`{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, spec: {},
			metadata: {namespace: ` + namespace + `, name: pod, annotations: {kubernetes.ztmesh.dev/cluster: main/1}}}`)})
		return outcome(append(problems, resp.GetWarnings()...), err)
	}
	want := func(step, got, want string) {
		t.Helper()
		if !strings.Contains(got, want) || want == "" && got != "" {
			t.Fatalf("%s: got %q, want %q", step, got, want)
		}
	}
	want("a namespace for VMs", apply(workloadYAML("vms", "web")), "")
	want("the servers' settings", outcome(s.ApplyFromSettings(t.Context(), "main", &ztv1.ApplyRequest{Merge: true, Files: files(meshOwning(`"*"`))})), "")
	want("the cluster in a new namespace", cluster("shop"), "")
	want("the cluster in the admin's namespace", cluster("vms"), "ZT4005")
	_, problems, err := s.ApplyFromCluster(t.Context(), "main", &ztv1.ApplyRequest{Files: files(meshOwning("mesh"))})
	want("the cluster in the namespace mesh", outcome(problems, err), "ZT4005")
	want("the admin in their own namespace", apply(workloadYAML("vms", "db")), "")
	want("the admin in the cluster's namespace", apply(workloadYAML("shop", "web")), "ZT4005")
	want("the admin emptying the cluster's namespace", admin(&ztv1.ApplyRequest{Empties: []string{"shop"}}), "ZT4005")
	want("the admin in a new namespace", apply(workloadYAML("bank", "web")), "ZT4009 this change takes the namespace bank from")
	want("the admin with an exported document", apply(`{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, spec: {},
		metadata: {namespace: copy, name: pod, annotations: {kubernetes.ztmesh.dev/cluster: main/1}}}`), "ZT4009")
	want("the cluster in the namespace of the copy", cluster("copy"), "ZT4005")
	want("the cluster afterward", cluster("bank"), "ZT4005")
	want("the admin emptying that namespace", admin(&ztv1.ApplyRequest{Empties: []string{"bank"}}), "")
	want("the cluster in the emptied namespace", cluster("bank"), "")
	want("a dry run without the pattern", admin(&ztv1.ApplyRequest{DryRun: true, Files: files(meshOwning("bank"))}), `ZT4009 this change takes the namespaces shop, "*" from`)
	want("taking a namespace back", apply(meshOwning("bank")+workloadYAML("shop", "web")), "ZT4009")
	want("the pattern again", apply(meshOwning(`"*"`)), "")
	want("the cluster in the namespace that was taken", cluster("shop"), "ZT4005")
}
