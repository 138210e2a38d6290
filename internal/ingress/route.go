package ingress

import (
	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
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

// Obstacle is what keeps a route from serving a host.
type Obstacle int

// A lower value means that the route is closer to serving the host. See Route.Closest.
const (
	None Obstacle = iota
	// WildcardACME means that a wildcard would make the gateway order certificates for names that clients choose.
	WildcardACME
	// NotAdmitted means that a listener does not admit the route's namespace. See Listeners.Refusing.
	NotAdmitted
	// LoginReserved means that only the gateway's namespace may route the login host. See Listeners.Reserves.
	LoginReserved
	// LoginWildcard means that the host is the login host, which a wildcard never gets.
	LoginWildcard
	// NoListener means that no listener of the scheme matches the host.
	NoListener
	// Isolated means that the host has another listener than the entry of a derived route. In the Gateway API, a route
	// attaches to a listener, and only the most specific listener handles a request.
	Isolated
)

// Verdict says whether a route may serve a host.
type Verdict struct {
	Host     string
	Obstacle Obstacle
	Listener *ztv1.GatewayListener // the listener that does not admit the route, and otherwise the host's listener or nil
}

// Check decides whether the listeners let the route serve a host through an entry that matches the host.
func (r Route) Check(ls Listeners, entry, host string) Verdict {
	namespace := r.namespace
	if r.derived && r.source == ls.owner {
		namespace = ls.owner // the gateway's owners may add derived routes to the hosts of any namespace
	}
	switch l, refusing := ls.For(host), ls.Refusing(host, namespace); {
	case l == nil:
		return Verdict{host, NoListener, nil}
	case r.derived && ls.For(entry) != l:
		return Verdict{host, Isolated, l}
	case hostpattern.Is(entry) && host == ls.loginHost:
		return Verdict{host, LoginWildcard, l}
	case refusing != nil && ls.Reserves(host):
		return Verdict{host, LoginReserved, l}
	case refusing != nil:
		return Verdict{host, NotAdmitted, refusing}
	case hostpattern.Is(entry) && OrdersCertificates(l):
		return Verdict{host, WildcardACME, l}
	default:
		return Verdict{host, None, l}
	}
}

// Serves reports whether Check finds no obstacle.
func (r Route) Serves(ls Listeners, entry, host string) bool {
	return r.Check(ls, entry, host).Obstacle == None
}

// Closest returns the verdict for the first region of an entry that the route serves. If there is none, it returns the
// verdict that best explains why.
func (r Route) Closest(ls Listeners, entry string) Verdict {
	best := r.Check(ls, entry, entry)
	if best.Obstacle == None { // the common case needs no scan of all listeners
		return best
	}
	for _, host := range ls.Regions(entry)[1:] {
		if v := r.Check(ls, entry, host); v.Obstacle == None {
			return v
		} else if v.Obstacle < best.Obstacle {
			best = v
		}
	}
	return best
}

// ServesAny is like Serves for any of the hosts that the entry matches.
func (r Route) ServesAny(ls Listeners, entry string) bool {
	return r.Closest(ls, entry).Obstacle == None
}
