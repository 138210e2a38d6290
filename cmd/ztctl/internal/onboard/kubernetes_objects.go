package onboard

import (
	"cmp"
	"slices"
	"strconv"
	"strings"
)

// The types in this file declare the fields of Kubernetes objects that onboarding reads. They replace the Kubernetes
// libraries, which would multiply the size of ztctl.

type metadata struct {
	Name            string            `yaml:"name"`
	GenerateName    string            `yaml:"generateName"`
	Namespace       string            `yaml:"namespace"`
	UID             string            `yaml:"uid"`
	Labels          map[string]string `yaml:"labels"`
	Annotations     map[string]string `yaml:"annotations"`
	OwnerReferences []struct {
		Kind string `yaml:"kind"`
		Name string `yaml:"name"`
	} `yaml:"ownerReferences"`
}

// pod is a pod or a pod template.
type pod struct {
	Metadata metadata `yaml:"metadata"`
	Spec     struct {
		ServiceAccountName string          `yaml:"serviceAccountName"`
		ServiceAccount     string          `yaml:"serviceAccount"` // the deprecated spelling
		HostNetwork        bool            `yaml:"hostNetwork"`
		SecurityContext    securityContext `yaml:"securityContext"`
		InitContainers     []container     `yaml:"initContainers"`
		Containers         []container     `yaml:"containers"`
	} `yaml:"spec"`
	Status struct {
		Phase  string `yaml:"phase"`
		HostIP string `yaml:"hostIP"`
		PodIPs []struct {
			IP string `yaml:"ip"`
		} `yaml:"podIPs"`
	} `yaml:"status"`

	source     string      // the object that the user manages, such as "Deployment shop/web"
	kind, name string      // of that object
	controller *controller // that object, unless this pod or template is derived from it
	job        string      // the name of the Job that has this template or owns this pod
	template   bool
	manual     bool // "kubectl rollout restart" does not replace the pod
}

type securityContext struct {
	RunAsUser *int64 `yaml:"runAsUser"`
}

type container struct {
	Name          string   `yaml:"name"`
	Image         string   `yaml:"image"`
	RestartPolicy string   `yaml:"restartPolicy"`
	Command       []string `yaml:"command"`
	Args          []string `yaml:"args"`
	Env           []struct {
		Name  string `yaml:"name"`
		Value string `yaml:"value"`
	} `yaml:"env"`
	Ports []struct {
		Name          string `yaml:"name"`
		ContainerPort uint16 `yaml:"containerPort"`
		HostPort      uint16 `yaml:"hostPort"`
		Protocol      string `yaml:"protocol"`
	} `yaml:"ports"`
	VolumeMounts []struct {
		Name      string `yaml:"name"`
		MountPath string `yaml:"mountPath"`
	} `yaml:"volumeMounts"`
	SecurityContext securityContext `yaml:"securityContext"`
	StartupProbe    handler         `yaml:"startupProbe"`
	ReadinessProbe  handler         `yaml:"readinessProbe"`
	LivenessProbe   handler         `yaml:"livenessProbe"`
}

// handler is the action of a probe.
type handler struct {
	HTTPGet   endpoint `yaml:"httpGet"`
	TCPSocket endpoint `yaml:"tcpSocket"`
	GRPC      endpoint `yaml:"grpc"`
	Exec      struct {
		Command []string `yaml:"command"`
	} `yaml:"exec"`
}

type endpoint struct {
	Host   string `yaml:"host"`
	Port   string `yaml:"port"` // a number or a name
	Scheme string `yaml:"scheme"`
}

type service struct {
	Metadata metadata `yaml:"metadata"`
	Spec     struct {
		Type                     string            `yaml:"type"`
		ClusterIP                string            `yaml:"clusterIP"`
		Selector                 map[string]string `yaml:"selector"`
		ExternalIPs              []string          `yaml:"externalIPs"`
		ExternalName             string            `yaml:"externalName"`
		LoadBalancerSourceRanges []string          `yaml:"loadBalancerSourceRanges"`
		Ports                    []servicePort     `yaml:"ports"`
	} `yaml:"spec"`
}

type servicePort struct {
	Name        string `yaml:"name"`
	Port        uint16 `yaml:"port"`
	TargetPort  string `yaml:"targetPort"` // a number or a name
	Protocol    string `yaml:"protocol"`
	AppProtocol string `yaml:"appProtocol"`
}

type ingress struct {
	Metadata metadata `yaml:"metadata"`
	Spec     struct {
		DefaultBackend ingressBackend `yaml:"defaultBackend"`
		Rules          []struct {
			HTTP struct {
				Paths []struct {
					Backend ingressBackend `yaml:"backend"`
				} `yaml:"paths"`
			} `yaml:"http"`
		} `yaml:"rules"`
	} `yaml:"spec"`
}

