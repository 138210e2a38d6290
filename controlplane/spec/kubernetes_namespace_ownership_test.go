package spec_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// meshOwning returns a Mesh for clusters that are written as "name=entry,entry" and separated by spaces.
func meshOwning(clusters string) *ztv1.Mesh {
	m := &ztv1.Mesh{}
	for c := range strings.FieldsSeq(clusters) {
		name, owns, _ := strings.Cut(c, "=")
		m.Kubernetes = append(m.Kubernetes, &ztv1.KubernetesCluster{Name: name, Owns: strings.Split(owns, ",")})
	}
	return m
}

// documentsFrom returns documents that are written as "namespace:author" and separated by spaces. The author is
// ztctl, block, or a cluster.
func documentsFrom(text string) (out []*spec.Document) {
	for i, d := range strings.Fields(text) {
		namespace, author, _ := strings.Cut(d, ":")
		m := &ztv1.Metadata{Namespace: namespace, Name: fmt.Sprint("d", i)}
		if author == "block" {
			m.Annotations = map[string]string{spec.OperatorAnnotation: spec.OperatorValue}
		} else if author != "ztctl" {
			m.Annotations = map[string]string{spec.OriginAnnotation: author + "/uid"}
		}
		out = append(out, &spec.Document{Document: &ztv1.Document{Kind: spec.KindBlock, Metadata: m}})
	}
	return out
}

func TestOwnerOf(t *testing.T) {
	for _, c := range []struct{ clusters, stored, namespace, want string }{
		{"", "", "shop", ""},
		{"east=team-*", "", "team-a", "east"},
		{"east=team-*", "", "shop", ""},
		{"east=*-prod", "", "shop-prod", "east"},
		{"east=*,m*", "", "mesh", ""},
		{"east=*,mesh", "mesh:ztctl", "mesh", "east"},
		{"east=*", "shop:ztctl", "shop", ""},
		{"east=*", "bank:ztctl", "shop", "east"},
		{"east=*", "shop:east shop:block", "shop", "east"},
		{"east=*", "shop:block", "shop", "east"},
		{"east=*", "shop:east shop:ztctl", "shop", ""},
		{"east=*", "shop:west", "shop", ""},
		{"east=* west=shop", "shop:east", "shop", "west"},
		{"east=* west=s*", "", "shop", "west"},
		{"east=* west=s*", "shop:east", "shop", "east"},
		{"east=* west=s*", "shop:east shop:west", "shop", ""},
		{"east=s* west=*p", "", "shop", "east"},
	} {
		stored := documentsFrom(c.stored)
		for range 2 {
			if got := spec.OwnerOf(meshOwning(c.clusters), c.namespace, slices.Values(stored)); got != c.want {
				t.Errorf("%+v: got %q", c, got)
			}
			slices.Reverse(stored)
		}
	}
}

func TestTaken(t *testing.T) {
	const stored = "team-a:east team-b:east team-vm:ztctl"
	for _, c := range []struct{ before, after, want string }{
		{"east=team-*", "", `namespaces team-a, team-b, "team-*" from Kubernetes cluster east`},
		{"east=team-*", "east=*", ""},
		{"east=team-*", "east=team-a", `namespaces team-b, "team-*" from`},
		{"east=team-*", "east=team-* west=team-b", "namespace team-b from Kubernetes cluster east"},
		{"east=team-a,new", "east=*", ""},
		{"east=team-a,new", "east=team-*", "namespace new from"},
		{"east=team-vm", "east=team-*", "namespace team-vm from"},
		{"", "east=*", ""},
	} {
		got := spec.Taken(meshOwning(c.before), meshOwning(c.after), documentsFrom(stored))
		if c.want == "" && len(got) > 0 || c.want != "" && (len(got) != 1 || got[0].Code != "ZT4009" || !strings.Contains(got[0].Message, c.want)) {
			t.Errorf("%+v: got %v", c, got)
		}
	}
}

// TestOwnsPatternFormat checks that a pattern is not stored while a server would read it as a name.
func TestOwnsPatternFormat(t *testing.T) {
	for clusters, want := range map[string]uint32{"east=shop": 4, "east=shop,team-*": 5} {
		d := &spec.Document{Document: &ztv1.Document{Spec: &ztv1.Document_Mesh{Mesh: meshOwning(clusters)}}}
		if got, _ := d.Format(); got != want {
			t.Errorf("%s needs format %d, want %d", clusters, got, want)
		}
	}
}
