package api

import (
	"testing"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/testing/protocmp"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func TestScopeLimitsKubernetesProblems(t *testing.T) {
	own := &ztv1.Warning{Message: "the objects in namespace shop were not accepted", Namespaces: []string{"shop"}}
	cluster := &ztv1.KubernetesStatus{Cluster: "east", Warnings: []*ztv1.Warning{
		{Message: "the API server cannot call the webhook"},
		{Message: "the Service bank/db has the address of the Service shop/db", Namespaces: []string{"bank"}},
		own,
	}}
	for _, w := range cluster.Warnings {
		cluster.Problems = append(cluster.Problems, w.Message)
	}
	st := &ztv1.GetStatusResponse{Kubernetes: []*ztv1.KubernetesStatus{cluster}}
	checkScope{limited: true, namespaces: []string{"shop"}}.limit(st)
	want := &ztv1.KubernetesStatus{Cluster: "east", Problems: []string{own.Message}, Warnings: []*ztv1.Warning{own}}
	if diff := cmp.Diff(want, st.Kubernetes[0], protocmp.Transform()); diff != "" {
		t.Errorf("the cluster's status (-want +got):\n%s", diff)
	}
}
