package state_test

import (
	"testing"

	"google.golang.org/protobuf/proto"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// sampleCluster7 returns a cluster with a gateway whose login has a field of format 7.
func sampleCluster7(t testing.TB) *cluster {
	return clusterWithFormat7(t, gatewayDocument(&ztv1.EdgeGateway{
		Login: &ztv1.GatewayLogin{Provider: "corp", Host: "login.corp.example", Client: "edge", RevealPortNames: true},
	}))
}

// sampleLimits returns a cluster with a memory quota, and a gateway that restricts its egress.
func sampleLimits(t testing.TB) *cluster {
	return clusterWithFormat7(t, &ztv1.Document{
		ApiVersion: "ztmesh.dev/v1alpha1", Kind: "Mesh", Metadata: &ztv1.Metadata{Namespace: "mesh", Name: "mesh"},
		Spec: &ztv1.Document_Mesh{Mesh: &ztv1.Mesh{Quotas: []*ztv1.Quota{{Namespaces: []string{"shop"}, MemoryMib: 512}}}},
	}, gatewayDocument(&ztv1.EdgeGateway{
		Egress: &ztv1.GatewayEgress{Destinations: []*ztv1.GatewayDestination{{Hosts: []string{"api.example"}, Ports: []uint32{443}}}},
	}))
}

func gatewayDocument(g *ztv1.EdgeGateway) *ztv1.Document {
	return &ztv1.Document{
		ApiVersion: "ztmesh.dev/v1alpha1", Kind: "EdgeGateway", Metadata: &ztv1.Metadata{Namespace: "edge", Name: "public"},
		Spec: &ztv1.Document_EdgeGateway{EdgeGateway: g},
	}
}

func clusterWithFormat7(t testing.TB, documents ...*ztv1.Document) *cluster {
	c := newCluster(t)
	for _, d := range documents {
		b, err := proto.MarshalOptions{Deterministic: true}.Marshal(d)
		if err != nil {
			t.Fatal(err)
		}
		e := c.put(doc(d.GetKind(), d.GetMetadata().GetNamespace(), d.GetMetadata().GetName(), string(b)))
		e.GetApply().DocumentsFormat = 7
		c.must(e)
	}
	return c
}
