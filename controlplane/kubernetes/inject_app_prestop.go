package kubernetes

import (
	"cmp"
	"fmt"

	corev1 "k8s.io/api/core/v1"

	"github.com/ztmesh/ztmesh/agent/pod"
)

// delayStop adds a preStop hook so that the application keeps serving until calls stop arriving. The hook leaves
// two thirds of the pod's termination grace period to the application. delayStop does nothing if the container has
// its own preStop hook or if the grace period is too short.
func (in *injection) delayStop(path string, c *corev1.Container) {
	notice := int64(pod.Notice.Seconds())
	grace := *cmp.Or(in.pod.Spec.TerminationGracePeriodSeconds, new(int64(corev1.DefaultTerminationGracePeriodSeconds)))
	limit := min(max(grace/3, notice), int64(pod.MaxIdleWait.Seconds()))
	hook := &corev1.LifecycleHandler{HTTPGet: askAgent(fmt.Sprint(pod.IdlePath, limit)).HTTPGet}
	switch {
	case grace <= notice:
	case c.Lifecycle == nil:
		in.set(path+"/lifecycle", corev1.Lifecycle{PreStop: hook})
	case c.Lifecycle.PreStop == nil:
		in.set(path+"/lifecycle/preStop", hook)
	}
}
