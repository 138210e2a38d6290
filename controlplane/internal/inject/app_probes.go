package inject

import (
	"cmp"
	"fmt"
	"net/http"
	"slices"
	"strings"

	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/util/intstr"

	"github.com/ztmesh/ztmesh/agent/pod"
)

// adapt validates a container and redirects its network probes and hooks to the agent.
func (in *injection) adapt(path string, c *corev1.Container) error {
	own, shared := cmp.Or(c.SecurityContext, &corev1.SecurityContext{}), cmp.Or(in.pod.Spec.SecurityContext, &corev1.PodSecurityContext{})
	if user := cmp.Or(own.RunAsUser, shared.RunAsUser); user != nil && *user == pod.User {
		return fmt.Errorf("container %s runs as user %d, which is reserved for the sidecar's own traffic; choose a different runAsUser", c.Name, pod.User)
	}
	in.relayHooks(path, c)
	for field, probe := range map[string]*corev1.Probe{"startupProbe": c.StartupProbe, "readinessProbe": c.ReadinessProbe, "livenessProbe": c.LivenessProbe} {
		asks, ok := in.toRelay(c, field, probe)
		if !ok {
			continue
		}
		name := c.Name + "/" + field
		in.probes[name] = asks
		probe.ProbeHandler = askAgent(pod.ProbesPath + name)
		in.set(path+"/"+field, probe)
	}
	return nil
}

// toRelay returns the request that the agent must send for a probe or hook. It returns false if the kubelet's own
// request should stay as it is.
func (in *injection) toRelay(c *corev1.Container, field string, p *corev1.Probe) (pod.Probe, bool) {
	asks, ok := probeOf(c, p)
	switch {
	case ok && asks.Port == 0: // Kubernetes admits such a pod
		in.Warnings = append(in.Warnings, fmt.Sprintf("the %s of container %s never runs, because it refers to a port name that the container does not declare", field, c.Name))
		return asks, false
	case asks.Port == pod.ProbePort: // an earlier injection has redirected it
		asks, ok = in.copied[strings.TrimPrefix(asks.Path, pod.ProbesPath)]
	}
	return asks, ok
}

// probeOf converts a Kubernetes probe to a description of the probe's network request. It returns false if
// the probe does not connect to the pod over the network.
func probeOf(c *corev1.Container, p *corev1.Probe) (pod.Probe, bool) {
	number := func(port intstr.IntOrString) int {
		if i := slices.IndexFunc(c.Ports, func(p corev1.ContainerPort) bool { return p.Name == port.String() }); i >= 0 {
			return int(c.Ports[i].ContainerPort)
		}
		return port.IntValue()
	}
	switch {
	case p == nil:
	case p.HTTPGet != nil && p.HTTPGet.Host == "":
		out := pod.Probe{Protocol: strings.ToLower(string(cmp.Or(p.HTTPGet.Scheme, corev1.URISchemeHTTP))), Port: number(p.HTTPGet.Port), Path: p.HTTPGet.Path, Header: http.Header{}}
		for _, h := range p.HTTPGet.HTTPHeaders {
			out.Header.Add(h.Name, h.Value)
		}
		return out, true
	case p.TCPSocket != nil && p.TCPSocket.Host == "":
		return pod.Probe{Protocol: "tcp", Port: number(p.TCPSocket.Port)}, true
	case p.GRPC != nil:
		return pod.Probe{Protocol: "grpc", Port: int(p.GRPC.Port), Path: *cmp.Or(p.GRPC.Service, new(""))}, true
	}
	return pod.Probe{}, false
}
