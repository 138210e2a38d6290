package kubernetes

import (
	"fmt"
	"slices"
	"strings"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"

	"github.com/ztmesh/ztmesh/controlplane/internal/inject"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
)

// heldPods returns the pods that the rollout check keeps unready. The leader cannot know what other servers have told
// a sidecar, so it repeats the check for each sidecar that is new, or that has started but is not ready.
func (c *cluster) heldPods(v *view.View) map[*podObject]lostPorts {
	out, check := map[*podObject]lostPorts{}, c.newRolloutCheck(v)
	for p := range c.pods.all {
		if !p.needsReadiness() || p.isReady() {
			continue
		}
		waits := slices.Contains(p.Status.InitContainerStatuses, containerStatus{Name: inject.SidecarName, Started: true})
		passed := slices.Contains(p.Status.InitContainerStatuses, containerStatus{Name: inject.SidecarName, Started: true, Ready: true})
		if waits || !passed && p.Status.Phase == corev1.PodPending {
			if lost := check.lostPorts(p, waits); len(lost) > 0 {
				out[p] = lost
			}
		}
	}
	return out
}

// needsReadiness reports whether it matters that the rollout check holds a pod. A Job often has a Service's labels by
// accident, and runs without being ready.
func (p *podObject) needsReadiness() bool {
	owner := metav1.GetControllerOfNoCopy(p)
	return p.hasSidecar() && p.DeletionTimestamp == nil && p.is(string(p.UID)) && (owner == nil || owner.Kind != "Job")
}

// replacementProblems returns a message for each controller whose pods are ready, but whose next pod would be held.
func (c *cluster) replacementProblems(v *view.View) (out []statusProblem) {
	check, seen := c.newRolloutCheck(v), map[types.UID]bool{}
	for p := range c.pods.all {
		owner := metav1.GetControllerOfNoCopy(p)
		if owner == nil || seen[owner.UID] || !p.needsReadiness() || !p.isReady() {
			continue
		}
		seen[owner.UID] = true
		if lost := check.lostPorts(p, false); len(lost) > 0 {
			text := fmt.Sprintf("the pods of %s %s/%s reject calls to %s, which other pods serve, so their replacements would stay unready; "+
				"declare the ports in their Workload, or annotate the pod template with %s=false", owner.Kind, p.Namespace, owner.Name, lost, rolloutAnnotation)
			out = append(out, statusProblem{spec.PodsBelongTo(v.Mesh(), c.name, p.Namespace), text})
		}
	}
	return out
}

// rolloutProblems returns a message for each rollout that has stalled or would stall.
func (c *cluster) rolloutProblems(v *view.View) []statusProblem {
	out := c.replacementProblems(v)
	for p, lost := range c.heldPods(v) {
		if !c.isNew(p) {
			text := fmt.Sprintf("new pods in namespace %s stay unready, because they would reject calls to %s; "+
				"run \"kubectl get events -n %[1]s --field-selector source=%[3]s\" to see what to add", p.Namespace, lost, eventSource)
			out = append(out, statusProblem{spec.PodsBelongTo(v.Mesh(), c.name, p.Namespace), text})
		}
	}
	return slices.Compact(sortedByText(out))
}

func (lost lostPorts) String() string {
	var names []string
	for _, l := range lost {
		names = append(names, fmt.Sprintf("port %d of the Service %s", l.port, l.service))
	}
	return phrase.List(names, maxListed)
}

// explain returns the sentences that the events of all held pods have in common, or "" if the pod is not held.
func (lost lostPorts) explain() string {
	if len(lost) == 0 {
		return ""
	}
	return fmt.Sprintf("This pod stays unready, because it would reject calls to %s, which other pods serve. "+
		"If that is intended, annotate the pod with %s=false. "+
		"Otherwise, apply the following fix together with the Grants and Exceptions that the callers need, because the rollout does not wait for them. ",
		lost, rolloutAnnotation)
}

// portAdvice says what to add to the Workload or EdgeGateway of a held pod. The object is the document's Kubernetes
// object, or nil.
func (lost lostPorts) portAdvice(d *spec.Document, object *document) string {
	var rejected string
	if object != nil && object.rejection() != nil {
		rejected = fmt.Sprintf("The last change to the namespace was not accepted; run \"kubectl get ztmesh -n %s -o wide\" to see why. ", object.Namespace)
	}
	if d.GetEdgeGateway() == nil {
		return rejected + fmt.Sprintf("Name the old and the new ports in the Grants' to.ports field, and add these entries to the serves list of %s: [%s]",
			d.Key(), strings.Join(servesEntries(lost, nil), ", "))
	}
	var targets []string
	for _, l := range lost {
		targets = append(targets, fmt.Sprint("port ", l.target))
	}
	return rejected + fmt.Sprintf("Make %s listen on %s.", d.Key(), phrase.List(slices.Compact(targets), maxListed))
}
