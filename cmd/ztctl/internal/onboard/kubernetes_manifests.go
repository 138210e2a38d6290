package onboard

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"go.yaml.in/yaml/v3"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/identity/names"
	"github.com/ztmesh/ztmesh/internal/manifest"
)

// Objects holds the Kubernetes objects that onboarding reads.
type Objects struct {
	pods       []*pod
	services   []*service
	ingresses  []*ingress
	policies   []*networkPolicy
	nodes      []*node
	configMaps []*configMap
	protocols  []*protocolResource
	callbacks  []callback
	accounts   []*serviceAccount
	namespaces []metadata
	documents  []*spec.Document    // ztmesh's custom resources
	applied    []*spec.Document    // the custom resources in the cluster, if the other objects come from manifests
	checked    bool                // ReadApplied has succeeded
	custom     map[string][]string // the kinds of other custom resources, by namespace
	live       bool                // the objects come from a cluster
	lenient    bool                // skip invalid objects
	notes      notes
	reader     manifest.Reader

	// These fields matter only for splitting service accounts.
	bindings        []*binding
	secrets         []metadata
	references      []accountReference
	accountsRead    bool // ReadAccounts has succeeded, and has set the next two fields
	appliedAccounts []*serviceAccount
	related         []*spec.Document // the cluster's documents that could name a shared Workload

	// These settings of the Helm chart are empty if the user cannot read the chart's webhook.
	cluster, serverNamespace string
}

const renderHint = `pass rendered manifests, such as the output of "helm template" or "kubectl kustomize"`

// ReadManifests parses YAML or JSON manifests. An object without a namespace belongs to the given namespace, which may
// be empty if every object has one.
func ReadManifests(files []spec.File, namespace string) (*Objects, error) {
	o := &Objects{custom: map[string][]string{}}
	for _, f := range files {
		if err := o.read(f, namespace); err != nil {
			return nil, err
		}
	}
	return o, nil
}

func (o *Objects) read(f spec.File, namespace string) error {
	text, err := manifest.Decode(f.Content)
	if err == nil && !bytes.HasPrefix(text, []byte(patchMark)) {
		err = o.reader.Read(text, func(object manifest.Object) error { return o.add(object, f.Name, namespace) })
	}
	if bad := new(manifest.Error); errors.As(err, &bad) {
		return errorf(cmp.Or(bad.Hint, renderHint), "%s: %v", f.Name, bad)
	}
	return err
}

// readResponse reads a cluster's response. Only files have a limit on their total size.
func (o *Objects) readResponse(resource string, body []byte) error {
	o.reader = manifest.Reader{}
	return o.read(spec.File{Name: "the cluster's " + resource, Content: body}, "")
}

// splitLargeMappings rewrites each large mapping as a merge of small ones, because the YAML library compares every pair
// of keys when it decodes a mapping.
func splitLargeMappings(n *yaml.Node) {
	const most = 2 * 256 // keys and values
	n = cmp.Or(n.Alias, n)
	for _, child := range n.Content {
		splitLargeMappings(child)
	}
	if n.Kind == yaml.MappingNode && len(n.Content) > most {
		parts := &yaml.Node{Kind: yaml.SequenceNode}
		for part := range slices.Chunk(n.Content, most) {
			parts.Content = append(parts.Content, &yaml.Node{Kind: yaml.MappingNode, Content: part})
		}
		n.Content = []*yaml.Node{{Kind: yaml.ScalarNode, Tag: "!!merge", Value: "<<"}, parts}
	}
}

// yamlProblem describes an error of the YAML library without the names of Go types.
func yamlProblem(err error) string {
	var wrong *yaml.TypeError
	if !errors.As(err, &wrong) {
		return strings.TrimPrefix(err.Error(), "yaml: ")
	}
	text, _, _ := strings.Cut(wrong.Errors[0], " into ")
	return strings.NewReplacer("cannot unmarshal !!", "unexpected ", "`", `"`).Replace(text)
}

type header struct {
	APIVersion string   `yaml:"apiVersion"`
	Kind       string   `yaml:"kind"`
	Metadata   metadata `yaml:"metadata"`
}

func (h header) group() string {
	return h.APIVersion[:max(0, strings.IndexByte(h.APIVersion, '/'))]
}

