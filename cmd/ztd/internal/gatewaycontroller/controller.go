// Package gatewaycontroller deploys the pods of Gateways, and lets the servers read the Gateways' TLS Secrets.
//
//	controller.go  watches the cluster, and wakes the workers
//	worker.go      retries, applies objects, and reports problems
//	gateway.go     derives the objects of a Gateway from the chart's template
//	secrets.go     derives the Role for the Secrets of a namespace
//	probes.go      responds to the kubelet's probes
//
// The controller has permissions that the servers must not have. It therefore serves nothing but probes, and its only input
// from the servers is a Gateway's conditions. Replicas with the same template need no election, because they derive the
// same objects, and each write names the version that it replaces.
package gatewaycontroller

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"sync"

	"github.com/go-logr/logr"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/dynamic"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/cache"
	gwv1 "sigs.k8s.io/gateway-api/apis/v1"

	"github.com/ztmesh/ztmesh/internal/gatewayapi"
	"github.com/ztmesh/ztmesh/internal/util/wait"
)

const (
	manager      = gatewayapi.Manager // the field manager, and the value of managerLabel
	managerLabel = gatewayapi.ManagerLabel
	rbacGroup    = "rbac.authorization.k8s.io"
)

// resources maps kinds to their resources.
var resources = map[string]schema.GroupVersionResource{
	"Deployment":          {Group: "apps", Version: "v1", Resource: "deployments"},
	"Event":               {Version: "v1", Resource: "events"},
	"Gateway":             {Group: gwv1.GroupName, Version: "v1", Resource: "gateways"},
	"GatewayClass":        {Group: gwv1.GroupName, Version: "v1", Resource: "gatewayclasses"},
	"NetworkPolicy":       {Group: "networking.k8s.io", Version: "v1", Resource: "networkpolicies"},
	"PodDisruptionBudget": {Group: "policy", Version: "v1", Resource: "poddisruptionbudgets"},
	"ReferenceGrant":      {Group: gwv1.GroupName, Version: "v1", Resource: "referencegrants"},
	"Role":                {Group: rbacGroup, Version: "v1", Resource: "roles"},
	"RoleBinding":         {Group: rbacGroup, Version: "v1", Resource: "rolebindings"},
	"Secret":              {Version: "v1", Resource: "secrets"},
	"Service":             {Version: "v1", Resource: "services"},
	"ServiceAccount":      {Version: "v1", Resource: "serviceaccounts"},
}

type (
	object = unstructured.Unstructured
	fields = map[string]any
	// metadata is the cached part of the objects that the controller writes.
	metadata = metav1.PartialObjectMetadata
)

// Config configures the controller.
type Config struct {
	Namespace        string   // the namespace of the servers' service account
	Template         string   // YAML objects with the placeholders GATEWAY_NAME and GATEWAY_NAMESPACE
	MetadataPrefixes []string // extends harmlessPrefixes
	Watched          []string // the namespaces in which the controller has permissions; empty means all
	ProbeListen      string   // the listen address for probes, or ""
	Logger           *slog.Logger
}

type controller struct {
	Config
	client    dynamic.Interface
	informers []cache.Controller
	required  []cache.InformerSynced // the caches without which no worker starts

	classes, gateways, grants cache.Store
	deployed                  map[string][]cache.Store // the objects of Gateways, by kind; one store for each watched namespace
	access                    map[string]cache.Store   // the objects that are named accessName, by kind

	probing sync.Mutex
	mu      sync.Mutex
	workers map[task]*worker
	start   func(*worker)
}

// Run runs the controller with the service account of its pod, until ctx is done.
func Run(ctx context.Context, cfg Config) error {
	template, err := parseObjects(cfg.Template)
	if err != nil {
		return fmt.Errorf("the template is invalid: %w; use the chart of the same version as the image", err)
	}
	config, err := rest.InClusterConfig()
	if err != nil {
		return fmt.Errorf("%w; run the controller with the chart's value gatewayAPI.enabled=true", err)
	}
	config.QPS, config.UserAgent = -1, manager // with a shared rate limit, the retries of one Gateway would delay the others
	c := &controller{Config: cfg, workers: map[task]*worker{}, deployed: map[string][]cache.Store{}, access: map[string]cache.Store{}}
	if c.client, err = dynamic.NewForConfig(config); err != nil {
		return err
	}
	c.watch(template)

	var running sync.WaitGroup
	defer running.Wait()
	if err := c.serveProbes(ctx, &running); err != nil {
		return err
	}
	c.start = func(w *worker) {
		running.Go(func() {
			if cache.WaitForCacheSync(ctx.Done(), c.required...) { // with an empty cache, no Secret would appear to be needed
				w.run(ctx)
			}
		})
	}
	for _, i := range c.informers {
		running.Go(func() { i.RunWithContext(logr.NewContextWithSlogLogger(ctx, c.Logger)) })
	}
	return nil
}

