package inject

import (
	"cmp"
	"crypto/rand"
	"fmt"

	corev1 "k8s.io/api/core/v1"

	"github.com/ztmesh/ztmesh/agent/pod"
)

// relayHooks redirects a container's httpGet lifecycle hooks to the agent.
func (in *injection) relayHooks(path string, c *corev1.Container) {
	if c.Lifecycle == nil {
		return
	}
	for field, hook := range map[string]*corev1.LifecycleHandler{"postStart": c.Lifecycle.PostStart, "preStop": c.Lifecycle.PreStop} {
		if hook == nil {
			continue
		}
		asks, ok := in.toRelay(c, field, &corev1.Probe{ProbeHandler: corev1.ProbeHandler{HTTPGet: hook.HTTPGet}})
		if !ok {
			continue
		}
		if in.hookToken == "" {
			in.hookToken = rand.Text()
		}
		asks.Hook = &pod.Hook{Token: in.hookToken, PostStart: field == "postStart"}
		name := c.Name + "/" + field + "/" + rand.Text() // unguessable, because an older agent ignores the token
		in.probes[name] = asks
		request := askAgent(pod.ProbesPath + name).HTTPGet
		in.addHookToken(request)
		in.set(path+"/lifecycle/"+field+"/httpGet", request)
	}
}

// addHookToken adds the token of the pod's relayed hooks, if it has any, to requests of the kubelet.
func (in *injection) addHookToken(requests ...*corev1.HTTPGetAction) {
	if in.hookToken == "" {
		return
	}
	for _, r := range requests {
		r.HTTPHeaders = []corev1.HTTPHeader{{Name: pod.HookTokenHeader, Value: in.hookToken}}
	}
}

// delayStop adds a preStop hook so that the application keeps serving until its calls have ended. The hook leaves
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
