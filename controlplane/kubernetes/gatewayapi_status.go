package kubernetes

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"k8s.io/apimachinery/pkg/api/equality"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	"k8s.io/apimachinery/pkg/api/meta"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"
	gwv1 "sigs.k8s.io/gateway-api/apis/v1"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/gatewayapi"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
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
			write("gateways", &g.ObjectMeta, gatewayFields(&g.Status), gatewayFields(d.gatewayStatus(t, key, g)))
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

func (d *deriver) gatewayStatus(t *translation, key spec.Key, g *gwv1.Gateway) *gwv1.GatewayStatus {
	s := t.Gateways[key]
	addresses, ready := t.services.addressesOf(g)
	gatewayapi.SetProgrammed(s, key, addresses, ready)
	of := generationsOf(&g.ObjectMeta, g.Status.Conditions, s.Conditions)
	d.awaitProxies(t, &g.ObjectMeta, &gatewayapi.Parent{Key: key}, g.Status.Conditions, s.Conditions, of)
	s.Conditions = observed(g.Status.Conditions, s.Conditions, of)
	for i, l := range s.Listeners {
		var was []metav1.Condition
		if j := slices.IndexFunc(g.Status.Listeners, func(o gwv1.ListenerStatus) bool { return o.Name == l.Name }); j >= 0 {
			was = g.Status.Listeners[j].Conditions
		}
		d.awaitProxies(t, &g.ObjectMeta, &gatewayapi.Parent{Key: key}, was, l.Conditions, of)
		s.Listeners[i].Conditions = observed(was, l.Conditions, of)
	}
	return s
}

// routeStatus keeps the entries of other controllers and the order of all entries, so that controllers do not undo each other's writes.
// It holds a new status back while the proxies are catching up, because clients send requests as soon as a route is accepted.
func (d *deriver) routeStatus(t *translation, r routeObject) []gwv1.RouteParentStatus {
	parents := t.Routes[r.key()]
	describes := func(s gwv1.RouteParentStatus, p *gatewayapi.Parent) bool {
		return s.ControllerName == gatewayapi.ControllerName && equality.Semantic.DeepEqual(s.ParentRef, p.Ref)
	}
	out := slices.DeleteFunc(append([]gwv1.RouteParentStatus{}, r.parents...), func(s gwv1.RouteParentStatus) bool {
		return s.ControllerName == gatewayapi.ControllerName && !slices.ContainsFunc(parents, func(p *gatewayapi.Parent) bool { return describes(s, p) })
	})
	held := false
	for _, p := range parents {
		i := slices.IndexFunc(out, func(s gwv1.RouteParentStatus) bool { return describes(s, p) })
		if i < 0 {
			i, out = len(out), append(out, gwv1.RouteParentStatus{ParentRef: p.Ref, ControllerName: gatewayapi.ControllerName})
		}
		was, conditions := out[i].Conditions, p.Conditions(t.view.Index, d.cfg.Now())
		of := generationsOf(r.meta, was, conditions)
		held = d.awaitProxies(t, r.meta, p, was, conditions, of) && of.active == of.latest && !isTrueFor(was, accepted, of.latest) || held
		out[i].Conditions = observed(was, conditions, of)
	}
	if held {
		return r.parents
	}
	return out
}

// proxyWait is the wait for the proxies to get one generation of an object.
type proxyWait struct {
	revision uint64 // the first one that was seen to have the generation
	began    time.Time
}

func (d *deriver) isRecent(r proxyWait) bool { return d.cfg.Now().Sub(r.began) < maxHold }

func isTrueFor(conditions []metav1.Condition, name string, generation int64) bool {
	c := meta.FindStatusCondition(conditions, name)
	return c != nil && c.Status == metav1.ConditionTrue && c.ObservedGeneration == generation
}

// awaitProxies keeps Programmed false until the connected proxies have received an object's generation. It reports whether
// a proxy is lagging and maxHold has not passed yet. The message never names a proxy of an unrelated namespace.
func (d *deriver) awaitProxies(t *translation, o *metav1.ObjectMeta, p *gatewayapi.Parent, was, conditions []metav1.Condition, of generations) bool {
	c := meta.FindStatusCondition(conditions, gatewayapi.Programmed)
	if c == nil || c.Status != metav1.ConditionTrue || isTrueFor(was, c.Type, of.active) {
		return false
	}
	id, gateway := version{}.with(&document{ObjectMeta: *o}), spec.Ref{Namespace: p.Key.Namespace, Name: gatewayapi.EdgeGatewayKey(p.Key).Name}
	r := cmp.Or(d.waits[id], proxyWait{t.revision, d.cfg.Now()})
	var lagging []*ztv1.ProxyReceipt
	if p.Key.Kind != spec.KindService {
		own := d.proxiesOf(t, proxyQuery{r.revision, o.Namespace, gateway})
		if lagging = slices.Clone(own.lagging); !own.connected {
			c.Status, c.Reason, c.Message = metav1.ConditionFalse, "Pending", fmt.Sprintf("no proxy of the gateway %s is connected; check that its pods or machines are running", gateway)
			return false
		}
	}
	for _, workload := range p.Workloads(t.view.Index) {
		lagging = append(lagging, d.proxiesOf(t, proxyQuery{r.revision, o.Namespace, workload}).lagging...)
	}
	if len(lagging) == 0 {
		return false
	}
	who := "a proxy in another namespace"
	if i := slices.IndexFunc(lagging, func(l *ztv1.ProxyReceipt) bool {
		return l.Workload == gateway.String() || strings.HasPrefix(l.Workload, o.Namespace+"/")
	}); i >= 0 {
		who = lagging[i].Workload + " " + lagging[i].Instance
	}
	c.Status, c.Reason, c.Message = metav1.ConditionFalse, "Pending", who+` does not have this version yet; if this persists, run "ztctl status" for the cause`
	t.waits[id] = r
	return d.isRecent(r)
}

type proxyQuery struct {
	revision  uint64
	namespace string
	workload  spec.Ref
}

type proxyAnswer struct {
	connected bool
	lagging   []*ztv1.ProxyReceipt // at most one
}

// proxiesOf asks about a workload once for each translation, because many routes share their gateway and their callers.
func (d *deriver) proxiesOf(t *translation, q proxyQuery) proxyAnswer {
	if _, known := t.proxies[q]; !known {
		confirmed, lagging := d.api.ConnectedProxies(q.revision, q.namespace, []spec.Ref{q.workload})
		t.proxies[q] = proxyAnswer{len(confirmed)+len(lagging) > 0, lagging[:min(len(lagging), 1)]}
	}
	return t.proxies[q]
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
	retained := meta.IsStatusConditionTrue(conditions, gatewayapi.PartiallyInvalid) // never for a listener
	for _, c := range conditions {
		c.ObservedGeneration = of.latest
		if c.Status == metav1.ConditionTrue && (c.Type == gatewayapi.Programmed || c.Type == accepted && retained) {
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
			return c.Type == gatewayapi.PartiallyInvalid || c.Status == metav1.ConditionFalse && (c.Type != gatewayapi.Programmed || kind == gatewayapi.KindGateway)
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