// The add method adds one object of a file.
func (o *Objects) add(object manifest.Object, file, namespace string) error {
	n, at := object.Node, fmt.Sprintf("%s:%d", file, object.Line)
	if object.LacksItems() {
		o.notes.add(Warning, "put its objects in the field items", "skipped %s, because the %s has no field items", at, object.Kind)
	}
	if object.IsList || n.ShortTag() == "!!null" {
		return nil
	}
	if object.Kind == "" && manifest.Field(n, "kind") == nil {
		o.notes.add(Warning, renderHint, "skipped %s, which is not a Kubernetes object", at)
		return nil
	}
	manifest.DropRepeatedKeys(n)
	splitLargeMappings(n)
	h := header{APIVersion: object.APIVersion, Kind: object.Kind}
	if err := n.Decode(&h); err != nil {
		return errorf(renderHint, "%s: %s", at, yamlProblem(err))
	}
	m := &h.Metadata
	m.Name, m.Namespace = cmp.Or(m.Name, m.GenerateName), cmp.Or(m.Namespace, namespace)
	needsNamespace, err := o.addObject(n, at, h)
	switch {
	case o.lenient:
	case err != nil:
		return errorf("correct the manifest, or leave it out", "%s: %s %s: %s", at, h.Kind, m.Name, yamlProblem(err))
	case needsNamespace && m.Namespace == "":
		return errorf("name its namespace with one -n flag", "%s: %s %s has no namespace", at, h.Kind, m.Name)
	case needsNamespace && !names.Label(m.Namespace):
		return errorf(renderHint, "%s: %s %s has the invalid namespace %q", at, h.Kind, m.Name, m.Namespace)
	}
	return nil
}

// decodeInto decodes an object and appends it to a list.
func decodeInto[T any](list *[]*T, n *yaml.Node) (*T, error) {
	v := new(T)
	*list = append(*list, v)
	return v, n.Decode(v)
}

// decodeOrWarn decodes an object that onboarding can do without, and reports whether the object is valid.
func (o *Objects) decodeOrWarn(n *yaml.Node, at string, h header, into any) bool {
	err := n.Decode(into)
	if err != nil {
		o.notes.add(Warning, "correct the manifest", "%s: skipped %s %s: %s", at, h.Kind, h.Metadata.Name, yamlProblem(err))
	}
	return err == nil
}

// namespace returns the metadata of a Namespace, which is empty if the input lacks the object.
func (o *Objects) namespace(name string) metadata {
	if i := slices.IndexFunc(o.namespaces, func(m metadata) bool { return m.Name == name }); i >= 0 {
		return o.namespaces[i]
	}
	return metadata{}
}

// addObject adds one object, and reports whether onboarding depends on the object's namespace.
func (o *Objects) addObject(n *yaml.Node, at string, h header) (needsNamespace bool, err error) {
	group := h.group()
	switch group + "/" + h.Kind {
	case "/Pod":
		return true, o.addPod(n, h, nil)
	case "/Service":
		s, err := decodeInto(&o.services, n)
		s.Metadata = h.Metadata
		return true, err
	case "/ServiceAccount":
		a := new(serviceAccount)
		if err := n.Decode(a); err != nil {
			o.notes.add(Warning, "correct the manifest", "%s: ignored a field of ServiceAccount %s: %s", at, h.Metadata.Name, yamlProblem(err))
		}
		a.Metadata, o.accounts = h.Metadata, append(o.accounts, a)
		return true, nil
	case "/Secret":
		o.secrets = append(o.secrets, h.Metadata)
		return false, nil
	case "rbac.authorization.k8s.io/RoleBinding", "rbac.authorization.k8s.io/ClusterRoleBinding":
		o.addBinding(n, at, h)
		return false, nil
	case "/Namespace":
		o.namespaces = append(o.namespaces, h.Metadata)
		return false, nil
	case "/Node":
		_, err := decodeInto(&o.nodes, n)
		return false, err
	case "/ConfigMap":
		c, err := decodeInto(&o.configMaps, n)
		c.Metadata = h.Metadata
		return false, err
	case "networking.k8s.io/Ingress":
		in, err := decodeInto(&o.ingresses, n)
		in.Metadata = h.Metadata
		return true, err
	case "networking.k8s.io/NetworkPolicy":
		p, err := decodeInto(&o.policies, n)
		p.Metadata = h.Metadata
		return true, err
	case "admissionregistration.k8s.io/MutatingWebhookConfiguration":
		var c webhookConfiguration
		if h.Metadata.Name == webhookName && n.Decode(&c) == nil && len(c.Webhooks) > 0 {
			to := c.Webhooks[0].ClientConfig
			at := to.URL + to.Service.Path // ends with the name of the cluster
			o.cluster, o.serverNamespace = at[strings.LastIndexByte(at, '/')+1:], to.Service.Namespace
		}
		fallthrough
	case "admissionregistration.k8s.io/ValidatingWebhookConfiguration", "apiregistration.k8s.io/APIService", "apiextensions.k8s.io/CustomResourceDefinition":
		var s callbackSource
		if o.decodeOrWarn(n, at, h, &s) {
			o.addCallbacks(s)
		}
		return false, nil
	case "policy.linkerd.io/Server", "consul.hashicorp.com/ServiceDefaults":
		if r := new(protocolResource); o.decodeOrWarn(n, at, h, r) {
			r.Metadata, o.protocols = h.Metadata, append(o.protocols, r)
		}
		return false, nil
	case "kustomize.config.k8s.io/Kustomization", "kustomize.config.k8s.io/Component":
		o.notes.add(Warning, renderHint, "%s is a kustomization, whose changes are not applied to the other files", at)
		return false, nil
	}
	if h.APIVersion == spec.APIVersion {
		return true, o.addDocument(n, at, h)
	}
	// Any kind with a pod template counts, which covers custom resources such as Argo's Rollout.
	builtIn := !strings.Contains(group, ".") || strings.HasSuffix(group, ".k8s.io")
	for _, path := range [][]string{{"spec", "template"}, {"spec", "jobTemplate", "spec", "template"}} {
		if t := manifest.Field(n, path...); t != nil && (builtIn || manifest.Field(t, "spec", "containers") != nil) {
			strategy := manifest.Field(n, "spec", "updateStrategy", "type")
			err := o.addPod(n, h, path)
			o.pods[len(o.pods)-1].manual = strategy != nil && strategy.Value == "OnDelete"
			return true, err
		}
	}
	o.addReferences(n, h, "")
	if !builtIn && !slices.Contains([]string{"ServiceMonitor", "PodMonitor", "PrometheusRule", "Certificate", "HTTPRoute", "GRPCRoute"}, h.Kind) {
		o.custom[h.Metadata.Namespace] = append(o.custom[h.Metadata.Namespace], h.Kind)
	}
	return false, nil
}

