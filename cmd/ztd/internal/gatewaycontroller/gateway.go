package gatewaycontroller

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"time"

	"k8s.io/apimachinery/pkg/api/meta"
	"k8s.io/apimachinery/pkg/api/validate/content"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/util/yaml"
	gwv1 "sigs.k8s.io/gateway-api/apis/v1"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/gatewayapi"
)

const serviceTypeAnnotation = "ztmesh.dev/service-type"

// harmlessPrefixes lists the prefixes of the labels and annotations that a Gateway may set on objects other than its
// Service. A list of dangerous prefixes could not be complete, because any injector, network plugin or container runtime
// may define keys that add containers or privileges to a pod.
var harmlessPrefixes = []string{"app.kubernetes.io", "prometheus.io"}

// excluded reports whether the webhook skips a namespace, so that no gateway can run there.
func (c Config) excluded(namespace string) bool {
	return namespace == c.Namespace || namespace == metav1.NamespaceSystem
}

// watches reports whether the controller has permissions in a namespace.
func (c Config) watches(namespace string) bool {
	return len(c.Watched) == 0 || slices.Contains(c.Watched, namespace)
}

func (w *worker) reconcileGateway(ctx context.Context) (time.Duration, error) {
	g := get[gwv1.Gateway](w.gateways, w.namespace+"/"+w.gateway)
	if g == nil || g.DeletionTimestamp != nil {
		return 0, nil // the garbage collector deletes the objects
	}
	accepted := meta.FindStatusCondition(g.Status.Conditions, string(gwv1.GatewayConditionAccepted))
	switch class := get[gwv1.GatewayClass](w.classes, string(g.Spec.GatewayClassName)); {
	case class == nil: // a typo must not release the load balancer's address
		return 0, nil
	case class.Spec.ControllerName != gatewayapi.ControllerName:
		return 0, w.prune(ctx, g, nil)
	case w.excluded(g.Namespace):
		w.warn(ctx, g, "DeployFailed", "a gateway cannot run in the namespace "+g.Namespace+", whose pods get no proxy; use another namespace, such as edge")
	case !w.watches(g.Namespace): // the servers report this in the Gateway's status
	case accepted == nil || accepted.Status != metav1.ConditionTrue:
	case accepted.ObservedGeneration != g.Generation: // the condition may even be from the controller of a previous class
	case meta.IsStatusConditionTrue(g.Status.Conditions, gatewayapi.PartiallyInvalid): // a rejection need not follow a new generation
	default:
		// A replica whose cache lags would undo the changes of the other.
		live, err := w.resource("Gateway").List(ctx, metav1.ListOptions{FieldSelector: "metadata.name=" + g.Name})
		if err != nil {
			return 0, w.failure("read", "Gateway", g.Name, err)
		} else if len(live.Items) == 0 || live.Items[0].GetResourceVersion() != g.ResourceVersion {
			return time.Second, nil
		}
		return resyncInterval, w.deploy(ctx, g)
	}
	return resyncInterval, nil
}

// deploy applies the objects of a Gateway. It stops at the first failure, because the pods must not run with another
// owner's service account, and the Service must not select another owner's pods.
func (w *worker) deploy(ctx context.Context, g *gwv1.Gateway) error {
	objects, ignored, err := w.render(g)
	if err != nil {
		return err
	}
	if len(ignored) > 0 {
		w.warn(ctx, g, "MetadataIgnored", "spec.infrastructure cannot set keys that ztmesh or the chart's values reserve; remove "+strings.Join(ignored, ", "))
	}
	for _, o := range objects {
		if err := w.apply(ctx, o, func(old metav1.Object) bool { return metav1.IsControlledBy(old, g) }); err != nil {
			return err
		}
	}
	return w.prune(ctx, g, objects)
}

// prune deletes the objects of a Gateway that are not in a list.
func (w *worker) prune(ctx context.Context, g *gwv1.Gateway, keep []*object) (err error) {
	for kind, stores := range w.deployed {
		if slices.ContainsFunc(keep, func(o *object) bool { return o.GetKind() == kind }) {
			continue
		}
		for _, o := range list[metadata](stores...) {
			if o.Namespace == g.Namespace && metav1.IsControlledBy(o, g) {
				err = errors.Join(err, w.remove(ctx, o))
			}
		}
	}
	return err
}

// applyOrder lists the kinds that a template can have. The NetworkPolicy admits a new port before the Service publishes it.
var applyOrder = []string{"ServiceAccount", "Role", "RoleBinding", "Deployment", "NetworkPolicy", "Service", "PodDisruptionBudget"}

// parseObjects returns the objects of a template in the order in which they are applied.
func parseObjects(text string) (out []*object, err error) {
	for decoder := yaml.NewYAMLToJSONDecoder(strings.NewReader(text)); ; {
		o := &object{}
		if err := decoder.Decode(&o.Object); errors.Is(err, io.EOF) {
			break
		} else if err != nil {
			return nil, err
		}
		if o.IsList() {
			o.Object = firstItem(o.Object["items"])
		}
		if o.Object == nil {
			continue
		}
		if !slices.Contains(applyOrder, o.GetKind()) {
			return nil, fmt.Errorf("the kind %q is not supported", o.GetKind())
		}
		out = append(out, o)
	}
	if out == nil {
		return nil, errors.New("it has no objects")
	}
	slices.SortFunc(out, func(a, b *object) int {
		return slices.Index(applyOrder, a.GetKind()) - slices.Index(applyOrder, b.GetKind())
	})
	return out, nil
}

