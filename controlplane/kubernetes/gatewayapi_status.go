package kubernetes

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"k8s.io/apimachinery/pkg/api/equality"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	"k8s.io/apimachinery/pkg/api/meta"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"
	gwv1 "sigs.k8s.io/gateway-api/apis/v1"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/gatewayapi"
)

// routeObject is an HTTPRoute or a GRPCRoute.
type routeObject struct {
	kind    string
	meta    *metav1.ObjectMeta
	parents []gwv1.RouteParentStatus
}

func (r routeObject) key() spec.Key {
	return spec.Key{Kind: r.kind, Namespace: r.meta.Namespace, Name: r.meta.Name}
}

func routeObjects(objects gatewayapi.Objects) (out []routeObject) {
	for _, r := range objects.HTTPRoutes {
		out = append(out, routeObject{gatewayapi.KindHTTPRoute, &r.ObjectMeta, r.Status.Parents})
	}
	for _, r := range objects.GRPCRoutes {
		out = append(out, routeObject{gatewayapi.KindGRPCRoute, &r.ObjectMeta, r.Status.Parents})
	}
	return out
}

// report updates the status of the objects whose documents are stored. It returns false if it has reached maxWrites.
func (d *deriver) report(ctx context.Context, t *translation) (settled bool, _ error) {
	var errs []error
	writes, pending := 0, map[spec.Key]bool{}
	for _, c := range t.Changes {
		pending[c.Source] = true
	}
	write := func(resource string, o *metav1.ObjectMeta, was, status map[string]any) {
		if writes == maxWrites || equality.Semantic.DeepEqual(was, status) {
			return
		}
		writes++
		change := map[string]any{"metadata": map[string]string{"resourceVersion": o.ResourceVersion}, "status": status}
		err := patch(ctx, d.client.Resource(gatewayResource(resource)).Namespace(o.Namespace), o.Name, types.MergePatchType, change, "status")
		if !apierrors.IsConflict(err) && !apierrors.IsNotFound(err) { // the informer will deliver the newer object
			errs = append(errs, err)
		}
	}
	for _, c := range t.objects.Classes {
		if s, ok := t.Classes[c.Name]; ok {
			write("gatewayclasses", &c.ObjectMeta, map[string]any{"conditions": c.Status.Conditions, "supportedFeatures": c.Status.SupportedFeatures},
				map[string]any{"conditions": observed(c.Status.Conditions, s.Conditions, generations{c.Generation, c.Generation}), "supportedFeatures": s.SupportedFeatures})
		}
	}
	for _, g := range t.objects.Gateways {
		if key := (spec.Key{Kind: gatewayapi.KindGateway, Namespace: g.Namespace, Name: g.Name}); t.Gateways[key] != nil && !pending[key] {
			write("gateways", &g.ObjectMeta, gatewayFields(&g.Status), gatewayFields(t.gatewayStatus(key, g)))
		}
	}
	for _, r := range routeObjects(t.objects) {
		if !pending[r.key()] && !d.batches.waits(r.key()) && !slices.ContainsFunc(t.Routes[r.key()], func(p *gatewayapi.Parent) bool { return pending[p.Source] }) {
			write(strings.ToLower(r.kind)+"s", r.meta, map[string]any{"parents": r.parents}, map[string]any{"parents": d.routeStatus(t, r)})
		}
	}
	return writes < maxWrites, errors.Join(errs...)
}

// gatewayFields lists empty fields too, so that a merge patch clears them.
func gatewayFields(s *gwv1.GatewayStatus) map[string]any {
	return map[string]any{"addresses": s.Addresses, "conditions": s.Conditions, "listeners": s.Listeners}
}

func (t *translation) gatewayStatus(key spec.Key, g *gwv1.Gateway) *gwv1.GatewayStatus {
	s := t.Gateways[key]
	addresses, ready := t.services.addressesOf(g)
	gatewayapi.SetProgrammed(s, key, addresses, ready)
	of := generationsOf(&g.ObjectMeta, g.Status.Conditions, s.Conditions)
	s.Conditions = observed(g.Status.Conditions, s.Conditions, of)
	for i, l := range s.Listeners {
		var was []metav1.Condition
		if j := slices.IndexFunc(g.Status.Listeners, func(o gwv1.ListenerStatus) bool { return o.Name == l.Name }); j >= 0 {
			was = g.Status.Listeners[j].Conditions
		}
		s.Listeners[i].Conditions = observed(was, l.Conditions, of)
	}
	return s
}

