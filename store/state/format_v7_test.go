package state_test

import (
	"testing"

	"google.golang.org/protobuf/proto"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// sampleCluster7 returns a cluster with a gateway whose login has a field of format 7.
func sampleCluster7(t testing.TB) *cluster {
	b, err := proto.MarshalOptions{Deterministic: true}.Marshal(&ztv1.Document{
		ApiVersion: "ztmesh.dev/v1alpha1", Kind: "EdgeGateway", Metadata: &ztv1.Metadata{Namespace: "edge", Name: "public"},
		Spec: &ztv1.Document_EdgeGateway{EdgeGateway: &ztv1.EdgeGateway{
			Login: &ztv1.GatewayLogin{Provider: "corp", Host: "login.corp.example", Client: "edge", RevealPortNames: true},
		}},
	})
	if err != nil {
		t.Fatal(err)
	}
	c := newCluster(t)
	e := c.put(doc("EdgeGateway", "edge", "public", string(b)))
	e.GetApply().DocumentsFormat = 7
	c.must(e)
	return c
}
