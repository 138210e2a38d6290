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
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/dynamic"
	"k8s.io/client-go/tools/cache"
	"k8s.io/client-go/tools/clientcmd"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/identity/names"
	"github.com/ztmesh/ztmesh/internal/broadcast"
	"github.com/ztmesh/ztmesh/internal/wait"
)

// Source says how a cluster is reached.
type Source struct {
	Name       string
	Kubeconfig string // empty: this server runs in a pod of it
}

// ParseSource reads NAME=KUBECONFIG or NAME=in-cluster.
func ParseSource(text string) (Source, error) {
	name, from, _ := strings.Cut(text, "=")
	if !names.Label(name) || from == "" {
		return Source{}, fmt.Errorf("%q is not NAME=KUBECONFIG or NAME=in-cluster, with a DNS label as the name", text)
	}
	if from == "in-cluster" {
		from = ""
	}
	return Source{name, from}, nil
}

// connect returns a client, and the namespace of this pod or of the kubeconfig's context.
func (s Source) connect() (*dynamic.DynamicClient, string, error) {
	loader := clientcmd.NewNonInteractiveDeferredLoadingClientConfig(&clientcmd.ClientConfigLoadingRules{ExplicitPath: s.Kubeconfig}, &clientcmd.ConfigOverrides{})
	config, err := loader.ClientConfig()
	if clientcmd.IsEmptyConfig(err) {
		err = errors.New("there is neither a context of a kubeconfig nor the service account of a pod")
	}
	if err != nil {
		return nil, "", err
	}
	config.QPS, config.UserAgent = -1, "ztd" // each task makes one call at a time, and enrolments are limited
	client, err := dynamic.NewForConfig(config)
	if err != nil {
		return nil, "", err
	}
	namespace, _, err := loader.Namespace()
	return client, namespace, err
}

// cluster is one cluster, as this server sees it.
type cluster struct {
	cfg       Config
	name      string
	client    *dynamic.DynamicClient
	namespace string                // of this server's pod
	failure   atomic.Pointer[error] // of the last ping

	facts     group
	pods      objects[podObject] // all, because anybody who may change a pod could remove a label
	nodes     objects[metadata]
	accounts  objects[metadata]
	services  objects[serviceObject]
	endpoints objects[sliceObject]

	documents group
	kinds     []objects[document]

	installation group
	webhooks     []objects[webhookObject]
	joining      *objects[secretObject] // nil unless this server runs in the cluster
}

func newCluster(cfg Config, source Source) (c *cluster, err error) {
	cfg.Logger = cfg.Logger.With("kubernetes", source.Name)
	c = &cluster{cfg: cfg, name: source.Name}
	if c.client, c.namespace, err = source.connect(); err != nil {
		return nil, err
	}
	for _, g := range c.groups() {
		g.Signal, g.client = broadcast.New(), c.client
	}
	c.failure.Store(new(errors.New("it was not called yet")))
	c.pods = follow[podObject](&c.facts, podsResource, selection{})
	c.nodes = follow[metadata](&c.facts, nodesResource, selection{})
	c.accounts = follow[metadata](&c.facts, accountsResource, selection{})
	c.services = follow[serviceObject](&c.facts, servicesResource, selection{})
	c.endpoints = follow[sliceObject](&c.facts, slicesResource, selection{})
	for _, kind := range spec.Kinds() {
		c.kinds = append(c.kinds, follow[document](&c.documents, resourceOf(kind), selection{}))
	}
	for _, resource := range webhookResources {
		c.webhooks = append(c.webhooks, follow[webhookObject](&c.installation, resource, selection{name: webhookName}))
	}
	if source.Kubeconfig == "" {
		c.joining = new(follow[secretObject](&c.installation, secretsResource, selection{namespace: c.namespace, name: joinSecret}))
	}
	return c, cfg.Metrics.Register(prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "zt_kubernetes_connected", Help: "1 while this server follows the API of a Kubernetes cluster.", ConstLabels: prometheus.Labels{"cluster": c.name},
	}, func() float64 {
		if c.behind(&c.facts) != nil {
			return 0
		}
		return 1
	}))
}

