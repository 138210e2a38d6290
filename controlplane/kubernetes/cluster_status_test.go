package kubernetes

import (
	"testing"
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
