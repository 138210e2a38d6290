package importer_test

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/hashicorp/hcl"
	"go.yaml.in/yaml/v3"
	"k8s.io/apimachinery/pkg/util/intstr"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// world is the test oracles' view of the input files.
type world struct {
	objects        []object
	pods           []*pod
	namespaces     map[string]map[string]string
	services       []kubeService
	selectedLabels []map[string]string
	byWorkload     map[spec.Ref][]*pod
}

type object struct {
	APIVersion, Kind string
	Metadata         metadata
	raw              map[string]any
}

type metadata struct {
	Name, Namespace     string
	Labels, Annotations map[string]string
}

type pod struct {
	namespace, owner, account string
	labels, annotations       map[string]string
	ports                     map[string]uint32
	guessed                   bool // whether the pod has labels that are not in the input
}

type kubeService struct {
	metadata
	Selector map[string]string
	Ports    []struct {
		Name, AppProtocol string
		Port              uint32
		TargetPort        intstr.IntOrString
	}
}

func hasLabels(labels, wanted map[string]string) bool {
	for key, value := range wanted {
		if got, ok := labels[key]; !ok || got != value {
			return false
		}
	}
	return true
}

func (s kubeService) selects(p *pod) bool {
	return s.Namespace == p.namespace && len(s.Selector) > 0 && hasLabels(p.labels, s.Selector)
}

// protocols returns the protocol that s declares for a port of a pod, once for each port of s that forwards
// to it.
func (s kubeService) protocols(p *pod, number uint32) []string {
	var out []string
	for _, sp := range s.Ports {
		if s.selects(p) && cmp.Or(p.ports[sp.TargetPort.StrVal], uint32(sp.TargetPort.IntVal), sp.Port) == number {
			out = append(out, cmp.Or(sp.AppProtocol, sp.Name))
		}
	}
	return out
}

// convert fills a struct from a decoded value.
func convert(t *testing.T, from, to any) {
	t.Helper()
	raw, err := json.Marshal(from)
	if err == nil {
		err = json.Unmarshal(raw, to)
	}
	if err != nil {
		t.Fatalf("%v in %s", err, raw)
	}
}

func readWorld(t *testing.T, files []spec.File) *world {
	t.Helper()
	w := &world{namespaces: map[string]map[string]string{}, byWorkload: map[spec.Ref][]*pod{}}
	for _, f := range files {
		if strings.HasSuffix(f.Name, ".hcl") {
			var v any
			if err := hcl.Unmarshal(f.Content, &v); err != nil {
				t.Fatal(err)
			}
			w.add(t, plainly(v, "", true))
			continue
		}
		for dec := yaml.NewDecoder(bytes.NewReader(f.Content)); ; {
			var v any
			if err := dec.Decode(&v); errors.Is(err, io.EOF) {
				break
			} else if err != nil {
				t.Fatal(err)
			}
			w.add(t, plainly(v, "", false))
		}
	}
	return w
}

// plainly returns v with all map keys converted to strings and all single HCL blocks converted to objects.
func plainly(v any, key string, fromHCL bool) any {
	switch v := v.(type) {
	case map[any]any:
		out := map[string]any{}
		for k, item := range v {
			out[fmt.Sprint(k)] = item
		}
		return plainly(out, key, fromHCL)
	case map[string]any:
		out := map[string]any{}
		for k, item := range v {
			if fromHCL {
				k = strings.ToLower(strings.ReplaceAll(k, "_", ""))
			}
			out[k] = plainly(item, k, fromHCL)
		}
		return out
	case []map[string]any:
		if !slices.Contains([]string{"sources", "permissions", "header", "providers", "verifyclaims", "locations"}, key) {
			return plainly(v[0], key, fromHCL)
		}
		var out []any
		for _, item := range v {
			out = append(out, plainly(item, key, fromHCL))
		}
		return out
	case []any:
		for i := range v {
			v[i] = plainly(v[i], key, fromHCL)
		}
	case int:
		if slices.Contains([]string{"ports", "notPorts", "values", "notValues"}, key) {
			return strconv.Itoa(v)
		}
	}
	return v
}

func (w *world) add(t *testing.T, v any) {
	raw, _ := v.(map[string]any)
	if items, isList := raw["items"].([]any); isList {
		for _, item := range items {
			w.add(t, item)
		}
		return
	}
	o := object{raw: raw}
	convert(t, raw, &o)
	o.Metadata.Namespace = cmp.Or(o.Metadata.Namespace, "default")
	switch {
	case strings.HasPrefix(o.APIVersion, "ztmesh"):
	case o.Kind == "Namespace":
		w.namespaces[o.Metadata.Name] = o.Metadata.Labels
	case o.Kind == "Service":
		s := kubeService{metadata: o.Metadata}
		convert(t, raw["spec"], &s)
		w.services = append(w.services, s)
	case o.Kind == "Pod":
		w.addPod(t, o, raw)
	case slices.Contains([]string{"Deployment", "StatefulSet", "DaemonSet", "Job"}, o.Kind):
		w.addPod(t, o, raw["spec"].(map[string]any)["template"])
	default:
		w.objects = append(w.objects, o)
		walk(raw, "", func(key string, v any) {
			if key == "matchLabels" {
				var labels map[string]string
				convert(t, v, &labels)
				if len(labels) > 0 && !slices.ContainsFunc(w.selectedLabels, func(l map[string]string) bool { return maps.Equal(l, labels) }) {
					w.selectedLabels = append(w.selectedLabels, labels)
				}
			}
		})
	}
}

func (w *world) addPod(t *testing.T, o object, template any) {
	var read struct {
		Metadata metadata
		Spec     struct {
			ServiceAccountName, ServiceAccount string
			Containers                         []struct {
				Ports []struct {
					Name          string
					ContainerPort uint32
				}
			}
		}
	}
	convert(t, template, &read)
	p := &pod{
		namespace: o.Metadata.Namespace, owner: o.Metadata.Name, account: cmp.Or(read.Spec.ServiceAccountName, read.Spec.ServiceAccount, "default"),
		labels: read.Metadata.Labels, annotations: read.Metadata.Annotations, ports: map[string]uint32{},
	}
	for _, c := range read.Spec.Containers {
		for _, port := range c.Ports {
			if port.Name != "" {
				p.ports[port.Name] = port.ContainerPort
			}
		}
	}
	w.pods = append(w.pods, p)
}

// walk calls visit for every value nested in v, together with its key. List items use the key of their list.
func walk(v any, key string, visit func(key string, v any)) {
	switch v := v.(type) {
	case []any:
		for _, item := range v {
			walk(item, key, visit)
		}
		return
	case map[string]any:
		for _, k := range slices.Sorted(maps.Keys(v)) {
			walk(v[k], k, visit)
		}
	}
	visit(key, v)
}
