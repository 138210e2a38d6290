package findings_test

import (
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/findings"
)

func TestUnacceptedExternal(t *testing.T) {
	const granted = `
Service other/x {external: {hosts: [api.example], port: 443}}
Grant other/g {from: {workloads: [shop/app]}, to: {services: [x], methods: [GET], paths: [/a]}}
`
	for _, test := range []struct {
		name, docs      string
		found, confined bool
	}{
		{"not accepted", "Workload shop/app {}", true, false},
		{"refuses other destinations", "Workload shop/app {intercept: all, otherDestinations: refuse}", true, true},
		{"accepted", "Workload shop/app {acceptExternal: [other/x]}", false, false},
		{"accepted by the Mesh", "Workload shop/app {}\nMesh mesh/mesh {trustDomain: shop.example, acceptExternal: [other/*]}", false, false},
		{"blocked", "Workload shop/app {}\nBlock shop/b {workloads: [app], services: [other/x], reason: unwanted}", false, false},
	} {
		t.Run(test.name, func(t *testing.T) {
			in := input(t, granted+test.docs)
			for _, namespace := range []string{"shop", "other"} {
				r, err := findings.Audit(in).Filter(in.Docs, namespace, findings.Low)
				if err != nil {
					t.Fatal(err)
				}
				got := of(r, "unaccepted-external")
				if (names(got) == "unaccepted-external Grant other/g") != test.found {
					t.Fatalf("findings for namespace %s: %q", namespace, names(got))
				}
				if test.found && strings.Contains(strings.Join(got[0].Evidence, "\n"), "otherDestinations: refuse") != test.confined {
					t.Errorf("evidence: %q", got[0].Evidence)
				}
			}
		})
	}
}

func TestOpenWithoutWorkload(t *testing.T) {
	const (
		pods   = "Workload shop/app {attest: {kubernetes: {cluster: main}}, intercept: all, otherDestinations: refuse}"
		listed = "\nMesh mesh/mesh {trustDomain: shop.example, refuseWithoutWorkload: "
		found  = "open-without-workload Workload shop/app"
	)
	for docs, want := range map[string]string{
		pods:                      found,
		pods + listed + "[bank]}": found,
		pods + listed + "[shop]}": "",
		pods + listed + "['*']}":  "",
		"Workload shop/app {intercept: all, otherDestinations: refuse}": "",
		"Workload shop/app {attest: {kubernetes: {cluster: main}}}":     "",
	} {
		if got := names(of(findings.Audit(input(t, docs)), "open-without-workload")); got != want {
			t.Errorf("audit of %s: got %q, want %q", docs, got, want)
		}
	}
}
