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
	"github.com/ztmesh/ztmesh/internal/manifest"
)

// Manifests holds the Kubernetes objects among spec files.
type Manifests map[spec.Key]located

type located struct {
	file   string
	line   int
	object metav1.Object
}

const (
	kindClass = "GatewayClass"
	// routeWeight is how much more memory a Gateway API object and its translation need than a pod of the same size.
	routeWeight = 5
)

var gatewayVersion = regexp.MustCompile(`apiVersion["']?\s*:\s*["']?gateway\.networking\.k8s\.io\\?/`)

// InFiles reports whether files have Gateway API objects.
func InFiles(files []spec.File) bool {
	return slices.ContainsFunc(files, func(f spec.File) bool {
		text, _ := manifest.Decode(f.Content) // the spec parser reports an invalid encoding
		for at := gatewayVersion.FindIndex(text); at != nil; at = gatewayVersion.FindIndex(text) {
			before := bytes.TrimSpace(text[bytes.LastIndexByte(text[:at[0]], '\n')+1 : at[0]])
			if !bytes.Contains(before, []byte("#")) || before[0] == '{' || before[0] == '[' { // a line of JSON has no comment
				return true
			}
			_, text, _ = bytes.Cut(text[at[0]:], []byte("\n"))
		}
		return false
	})
}

// Extract separates the Kubernetes objects in files from the spec documents, which it returns as SpecFiles does. It
// ignores the objects on which no translation depends. The namespace, which may be empty, is the default for the objects.
func Extract(files []spec.File, namespace string) (rest []spec.File, m Manifests, problems spec.Problems) {
	m = Manifests{}
	var s separator
	s.take = func(file string, o manifest.Object) error {
		if newObject(o.Kind) != nil {
			if err := s.reader.Keep(o, routeWeight); err != nil {
				return err
			}
		}
		at := located{file: file, line: o.Line}
		if message, hint := m.add(at, o, namespace); message != "" {
			s.problems = append(s.problems, at.problem(spec.CodeGatewayObject, message, hint))
		}
		return nil
	}
	rest = s.separate(files)
	return rest, m, s.problems
}

func isKubernetes(o manifest.Object) bool {
	// An item inherits v1 from a List, which says nothing about an item without a kind.
	return o.APIVersion == "v1" && (o.Kind != "" || !o.Listed) || strings.Contains(o.APIVersion, "/") && !strings.Contains(o.APIVersion, "ztmesh")
}

func (at located) problem(code, message, hint string) spec.Problem {
	return spec.Problem{Code: code, File: at.file, Line: at.line, Column: 1, Message: message, Hint: hint}
}

// add decodes an object, or returns a problem.
func (m Manifests) add(at located, o manifest.Object, namespace string) (message, hint string) {
	decode := yaml.Unmarshal
	switch group, _, _ := strings.Cut(o.APIVersion, "/"); {
	case group == gwv1.GroupName:
		decode = yaml.UnmarshalStrict // a misspelled match would match everything
		if at.object = newObject(o.Kind); at.object == nil {
			return fmt.Sprintf("the kind %q is not supported", o.Kind), "Use GatewayClass, Gateway, HTTPRoute, GRPCRoute or ReferenceGrant, or leave the object out."
		}
		if key := manifest.DropRepeatedKeys(o.Node); key != nil {
			return fmt.Sprintf("the %s is invalid: line %d repeats the key %q", o.Kind, key.Line, key.Value), "Remove one of the two."
		}
	case group == "v1" && o.Listed && newObject(o.Kind) != nil:
		return fmt.Sprintf("the %s lacks its apiVersion", o.Kind), "Set apiVersion to " + gwv1.GroupVersion.String() + "."
	case group == "v1" && o.Kind == kindService:
		at.object = &serviceManifest{}
	case group == "v1" && o.Kind == kindNamespace:
		at.object = &metav1.PartialObjectMetadata{}
	case slices.Contains([]string{"Deployment", "StatefulSet", "DaemonSet", "ReplicaSet", "Rollout"}, o.Kind):
		at.object = &podsManifest{}
	case o.Kind != kindService && slices.Contains(spec.Kinds(), o.Kind):
		return fmt.Sprintf("the %s has the apiVersion %q", o.Kind, o.APIVersion), "Use " + spec.APIVersion + ", or leave the object out."
	default:
		return "", ""
	}
	// Kubernetes converts YAML to JSON by its own rules, so its library must decode the object.
	w := textWriter{line: o.Line}
	w.node(o.Node)
	if err := decode(w.text, at.object); err != nil {
		return fmt.Sprintf("the %s is invalid: %s", o.Kind, strings.TrimPrefix(err.Error(), "error unmarshaling JSON: while decoding JSON: json: ")), "Correct the field."
	}
	if o.Kind == kindClass || o.Kind == kindNamespace {
		at.object.SetNamespace("")
	} else if at.object.SetNamespace(cmp.Or(at.object.GetNamespace(), namespace)); at.object.GetNamespace() == "" {
		return fmt.Sprintf("the %s has no namespace", o.Kind), "Set metadata.namespace, or pass --namespace."
	}
	key := keyOf(o.Kind, at.object)
	if first, twice := m[key]; twice {
		return fmt.Sprintf("%s is already defined in %s, line %d", key, first.file, first.line), "Remove one of the two."
	}
	if key.Name == "" {
		return fmt.Sprintf("the %s has no name", o.Kind), "Set metadata.name."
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
		Type     string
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
		service, selector := &Service{Placeholder: len(s.Spec.Selector) == 0, ExternalName: s.Spec.Type == "ExternalName"}, labels.SelectorFromSet(s.Spec.Selector)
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
