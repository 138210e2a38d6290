package spec_test

import (
	"fmt"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func TestDecodeRefuses(t *testing.T) {
	good := &ztv1.Document{
		ApiVersion: spec.APIVersion, Kind: spec.KindWorkload, Metadata: &ztv1.Metadata{Namespace: "shop", Name: "web"},
		Spec: &ztv1.Document_Workload{Workload: &ztv1.Workload{Serves: []*ztv1.Port{{Name: "http"}}}},
	}
	marshal := func(change func(d *ztv1.Document)) []byte {
		d := proto.CloneOf(good)
		change(d)
		b, err := proto.Marshal(d)
		if err != nil {
			t.Fatal(err)
		}
		return b
	}
	if _, err := spec.Decode(marshal(func(*ztv1.Document) {})); err != nil {
		t.Fatal(err)
	}
	newer := []byte{0xf8, 0x3f, 0x01} // field 1023, varint 1
	for name, b := range map[string][]byte{
		"nothing":         {},
		"garbage":         []byte("garbage"),
		"no metadata":     marshal(func(d *ztv1.Document) { d.Metadata = nil }),
		"other kind":      marshal(func(d *ztv1.Document) { d.Kind = spec.KindGrant }),
		"unknown kind":    marshal(func(d *ztv1.Document) { d.Kind = "Block" }),
		"no spec":         marshal(func(d *ztv1.Document) { d.Spec = nil }),
		"newer field":     marshal(func(d *ztv1.Document) { d.ProtoReflect().SetUnknown(newer) }),
		"newer port":      marshal(func(d *ztv1.Document) { d.GetWorkload().Serves[0].ProtoReflect().SetUnknown(newer) }),
		"newer metadata":  marshal(func(d *ztv1.Document) { d.Metadata.ProtoReflect().SetUnknown(newer) }),
		"newer spec kind": append(marshal(func(d *ztv1.Document) { d.Spec = nil }), 0xa2, 0x06, 0x00),
	} {
		if d, err := spec.Decode(b); err == nil {
			t.Errorf("%s: decoded as %s", name, d.Key())
		}
	}
}

func TestAt(t *testing.T) {
	d := parse(t, "# comment\n---\napiVersion: ztmesh.dev/v1alpha1\nkind: Workload\nmetadata: {namespace: shop, name: web}\nspec:\n  serves:\n  - {name: http, port: 80, protocol: http}\n")[0]
	for path, want := range map[string]string{
		"":                        "a.yaml:3:1",
		"metadata.name":           "a.yaml:5:35",
		"spec.serves[0].port":     "a.yaml:8:24",
		"spec.serves[0].target":   "a.yaml:8:5",
		"spec.serves[7].name":     "a.yaml:8:3",
		"spec.tcpCalls":           "a.yaml:7:3",
		"status.conditions[0].xy": "a.yaml:3:1",
	} {
		file, line, column := d.At(path)
		if got := fmt.Sprintf("%s:%d:%d", file, line, column); got != want {
			t.Errorf("At(%q) = %s, want %s", path, got, want)
		}
	}
	stored, err := spec.Decode(spec.Canonical(d))
	if err != nil {
		t.Fatal(err)
	}
	if file, line, column := stored.At("spec"); file != "Workload shop/web" || line != 0 || column != 0 {
		t.Errorf("a stored document is at %s:%d:%d", file, line, column)
	}
}

func TestKeyAndRef(t *testing.T) {
	keys := []spec.Key{
		{Kind: "Grant", Namespace: "a", Name: "b"},
		{Kind: "Grant", Namespace: "a", Name: "c"},
		{Kind: "Grant", Namespace: "b", Name: "a"},
		{Kind: "Mesh", Namespace: "a", Name: "a"},
	}
	for i := range len(keys) - 1 {
		if keys[i].Compare(keys[i+1]) >= 0 || keys[i+1].Compare(keys[i]) <= 0 || keys[i].Compare(keys[i]) != 0 {
			t.Errorf("%s and %s are out of order", keys[i], keys[i+1])
		}
	}
	if got := keys[0].String(); got != "Grant a/b" {
		t.Error(got)
	}
	ref, err := spec.ParseRef("web", "shop")
	if err != nil || ref.String() != "shop/web" {
		t.Errorf("%v, %v", ref, err)
	}
}

func TestMeshOf(t *testing.T) {
	docs := parse(t, "apiVersion: ztmesh.dev/v1alpha1\nkind: Mesh\nmetadata: {namespace: mesh, name: m}\nspec: {trustDomain: shop.example, svidTTL: 1h}\n")
	if got := spec.MeshOf(docs).GetSvidTtl().AsDuration(); got.Hours() != 1 {
		t.Error(got)
	}
	if got := spec.MeshOf(nil); got.GetSvidTtl() != nil {
		t.Error(got)
	}
}

// TestOperator checks that a Block created with `ztctl block` can be stored, and that a Block in a file
// cannot carry the operator annotation.
func TestOperator(t *testing.T) {
	d := &spec.Document{Document: &ztv1.Document{
		ApiVersion: spec.APIVersion, Kind: spec.KindBlock,
		Metadata: &ztv1.Metadata{Namespace: "shop", Name: "b", Annotations: map[string]string{spec.OperatorAnnotation: spec.OperatorValue}},
		Spec:     &ztv1.Document_Block{Block: &ztv1.Block{Workloads: []string{"gone"}, Reason: "x"}},
	}}
	stored, err := spec.Decode(spec.Canonical(d))
	if err != nil || !stored.ByOperator() {
		t.Fatalf("%v, %v", stored, err)
	}
	if problems := spec.Check([]*spec.Document{stored}, "shop.example"); len(problems) > 0 {
		t.Errorf("a missing workload in an operator's Block is reported: %v", problems)
	}
	if _, problems := spec.Parse([]spec.File{{Name: "a.yaml", Content: []byte(spec.YAML(stored))}}); len(problems) != 1 || problems[0].Code != "ZT1206" {
		t.Errorf("a file can claim to be a Block made by an operator: %v", problems)
	}
	stored.Metadata.Annotations = nil
	if problems := spec.Check([]*spec.Document{stored}, "shop.example"); len(problems) != 1 || problems[0].Code != "ZT1502" {
		t.Errorf("a missing workload in a file's Block is not reported: %v", problems)
	}
}
