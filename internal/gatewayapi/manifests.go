package gatewayapi

import (
	"bytes"
	"cmp"
	"fmt"
	"regexp"
	"slices"
	"strings"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/util/intstr"
	gwv1 "sigs.k8s.io/gateway-api/apis/v1"
	"sigs.k8s.io/yaml"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// Manifests holds the Kubernetes objects among spec files.
type Manifests map[spec.Key]manifest

type manifest struct {
	file   string
	line   int
	object metav1.Object
}

const (
	kindClass = "GatewayClass"
	// maxManifest is etcd's default limit on the size of an object.
	maxManifest = 3 << 19
)

var (
	gatewayVersion = regexp.MustCompile(`(?m)^[^#\n]*apiVersion["']?\s*:\s*["']?gateway\.networking\.k8s\.io/`)
	documentStart  = regexp.MustCompile(`(?m)^---(\s|$)`)
)

// InFiles reports whether files have Gateway API objects.
func InFiles(files []spec.File) bool {
	return slices.ContainsFunc(files, func(f spec.File) bool {
		return bytes.Contains(f.Content, []byte(gwv1.GroupName)) && gatewayVersion.Match(f.Content)
	})
}

// Extract separates the Kubernetes objects in files from the spec documents, which keep their line numbers. It ignores
// the objects on which no translation depends. The namespace, which may be empty, is the default for the objects.
func Extract(files []spec.File, namespace string) (rest []spec.File, m Manifests, problems spec.Problems) {
	m = Manifests{}
	for _, f := range files {
		out, start, line := spec.File{Name: f.Name}, 0, 1
		for _, next := range append(documentStart.FindAllIndex(f.Content, -1), []int{len(f.Content)}) {
			text := f.Content[start:next[0]]
			lines := bytes.Count(text, []byte("\n"))
			var kind metav1.TypeMeta
			if len(text) <= maxManifest && yaml.Unmarshal(text, &kind) == nil && isKubernetes(kind.APIVersion) {
				at := manifest{file: f.Name, line: line}
				if bytes.HasPrefix(text, []byte("---")) {
					at.line++
				}
				if message, hint := m.add(at, kind, text, namespace); message != "" {
					problems = append(problems, at.problem(spec.CodeGatewayObject, message, hint))
				}
				text = bytes.Repeat([]byte("\n"), lines)
			}
			out.Content, start, line = append(out.Content, text...), next[0], line+lines
		}
		if len(bytes.TrimSpace(out.Content)) > 0 || bytes.Equal(out.Content, f.Content) {
			rest = append(rest, out)
		}
	}
	return rest, m, problems
}

func isKubernetes(apiVersion string) bool {
	return apiVersion == "v1" || strings.Contains(apiVersion, "/") && !strings.Contains(apiVersion, "ztmesh")
}

func (at manifest) problem(code, message, hint string) spec.Problem {
	return spec.Problem{Code: code, File: at.file, Line: at.line, Column: 1, Message: message, Hint: hint}
}

// add decodes an object, or returns a problem.
func (m Manifests) add(at manifest, kind metav1.TypeMeta, text []byte, namespace string) (message, hint string) {
	decode := yaml.Unmarshal
	switch group, _, _ := strings.Cut(kind.APIVersion, "/"); {
	case group == gwv1.GroupName:
		decode = yaml.UnmarshalStrict // a misspelled match would match everything
		if at.object = newObject(kind.Kind); at.object == nil {
			return fmt.Sprintf("the kind %q is not supported", kind.Kind), "Use GatewayClass, Gateway, HTTPRoute, GRPCRoute or ReferenceGrant, or leave the object out."
		}
	case kind.Kind == "List":
		return "a List is not supported", "Put each object in a YAML document of its own."
	case group == "v1" && kind.Kind == kindService:
		at.object = &serviceManifest{}
	case group == "v1" && kind.Kind == kindNamespace:
		at.object = &metav1.PartialObjectMetadata{}
	case slices.Contains([]string{"Deployment", "StatefulSet", "DaemonSet", "ReplicaSet", "Rollout"}, kind.Kind):
		at.object = &podsManifest{}
	case kind.Kind != kindService && slices.Contains(spec.Kinds(), kind.Kind):
		return fmt.Sprintf("the %s has the apiVersion %q", kind.Kind, kind.APIVersion), "Use " + spec.APIVersion + ", or leave the object out."
	default:
		return "", ""
	}
	if err := decode(text, at.object); err != nil {
		return fmt.Sprintf("the %s is invalid: %s", kind.Kind, strings.TrimPrefix(err.Error(), "error unmarshaling JSON: while decoding JSON: json: ")), "Correct the field."
	}
	if kind.Kind == kindClass || kind.Kind == kindNamespace {
		at.object.SetNamespace("")
	} else if at.object.SetNamespace(cmp.Or(at.object.GetNamespace(), namespace)); at.object.GetNamespace() == "" {
		return fmt.Sprintf("the %s has no namespace", kind.Kind), "Set metadata.namespace, or pass --namespace."
	}
	key := keyOf(kind.Kind, at.object)
	if first, twice := m[key]; twice {
		return fmt.Sprintf("%s is already defined in %s, line %d", key, first.file, first.line), "Remove one of the two."
	}
	if key.Name == "" {
		return fmt.Sprintf("the %s has no name", kind.Kind), "Set metadata.name."
	}
	m[key] = at
	return "", ""
}

func newObject(kind string) metav1.Object {
	return map[string]metav1.Object{
		kindClass: &gwv1.GatewayClass{}, KindGateway: &gwv1.Gateway{}, kindReferenceGrant: &gwv1.ReferenceGrant{},
		KindHTTPRoute: &gwv1.HTTPRoute{}, KindGRPCRoute: &gwv1.GRPCRoute{},
	}[kind]
}

// objectsOf returns the objects of one type.
func objectsOf[T any](m Manifests) (out []*T) {
	for _, at := range m {
		if o, ok := any(at.object).(*T); ok {
			out = append(out, o)
		}
	}
	return out
}

type serviceManifest struct {
	metav1.ObjectMeta `json:"metadata"`
	Spec              struct {
		Selector map[string]string
		Ports    []struct {
			Name, Protocol string
			Port           int32
			TargetPort     intstr.IntOrString
		}
	}
}

// podsManifest is a Deployment, or another object with a pod template.
type podsManifest struct {
	metav1.ObjectMeta `json:"metadata"`
	Spec              struct {
		Template struct {
			Metadata struct{ Labels labels.Set }
			Spec     struct {
				ServiceAccountName string
				Containers         []struct {
					Ports []struct {
						Name          string
						ContainerPort uint32
					}
				}
			}
		}
	}
}

// port returns the number of a target port, or 0.
func (p *podsManifest) port(target intstr.IntOrString) uint32 {
	for _, c := range p.Spec.Template.Spec.Containers {
		for _, port := range c.Ports {
			if port.Name != "" && port.Name == target.StrVal {
				return port.ContainerPort
			}
		}
	}
	return uint32(target.IntVal)
}

// services returns the Services, each with one pod for each template that it selects.
func (m Manifests) services() map[spec.Ref]*Service {
	out, templates := map[spec.Ref]*Service{}, map[string][]*podsManifest{}
	for _, p := range objectsOf[podsManifest](m) {
		templates[p.Namespace] = append(templates[p.Namespace], p)
	}
	for _, s := range objectsOf[serviceManifest](m) {
		service, selector := &Service{Placeholder: len(s.Spec.Selector) == 0}, labels.SelectorFromSet(s.Spec.Selector)
		for _, p := range s.Spec.Ports {
			port := ServicePort{Name: p.Name, Port: uint32(p.Port), Target: cmp.Or(p.TargetPort, intstr.FromInt32(p.Port))}
			for _, pods := range templates[s.Namespace] {
				if n, pod := pods.port(port.Target), pods.Spec.Template; n != 0 && !service.Placeholder && selector.Matches(pod.Metadata.Labels) {
					port.Pods = append(port.Pods, Pod{ServiceAccount: cmp.Or(pod.Spec.ServiceAccountName, "default"), Port: n, Ready: true})
				}
			}
			if cmp.Or(p.Protocol, "TCP") == "TCP" {
				service.Ports = append(service.Ports, port)
			}
		}
		out[spec.Ref{Namespace: s.Namespace, Name: s.Name}] = service
	}
	return out
}