// render returns the objects of a Gateway, and the reserved keys in its spec.infrastructure.
func (c Config) render(g *gwv1.Gateway) (objects []*object, ignored []string, err error) {
	serviceType := g.Annotations[serviceTypeAnnotation]
	if !slices.Contains([]string{"", "LoadBalancer", "NodePort", "ClusterIP"}, serviceType) {
		return nil, nil, fmt.Errorf("annotation %s is %.64q; set it to LoadBalancer, NodePort or ClusterIP", serviceTypeAnnotation, serviceType)
	}
	var published, admitted []any
	for _, port := range portsOf(g) {
		published = append(published, fields{"name": fmt.Sprint("tcp-", port), "protocol": "TCP", "port": port, "targetPort": port})
		admitted = append(admitted, fields{"port": port})
	}
	if published == nil {
		return nil, nil, errors.New("the Gateway has no port to publish; add an HTTP or HTTPS listener on a port that the proxy does not reserve")
	}
	objects, err = parseObjects(strings.NewReplacer("GATEWAY_NAMESPACE", g.Namespace, "GATEWAY_NAME", gatewayapi.ResourceName(g.Name)).Replace(c.Template))
	for _, o := range objects {
		o.SetOwnerReferences([]metav1.OwnerReference{{APIVersion: gwv1.GroupVersion.String(), Kind: "Gateway", Name: g.Name, UID: g.UID, Controller: new(true)}})
		ignored = append(ignored, c.addMetadata(o, g)...)
		switch body := asFields(o.Object["spec"]); o.GetKind() {
		case "Deployment":
			ignored = append(ignored, c.addMetadata(&object{Object: asFields(body["template"])}, g)...)
		case "NetworkPolicy":
			firstItem(body["ingress"])["ports"] = admitted
		case "Service":
			body["ports"] = published
			setServiceType(body, serviceType)
		}
	}
	slices.Sort(ignored)
	return objects, slices.Compact(ignored), err
}

// portsOf returns the sorted ports that a Gateway's Service publishes.
func portsOf(g *gwv1.Gateway) (ports []int64) {
	for _, l := range g.Spec.Listeners {
		reserved := l.Port == spec.EgressPort || slices.Contains(spec.SidecarPorts, uint32(l.Port))
		if !reserved && (l.Protocol == gwv1.HTTPProtocolType || l.Protocol == gwv1.HTTPSProtocolType) {
			ports = append(ports, int64(l.Port))
		}
	}
	slices.Sort(ports)
	return slices.Compact(ports)
}

// setServiceType overrides the type in a Service's spec, and adapts the fields that depend on the type.
func setServiceType(service fields, serviceType string) {
	if serviceType == "" {
		return
	}
	service["type"], service["externalTrafficPolicy"] = serviceType, cmp.Or(service["externalTrafficPolicy"], "Local")
	if serviceType == "ClusterIP" {
		delete(service, "externalTrafficPolicy")
	}
	if serviceType != "LoadBalancer" {
		delete(service, "loadBalancerClass")
		delete(service, "loadBalancerSourceRanges")
	}
}

// addMetadata adds the labels and annotations of a Gateway to an object or a pod template. It returns the reserved keys.
func (c Config) addMetadata(o *object, g *gwv1.Gateway) (ignored []string) {
	labels := map[string]string{}
	maps.Copy(labels, o.GetLabels())
	labels[managerLabel], labels[gwv1.GatewayNameLabelKey] = manager, g.Name
	if len(g.Name) > content.LabelValueMaxLength {
		labels[gwv1.GatewayNameLabelKey] = gatewayapi.ResourceName(g.Name)
	}
	o.SetLabels(labels)
	add := func(field, key, value string) {
		prefix, _, qualified := strings.Cut(key, "/")
		plain := !qualified && !strings.Contains(key, ".") // container runtimes read keys such as io.kubernetes.cri-o.Devices
		switch own, set, _ := unstructured.NestedString(o.Object, "metadata", field, key); {
		case set && own == value:
		case set, strings.HasSuffix("."+prefix, ".ztmesh.dev"), key == "pod-template-hash":
			ignored = append(ignored, key)
		case plain, o.GetKind() == "Service", slices.Contains(harmlessPrefixes, prefix), slices.Contains(c.MetadataPrefixes, prefix):
			_ = unstructured.SetNestedField(o.Object, value, "metadata", field, key) // both fields are maps
		}
	}
	if in := g.Spec.Infrastructure; in != nil {
		for key, value := range in.Labels {
			add("labels", string(key), string(value))
		}
		for key, value := range in.Annotations {
			add("annotations", string(key), string(value))
		}
	}
	return ignored
}

// asFields returns a JSON object, or an empty one if v has another type.
func asFields(v any) fields {
	if f, ok := v.(fields); ok {
		return f
	}
	return fields{}
}

// firstItem is like asFields for the first item of a JSON list.
func firstItem(v any) fields {
	if items, _ := v.([]any); len(items) > 0 {
		return asFields(items[0])
	}
	return fields{}
}
