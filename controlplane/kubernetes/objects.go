package kubernetes

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"

	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/cache"

	"github.com/ztmesh/ztmesh/controlplane/internal/inject"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/gatewayapi"
)

// The Kubernetes resources that servers use, in addition to the custom resources returned by resourceOf and
// those in gatewayObjects. The Helm chart's RBAC rules grant access only to these resources.
var (
	podsResource     = corev1.SchemeGroupVersion.WithResource("pods")
	nodesResource    = corev1.SchemeGroupVersion.WithResource("nodes")
	accountsResource = corev1.SchemeGroupVersion.WithResource("serviceaccounts")
	servicesResource = corev1.SchemeGroupVersion.WithResource("services")
	secretsResource  = corev1.SchemeGroupVersion.WithResource("secrets")
	eventsResource   = corev1.SchemeGroupVersion.WithResource("events")
	slicesResource   = schema.GroupVersionResource{Group: "discovery.k8s.io", Version: "v1", Resource: "endpointslices"}
	reviewsResource  = schema.GroupVersionResource{Group: "authentication.k8s.io", Version: "v1", Resource: "tokenreviews"}
	webhookResources = []schema.GroupVersionResource{
		{Group: "admissionregistration.k8s.io", Version: "v1", Resource: "mutatingwebhookconfigurations"},
		{Group: "admissionregistration.k8s.io", Version: "v1", Resource: "validatingwebhookconfigurations"},
	}
)

// resourceOf returns the custom resource for a document kind.
func resourceOf(kind string) schema.GroupVersionResource {
	group, version, _ := strings.Cut(spec.APIVersion, "/")
	return schema.GroupVersionResource{Group: group, Version: version, Resource: spec.Kind{Name: kind}.Plural()}
}

// The types below declare only the Kubernetes object fields that servers read. client-go's typed clients
// would keep every field in memory and link every Kubernetes API into the binary.

type metadata struct {
	metav1.ObjectMeta `json:"metadata"`
}

type nodeObject struct {
	metav1.ObjectMeta `json:"metadata"`
	Status            struct {
		Addresses []corev1.NodeAddress `json:"addresses"`
	} `json:"status"`
}

type podObject struct {
	metav1.ObjectMeta `json:"metadata"`
	Spec              struct {
		NodeName           string      `json:"nodeName"`
		HostNetwork        bool        `json:"hostNetwork"`
		ServiceAccountName string      `json:"serviceAccountName"`
		InitContainers     []container `json:"initContainers"`
		Containers         []container `json:"containers"`
	} `json:"spec"`
	Status struct {
		Phase      corev1.PodPhase `json:"phase"`
		PodIP      string          `json:"podIP"`
		PodIPs     []corev1.PodIP  `json:"podIPs"`
		Conditions []podCondition  `json:"conditions"`

		InitContainerStatuses []containerStatus `json:"initContainerStatuses"`
	} `json:"status"`
}

type container struct {
	Name  string                 `json:"name"`
	Ports []corev1.ContainerPort `json:"ports"`
	Key   solverKey              `json:"args"`
}

type containerStatus struct {
	Name    string `json:"name"`
	Started bool   `json:"started"`
	Ready   bool   `json:"ready"`
}

type podCondition struct {
	Type   string `json:"type"`
	Status string `json:"status"`
}

// The "is" method reports whether the pod has the given UID and has not terminated. The receiver may be nil.
func (p *podObject) is(uid string) bool {
	return p != nil && string(p.UID) == uid && p.Status.Phase != corev1.PodSucceeded && p.Status.Phase != corev1.PodFailed
}

// hasSidecar reports whether the sidecar was injected into the pod. It ignores the pod's labels, because anyone who
// can edit the pod can change them.
func (p *podObject) hasSidecar() bool {
	return slices.ContainsFunc(p.Spec.InitContainers, func(c container) bool { return c.Name == inject.SidecarName })
}

// addresses returns the pod's IP addresses, starting with the primary one.
func (p *podObject) addresses() []string {
	if second := p.secondAddress(); second != "" {
		return []string{p.Status.PodIP, second}
	}
	return []string{p.Status.PodIP}
}

// secondAddress returns a dual-stack pod's address in the other IP family, or "".
func (p *podObject) secondAddress() string {
	if len(p.Status.PodIPs) < 2 {
		return ""
	}
	return usableAddress(p.Status.PodIPs[1].IP)
}

// ports returns the ports that the pod's application containers declare.
func (p *podObject) ports() (out []corev1.ContainerPort) {
	for _, c := range slices.Concat(p.Spec.Containers, p.Spec.InitContainers) {
		if c.Name != inject.SidecarName {
			out = append(out, c.Ports...)
		}
	}
	return out
}

