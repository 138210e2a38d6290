package xds

import (
	"cmp"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/identity/names"
)

// This file declares the parts of a rule that the routes of gateways and of services have in common, and the
// routes that callers apply to a service. It also names the clusters of the backends of all routes.

// Retry describes the retries of a rule, with all defaults applied.
type Retry struct {
	Attempts       uint32        `yaml:"attempts"` // after the first attempt; 0 disables all retries
	Statuses       []uint32      `yaml:"statuses,omitempty"`
	GRPCStatuses   []string      `yaml:"grpcStatuses,omitempty"`
	AttemptTimeout time.Duration `yaml:"attemptTimeout,omitempty"` // zero means no limit
	Backoff        time.Duration `yaml:"backoff"`
	NonIdempotent  bool          `yaml:"nonIdempotent,omitempty"`
	BudgetPercent  uint32        `yaml:"budgetPercent"`
}

// ServiceRoute distributes the requests for a destination among backends.
//
// Each backend has a cluster of its own, with the destination's settings and the backend's identities. Even a backend that is
// a whole workload does not share that workload's cluster, because the route's retries and the service's session cookie must not
// apply to direct calls. No cluster depends on the weights, so changing them changes only route configurations.
type ServiceRoute struct {
	// KubernetesService is set if the route applies to the calls to the Kubernetes Service of that name, and not to the
	// destination itself. Build ignores such a route. It is the model for the route in KubernetesCall.To.
	KubernetesService string `yaml:"kubernetesService,omitempty"`
	// Endpoints names the endpoints that the requests would have without the route. It is empty in a model.
	Endpoints string           `yaml:"endpoints,omitempty"`
	Service   string           `yaml:"service"` // "shop/orders"
	Host      string           `yaml:"host"`    // a host that all of the Workloads serve
	Workloads []RoutedWorkload `yaml:"workloads"`
	Without   string           `yaml:"without,omitempty"` // the Backend.Without of the backends that have no subset
	// Rules must leave no request unmatched. The order is significant. A backend is Service or one of the Workloads, and may have
	// the weight 0. A backend for Service that has no subset selects among Endpoints.
	Rules []SiteRule `yaml:"rules"`
}

// RoutedWorkload is one of the workloads of a ServiceRoute's service.
type RoutedWorkload struct {
	Name string `yaml:"name"` // "shop/orders-v2"
	ID   string `yaml:"id"`
}

// BackendPrefix starts the name of a cluster, and of its endpoints, that only routes lead to. The service and the port follow,
// and then any number of qualifiers:
//
//	backend/shop/orders/http+subset=canary                               a subset
//	backend/shop/orders/http+without=canary,v2                           the instances outside two subsets
//	backend/shop/orders-v2/http+via=svc/shop/orders/http                 a workload, for the calls to a Service
//	backend/shop/orders/http+without=canary+within=kubernetes/a/b/c/80   some pods of the dialed Kubernetes Service
//
// A name identifies the endpoints, so a route never uses the endpoints that are meant for another version of itself.
const BackendPrefix = "backend/"

// Cluster returns the name of the cluster (CDS) and endpoints (EDS) for a backend of a gateway.
func (to Backend) Cluster() string {
	if to.Subset == "" && to.Without == "" {
		return ClusterName(to.Service, to.Port)
	}
	return to.qualifiedName("")
}

func (to Backend) qualifiedName(last string) string {
	name := BackendPrefix + to.Service + "/" + to.Port
	if to.Subset != "" {
		name += "+subset=" + to.Subset
	} else if to.Without != "" {
		name += "+without=" + to.Without
	}
	return withSuffix(name+last, "")
}

func compareBackends(a, b Backend) int {
	return cmp.Or(strings.Compare(a.Service, b.Service), strings.Compare(a.Port, b.Port), strings.Compare(a.Subset, b.Subset), cmp.Compare(a.Weight, b.Weight))
}

// Narrows reports whether a backend selects among r.Endpoints, and not among all instances of its service.
func (r *ServiceRoute) Narrows(to Backend) bool { return to.Service == r.Service && to.Subset == "" }

// Cluster returns the name of the cluster (CDS) and endpoints (EDS) for a backend, or "" if the backend uses the cluster that the
// requests would have without the route.
func (r *ServiceRoute) Cluster(to Backend) string {
	switch {
	case r.Narrows(to) && to.Without == "" && !slices.ContainsFunc(r.Rules, func(rule SiteRule) bool { return rule.Retry != nil }):
		return ""
	case r.Endpoints == ClusterName(to.Service, to.Port):
		return to.qualifiedName("")
	case r.Narrows(to):
		return to.qualifiedName("+within=" + r.Endpoints)
	}
	return to.qualifiedName("+via=" + r.Endpoints)
}

// route returns the route that applies to the requests for d, or nil if there is none.
func (d *Destination) route() *ServiceRoute {
	for i := range d.Routes {
		if d.Routes[i].KubernetesService == "" {
			return &d.Routes[i]
		}
	}
	return nil
}

func (r *ServiceRoute) equal(o *ServiceRoute) bool { return reflect.DeepEqual(r, o) }

// SplitsByCaller reports whether a route divides callers instead of requests. The proxies then need WithCallerRank.
func (c *Config) SplitsByCaller() bool {
	splits := func(d *Destination) bool { return d.Affinity.Caller && d.route() != nil }
	for i := range c.Destinations {
		if splits(&c.Destinations[i]) {
			return true
		}
	}
	for i := range c.Kubernetes.Calls {
		if splits(&c.Kubernetes.Calls[i].To) {
			return true
		}
	}
	return false
}

func (v *validation) serviceRoutes(d *Destination) {
	for i := range d.Routes {
		r := &d.Routes[i]
		v.check(d.Protocol.IsHTTP() && !d.PerConnection, "a route requires an HTTP port that is not in per-connection mode")
		v.checkText(isRef(r.Service) && len(r.Rules) > 0 && len(r.Workloads) > 0, "the route of %q needs a valid service, a workload and a rule", r.Service)
		v.check((r.Endpoints == "") != (r.KubernetesService == ""), "a route must have either endpoints or a Kubernetes Service")
		for _, w := range r.Workloads {
			v.checkText(v.isID(w.ID), "id %q is not in trust domain %s", w.ID, v.trustDomain)
		}
		for _, rule := range r.Rules {
			listed := slices.Concat(rule.Backends, rule.Idle)
			for _, to := range listed {
				v.checkText(to.Service == r.Service || slices.ContainsFunc(r.Workloads, func(w RoutedWorkload) bool { return w.Name == to.Service }),
					"backend %q is not a workload of %s", to.Service, r.Service)
			}
			rule.Idle, rule.Backends = listed, slices.DeleteFunc(slices.Clone(rule.Backends), func(to Backend) bool { return to.Weight == 0 })
			v.check(rule.Redirect == nil && rule.Rewrite == nil, "the route of a service must not redirect or rewrite")
			v.siteRule(&rule)
		}
	}
}

// selection checks the subsets of a backend.
func (v *validation) selection(to Backend) {
	v.checkText(to.Subset == "" || names.Label(to.Subset) && to.Without == "", "subset %q must be a DNS label, and cannot exclude others", to.Subset)
	for name := range strings.SplitSeq(to.Without, ",") {
		v.checkText(to.Without == "" || names.Label(name), "subset %q must be a DNS label", name)
	}
}