// addPod adds a pod, or the pod template at a path of an object.
func (o *Objects) addPod(n *yaml.Node, h header, path []string) error {
	p, err := decodeInto(&o.pods, manifest.Field(n, path...))
	kind, name, template := h.Kind, h.Metadata.Name, path != nil
	for _, owner := range h.Metadata.OwnerReferences {
		if template && owner.Kind != "CronJob" && owner.Kind != "Deployment" {
			continue
		}
		kind, name = owner.Kind, owner.Name
		if hash := h.Metadata.Labels["pod-template-hash"]; kind == "ReplicaSet" && hash != "" {
			kind, name = "Deployment", strings.TrimSuffix(name, "-"+hash)
		} else if hash := h.Metadata.Labels["rollouts-pod-template-hash"]; kind == "ReplicaSet" && hash != "" {
			kind, name = "Rollout", strings.TrimSuffix(name, "-"+hash)
		}
	}
	if kind == h.Kind && name == h.Metadata.Name {
		p.controller = newController(n, h, path)
	}
	if h.Kind == "Job" {
		p.job = h.Metadata.Name
	} else if kind == "Job" {
		p.job = name
	}
	p.Metadata.Namespace, p.template = h.Metadata.Namespace, template
	p.source, p.kind, p.name = kind+" "+h.Metadata.Namespace+"/"+name, kind, name
	p.manual = p.isRunning() && !slices.Contains([]string{"Deployment", "StatefulSet", "DaemonSet", "Job"}, kind)
	return err
}

// addDocument adds a ztmesh document, without the fields that Kubernetes adds to a custom resource.
func (o *Objects) addDocument(n *yaml.Node, at string, h header) error {
	meta := map[string]any{"namespace": h.Metadata.Namespace, "name": h.Metadata.Name}
	for name, all := range map[string]map[string]string{"labels": h.Metadata.Labels, "annotations": h.Metadata.Annotations} {
		maps.DeleteFunc(all, func(key, _ string) bool {
			return key == "kubectl.kubernetes.io/last-applied-configuration" || strings.HasPrefix(key, "ztmesh.dev/") && key != spec.TemporaryLabel
		})
		if len(all) > 0 {
			meta[name] = all
		}
	}
	doc := map[string]any{"apiVersion": h.APIVersion, "kind": h.Kind, "metadata": meta}
	if body := manifest.Field(n, "spec"); body != nil {
		doc["spec"] = body
	}
	text, err := yaml.Marshal(doc)
	if err != nil || h.Metadata.Namespace == "" {
		return err
	}
	docs, problems := spec.Parse([]spec.File{{Name: at, Content: text}})
	if len(problems) > 0 {
		return fmt.Errorf("%s %s: %s", problems[0].Code, problems[0].Path, problems[0].Message)
	}
	o.documents = append(o.documents, docs[0].WithoutPositions())
	return nil
}
