package api

import (
	"context"
	"errors"

	"github.com/ztmesh/ztmesh/controlplane/attest"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/tokens"
	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// waitingPods is a Kubernetes that can identify the pods that wait for a Workload.
type waitingPods interface {
	// WaitingPod returns the pod that a token is bound to, and whether a Workload may select the pod within seconds.
	WaitingPod(ctx context.Context, cluster, token string) (pod *logv1.Pod, pending bool, err error)
}

// FindWorkload implements NodeService.FindWorkload. Waiting pods call it repeatedly, so every server answers from its
// own state and writes nothing to the log. The response grants nothing, because the pod must still enroll.
func (s *Server) FindWorkload(ctx context.Context, req *ztv1.FindWorkloadRequest) (*ztv1.FindWorkloadResponse, error) {
	v, err := s.cfg.Views.At(s.cfg.Log.State())
	if err != nil {
		return nil, err
	}
	pod, pending, err := s.waitingPod(ctx, v, req.Token)
	switch {
	case ctx.Err() != nil, errors.Is(err, attest.ErrNotNow), errors.Is(err, tokens.ErrNoKeys):
		return nil, evidenceError(ctx, spec.Ref{}, err)
	case err != nil:
		return nil, errEvidence("a pod without a workload: %w", err)
	}
	account := view.AccountOf(pod)
	refuse := spec.RefusesWithoutWorkload(v.Mesh(), account)
	if d := spec.WorkloadOf(v.Mesh(), account, v.OfNamespace); d != nil {
		return &ztv1.FindWorkloadResponse{Workload: d.Ref().String(), Refuse: refuse}, nil
	}
	return &ztv1.FindWorkloadResponse{Pending: pending, Refuse: refuse}, nil
}

func (s *Server) waitingPod(ctx context.Context, v *view.View, token *ztv1.PodToken) (pod *logv1.Pod, pending bool, err error) {
	if token.GetToken() == "" {
		return nil, false, errors.New("the service account token is missing")
	}
	if spec.Cluster(v.Mesh(), token.Cluster).GetProvider() != "" {
		pod, err = s.attest.UnwatchedPod(ctx, v, token)
		return pod, false, err
	}
	clusters, ok := s.cfg.Kubernetes.(waitingPods)
	if !ok {
		return nil, false, errors.New("this server has no access to Kubernetes clusters")
	}
	return clusters.WaitingPod(ctx, token.Cluster, token.Token)
}