// routeStatus keeps the entries of other controllers and the order of all entries, so that controllers do not undo each other's writes.
func (d *deriver) routeStatus(t *translation, r routeObject) []gwv1.RouteParentStatus {
	parents := t.Routes[r.key()]
	describes := func(s gwv1.RouteParentStatus, p *gatewayapi.Parent) bool {
		return s.ControllerName == gatewayapi.ControllerName && equality.Semantic.DeepEqual(s.ParentRef, p.Ref)
	}
	out := slices.DeleteFunc(append([]gwv1.RouteParentStatus{}, r.parents...), func(s gwv1.RouteParentStatus) bool {
		return s.ControllerName == gatewayapi.ControllerName && !slices.ContainsFunc(parents, func(p *gatewayapi.Parent) bool { return describes(s, p) })
	})
	for _, p := range parents {
		i := slices.IndexFunc(out, func(s gwv1.RouteParentStatus) bool { return describes(s, p) })
		if i < 0 {
			i, out = len(out), append(out, gwv1.RouteParentStatus{ParentRef: p.Ref, ControllerName: gatewayapi.ControllerName})
		}
		was, conditions := out[i].Conditions, p.Conditions(t.view.Index, d.cfg.Now())
		out[i].Conditions = observed(was, conditions, generationsOf(r.meta, was, conditions))
	}
	return out
}

// generations holds an object's latest generation, and the one that is serving.
type generations struct{ latest, active int64 }

// generationsOf takes the generation of a retained version from the previous status, because the documents do not record it.
func generationsOf(o *metav1.ObjectMeta, was, conditions []metav1.Condition) generations {
	if meta.FindStatusCondition(conditions, gatewayapi.PartiallyInvalid) == nil {
		return generations{o.Generation, o.Generation}
	}
	if meta.IsStatusConditionTrue(was, accepted) {
		return generations{o.Generation, meta.FindStatusCondition(was, accepted).ObservedGeneration}
	}
	return generations{o.Generation, o.Generation - 1}
}

// observed returns an object's conditions with the given ones set. It keeps those that other controllers have added.
func observed(was, conditions []metav1.Condition, of generations) []metav1.Condition {
	out := slices.DeleteFunc(slices.Clone(was), func(c metav1.Condition) bool {
		own := strings.HasPrefix(c.Type, "ztmesh.dev/") || c.Type == gatewayapi.PartiallyInvalid || c.Type == gatewayapi.Programmed
		return own && meta.FindStatusCondition(conditions, c.Type) == nil
	})
	for _, c := range conditions {
		c.ObservedGeneration = of.latest
		if c.Status == metav1.ConditionTrue && (c.Type == accepted || c.Type == gatewayapi.Programmed) {
			c.ObservedGeneration = of.active
		}
		meta.SetStatusCondition(&out, c)
	}
	return out
}

// gatewayProblems returns a message for each Gateway API object whose conditions report a problem.
func (c *cluster) gatewayProblems(v *view.View) (out []statusProblem) {
	switch {
	case !c.gatewayAPI.enabled() && c.sources(v) != nil:
		return clusterProblems("this server ignores changes to Gateways and their routes; start all servers with --kubernetes-gateway-api " + c.name)
	case !c.gatewayAPI.synced():
		return clusterProblems("Gateway API objects are not being applied; install the CRDs of Gateway API v1.6, and set the Helm value gatewayAPI.enabled")
	}
	add := func(kind string, o *metav1.ObjectMeta, conditions []metav1.Condition) {
		if slices.ContainsFunc(conditions, func(c metav1.Condition) bool {
			return c.Type == gatewayapi.PartiallyInvalid || c.Status == metav1.ConditionFalse
		}) {
			text := fmt.Sprintf("%s %s/%s is not fully in effect; run \"kubectl describe %s -n %[2]s %[3]s\" to see why", kind, o.Namespace, o.Name, strings.ToLower(kind))
			out = append(out, statusProblem{o.Namespace, text})
		}
	}
	objects := c.gatewayAPI.list()
	for _, g := range objects.Gateways {
		if class := c.gatewayAPI.classes.get("", string(g.Spec.GatewayClassName)); class != nil && class.Spec.ControllerName == gatewayapi.ControllerName {
			add(gatewayapi.KindGateway, &g.ObjectMeta, g.Status.Conditions)
			for _, l := range g.Status.Listeners {
				add(gatewayapi.KindGateway, &g.ObjectMeta, l.Conditions)
			}
		}
	}
	for _, r := range routeObjects(objects) {
		for _, p := range r.parents {
			if p.ControllerName == gatewayapi.ControllerName {
				add(r.kind, r.meta, p.Conditions)
			}
		}
	}
	return slices.Compact(sortedByText(out))
}
