package ingress

import (
	"slices"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Route has the properties of an EdgeRoute on which a listener's decision depends. Equal values get the same decisions.
type Route struct {
	namespace string
	derived   bool   // the route comes from the Gateway API
	source    string // the namespace of the object from which the route is derived
}

// NewRoute describes a route in a namespace. from is nil unless the route comes from the Gateway API.
func NewRoute(namespace string, from *ztv1.DerivedFrom) Route {
	return Route{namespace: namespace, derived: from != nil, source: from.GetNamespace()}
}

// AdmittedAs returns the namespace that a listener must admit for the route. The gateway's owners may add derived routes
// to the hosts of any namespace.
func (r Route) AdmittedAs(ls Listeners) string {
	if r.derived && r.source == ls.owner {
		return ls.owner
	}
	return r.namespace
}

// Isolated reports whether an entry of a derived route misses one of its hosts, because that host has another listener. In the
// Gateway API, a route attaches to a listener, and only the most specific listener handles a request.
func (r Route) Isolated(ls Listeners, entry, host string) bool {
	return r.derived && ls.For(entry) != ls.For(host)
}

// Serves reports whether the listener for a host lets the route serve it through an entry that matches the host.
func (r Route) Serves(ls Listeners, entry, host string) bool {
	return ls.Serves(entry, host, r.AdmittedAs(ls)) && !r.Isolated(ls, entry, host)
}

// ServesAny is like Serves for any of the hosts that the entry matches.
func (r Route) ServesAny(ls Listeners, entry string) bool {
	serves := func(host string) bool { return r.Serves(ls, entry, host) }
	return serves(entry) || slices.ContainsFunc(ls.Regions(entry), serves) // the first test avoids a scan of all listeners
}
