package state_test

import (
	"testing"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// sampleCluster6 returns a cluster with a gateway whose login has a field of format 6.
func sampleCluster6(t testing.TB) *cluster {
	b, err := proto.MarshalOptions{Deterministic: true}.Marshal(&ztv1.Document{
		ApiVersion: "ztmesh.dev/v1alpha1", Kind: "EdgeGateway", Metadata: &ztv1.Metadata{Namespace: "edge", Name: "public"},
		Spec: &ztv1.Document_EdgeGateway{EdgeGateway: &ztv1.EdgeGateway{
			Login: &ztv1.GatewayLogin{Provider: "corp", Host: "login.corp.example", Client: "edge", MaxUnchecked: durationpb.New(time.Hour)},
		}},
	})
	if err != nil {
		t.Fatal(err)
	}
	c := newCluster(t)
	e := c.put(doc("EdgeGateway", "edge", "public", string(b)))
	e.GetApply().DocumentsFormat = 6
	c.must(e)
	return c
}

// sampleURLTests returns a cluster with an Assertion that tests a URL, which is a value of format 6.
func sampleURLTests(t testing.TB) *cluster {
	b, err := proto.MarshalOptions{Deterministic: true}.Marshal(&ztv1.Document{
		ApiVersion: "ztmesh.dev/v1alpha1", Kind: "Assertion", Metadata: &ztv1.Metadata{Namespace: "shop", Name: "urls"},
		Spec: &ztv1.Document_Assertion{Assertion: &ztv1.Assertion{Tests: []*ztv1.Test{
			{As: &ztv1.Subject{Gateway: "edge/public"}, Request: "GET https://shop.example/admin", Want: "deny"},
		}}},
	})
	if err != nil {
		t.Fatal(err)
	}
	c := newCluster(t)
	e := c.put(doc("Assertion", "shop", "urls", string(b)))
	e.GetApply().DocumentsFormat = 6
	c.must(e)
	return c
}
