package api

import (
	"context"
	"errors"
	"fmt"
	"net"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/apply"
	"github.com/ztmesh/ztmesh/controlplane/attest"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// Kubernetes provides access to the Kubernetes clusters that this server is configured for.
type Kubernetes interface {
	attest.Clusters
	// Status returns the status of each cluster named in the server's configuration or in the spec, sorted by
	// name.
	Status(*state.State, *view.View) []*ztv1.KubernetesStatus
}

// clusterAuthor is the name of a Kubernetes cluster that requests a change. It implements
// apply.ClusterAuthor.
type clusterAuthor string

func (c clusterAuthor) Cluster() string   { return string(c) }
func (c clusterAuthor) Principal() string { return "kubernetes/" + string(c) }

func (clusterAuthor) Admin(*state.State) *logv1.Admin { return nil }

// May always succeeds, because validation rejects changes to namespaces that the cluster does not own.
func (clusterAuthor) May(*state.State, string) error { return nil }

func (c clusterAuthor) Sign(e *logv1.Entry) {
	e.Who, e.Method = c.Principal(), "kubernetes"
	e.Format = state.FormatOf(e)
}

// ApplyFromCluster applies a Kubernetes cluster's objects. It must be called on the leader. If the objects
// are invalid, it returns their problems and a nil error.
func (s *Server) ApplyFromCluster(ctx context.Context, cluster string, req *ztv1.ApplyRequest) (*ztv1.ApplyResponse, []*ztv1.Problem, error) {
	return s.applyAs(ctx, clusterAuthor(cluster), req)
}

// derivingAuthor requests a change to the documents that are derived from a cluster's Gateway API objects.
type derivingAuthor struct {
	clusterAuthor
	deletes    []spec.Key
	withdrawal bool
}

func (a derivingAuthor) Derivation() ([]spec.Key, bool) { return a.deletes, a.withdrawal }

// ApplyDerived is like ApplyFromCluster, but can write and delete derived documents. Neither validation nor an Assertion
// rejects a withdrawal, which must only remove documents or references.
func (s *Server) ApplyDerived(ctx context.Context, cluster string, req *ztv1.ApplyRequest, deletes []spec.Key, withdrawal bool) (*ztv1.ApplyResponse, []*ztv1.Problem, error) {
	return s.applyAs(ctx, derivingAuthor{clusterAuthor(cluster), deletes, withdrawal}, req)
}

// settingsAuthor requests the change to the Mesh that the servers' settings for a Kubernetes cluster ask for. The
// change is not made on behalf of the cluster, which does not own the namespace "mesh".
type settingsAuthor struct{ clusterAuthor }

func (settingsAuthor) Cluster() string { return "" }

// ApplyFromSettings is like ApplyFromCluster, but applies a Mesh that the servers derived from their own settings.
func (s *Server) ApplyFromSettings(ctx context.Context, cluster string, req *ztv1.ApplyRequest) ([]*ztv1.Problem, error) {
	_, problems, err := s.applyAs(ctx, settingsAuthor{clusterAuthor(cluster)}, req)
	return problems, err
}

func (s *Server) applyAs(ctx context.Context, by apply.ClusterAuthor, req *ztv1.ApplyRequest) (*ztv1.ApplyResponse, []*ztv1.Problem, error) {
	r, err := s.applier.FilesContext(ctx, by, req)
	if err != nil {
		return nil, nil, err
	}
	resp, err := s.applier.Apply(ctx, by, r)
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

// Progress returns a function that reports how many proxies a revision affects and how many of them have
// confirmed it.
func (s *Server) Progress(revision uint64) (func() (confirmed, affected int), error) {
	e, err := s.applier.CompactEffectOf(s.cfg.Log.State(), revision)
	if err != nil {
		return nil, err
	}
	return s.progressOf(e), nil
}

// ProgressIn is like Progress, but considers only the changes that the revision made in one namespace.
func (s *Server) ProgressIn(revision uint64, namespace string) (func() (confirmed, affected int), error) {
	e, err := s.applier.EffectIn(s.cfg.Log.State(), revision, namespace)
	if err != nil {
		return nil, err
	}
	return s.progressOf(e), nil
}

// progressOf returns a function that counts the proxies of a revision. An optional proxy counts as affected only
// after it has confirmed the revision.
func (s *Server) progressOf(e *apply.Effect) func() (confirmed, affected int) {
	return func() (int, int) {
		confirmed, open := s.proxyReceipts(e, true)
		affected := len(confirmed)
		for _, p := range open {
			if isRequired(p) {
				affected++
			}
		}
		return len(confirmed), affected
	}
}

// serverTokenTTL is the lifetime of a join token for a server that runs in a pod. It can be short because the
// pod is already waiting for the token.
const serverTokenTTL = 2 * time.Minute

// TokenForServer returns a join token for a server pod that has no data. It must be called on the leader.
//
// If an existing member has the same host name as the pod, the pod was that member and has lost its volume,
// so TokenForServer first removes the member. TokenForServer fails instead if the member is still responding
// or is needed for a quorum.
func (s *Server) TokenForServer(ctx context.Context, cluster, host string) (string, error) {
	members := s.cfg.Cluster.Members()
	for old := range s.cfg.Log.State().Servers() {
		if had, _, _ := net.SplitHostPort(old.ClusterAddress); had != host {
			continue
		}
		if refusal, _ := withoutVote(members, old.Id); refusal != "" || member(members, old.Id).GetReachable() {
			return "", fmt.Errorf("cannot replace server %s at %s, because it is still responding or is needed for a quorum", old.Id, host)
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

// isWatched reports whether an instance is a pod in a Kubernetes cluster that the servers watch.
func isWatched(i *logv1.Instance) bool { return i.Pod != nil && !i.Pod.Unwatched }

// replacePod deregisters a pod's previous instance when the pod enrolls again. A pod enrolls again if, for
// example, its agent has lost its keys. (The keys are stored on disk, so they survive a node restart.)
//
// replacePod returns an error if the previous instance is still connected. Otherwise, an attacker with a
// stolen service account token could replace a running instance.
func (s *Server) replacePod(ctx context.Context, old string) error {
	if h, _ := s.cfg.Proxies.Status(old); h.GetProxy().GetConnected() {
		return errAttestation("the pod is already enrolled as instance %s, which is still connected", old)
	}
	return s.deregister(ctx, idempotency{}, &logv1.Deregister{Instance: old})
}

// stillRuns verifies that an instance's pod is still running. It checks only pods in Kubernetes clusters that
// the servers do not watch, and returns nil for every other instance. As proof, the pod must present a valid
// service account token, because Kubernetes refreshes tokens only for running pods.
func (s *Server) stillRuns(ctx context.Context, i *logv1.Instance, token *ztv1.PodToken) error {
	if !i.Pod.GetUnwatched() {
		return nil
	}
	v, err := s.cfg.Views.At(s.cfg.Log.State())
	if err != nil {
		return err
	}
	workload, _ := spec.ParseRef(i.Workload, "") // enrollment has validated the name
	proof, err := s.attest.VerifyPod(ctx, v, workload, token, i.Address)
	if err == nil && proof.Pod.Uid != i.Pod.Uid {
		err = errors.New("the service account token belongs to a different pod")
	}
	return attestationError(ctx, workload, err)
}
