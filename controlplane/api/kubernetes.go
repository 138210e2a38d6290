package api

import (
	"context"
	"errors"
	"fmt"
	"net"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/attest"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// Kubernetes is the Kubernetes clusters of this server.
type Kubernetes interface {
	attest.Clusters
	// Status returns what is known of the clusters that this server or the spec names, sorted.
	Status(*state.State, *view.View) []*ztv1.KubernetesStatus
}

// clusterAuthor is a Kubernetes cluster, by name; it implements apply.ClusterAuthor.
type clusterAuthor string

func (c clusterAuthor) Cluster() string   { return string(c) }
func (c clusterAuthor) Principal() string { return "kubernetes/" + string(c) }

func (clusterAuthor) Admin(*state.State) *logv1.Admin { return nil }

// May allows everything, because validation refuses the namespaces that the cluster does not own.
func (clusterAuthor) May(*state.State, string) error { return nil }

func (c clusterAuthor) Sign(e *logv1.Entry) {
	e.Who, e.Method = c.Principal(), "kubernetes"
	e.Format = state.FormatOf(e)
}

// ApplyFromCluster applies the objects of a cluster, on the leader. If they are invalid, it returns their problems and
// no error.
func (s *Server) ApplyFromCluster(ctx context.Context, cluster string, req *ztv1.ApplyRequest) (*ztv1.ApplyResponse, []*ztv1.Problem, error) {
	r, err := s.applier.Files(clusterAuthor(cluster), req)
	if err != nil {
		return nil, nil, err
	}
	resp, err := s.applier.Apply(ctx, clusterAuthor(cluster), r)
	if err != nil {
		refusal, _ := apierr.Status(err)
		for _, detail := range refusal.Details() {
			if problems, ok := detail.(*ztv1.Problems); ok {
				return nil, problems.Problems, nil
			}
		}
	}
	return resp, nil, err
}

// Progress returns a function that says how many of the proxies that a revision affects have confirmed it.
func (s *Server) Progress(revision uint64) (func() (confirmed, affected int), error) {
	e, err := s.applier.EffectOf(s.cfg.Log.State(), revision)
	if err != nil {
		return nil, err
	}
	return func() (int, int) {
		confirmed, open := s.proxyReceipts(e, true)
		return len(confirmed), len(confirmed) + len(open)
	}, nil
}

// serverTokenTTL is how long the token of a server in a pod lives. The pod is waiting for it.
const serverTokenTTL = 2 * time.Minute

// TokenForServer returns a join token for a server in a pod that has no data, on the leader. A member that was reached
// at the same host has lost its volume, and is removed.
func (s *Server) TokenForServer(ctx context.Context, cluster, host string) (string, error) {
	members := s.cfg.Cluster.Members()
	for old := range s.cfg.Log.State().Servers() {
		if had, _, _ := net.SplitHostPort(old.ClusterAddress); had != host {
			continue
		}
		if refusal, _ := withoutVote(members, old.Id); refusal != "" || member(members, old.Id).GetReachable() {
			return "", fmt.Errorf("server %s at %s still answers, or is needed for a majority", old.Id, host)
		}
		if err := s.RemoveDead(ctx, old.Id); err != nil {
			return "", err
		}
	}
	token, id, hash, err := s.cfg.Issuer.NewToken("")
	if err != nil {
		return "", err
	}
	by := clusterAuthor(cluster)
	e := &logv1.Entry{Op: &logv1.Entry_PutToken{PutToken: &logv1.PutToken{Token: &logv1.Token{
		Id: id, SecretHash: hash, Server: true, Root: s.cfg.Log.State().SigningRoot(),
		Expires: timestamppb.New(s.cfg.Now().Add(serverTokenTTL)), CreatedBy: by.Principal(),
	}}}}
	by.Sign(e)
	r, err := s.cfg.Log.Propose(ctx, e)
	return token, errors.Join(err, r.Err)
}

// isWatched reports whether an instance is a pod whose cluster says where it is.
func isWatched(i *logv1.Instance) bool { return i.Pod != nil && !i.Pod.Unwatched }

// replacePod removes the instance that a pod had before it lost its keys, as it does when its node restarts. One that
// is connected stays, so that a stolen token takes nothing over.
func (s *Server) replacePod(ctx context.Context, old string) error {
	if h, _ := s.cfg.Proxies.Status(old); h.GetProxy().GetConnected() {
		return errEvidence("the pod has enrolled as instance %s, which is connected", old)
	}
	return s.deregister(ctx, idempotency{}, &logv1.Deregister{Instance: old})
}

// stillRuns returns an error unless a pod that servers cannot see has a current token, which it only gets while it runs.
func (s *Server) stillRuns(ctx context.Context, i *logv1.Instance, token *ztv1.PodToken) error {
	if !i.Pod.GetUnwatched() {
		return nil
	}
	v, err := s.cfg.Views.At(s.cfg.Log.State())
	if err != nil {
		return err
	}
	workload, _ := spec.ParseRef(i.Workload, "") // no other is enrolled
	proof, err := s.attest.VerifyPod(ctx, v, workload, token, i.Address)
	if err == nil && proof.Pod.Uid != i.Pod.Uid {
		err = errors.New("the token is that of another pod")
	}
	return evidenceError(ctx, workload, err)
}
