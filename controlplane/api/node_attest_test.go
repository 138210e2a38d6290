package api

import (
	"context"
	"errors"
	"testing"

	"google.golang.org/grpc/codes"

	"github.com/ztmesh/ztmesh/controlplane/attest"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// tokenCluster is a Kubernetes cluster in which a token is the name of a service account in the namespace shop.
type tokenCluster struct{ Kubernetes }

func (tokenCluster) WaitingPod(_ context.Context, cluster, token string) (*logv1.Pod, bool, error) {
	switch token {
	case "forged":
		return nil, false, errors.New("the token is invalid")
	case "outage":
		return nil, false, attest.ErrNotNow
	}
	return &logv1.Pod{Cluster: cluster, Namespace: "shop", ServiceAccount: token}, token == "soon", nil
}

func TestFindWorkloadRefuses(t *testing.T) {
	s := newQuotaServer(t)
	s.cfg.Kubernetes = tokenCluster{}
	for fields, want := range map[string]bool{
		"accessLog: all":                false,
		"refuseWithoutWorkload: [bank]": false,
		"refuseWithoutWorkload: [shop]": true,
		"refuseWithoutWorkload: ['s*']": true,
		"refuseWithoutWorkload: [bank], kubernetes: [{name: main, podsBelongTo: {shop: bank}}]": true,
		"refuseWithoutWorkload: [shop], kubernetes: [{name: main, podsBelongTo: {shop: bank}}]": false,
	} {
		s.apply(documentYAML("Mesh", "mesh", "mesh", "{trustDomain: "+s.log.State().TrustDomain()+", "+fields+"}"))
		resp, err := s.FindWorkload(t.Context(), &ztv1.FindWorkloadRequest{Token: &ztv1.PodToken{Cluster: "main", Token: "web"}})
		if err != nil || resp.Refuse != want {
			t.Errorf("FindWorkload with %s: got %v, %v, want refuse to be %t", fields, resp, err, want)
		}
	}
}

func TestFindWorkload(t *testing.T) {
	s := newQuotaServer(t)
	s.cfg.Kubernetes = tokenCluster{}
	s.apply(documentYAML("Workload", "shop", "web", "{attest: {kubernetes: {cluster: main, serviceAccount: default}}}"))
	before := s.log.State().Index()
	for _, c := range []struct {
		cluster, token, workload string
		pending                  bool
		code                     codes.Code
	}{
		{"main", "default", "shop/web", false, codes.OK},
		{"other", "default", "", false, codes.OK},
		{"main", "web", "", false, codes.OK},
		{"main", "soon", "", true, codes.OK},
		{"main", "forged", "", false, codes.PermissionDenied},
		{"main", "", "", false, codes.PermissionDenied},
		{"main", "outage", "", false, codes.Unavailable},
	} {
		resp, err := s.FindWorkload(t.Context(), &ztv1.FindWorkloadRequest{Token: &ztv1.PodToken{Cluster: c.cluster, Token: c.token}})
		if resp.GetWorkload() != c.workload || resp.GetPending() != c.pending || (err == nil) != (c.code == codes.OK) || err != nil && code(t, err) != c.code {
			t.Errorf("%+v: got %v, %v", c, resp, err)
		}
	}
	if s.log.State().Index() != before {
		t.Error("the queries were written to the log")
	}
}
