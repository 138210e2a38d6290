package attest

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// UnwatchedPodLife is how long the certificate of a pod lives if servers would not see its deletion. Its token lives
// as long, which is the least that Kubernetes allows.
const UnwatchedPodLife = 10 * time.Minute

// ErrNotNow is returned when a cluster cannot vouch for a pod at the moment. The same evidence may work later.
var ErrNotNow = errors.New("the cluster cannot vouch for the pod now")

// Clusters are the Kubernetes clusters that a server can ask.
type Clusters interface {
	// Pod returns the running pod that a token is bound to, and its address.
	Pod(ctx context.Context, cluster, token string) (pod *logv1.Pod, address string, err error)
}

// VerifyPod returns what a token proves, if it is that of a pod of the workload at the address. The proof holds while
// the pod's instance is registered: after that, a pod that still runs may enrol again.
func (v *Verifier) VerifyPod(ctx context.Context, documents *view.View, workload spec.Ref, token *ztv1.PodToken, address string) (Proof, error) {
	account, ok := documents.ServiceAccount(workload)
	if !ok || account.Cluster != token.GetCluster() || token.GetToken() == "" {
		return Proof{}, fmt.Errorf("there is no token, or attest.kubernetes does not name the cluster %q", token.GetCluster())
	}
	var pod *logv1.Pod
	var err error
	if provider := spec.Cluster(documents.Mesh(), account.Cluster).GetProvider(); provider != "" {
		pod, err = v.unwatchedPod(ctx, documents, provider, token)
	} else {
		pod, err = v.watchedPod(ctx, token, address)
	}
	if err != nil {
		return Proof{}, err
	}
	if view.AccountOf(pod) != account {
		return Proof{}, fmt.Errorf("the pod has the service account %s, and the workload names %s", view.AccountOf(pod), account)
	}
	holder := fmt.Sprintf("pod %s/%s/%s %s", pod.Cluster, pod.Namespace, pod.Name, pod.Uid)
	return Proof{Method: "kubernetes", Holder: holder, Until: time.Unix(0, 0), Pod: pod}, nil
}

// watchedPod asks the cluster. It also vouches for the address, which source NAT hides from the servers.
func (v *Verifier) watchedPod(ctx context.Context, token *ztv1.PodToken, address string) (*logv1.Pod, error) {
	pod, has, err := v.Clusters.Pod(ctx, token.Cluster, token.Token)
	if err != nil {
		return nil, err
	}
	if has != address {
		return nil, fmt.Errorf("the pod %s/%s has the address %s, and its agent states %q", pod.Namespace, pod.Name, has, address)
	}
	if a, err := netip.ParseAddr(has); err != nil || spec.Reserved(a) {
		return nil, fmt.Errorf("the pod %s/%s has the reserved address %s", pod.Namespace, pod.Name, has)
	}
	return pod, nil
}

// unwatchedPod verifies a token by the keys of its cluster. Nobody will say whether the pod is ready.
func (v *Verifier) unwatchedPod(ctx context.Context, documents *view.View, provider string, token *ztv1.PodToken) (*logv1.Pod, error) {
	t, err := v.Tokens.Verify(ctx, documents.Index, token.Token)
	if err != nil {
		return nil, err
	}
	claim := func(path ...string) string {
		value := t.Claims["kubernetes.io"]
		for _, name := range path {
			fields, _ := value.(map[string]any)
			value = fields[name]
		}
		text, _ := value.(string)
		return text
	}
	if t.Provider != provider || claim("pod", "uid") == "" {
		return nil, fmt.Errorf("the token is not one of the provider %s that is bound to a pod", provider)
	}
	return &logv1.Pod{
		Cluster: token.Cluster, Namespace: claim("namespace"), ServiceAccount: claim("serviceaccount", "name"),
		Name: claim("pod", "name"), Uid: claim("pod", "uid"), Ready: true, Unwatched: true,
	}, nil
}