type serviceObject struct {
	metav1.ObjectMeta `json:"metadata"`
	Spec              struct {
		ClusterIPs      []string               `json:"clusterIPs"`
		Selector        map[string]string      `json:"selector"`
		Ports           []corev1.ServicePort   `json:"ports"`
		SessionAffinity corev1.ServiceAffinity `json:"sessionAffinity"`

		Type                     corev1.ServiceType                  `json:"type"`
		ExternalIPs              []string                            `json:"externalIPs"`
		LoadBalancerIP           string                              `json:"loadBalancerIP"`
		LoadBalancerSourceRanges []string                            `json:"loadBalancerSourceRanges"`
		InternalTrafficPolicy    corev1.ServiceInternalTrafficPolicy `json:"internalTrafficPolicy"`
		ExternalTrafficPolicy    corev1.ServiceExternalTrafficPolicy `json:"externalTrafficPolicy"`
	} `json:"spec"`
	Status struct {
		LoadBalancer corev1.LoadBalancerStatus `json:"loadBalancer"`
	} `json:"status"`
}

// sliceObject is an EndpointSlice.
type sliceObject struct {
	metav1.ObjectMeta `json:"metadata"`
	Ports             []corev1.EndpointPort `json:"ports"`
	Endpoints         []sliceEntry          `json:"endpoints"`
}

type sliceEntry struct {
	Addresses []string `json:"addresses"`
	TargetRef struct {
		Name string    `json:"name"`
		UID  types.UID `json:"uid"`
	} `json:"targetRef"`
	Conditions struct {
		Ready   *bool `json:"ready"` // nil means true
		Serving bool  `json:"serving"`
	} `json:"conditions"`
}

func (e sliceEntry) isReady() bool { return e.Conditions.Ready == nil || *e.Conditions.Ready }

type secretObject struct {
	metav1.ObjectMeta `json:"metadata"`
	Data              map[string]string `json:"data"` // base64-encoded values
}

type webhookObject struct {
	metav1.ObjectMeta `json:"metadata"`
	Webhooks          []struct {
		ClientConfig struct {
			CABundle []byte `json:"caBundle"`
		} `json:"clientConfig"`
	} `json:"webhooks"`
}

// document is a ztmesh custom resource without most of its spec.
type document struct {
	metav1.ObjectMeta `json:"metadata"`
	Kind              string         `json:"kind"`
	Status            documentStatus `json:"status"`
	Spec              struct {
		Attest any `json:"attest"` // untyped, so that an invalid object cannot make the informer fail
		Serves any `json:"serves"`
	} `json:"spec"`
}

func (d *document) key() spec.Key {
	return spec.Key{Kind: d.Kind, Namespace: d.Namespace, Name: d.Name}
}

// reduce converts a Kubernetes object to type T, dropping the fields that T does not declare. It also drops
// metadata.managedFields and most annotations. It keeps those that the servers interpret, and any Service annotation
// that contains IP addresses.
func reduce[T any](object any) (*T, error) {
	switch o := object.(type) {
	case *T:
		return o, nil
	case *unstructured.Unstructured:
		annotations := o.GetAnnotations()
		maps.DeleteFunc(annotations, func(key, value string) bool {
			return key != inject.WeightAnnotation && key != rolloutAnnotation && key != gatewayapi.SharedHostsAnnotation && key != gatewayapi.NamespacesAnnotation &&
				key != gatewayapi.SolversAnnotation && (o.GetKind() != "Service" || listedAddresses(value) == nil)
		})
		o.SetAnnotations(annotations)
		o.SetManagedFields(nil)
		out := new(T)
		return out, runtime.DefaultUnstructuredConverter.FromUnstructured(o.Object, out)
	}
	return nil, fmt.Errorf("unexpected object %T", object)
}

// objects is the informer cache for one resource. The cached objects must not be modified.
type objects[T any] struct {
	resource schema.GroupVersionResource
	store    cache.Store
}

// get returns the named object, or nil if it is not in the cache.
func (o objects[T]) get(namespace, name string) *T {
	found, _, _ := o.store.GetByKey(cache.NewObjectName(namespace, name).String()) // a lookup in the in-memory store cannot fail
	out, _ := found.(*T)
	return out
}

// all yields the cached objects in no particular order.
func (o objects[T]) all(yield func(*T) bool) {
	for _, object := range o.store.List() {
		if !yield(object.(*T)) {
			return
		}
	}
}

// notInstalled reports whether a list of a ztmesh resource failed because the cluster has an older chart, which lacks
// that resource. No such objects can exist, and the other kinds must keep working until the chart is upgraded.
//
// The error alone does not show the cause, because the API server checks permissions before it looks up the resource.
func notInstalled(ctx context.Context, api rest.Interface, resource schema.GroupVersionResource, listed error) bool {
	if api == nil || !apierrors.IsForbidden(listed) && !apierrors.IsNotFound(listed) {
		return false
	}
	raw, err := api.Get().AbsPath("/apis", resource.Group, resource.Version).DoRaw(ctx)
	var served metav1.APIResourceList
	if err != nil || json.Unmarshal(raw, &served) != nil || len(served.APIResources) == 0 {
		return false
	}
	return !slices.ContainsFunc(served.APIResources, func(r metav1.APIResource) bool { return r.Name == resource.Resource })
}