func (c *cluster) groups() []*group { return []*group{&c.facts, &c.documents, &c.installation} }

func (c *cluster) wake() {
	for _, g := range c.groups() {
		g.Send()
	}
}

func (c *cluster) run(ctx context.Context, api API) {
	var tasks sync.WaitGroup
	defer tasks.Wait()
	start := func(g *group, what string, step func(context.Context) (time.Duration, error)) {
		for _, i := range g.informers {
			tasks.Go(func() { i.RunWithContext(ctx) })
		}
		tasks.Go(func() {
			if cache.WaitForCacheSync(ctx.Done(), g.synced) { // or everything would seem to be deleted
				lead(ctx, c.cfg, what, g.Signal, step)
			}
		})
	}
	start(&c.facts, "pods and Services", c.syncFacts)
	start(&c.documents, "documents", newApplier(c, api).step)
	start(&c.installation, "webhooks and servers", func(ctx context.Context) (time.Duration, error) {
		return 0, errors.Join(c.publishRoots(ctx), c.admitServers(ctx, api))
	})
	for {
		c.ping(ctx)
		if wait.For(ctx, time.After(pingInterval)) != nil {
			return
		}
	}
}

const pingInterval = 5 * time.Second

// ping notes whether the API answers, because a watch that hears nothing does not tell.
func (c *cluster) ping(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, pingInterval)
	defer cancel()
	_, err := c.client.Resource(servicesResource).List(ctx, metav1.ListOptions{Limit: 1})
	c.failure.Store(&err)
}

// behind returns why the objects of a group may not be up to date, or nil.
func (c *cluster) behind(g *group) error {
	if err := *c.failure.Load(); err != nil || g.synced() {
		return err
	}
	return errors.New("not all objects could be listed yet; the server's log says why")
}

// patch changes an object, or its subresource.
func patch(ctx context.Context, to dynamic.ResourceInterface, name string, how types.PatchType, change any, subresource ...string) error {
	raw, err := json.Marshal(change)
	if err == nil {
		_, err = to.Patch(ctx, name, how, raw, metav1.PatchOptions{}, subresource...)
	}
	return err
}

// group has the informers that one task reads, and signals their changes.
type group struct {
	*broadcast.Signal
	client    dynamic.Interface
	informers []cache.Controller
}

func (g *group) synced() bool {
	return !slices.ContainsFunc(g.informers, func(i cache.Controller) bool { return !i.HasSynced() })
}

// selection chooses objects. The zero value chooses all.
type selection struct{ namespace, name string }

// follow adds an informer to a group. It keeps only the fields of T.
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
				return untilAnswered(ctx, from.List, narrow(o))
			},
			WatchFuncWithContext: func(ctx context.Context, o metav1.ListOptions) (watch.Interface, error) {
				return untilAnswered(ctx, from.Watch, narrow(o))
			},
		},
		Transform: func(o any) (any, error) { return reduce[T](o) },
		Handler: cache.ResourceEventHandlerFuncs{
			AddFunc: func(any) { g.Send() }, UpdateFunc: func(any, any) { g.Send() }, DeleteFunc: func(any) { g.Send() },
		},
	})
	g.informers = append(g.informers, informer)
	return objects[T]{resource, store}
}

// untilAnswered repeats a call while the API server cannot be reached. An informer would pause for up to a minute after
// an outage, in which a deleted grant would stay in force.
func untilAnswered[T any](ctx context.Context, call func(context.Context, metav1.ListOptions) (T, error), o metav1.ListOptions) (T, error) {
	for {
		out, err := call(ctx, o)
		if _, silent := errors.AsType[*net.OpError](err); !silent || wait.For(ctx, time.After(retryPause)) != nil {
			return out, err
		}
	}
}
