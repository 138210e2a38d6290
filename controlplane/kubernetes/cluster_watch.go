package kubernetes

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/dynamic"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/cache"
	"k8s.io/client-go/tools/clientcmd"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/identity/names"
	"github.com/ztmesh/ztmesh/internal/util/broadcast"
	"github.com/ztmesh/ztmesh/internal/util/wait"
)

// Source specifies how to connect to a Kubernetes cluster.
type Source struct {
	Name       string
	Kubeconfig string // empty if this server runs in a pod in the cluster
}

// ParseSource parses a source of the form NAME=KUBECONFIG or NAME=in-cluster.
func ParseSource(text string) (Source, error) {
	name, from, _ := strings.Cut(text, "=")
	if !names.Label(name) || from == "" {
		return Source{}, fmt.Errorf("%q must have the form NAME=KUBECONFIG or NAME=in-cluster, where NAME is a DNS label", text)
	}
	if from == "in-cluster" {
		from = ""
	}
	return Source{name, from}, nil
}

// connect returns a Kubernetes client and the default namespace. The namespace comes from the pod that the
// server runs in, or from the kubeconfig context.
func (s Source) connect() (rest.Interface, string, error) {
	loader := clientcmd.NewNonInteractiveDeferredLoadingClientConfig(&clientcmd.ClientConfigLoadingRules{ExplicitPath: s.Kubeconfig}, &clientcmd.ConfigOverrides{})
	config, err := loader.ClientConfig()
	if clientcmd.IsEmptyConfig(err) {
		err = errors.New("no Kubernetes credentials found in a kubeconfig context or a pod service account")
	}
	if err != nil {
		return nil, "", err
	}
	config.QPS, config.UserAgent = -1, "ztd" // no client-side rate limit is needed, because each task makes one call at a time and enrollments have their own limit
	client, err := rest.UnversionedRESTClientFor(dynamic.ConfigFor(config))
	if err != nil {
		return nil, "", err
	}
	namespace, _, err := loader.Namespace()
	return client, namespace, err
}

// cluster holds this server's client and caches for one Kubernetes cluster.
type cluster struct {
	cfg       Config
	name      string
	owns      []string // the namespaces that Config.Owns gives to the cluster
	client    *dynamic.DynamicClient
	namespace string                // the namespace of this server's pod
	failure   atomic.Pointer[error] // the result of the last ping
	reviewed  reviewCache

	facts     group
	pods      objects[podObject] // all pods, unfiltered, because anyone who can edit a pod could remove a label to evade a filter
	nodes     objects[nodeObject]
	accounts  objects[metadata]
	services  objects[serviceObject]
	endpoints objects[sliceObject]
	addresses addressBook

	documents group
	kinds     []objects[document]

	gatewayAPI gatewayObjects

	installation group
	webhooks     []objects[webhookObject]
	joining      *objects[secretObject] // nil unless this server runs in the cluster
	reachability reachability

	admission   group // no task waits for this group, so an older chart's permissions delay nothing
	limitRanges objects[limitRangeObject]
}

func newCluster(cfg Config, source Source) (c *cluster, err error) {
	cfg.Logger = cfg.Logger.With("kubernetes", source.Name)
	c = &cluster{cfg: cfg, name: source.Name}
	if c.documents.discovery, c.namespace, err = source.connect(); err != nil {
		return nil, err
	}
	c.client = dynamic.New(c.documents.discovery)
	for _, g := range c.groups() {
		g.Signal, g.client = broadcast.New(), c.client
	}
	c.failure.Store(new(errors.New("the API server has not been contacted yet")))
	c.facts.observe = func(o any, deleted bool) {
		c.addresses.observe(o, deleted, cfg.Now())
		c.gatewayAPI.observeService(o)
	}
	if slices.Contains(cfg.GatewayAPI, c.name) {
		c.gatewayAPI.enable()
	}
	c.pods = follow[podObject](&c.facts, podsResource, selection{})
	c.nodes = follow[nodeObject](&c.facts, nodesResource, selection{})
	c.accounts = follow[metadata](&c.facts, accountsResource, selection{})
	c.services = follow[serviceObject](&c.facts, servicesResource, selection{})
	c.endpoints = follow[sliceObject](&c.facts, slicesResource, selection{})
	for _, kind := range spec.Kinds() {
		c.kinds = append(c.kinds, follow[document](&c.documents, resourceOf(kind), selection{}))
	}
	for _, resource := range webhookResources {
		c.webhooks = append(c.webhooks, follow[webhookObject](&c.installation, resource, selection{name: webhookName}))
	}
	c.limitRanges = follow[limitRangeObject](&c.admission, limitRangesResource, selection{})
	if source.Kubeconfig == "" {
		c.joining = new(follow[secretObject](&c.installation, secretsResource, selection{namespace: c.namespace, name: joinSecret}))
	}
	return c, cfg.Metrics.Register(prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "zt_kubernetes_connected", Help: "1 if this server is in sync with a Kubernetes cluster's API server, otherwise 0.", ConstLabels: prometheus.Labels{"cluster": c.name},
	}, func() float64 {
		if c.behind(&c.facts) != nil {
			return 0
		}
		return 1
	}))
}

func (c *cluster) groups() []*group {
	return []*group{&c.facts, &c.documents, &c.gatewayAPI.group, &c.installation, &c.admission}
}

func (c *cluster) wake() {
	for _, g := range c.groups() {
		g.Send()
	}
}

