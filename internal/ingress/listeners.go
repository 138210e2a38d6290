// Package ingress decides which listener of an edge gateway handles a host, and whether that listener serves a route.
// Validation, the policy index and the translator of the Gateway API share these rules, so that a gateway serves exactly the
// routes that were accepted.
//
// An *entry* is a host or a wildcard as a route lists it. Wherever a function takes or returns a host, a wildcard stands for
// the hosts of its region (see package hostpattern).
package ingress

import (
	"slices"

	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// everyNamespace is the entry of a listener's namespaces that admits all namespaces.
const everyNamespace = "*"

// IsPlain reports whether a listener accepts HTTP requests without TLS.
func IsPlain(l *ztv1.GatewayListener) bool { return l.GetScheme() == "http" }

// OrdersCertificates reports whether a listener, which may be nil, needs an ACME certificate for each host that has a route.
func OrdersCertificates(l *ztv1.GatewayListener) bool {
	return l.GetAcme() && hostpattern.Is(l.GetHost())
}

// ListsNamespace reports whether a listener's namespaces include a namespace, by name or with a wildcard.
func ListsNamespace(l *ztv1.GatewayListener, namespace string) bool {
	return slices.Contains(l.GetNamespaces(), namespace) || slices.Contains(l.GetNamespaces(), everyNamespace)
}

// Listeners is an index of an EdgeGateway's listeners. It is immutable.
//
// spec.Listeners is an alias of this type, so its exported methods are public API.
type Listeners struct {
	owner      string                           // the gateway's namespace
	plain      bool                             // see WithScheme
	byHost     map[string]*ztv1.GatewayListener // the listeners of the selected scheme
	others     map[string]*ztv1.GatewayListener // those of the other scheme
	namespaces map[string]bool
	loginHost  string
}

// NewListeners indexes the listeners of a gateway in the namespace owner. If two listeners have the same host and scheme,
// the first one is used.
func NewListeners(owner string, list []*ztv1.GatewayListener) Listeners {
	out := Listeners{owner: owner, byHost: map[string]*ztv1.GatewayListener{}, others: map[string]*ztv1.GatewayListener{}, namespaces: map[string]bool{}}
	for _, l := range slices.Backward(list) {
		out.WithScheme(IsPlain(l)).byHost[l.GetHost()] = l
		out.namespaces[owner] = true
		for _, ns := range l.GetNamespaces() {
			out.namespaces[ns] = true
		}
	}
	return out
}

// WithLogin returns a copy that reserves the host of the gateway's login, which may be nil. See Reserves.
func (ls Listeners) WithLogin(l *ztv1.GatewayLogin) Listeners {
	ls.loginHost = l.GetHost()
	return ls
}

// WithScheme returns a copy whose methods look up the listeners for plain HTTP, or those for HTTPS. NewListeners selects HTTPS.
func (ls Listeners) WithScheme(plain bool) Listeners {
	if plain != ls.plain {
		ls.byHost, ls.others, ls.plain = ls.others, ls.byHost, plain
	}
	return ls
}

// Empty reports whether the gateway has no listeners.
func (ls Listeners) Empty() bool { return len(ls.byHost)+len(ls.others) == 0 }

// For returns the most specific listener that matches a host, or nil. If the host is a wildcard, the listener matches all of
// its hosts.
func (ls Listeners) For(host string) *ztv1.GatewayListener {
	for name := range hostpattern.Covering(host) {
		if l := ls.byHost[name]; l != nil {
			return l
		}
	}
	return nil
}

// Admit reports whether the grants of a namespace may name the gateway.
func (ls Listeners) Admit(namespace string) bool {
	return ls.namespaces[namespace] || ls.namespaces[everyNamespace]
}

// AdmitAt reports whether the routes of a namespace may use a host.
func (ls Listeners) AdmitAt(host, namespace string) bool {
	return ls.For(host) != nil && ls.Refusing(host, namespace) == nil
}

// Reserves reports whether a host is the login host and has no listener of its own. Only the gateway's namespace may then
// route the host. An application there shares the origin of the provider's redirects, so it can obtain its visitors'
// logins for every host, and a wildcard must not hand that out.
func (ls Listeners) Reserves(host string) bool {
	return host == ls.loginHost && ls.byHost[host] == nil
}

// Refusing returns a listener that keeps the routes of a namespace from a host, or nil. That is the host's own listener, or a
// more specific one of the other scheme, because a route under either scheme takes the host from all other namespaces.
func (ls Listeners) Refusing(host, namespace string) *ztv1.GatewayListener {
	own, others := ls.For(host), ls.WithScheme(!ls.plain)
	if own == nil || !ls.lists(own, host, namespace) {
		return own
	}
	if len(ls.others) == 0 {
		return nil
	}
	if l := others.For(host); l != nil && !hostpattern.Covers(l.GetHost(), own.GetHost()) && !others.lists(l, host, namespace) {
		return l
	}
	return nil
}

// lists reports whether the listener for a host admits a namespace there.
func (ls Listeners) lists(l *ztv1.GatewayListener, host, namespace string) bool {
	return namespace == ls.owner || !ls.Reserves(host) && ListsNamespace(l, namespace)
}

// Serves reports whether an entry in the hosts of a namespace's route may serve one of the hosts that it matches. A wildcard
// never gets the login host, and never makes the gateway order a certificate for a name that a client has chosen.
func (ls Listeners) Serves(entry, host, namespace string) bool {
	return Route{namespace: namespace}.Serves(ls, entry, host)
}

// ServesAny is like Serves for any of the hosts that the entry matches.
func (ls Listeners) ServesAny(entry, namespace string) bool {
	return Route{namespace: namespace}.ServesAny(ls, entry)
}

// Regions returns an entry of a route's hosts, followed by the more specific hosts of the listeners of both schemes, sorted.
// All hosts in one of these regions have the same listeners.
func (ls Listeners) Regions(entry string) []string {
	out := []string{entry}
	if !hostpattern.Is(entry) {
		return out
	}
	for _, byHost := range []map[string]*ztv1.GatewayListener{ls.byHost, ls.others} {
		for host := range byHost {
			if host != entry && hostpattern.Covers(entry, host) {
				out = append(out, host)
			}
		}
	}
	slices.Sort(out[1:])
	return slices.Compact(out)
}
