package onboard

import (
	"cmp"
	"context"
	"errors"
	"regexp"
	"slices"
	"strings"

	"go.yaml.in/yaml/v3"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/identity/names"
	"github.com/ztmesh/ztmesh/internal/manifest"
)

// This file reads the objects that only the splitting of service accounts needs.

const rbacVersion = "rbac.authorization.k8s.io/v1"

// A controller is an object with a pod template, or a pod without an owner.
type controller struct {
	header
	path      []string // the fields that lead to the template
	keepsPods bool     // a change of the template does not replace all pods
}

func newController(n *yaml.Node, h header, path []string) *controller {
	value := func(path ...string) string { return cmp.Or(manifest.Field(n, path...), &yaml.Node{}).Value }
	return &controller{h, path, h.Kind == "ReplicaSet" || h.Kind == "ReplicationController" || value("spec", "paused") == "true" ||
		value("spec", "updateStrategy", "type") == "OnDelete" || cmp.Or(value("spec", "updateStrategy", "rollingUpdate", "partition"), "0") != "0"}
}

func (c *controller) isImmutable() bool { return c.Kind == "Job" || c.Kind == "Pod" }

// resource returns kubectl's name for the controller's kind, such as deployment.apps.
func (c *controller) resource() string {
	return strings.TrimSuffix(strings.ToLower(c.Kind)+"."+c.group(), ".")
}

type serviceAccount struct {
	Metadata         metadata          `yaml:"metadata"`
	Automount        *bool             `yaml:"automountServiceAccountToken"`
	ImagePullSecrets []secretReference `yaml:"imagePullSecrets"`
	Secrets          []secretReference `yaml:"secrets"`
}

type secretReference struct {
	Name string `yaml:"name"`
}

// binding is a RoleBinding or a ClusterRoleBinding.
type binding struct {
	header   `yaml:",inline"`
	RoleRef  map[string]string `yaml:"roleRef"`
	Subjects []subject         `yaml:"subjects"`
}

func (b *binding) String() string {
	return b.Kind + " " + strings.TrimPrefix(b.Metadata.Namespace+"/"+b.Metadata.Name, "/")
}

type subject struct {
	Kind      string `yaml:"kind"`
	Namespace string `yaml:"namespace"`
	Name      string `yaml:"name"`
}

// userPrefix precedes NAMESPACE:NAME in the user name of a service account.
const userPrefix = "system:serviceaccount:"

// account returns the service account that a binding's subject names, or empty strings.
func (s subject) account(b *binding) (namespace, name string) {
	if s.Kind == "ServiceAccount" {
		return cmp.Or(s.Namespace, b.Metadata.Namespace), s.Name
	}
	if rest, ok := strings.CutPrefix(s.Name, userPrefix); ok && s.Kind == "User" {
		namespace, name, _ = strings.Cut(rest, ":")
	}
	return namespace, name
}

func (o *Objects) addBinding(n *yaml.Node, at string, h header) {
	if h.Kind == "ClusterRoleBinding" {
		h.Metadata.Namespace = ""
	}
	if b := new(binding); o.decodeOrWarn(n, at, h, b) {
		b.header, o.bindings = h, append(o.bindings, b)
	}
}

// An accountReference is a mention of a service account in an object that onboarding cannot adapt.
type accountReference struct{ object, namespace, account string }

// qualifiedAccount matches a service account in a user name, a SPIFFE ID or a member of Google Cloud IAM.
var qualifiedAccount = regexp.MustCompile(`(?:` + userPrefix + `|/ns/|\.svc\.id\.goog\[)([a-z0-9-]+)(?::|/sa/|/)([a-z0-9.-]+)`)

// addReferences finds the service accounts in a value of an object. The key is the name of the value's field.
func (o *Objects) addReferences(n *yaml.Node, h header, key string) {
	object := h.Kind + " " + h.Metadata.Name
	for _, m := range qualifiedAccount.FindAllStringSubmatch(n.Value, -1) {
		o.references = append(o.references, accountReference{object, m[1], m[2]})
	}
	if strings.Contains(strings.ToLower(key), "serviceaccount") && names.Host(n.Value) {
		o.references = append(o.references, accountReference{object, h.Metadata.Namespace, n.Value})
	}
	for i, child := range n.Content {
		switch {
		case n.Kind != yaml.MappingNode, i%2 == 1 && n.Content[i-1].Value == "name":
			o.addReferences(child, h, key)
		case i%2 == 1:
			o.addReferences(child, h, n.Content[i-1].Value)
		}
	}
}

// ReadAccounts adds what a cluster knows about the service accounts of the selected namespaces. It never reads Secrets.
func (o *Objects) ReadAccounts(ctx context.Context, cluster Cluster, wanted []string) error {
	namespaces, err := o.selectNamespaces(wanted)
	if err != nil {
		return nil //nolint:nilerr // Kubernetes reports this error
	}
	live := &Objects{custom: map[string][]string{}, lenient: true}
	list := func(apiVersion, resource, namespace string) bool {
		if err != nil {
			return false
		}
		body, failure := cluster(ctx, Request{APIVersion: apiVersion, Resource: resource, Namespace: namespace})
		if failure == nil {
			err = live.readResponse(resource, body)
		} else if !errors.Is(failure, ErrForbidden) && !errors.Is(failure, ErrNotFound) {
			err = errorf(`check that "kubectl get pods" works`, "cannot list %s: %v", resource, failure)
		}
		return failure == nil
	}
	unlisted := func(what string) {
		live.notes.add(Warning, "ask a cluster administrator to run the command, or to bind the same roles to the new accounts",
			"cannot list %s, so the new service accounts lack any roles that those bindings give to the shared ones", what)
	}
	for _, ns := range namespaces {
		if !list("v1", "serviceaccounts", ns) {
			return cmp.Or(err, errorf("ask for the role admin in the namespace", "cannot list the service accounts of namespace %s", ns))
		}
		if o.live {
			list("apps/v1", "replicasets", ns)
			list("v1", "replicationcontrollers", ns)
			list("argoproj.io/v1alpha1", "rollouts", ns)
		}
	}
	if !list(rbacVersion, "clusterrolebindings", "") {
		unlisted("ClusterRoleBindings")
	}
	if !list(rbacVersion, "rolebindings", "") {
		unlisted("the RoleBindings of other namespaces")
		for _, ns := range namespaces {
			if !list(rbacVersion, "rolebindings", ns) {
				unlisted("the RoleBindings of namespace " + ns)
			}
		}
	}
	resources := []string{"blocks", "services", "edgeroutes", "serviceroutes", "assertions"}
	if !o.live { // ReadCluster has read these
		resources = append(resources, "workloads", "grants", "segments")
	}
	for _, resource := range resources {
		if !list(spec.APIVersion, resource, "") {
			for _, ns := range namespaces {
				list(spec.APIVersion, resource, ns)
			}
		}
	}
	if err != nil {
		return err
	}
	o.appliedAccounts, o.related = live.accounts, live.documents
	o.bindings, o.notes = append(o.bindings, live.bindings...), append(o.notes, live.notes...)
	// The ReplicaSets of a Deployment or a Rollout hold its earlier templates.
	o.pods = append(o.pods, slices.DeleteFunc(live.pods, func(p *pod) bool {
		return p.controller == nil || len(p.controller.Metadata.OwnerReferences) > 0
	})...)
	o.accountsRead = true
	return nil
}