type ingressBackend struct {
	Service struct {
		Name string `yaml:"name"`
		Port struct {
			Name   string `yaml:"name"`
			Number uint16 `yaml:"number"`
		} `yaml:"port"`
	} `yaml:"service"`
}

type networkPolicy struct {
	Metadata metadata `yaml:"metadata"`
	Spec     struct {
		PolicyTypes []string `yaml:"policyTypes"`
		Egress      []struct {
			To    []any `yaml:"to"`
			Ports []any `yaml:"ports"`
		} `yaml:"egress"`
	} `yaml:"spec"`
}

type node struct {
	Spec struct {
		PodCIDRs []string `yaml:"podCIDRs"`
	} `yaml:"spec"`
	Status struct {
		Addresses []struct {
			Type    string `yaml:"type"`
			Address string `yaml:"address"`
		} `yaml:"addresses"`
	} `yaml:"status"`
}

type webhookConfiguration struct {
	Webhooks []struct {
		ClientConfig struct {
			URL     string `yaml:"url"`
			Service struct {
				Namespace string `yaml:"namespace"`
				Path      string `yaml:"path"`
			} `yaml:"service"`
		} `yaml:"clientConfig"`
	} `yaml:"webhooks"`
}

type configMap struct {
	Metadata metadata          `yaml:"metadata"`
	Data     map[string]string `yaml:"data"`
}

// These values describe the injected sidecar.
const (
	sidecarName = "ztmesh"
	sidecarUser = 2100
	webhookName = "ztmesh"
	injectLabel = "ztmesh.dev/inject"
)

// solverLabel marks the short-lived pods with which cert-manager answers HTTP-01 challenges. They get no sidecar.
const solverLabel = "acme.cert-manager.io/http01-solver"

func (p *pod) account() string {
	return cmp.Or(p.Spec.ServiceAccountName, p.Spec.ServiceAccount, "default")
}

func (p *pod) hasSidecar() bool {
	return slices.ContainsFunc(p.Spec.InitContainers, func(c container) bool { return c.Name == sidecarName })
}

// isRunning reports whether the pod exists in a cluster and has not terminated.
func (p *pod) isRunning() bool {
	return p.Status.Phase != "" && p.Status.Phase != "Succeeded" && p.Status.Phase != "Failed"
}

// running returns the application's containers that run for the pod's whole life.
func (p *pod) running() []container {
	out := slices.Clone(p.Spec.Containers)
	for _, c := range p.Spec.InitContainers {
		if c.RestartPolicy == "Always" && c.Name != sidecarName {
			out = append(out, c)
		}
	}
	return out
}

// resolve returns the number of a TCP port that is given as a number or a name, or 0 if the pod has no such port.
func (p *pod) resolve(port string) uint32 {
	if n, err := strconv.ParseUint(port, 10, 16); err == nil {
		return uint32(n)
	}
	for _, c := range p.running() {
		for _, declared := range c.Ports {
			if port != "" && declared.Name == port && isTCP(declared.Protocol) {
				return uint32(declared.ContainerPort)
			}
		}
	}
	return 0
}

func isTCP(protocol string) bool { return protocol == "" || strings.EqualFold(protocol, "TCP") }

// settings returns the container's arguments, and its environment variables in the form NAME=VALUE.
func (c *container) settings() []string {
	out := slices.Concat(c.Command, c.Args)
	for _, e := range c.Env {
		out = append(out, e.Name+"="+e.Value)
	}
	return out
}

func (s *service) selects(p *pod) bool {
	for key, value := range s.Spec.Selector {
		if have, ok := p.Metadata.Labels[key]; !ok || have != value {
			return false
		}
	}
	return len(s.Spec.Selector) > 0 && s.Spec.Type != "ExternalName" && s.Metadata.Namespace == p.Metadata.Namespace
}

// target returns the number or name of the pod's port to which the Service port leads.
func (p servicePort) target() string {
	if p.TargetPort == "" || p.TargetPort == "0" {
		return strconv.Itoa(int(p.Port))
	}
	return p.TargetPort
}

// uses reports whether the Ingress sends requests to the given port of a Service.
func (in *ingress) uses(s *service, p servicePort) bool {
	backends := []ingressBackend{in.Spec.DefaultBackend}
	for _, r := range in.Spec.Rules {
		for _, path := range r.HTTP.Paths {
			backends = append(backends, path.Backend)
		}
	}
	return in.Metadata.Namespace == s.Metadata.Namespace && slices.ContainsFunc(backends, func(b ingressBackend) bool {
		to := b.Service
		return to.Name == s.Metadata.Name && (to.Port.Number == p.Port || to.Port.Name != "" && to.Port.Name == p.Name)
	})
}
