package kubernetes

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	authenticationv1 "k8s.io/api/authentication/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"

	"github.com/ztmesh/ztmesh/controlplane/attest"
	"github.com/ztmesh/ztmesh/controlplane/internal/inject"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

// reviewTimeout is the time limit for asking a Kubernetes cluster to verify a pod's token. Without the limit,
// an unresponsive cluster could occupy all of the server's slots for concurrent enrollments.
const reviewTimeout = 5 * time.Second

// Pod asks the named cluster to verify a service account token. It returns the running pod that the token is
// bound to, along with the pod's IP address.
func (all *Clusters) Pod(ctx context.Context, cluster, token string) (*logv1.Pod, string, error) {
	c := all.byName[cluster]
	if c == nil {
		return nil, "", fmt.Errorf("the leader is not configured for the pod's Kubernetes cluster; start ztd with --kubernetes %s=KUBECONFIG", cluster)
	}
	ctx, cancel := context.WithTimeout(ctx, reviewTimeout)
	defer cancel()
	out, err := c.review(ctx, token)
	if err != nil {
		return nil, "", err
	}
	// Check that the pod still exists, because the API server accepts a deleted pod's token for about ten
	// more seconds.
	p, err := c.readPod(ctx, out)
	switch {
	case err != nil:
		return nil, "", fmt.Errorf("%w: %w", attest.ErrNotNow, err)
	case p == nil || p.DeletionTimestamp != nil:
		return nil, "", fmt.Errorf("pod %s/%s has terminated or is being deleted", out.Namespace, out.Name)
	case p.Spec.HostNetwork:
		return nil, "", fmt.Errorf("pod %s/%s uses hostNetwork and cannot enroll", out.Namespace, out.Name)
	case p.Status.PodIP == "":
		return nil, "", fmt.Errorf("%w: the pod has no IP address yet", attest.ErrNotNow)
	}
	if err := c.checkGatewayPod(out, p); err != nil {
		return nil, "", err
	}
	if c.cfg.recordsAddresses() { // the pod's first call must already follow internalTrafficPolicy
		out.Node = p.Spec.NodeName
	}
	return out, p.Status.PodIP, nil
}

// review sends a TokenReview to the cluster and returns the pod that the token is bound to.
func (c *cluster) review(ctx context.Context, token string) (*logv1.Pod, error) {
	ours := inject.TokenAudience(c.cfg.Log.State().TrustDomain())
	answer, err := c.client.Resource(reviewsResource).Create(ctx, &unstructured.Unstructured{Object: map[string]any{
		"apiVersion": reviewsResource.GroupVersion().String(), "kind": "TokenReview",
		"spec": map[string]any{"token": token, "audiences": []any{ours}},
	}}, metav1.CreateOptions{})
	if err != nil {
		return nil, fmt.Errorf("%w: %w", attest.ErrNotNow, err)
	}
	review, err := reduce[authenticationv1.TokenReview](answer)
	if err != nil {
		return nil, err
	}
	s := review.Status
	user := strings.Split(s.User.Username, ":")
	name, uid := s.User.Extra["authentication.kubernetes.io/pod-name"], s.User.Extra["authentication.kubernetes.io/pod-uid"]
	switch {
	case !s.Authenticated:
		return nil, fmt.Errorf("cluster %s rejected the service account token: %s", c.name, s.Error)
	case !slices.Contains(s.Audiences, ours): // the token was accepted by an authenticator that ignores audiences
		return nil, fmt.Errorf("the service account token has audiences %q, but must have audience %s", s.Audiences, ours)
	case len(user) != 4 || user[0] != "system" || user[1] != "serviceaccount" || len(name) != 1 || len(uid) != 1:
		return nil, errors.New("the service account token is not bound to a pod")
	}
	return &logv1.Pod{Cluster: c.name, Namespace: user[2], ServiceAccount: user[3], Name: name[0], Uid: uid[0]}, nil
}

// readPod fetches a pod from the API server, bypassing the cache. It returns nil if the pod has terminated or
// no longer exists.
func (c *cluster) readPod(ctx context.Context, of *logv1.Pod) (*podObject, error) {
	answer, err := c.client.Resource(podsResource).Namespace(of.Namespace).Get(ctx, of.Name, metav1.GetOptions{})
	if apierrors.IsNotFound(err) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	p, err := reduce[podObject](answer)
	if err != nil || !p.is(of.Uid) {
		return nil, err
	}
	return p, nil
}
