package kubernetes

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"

	admissionv1 "k8s.io/api/admission/v1"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/util/intstr"

	"github.com/ztmesh/ztmesh/controlplane/internal/inject"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
)

// The rollout check holds a new pod, which protects nothing if its controller has already stopped the old pods. This file warns
// when such a controller is edited. It does not reject the edit, because the Workload may follow in the same "kubectl apply".

// controllerObject is a Deployment, a StatefulSet or a DaemonSet. The API server has applied its defaults.
type controllerObject struct {
	Spec struct {
		Replicas       int                   `json:"replicas"`
		Selector       *metav1.LabelSelector `json:"selector"`
		Template       podObject             `json:"template"`
		Strategy       updateStrategy        `json:"strategy"`       // of a Deployment
		UpdateStrategy updateStrategy        `json:"updateStrategy"` // of the other kinds
	} `json:"spec"`
}

type updateStrategy struct {
	Type          string `json:"type"`
	RollingUpdate struct {
		MaxUnavailable intstr.IntOrString `json:"maxUnavailable"`
		MaxSurge       intstr.IntOrString `json:"maxSurge"`
		Partition      int                `json:"partition"`
	} `json:"rollingUpdate"`
}

// stopsPodsFirst returns the reason that a controller does not keep its old pods until a new one is ready, or "" if it does.
func (o *controllerObject) stopsPodsFirst(kind string) string {
	s, replicas := cmp.Or(o.Spec.Strategy, o.Spec.UpdateStrategy), o.Spec.Replicas
	// The API server has validated the percentages.
	surge, _ := intstr.GetScaledValueFromIntOrPercent(&s.RollingUpdate.MaxSurge, max(replicas, 1), true)
	unavailable, _ := intstr.GetScaledValueFromIntOrPercent(&s.RollingUpdate.MaxUnavailable, replicas, false)
	if surge == 0 {
		unavailable = max(unavailable, 1)
	}
	switch {
	case s.Type != "RollingUpdate":
		return "its strategy is " + s.Type
	case kind == "DaemonSet" && surge == 0:
		return "its maxSurge is 0"
	case kind == "DaemonSet", s.RollingUpdate.Partition > 0, unavailable < replicas:
		return ""
	case kind == "StatefulSet" && replicas == 1:
		return "it has one replica"
	}
	return "its maxUnavailable covers all replicas"
}

// admitController warns if an edit of a controller would replace working pods with pods that reject calls, and the rollout
// check cannot prevent it. The warning names no Service, because anyone can call the webhook.
func (all *Clusters) admitController(cluster string, req *admissionv1.AdmissionRequest) ([]inject.Operation, []string, error) {
	var old, next controllerObject
	c := all.byName[cluster]
	_, v, err := all.cfg.current()
	if c == nil || errors.Join(err, json.Unmarshal(req.OldObject.Raw, &old), json.Unmarshal(req.Object.Raw, &next)) != nil {
		return nil, nil, nil // a missing warning must not stop a rollout
	}
	why, p := next.stopsPodsFirst(req.Kind.Kind), &next.Spec.Template
	if why == "" || next.Spec.Replicas == 0 && req.Kind.Kind != "DaemonSet" || p.Annotations[rolloutAnnotation] == "false" {
		return nil, nil, nil
	}
	check := c.newRolloutCheck(v)
	p.Namespace, p.Spec.ServiceAccountName = req.Namespace, cmp.Or(p.Spec.ServiceAccountName, "default")
	if !check.getsSidecar(p, old.Spec.Selector) {
		return nil, nil, nil
	}
	p.Spec.InitContainers = append(p.Spec.InitContainers, container{Name: inject.SidecarName})
	account := p.account(cluster)
	object := c.objectFor(account)
	lost := slices.DeleteFunc(append(check.lostPorts(p, true), check.movedPorts(&old.Spec.Template, p)...), func(l lostPort) bool {
		return object != nil && object.rejection() == nil && object.mayServe(l.target) // the servers are about to accept it
	})
	if len(lost) == 0 {
		return nil, nil, nil
	}
	var ports []string
	for _, l := range lost {
		if name := fmt.Sprint("port ", l.target); !slices.Contains(ports, name) {
			ports = append(ports, name)
		}
	}
	cause, fix := fmt.Sprintf("no Workload selects the service account %s/%s", account.Namespace, account.Name), "a Workload for it"
	if d := check.workloadOf(p); d != nil {
		cause, fix = fmt.Sprintf("%s lacks the port", d.Key()), "the port there"
	}
	return nil, []string{fmt.Sprintf("The new pods of %s %s will reject calls to %s, because %s. The old pods stop first, because %s. "+
		"Declare %s (serves: [%s]) and apply it with the callers' Grants, or undo this change.",
		req.Kind.Kind, req.Name, phrase.List(ports, maxListed), cause, why, fix, strings.Join(servesEntries(lost, nil), ", "))}, nil
}

// getsSidecar reports whether a controller has running pods, and whether their replacements will have a sidecar. The servers do not
// watch the labels of namespaces, so the running pods decide unless the template has a label of its own.
func (r rolloutCheck) getsSidecar(template *podObject, selector *metav1.LabelSelector) bool {
	own, err := metav1.LabelSelectorAsSelector(selector)
	label := template.Labels[inject.Label]
	return err == nil && label != "false" && slices.ContainsFunc(r.pods()[template.Namespace], func(p *podObject) bool {
		return p.is(string(p.UID)) && own.Matches(labels.Set(p.Labels)) && (label == "true" || p.hasSidecar())
	})
}

// movedPorts returns the new container ports of a template that its sidecar closes, if a Service's numeric targetPort is changing
// with them. The rollout check cannot see that, because the Service matches only the old or only the new pods.
func (r rolloutCheck) movedPorts(old, next *podObject) (out lostPorts) {
	declares := func(p *podObject, port int32) bool {
		return slices.ContainsFunc(p.ports(), func(own corev1.ContainerPort) bool { return own.ContainerPort == port })
	}
	var added []int32
	for _, port := range next.ports() {
		if cmp.Or(port.Protocol, corev1.ProtocolTCP) == corev1.ProtocolTCP && !declares(old, port.ContainerPort) {
			added = append(added, port.ContainerPort)
		}
	}
	isOpen := func(port int32) bool { return r.protocolOf(next, port) != "" }
	for _, s := range r.services()[next.Namespace] {
		for i := 0; i < len(s.Spec.Ports) && s.selects(next); i++ {
			port := s.Spec.Ports[i]
			target := next.targetOf(port)
			if declares(old, target) && !declares(next, target) && len(added) > 0 && !slices.ContainsFunc(added, isOpen) { // the Service follows later
				target = added[0]
			}
			if slices.Contains(added, target) && !isOpen(target) {
				out = append(out, lostPort{s.Name, port.Port, target, cmp.Or(r.servedAs(s, port, true), "tcp")})
			}
		}
	}
	return out
}

// mayServe reports whether a Workload object lists a port. It is true for an EdgeGateway.
func (d *document) mayServe(port int32) bool {
	serves, _ := d.Spec.Serves.([]any)
	return d.Kind != spec.KindWorkload || slices.ContainsFunc(serves, func(entry any) bool {
		fields, _ := entry.(map[string]any)
		return fields["port"] == int64(port)
	})
}
