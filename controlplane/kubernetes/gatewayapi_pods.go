package kubernetes

import (
	"fmt"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/ztmesh/ztmesh/controlplane/attest"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/gatewayapi"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

// A Gateway's author does not choose the name of its service account, so the name alone must not admit a pod. Another
// application may already use that name.

// gatewayOf returns the name of the Gateway from which a workload was derived, or "". The document may be nil.
func gatewayOf(workload *spec.Document) string {
	if workload == nil || workload.GetMetadata().GetDerivedFrom().GetKind() != gatewayapi.KindGateway {
		return ""
	}
	return workload.GetMetadata().GetDerivedFrom().GetName()
}

// checkGatewayPod returns an error if a pod would enroll as a Gateway, unless the gateway controller has created both the
// pod and its service account.
func (c *cluster) checkGatewayPod(pod *logv1.Pod, p *podObject) error {
	_, v, err := c.cfg.current()
	if err != nil {
		return fmt.Errorf("%w: %w", attest.ErrNotNow, err)
	}
	gateway := gatewayOf(spec.WorkloadOf(v.Mesh(), view.AccountOf(pod), v.OfNamespace))
	if gateway == "" {
		return nil
	}
	switch account := c.accounts.get(pod.Namespace, pod.ServiceAccount); {
	case account == nil:
		return fmt.Errorf("%w: the service account is not known yet", attest.ErrNotNow)
	case !c.belongsToGateway(account, gateway):
		return fmt.Errorf("service account %s/%s does not belong to Gateway %s; delete the account, or rename the Gateway", pod.Namespace, account.Name, gateway)
	case !gatewayapi.IsManaged(p): // the pod may have outlived another owner's account with the same name
		return fmt.Errorf("pod %s/%s does not belong to Gateway %s; give the pod another service account", pod.Namespace, pod.Name, gateway)
	}
	return nil
}

// belongsToGateway reports whether the named Gateway in an account's namespace controls the account.
func (c *cluster) belongsToGateway(account *metadata, gateway string) bool {
	if c.gatewayAPI.enabled() {
		if g := c.gatewayAPI.gateways.get(account.Namespace, gateway); g != nil {
			return metav1.IsControlledBy(account, g)
		}
	}
	owner := metav1.GetControllerOf(account)
	return owner != nil && owner.Kind == gatewayapi.KindGateway && owner.Name == gateway
}

// isForeignGatewayPod reports whether an enrolled pod must not remain an instance of a Gateway. It is more lenient than
// checkGatewayPod, so that a gateway keeps serving if its account is missing or a restore has dropped the account's owner.
func (c *cluster) isForeignGatewayPod(v *view.View, workload spec.Ref, p *podObject) bool {
	d, _ := v.Workload(workload)
	gateway := gatewayOf(d)
	if gateway == "" {
		return false
	}
	account := c.accounts.get(p.Namespace, p.Spec.ServiceAccountName)
	return !gatewayapi.IsManaged(p) || account != nil && !gatewayapi.IsManaged(account) && !c.belongsToGateway(account, gateway)
}