func (c *cluster) run(ctx context.Context, api API) {
	documents := newApplier(c, api)
	documents.lifetime = ctx
	defer documents.tasks.Wait()
	var tasks sync.WaitGroup
	defer tasks.Wait()
	for _, g := range c.groups() {
		for _, i := range g.informers {
			tasks.Go(func() { i.RunWithContext(ctx) })
		}
	}
	start := func(g *group, what string, step func(context.Context) (time.Duration, error)) {
		tasks.Go(func() {
			if cache.WaitForCacheSync(ctx.Done(), g.synced) { // with an empty cache, every object would appear to be deleted
				lead(ctx, c.cfg, what, g.Signal, step)
			}
		})
	}
	start(&c.facts, "pods and Services", c.syncFacts)
	start(&c.facts, "events", (&eventWriter{c, map[types.UID]sentEvent{}}).step)
	start(&c.documents, "documents", documents.step)
	start(&c.documents, "new Blocks", documents.addBlocks)
	if deriving, ok := api.(derivingAPI); ok {
		start(&c.gatewayAPI.group, "Gateway API", (&deriver{cluster: c, api: deriving, background: documents, jobs: map[string]*slowJob{}, interrupted: map[string]bool{}}).step)
	}
	if settings, ok := api.(settingsAPI); ok && len(c.owns) > 0 {
		start(&c.documents, "owned namespaces", func(ctx context.Context) (time.Duration, error) { return c.seedOwns(ctx, settings) })
	}
	start(&c.installation, "webhooks and servers", func(ctx context.Context) (time.Duration, error) {
		return 0, errors.Join(c.publishRoots(ctx), c.admitServers(ctx, api))
	})
	tasks.Go(func() { c.reachability.run(ctx, c.client) })
	for {
		c.ping(ctx)
		if wait.Sleep(ctx, pingInterval) != nil {
			return
		}
	}
}

const pingInterval = 5 * time.Second

// ping checks whether the API server is responding and records the result. The check is needed because an
// idle watch cannot distinguish an outage from a lack of changes.
func (c *cluster) ping(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, pingInterval)
	defer cancel()
	_, err := c.client.Resource(servicesResource).List(ctx, metav1.ListOptions{Limit: 1})
	c.failure.Store(&err)
}

// The "behind" method returns an error if a group's cached objects may be out of date.
func (c *cluster) behind(g *group) error {
	if err := *c.failure.Load(); err != nil || g.synced() {
		return err
	}
	return errors.New("the server has not been able to list all Kubernetes objects yet; see the ztd log for the cause")
}

// patch applies a patch to an object or to one of its subresources.
func patch(ctx context.Context, to dynamic.ResourceInterface, name string, how types.PatchType, change any, subresource ...string) error {
	raw, err := json.Marshal(change)
	if err == nil {
		_, err = to.Patch(ctx, name, how, raw, metav1.PatchOptions{}, subresource...)
	}
	return err
}

// group holds the informers that one task reads from. It signals the task when the watched objects change.
type group struct {
	*broadcast.Signal
	client    dynamic.Interface
	discovery rest.Interface // set if a resource that is not installed counts as empty
	informers []cache.Controller
	observe   func(object any, deleted bool) // called for each change of an object; may be nil
}

func (g *group) changed(object any, deleted bool) {
	if missed, ok := object.(cache.DeletedFinalStateUnknown); ok {
		object = missed.Obj
	}
	if g.observe != nil {
		g.observe(object, deleted)
	}
	g.Send()
}

func (g *group) synced() bool {
	return !slices.ContainsFunc(g.informers, func(i cache.Controller) bool { return !i.HasSynced() })
}

// selection filters objects by namespace and name. The zero value selects all objects.
type selection struct{ namespace, name string }

// follow adds an informer to a group. The informer caches only the fields of type T.
func follow[T any](g *group, resource schema.GroupVersionResource, only selection) objects[T] {
	from := g.client.Resource(resource).Namespace(only.namespace)
	narrow := func(o metav1.ListOptions) metav1.ListOptions {
		if only.name != "" {
			o.FieldSelector = "metadata.name=" + only.name
		}
		return o
	}
	store, informer := cache.NewInformerWithOptions(cache.InformerOptions{
		ListerWatcher: &cache.ListWatch{
			ListWithContextFunc: func(ctx context.Context, o metav1.ListOptions) (runtime.Object, error) {
				list, err := untilAnswered(ctx, from.List, narrow(o))
				if notInstalled(ctx, g.discovery, resource, err) {
					return &unstructured.UnstructuredList{}, nil
				}
				return list, err
			},
			WatchFuncWithContext: func(ctx context.Context, o metav1.ListOptions) (watch.Interface, error) {
				return untilAnswered(ctx, from.Watch, narrow(o))
			},
		},
		Transform: func(o any) (any, error) { return reduce[T](o) },
		Handler: cache.ResourceEventHandlerFuncs{
			AddFunc: func(o any) { g.changed(o, false) }, DeleteFunc: func(o any) { g.changed(o, true) },
			UpdateFunc: func(old, o any) {
				if gaveUpAddress(old, o) {
					g.changed(old, true)
				}
				g.changed(o, false)
			},
		},
	})
	g.informers = append(g.informers, informer)
	return objects[T]{resource, store}
}

// untilAnswered retries a call for as long as the API server is unreachable. If the call failed instead, the
// informer that issued it would back off for up to a minute after the outage. A Grant that was deleted in
// Kubernetes would remain active in the mesh during that delay.
func untilAnswered[T any](ctx context.Context, call func(context.Context, metav1.ListOptions) (T, error), o metav1.ListOptions) (T, error) {
	for {
		out, err := call(ctx, o)
		if _, silent := errors.AsType[*net.OpError](err); !silent || wait.Sleep(ctx, retryPause) != nil {
			return out, err
		}
	}
}