// watch creates the informers.
func (c *controller) watch(template []*object) {
	c.gateways = follow(c, "Gateway", metav1.NamespaceAll, metav1.ListOptions{}, c.gatewayChanged)
	c.grants = follow(c, "ReferenceGrant", metav1.NamespaceAll, metav1.ListOptions{}, func(g *gwv1.ReferenceGrant) { c.wake(task{namespace: g.Namespace}) })
	c.classes = follow(c, "GatewayClass", metav1.NamespaceAll, metav1.ListOptions{}, func(class *gwv1.GatewayClass) {
		for _, g := range list[gwv1.Gateway](c.gateways) {
			if string(g.Spec.GatewayClassName) == class.Name {
				c.gatewayChanged(g)
			}
		}
	})
	for _, kind := range []string{"Role", "RoleBinding"} {
		c.access[kind] = follow(c, kind, metav1.NamespaceAll, metav1.ListOptions{FieldSelector: "metadata.name=" + accessName}, func(o *metadata) {
			c.wake(task{namespace: o.Namespace})
		})
	}
	// No worker waits for the remaining caches, so a deleted namespace delays no other. A late object wakes its worker.
	for _, i := range c.informers {
		c.required = append(c.required, i.HasSynced)
	}
	kinds := map[string]bool{"NetworkPolicy": true} // an earlier template may have had one
	for _, o := range template {
		kinds[o.GetKind()] = true
	}
	namespaces := c.Watched
	if len(namespaces) == 0 {
		namespaces = []string{metav1.NamespaceAll}
	}
	for kind := range kinds {
		for _, namespace := range namespaces {
			c.deployed[kind] = append(c.deployed[kind], follow(c, kind, namespace, metav1.ListOptions{LabelSelector: managerLabel + "=" + manager}, func(o *metadata) {
				if owner := metav1.GetControllerOf(o); owner != nil {
					c.wake(task{o.Namespace, owner.Name})
				}
			}))
		}
	}
}

func (c *controller) gatewayChanged(g *gwv1.Gateway) {
	c.wake(task{g.Namespace, g.Name})
	for _, secret := range secretsOf(g) {
		c.wake(task{namespace: secret.Namespace})
	}
}

// wake makes the worker of a task reconcile again, and starts the worker if necessary.
func (c *controller) wake(t task) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if w := c.workers[t]; w != nil {
		wait.Wake(w.woken)
		return
	}
	c.workers[t] = &worker{controller: c, task: t, woken: make(chan struct{}, 1), applied: map[string]appliedObject{}}
	c.start(c.workers[t])
}

// retire removes a worker unless it has been woken again, and reports whether it did.
func (c *controller) retire(w *worker) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(w.woken) > 0 {
		return false
	}
	delete(c.workers, w.task)
	return true
}

// follow adds an informer that caches the selected objects as *T. It calls changed with both versions of a changed object.
func follow[T any](c *controller, kind, namespace string, only metav1.ListOptions, changed func(*T)) cache.Store {
	from := c.client.Resource(resources[kind]).Namespace(namespace)
	narrow := func(o metav1.ListOptions) metav1.ListOptions {
		o.LabelSelector, o.FieldSelector = only.LabelSelector, only.FieldSelector
		return o
	}
	notify := func(o any) {
		if missed, ok := o.(cache.DeletedFinalStateUnknown); ok {
			o = missed.Obj
		}
		if typed, ok := o.(*T); ok {
			changed(typed)
		}
	}
	store, informer := cache.NewInformerWithOptions(cache.InformerOptions{
		ListerWatcher: &cache.ListWatch{
			ListWithContextFunc: func(ctx context.Context, o metav1.ListOptions) (runtime.Object, error) {
				return from.List(ctx, narrow(o))
			},
			WatchFuncWithContext: func(ctx context.Context, o metav1.ListOptions) (watch.Interface, error) {
				return from.Watch(ctx, narrow(o))
			},
		},
		Transform: func(o any) (any, error) {
			raw, ok := o.(*object)
			if !ok {
				return o, nil
			}
			raw.SetManagedFields(nil)
			typed := new(T)
			return typed, runtime.DefaultUnstructuredConverter.FromUnstructured(raw.Object, typed)
		},
		Handler: cache.ResourceEventHandlerFuncs{AddFunc: notify, DeleteFunc: notify, UpdateFunc: func(old, o any) {
			if !onlyStatusChanged(old, o) {
				notify(old)
				notify(o)
			}
		}},
	})
	c.informers = append(c.informers, informer)
	return store
}

// onlyStatusChanged reports whether an update of one of the controller's own objects needs no reconciliation.
func onlyStatusChanged(before, after any) bool {
	a, _ := before.(*metadata)
	b, _ := after.(*metadata)
	return a != nil && b != nil && a.Generation != 0 && a.Generation == b.Generation && maps.Equal(a.Labels, b.Labels) && maps.Equal(a.Annotations, b.Annotations)
}

// get returns a cached object, or nil.
func get[T any](s cache.Store, key string) *T {
	o, _, _ := s.GetByKey(key)
	typed, _ := o.(*T)
	return typed
}

func list[T any](stores ...cache.Store) (out []*T) {
	for _, s := range stores {
		for _, o := range s.List() {
			out = append(out, o.(*T))
		}
	}
	return out
}
