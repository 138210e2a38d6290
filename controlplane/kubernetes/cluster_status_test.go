package kubernetes

import (
	"slices"
	"testing"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func texts(problems []statusProblem) (out []string) {
	for _, p := range problems {
		out = append(out, p.text)
	}
	return out
}

// TestProblemsFollowPodsBelongTo checks that a problem concerns the mesh namespace that owns the pods.
func TestProblemsFollowPodsBelongTo(t *testing.T) {
	c := newShop(t)
	c.describe(clusterIP, sliceController, map[int]string{9999: ready(meshedA)})
	for mesh, want := range map[string]string{"": "shop", "kubernetes: [{name: east, podsBelongTo: {shop: retail}}]": "retail"} {
		c.declare("Mesh", "mesh", "mesh", "{trustDomain: shop.example, routing: address, "+mesh+"}")
		if _, got := c.meshServices(c.st, c.v, c.members); len(got) != 1 || got[0].namespace != want {
			t.Errorf("got the problems %q, want one in namespace %s", got, want)
		}
	}
}

func TestProblemsAreLimitedByNamespace(t *testing.T) {
	var s ztv1.KubernetesStatus
	addProblems(&s, append(slices.Repeat([]statusProblem{{"bank", "one of many"}}, 2*maxProblems), statusProblem{"shop", "the only one"}))
	if len(s.Problems) != maxProblems {
		t.Errorf("got %d problems, want %d", len(s.Problems), maxProblems)
	}
	if len(s.Warnings) != maxProblems+1 || !slices.Equal(s.Warnings[maxProblems].Namespaces, []string{"shop"}) {
		t.Errorf("got the warnings %v, want %d for bank and one for shop", s.Warnings, maxProblems)
	}
}
