package resolve

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"maps"
	"math/rand/v2"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/net/egressaddr"
	"github.com/ztmesh/ztmesh/xds"
)

// Resolver looks up the addresses of a host. *net.Resolver implements this interface. The network argument is
// always "ip".
//
// Host names from a spec are passed with a trailing dot, so that DNS search domains do not apply.
// Single-label names are passed without the dot, because *net.Resolver would otherwise not find them in the
// hosts file.
type Resolver interface {
	LookupNetIP(ctx context.Context, network, host string) ([]netip.Addr, error)
}

// Resolution configures DNS resolution for the external hosts that Services and IdentityProviders refer to.
type Resolution struct {
	Resolver Resolver      // defaults to the system resolver
	Interval time.Duration // time between lookups of a name; default 30 s
	// OnAgents makes agents prefer their own lookups of a Service's hosts. It is always set with the default Resolver.
	// Another Resolver may have a view of DNS that no machine shares, so its results are final unless OnAgents is set.
	OnAgents bool
}

func (r Resolution) withDefaults() Resolution {
	if r.Resolver == nil {
		r.Resolver, r.OnAgents = &net.Resolver{}, true
	}
	r.Interval = cmp.Or(r.Interval, 30*time.Second)
	return r
}

const (
	lookupTimeout = 5 * time.Second
	maxLookups    = 8  // concurrent lookups for each namespace
	maxAddresses  = 64 // per host
)

// Host is a host outside the mesh, together with the Envoy cluster that connects to it.
type Host struct {
	Cluster string
	Name    string
	Port    uint32
	NamedBy spec.Key       // the Service or IdentityProvider that refers to the host
	Allowed []netip.Prefix // reserved addresses that an Exception allows
	// Proxied is true if calls go through the forward proxy, so that they work even if the servers cannot resolve Name.
	Proxied bool
	Virtual netip.Prefix // see xds.HostLookup
}

func (h Host) equal(o Host) bool {
	return h.Cluster == o.Cluster && h.Name == o.Name && h.Port == o.Port && h.Proxied == o.Proxied && h.Virtual == o.Virtual &&
		slices.Equal(h.Allowed, o.Allowed)
}

// permits reports whether proxies may call the host at an address, given the addresses of the servers.
func (h Host) permits(a netip.Addr, servers map[netip.Addr]bool) bool {
	return !egressaddr.Reserved(a) && !servers[a] || egressaddr.Contains(h.Allowed, a)
}

// Config configures Hosts.
type Config struct {
	Resolution Resolution
	// Publish sends endpoints, keyed by Envoy cluster name, to the proxies. It is normally
	// Fleet.SetEndpoints.
	Publish func(map[string]*xds.Assignment)
	// Pending reports the clusters whose first lookup has begun (true) or ended (false). It is normally Fleet.SetPending, and may be nil.
	Pending func(map[string]bool)
	Logger  *slog.Logger
	Now     func() time.Time
	Metrics prometheus.Registerer
}

// Hosts keeps the endpoints of hosts outside the mesh up to date. Third parties control these names and can
// change their addresses at any time, so Hosts filters internal addresses out of every lookup result. If a
// lookup fails, Hosts keeps the last known addresses.
type Hosts struct {
	cfg     Config
	changed chan struct{} // signals that names may be due; has a buffer of one
	results chan struct{} // see Results; has a buffer of one

	lookups *prometheus.CounterVec
	refused prometheus.Counter

	mu       sync.Mutex              // guards the fields below; held while publishing, but never during a lookup
	hosts    map[string]Host         // by cluster
	servers  []string                // host names and addresses of the control plane servers
	names    map[string]*lookup      // lookup state of each name that must be resolved
	queues   map[string][]string     // the names to resolve by namespace; the servers' names are under ""
	busy     map[string]bool         // the namespaces whose due names are being looked up
	reserved map[string][]netip.Addr // filtered addresses by cluster; kept so that only changes are logged
	pending  map[string]bool         // the clusters that Config.Pending has marked

	needsServers bool // see NeedServers
}

// lookup holds the latest DNS result for a name.
type lookup struct {
	addresses []netip.Addr // sorted result of the last successful lookup; nil if none has succeeded
	next      time.Time    // when the next lookup is due
	failure   error        // the error from the last lookup, if it failed
	overdue   bool         // see withholdFor
	abandoned bool         // receipts no longer wait for the first result
}

// New returns a Hosts. Call Run to start resolving names.
func New(cfg Config) *Hosts {
	cfg.Resolution = cfg.Resolution.withDefaults()
	h := &Hosts{
		cfg: cfg, changed: make(chan struct{}, 1), results: make(chan struct{}, 1),
		hosts: map[string]Host{}, names: map[string]*lookup{}, busy: map[string]bool{}, reserved: map[string][]netip.Addr{},
		pending: map[string]bool{},
		lookups: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "zt_controlplane_lookups_total", Help: "DNS lookups of hosts outside the mesh, by result.",
		}, []string{"result"}),
		refused: prometheus.NewCounter(prometheus.CounterOpts{
			Name: "zt_controlplane_refused_addresses_total",
			Help: "Number of resolved addresses that were discarded because they are reserved or belong to a " +
				"control plane server. Applies to DNS lookups of hosts outside the mesh.",
		}),
	}
	cfg.Metrics.MustRegister(h.lookups, h.refused)
	return h
}

// SetHosts replaces the set of hosts to resolve, which is keyed by Envoy cluster name. It also replaces the
// names and addresses of the control plane servers. Cached addresses are filtered with the new settings and
// published immediately.
func (h *Hosts) SetHosts(hosts map[string]Host, servers []string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	sameServers := slices.Equal(h.servers, servers)
	old := h.hosts
	h.hosts, h.servers = hosts, servers
	out := map[string]*xds.Assignment{}
	for cluster := range old {
		if _, ok := hosts[cluster]; !ok {
			out[cluster] = nil
			delete(h.reserved, cluster)
		}
	}
	for cluster, host := range hosts {
		if o, ok := old[cluster]; !ok || !sameServers || !o.equal(host) {
			out[cluster] = h.endpoints(host)
		}
	}
	needed := h.neededNames()
	for name := range h.names {
		if !needed[name] {
			delete(h.names, name)
		}
	}
	for name := range needed {
		if h.names[name] == nil {
			h.names[name] = h.newLookup()
		}
	}
	h.queues = h.namesByNamespace()
	if len(out) > 0 {
		h.cfg.Publish(out)
	}
	h.publishPending(slices.Collect(maps.Keys(out))...)
	h.wake()
}

// wake makes Run check for due names.
func (h *Hosts) wake() { signal(h.changed) }

func signal(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// neededNames returns the host names to look up. The result contains the names of the external hosts. If
// there is at least one external host, or after NeedServers, it also contains the names of the control plane
// servers. h.mu must be held.
func (h *Hosts) neededNames() map[string]bool {
	out := map[string]bool{}
	for _, host := range h.hosts {
		out[host.Name] = true
	}
	if len(out) == 0 && !h.needsServers {
		return out
	}
	for _, s := range h.servers {
		out[s] = true
	}
	return out
}

// namesByNamespace returns the names from neededNames, grouped by the namespaces that refer to them and
// sorted. h.mu must be held.
func (h *Hosts) namesByNamespace() map[string][]string {
	out := map[string][]string{}
	for _, host := range h.hosts {
		out[host.NamedBy.Namespace] = append(out[host.NamedBy.Namespace], host.Name)
	}
	if len(out) > 0 || h.needsServers {
		out[""] = append(out[""], h.servers...)
	}
	for namespace, names := range out {
		slices.Sort(names)
		out[namespace] = slices.Compact(names)
	}
	return out
}

// endpoints returns the addresses of a host that proxies are allowed to call. It filters out reserved
// addresses and the addresses of control plane servers, unless host.Allowed includes them. The result is
// empty until every server's name has been resolved, because the servers' addresses are unknown until then.
// h.mu must be held.
func (h *Hosts) endpoints(host Host) *xds.Assignment {
	var allowed []netip.Addr
	servers, known := h.addressesOf(h.servers)
	if l := h.names[host.Name]; l != nil && known {
		var refused []netip.Addr
		for _, a := range l.addresses {
			if !host.permits(a, servers) {
				refused = append(refused, a)
				continue
			}
			if len(allowed) < maxAddresses {
				allowed = append(allowed, a)
			}
		}
		h.refused.Add(float64(len(refused)))
		if len(refused) > 0 && !slices.Equal(refused, h.reserved[host.Cluster]) {
			h.cfg.Logger.Warn("reserved addresses of an external host left out", "cluster", host.Cluster, "host", host.Name, "addresses", refused)
		}
		h.reserved[host.Cluster] = refused
	}
	if !known || !h.onAgents(host) {
		return xds.NewHostAssignment(host.Cluster, allowed, host.Port)
	}
	l := xds.HostLookup{
		Service: spec.Ref{Namespace: host.NamedBy.Namespace, Name: host.NamedBy.Name}.String(), Host: host.Name, Port: host.Port,
		Allowed: host.Allowed, Virtual: host.Virtual, Addresses: allowed, Unresolved: h.problem(host) != nil,
	}
	for _, a := range slices.SortedFunc(maps.Keys(servers), netip.Addr.Compare) {
		if !egressaddr.Reserved(a) { // see compile.ForbiddenAddresses
			l.Servers = append(l.Servers, netip.PrefixFrom(a, a.BitLen()))
		}
	}
	return l.Assignment(host.Cluster)
}

// onAgents reports whether agents resolve a host themselves. They do not resolve a server's name, because it may lead them
// to that server at an address that is unknown here.
func (h *Hosts) onAgents(host Host) bool {
	_, notAddress := netip.ParseAddr(host.Name)
	isServer := slices.ContainsFunc(h.servers, func(s string) bool { return strings.EqualFold(strings.TrimSuffix(s, "."), host.Name) })
	return h.cfg.Resolution.OnAgents && host.NamedBy.Kind == spec.KindService && !host.Proxied && notAddress != nil && !isServer
}

// addressesOf returns the addresses of the control plane servers, and false if any server's name has never
// been resolved.
func (h *Hosts) addressesOf(servers []string) (map[netip.Addr]bool, bool) {
	out, complete := map[netip.Addr]bool{}, true
	for _, s := range servers {
		if a, err := netip.ParseAddr(s); err == nil {
			out[a.Unmap().WithZone("")] = true
			continue
		}
		l := h.names[s]
		if l == nil || l.addresses == nil {
			complete = false
			continue
		}
		for _, a := range l.addresses {
			out[a] = true
		}
	}
	return out, complete
}

// Run resolves hosts periodically until ctx is canceled. The names of each namespace are looked up
// independently, so that one namespace's slow names do not delay the names of the others.
func (h *Hosts) Run(ctx context.Context) error {
	var wg sync.WaitGroup
	defer wg.Wait()
	timer := time.NewTimer(0)
	defer timer.Stop()
	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-h.changed:
		case <-timer.C:
		}
		for namespace, due := range h.takeDue() {
			wg.Go(func() {
				h.lookUpAll(ctx, due)
				h.mu.Lock()
				defer h.mu.Unlock()
				delete(h.busy, namespace)
				h.wake()
			})
		}
		timer.Reset(h.untilDue())
	}
}

// untilDue returns how long to sleep before the next DNS lookup is due. The result is capped at one second,
// because due times follow Config.Now while the timer follows the system clock, and the two clocks may
// differ.
func (h *Hosts) untilDue() time.Duration {
	h.mu.Lock()
	defer h.mu.Unlock()
	wait := h.cfg.Resolution.Interval
	for namespace, names := range h.queues {
		if h.busy[namespace] {
			continue
		}
		for _, name := range names {
			wait = min(wait, h.names[name].next.Sub(h.cfg.Now()))
		}
	}
	return min(max(wait, 10*time.Millisecond), time.Second)
}

// takeDue returns the due names of each namespace that is not busy, and marks those namespaces as busy.
func (h *Hosts) takeDue() map[string][]string {
	h.mu.Lock()
	defer h.mu.Unlock()
	now := h.cfg.Now()
	due := map[string][]string{}
	for namespace, names := range h.queues {
		if h.busy[namespace] {
			continue
		}
		for _, name := range names {
			if !now.Before(h.names[name].next) {
				due[namespace], h.busy[namespace] = append(due[namespace], name), true
			}
		}
	}
	return due
}

// claim reports whether a name is still due, and postpones its next lookup if so. A name that several
// namespaces refer to is therefore looked up only once, for the namespace that reaches the name first.
func (h *Hosts) claim(name string) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	l, now := h.names[name], h.cfg.Now()
	if l == nil || now.Before(l.next) {
		return false
	}
	l.next = now.Add(lookupTimeout + h.cfg.Resolution.Interval) // lookUp sets the real time when it finishes
	return true
}

// lookUpAll looks up the given names, at most maxLookups at a time.
func (h *Hosts) lookUpAll(ctx context.Context, due []string) {
	var wg sync.WaitGroup
	slots := make(chan struct{}, maxLookups)
	for _, name := range due {
		select {
		case slots <- struct{}{}:
		case <-ctx.Done():
		}
		if ctx.Err() != nil {
			break
		}
		wg.Go(func() {
			defer func() { <-slots }()
			if h.claim(name) {
				h.lookUp(ctx, name)
			}
		})
	}
	wg.Wait()
}

// lookUp resolves one name and publishes any endpoints that change as a result.
func (h *Hosts) lookUp(ctx context.Context, name string) {
	timed, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	found, err := h.cfg.Resolution.Resolver.LookupNetIP(timed, "ip", h.queryName(name))
	if ctx.Err() != nil {
		return
	}
	addresses := make([]netip.Addr, 0, len(found))
	for _, a := range found {
		if a.IsValid() {
			addresses = append(addresses, a.Unmap().WithZone(""))
		}
	}
	slices.SortFunc(addresses, netip.Addr.Compare)
	addresses = slices.Compact(addresses)

	h.mu.Lock()
	defer h.mu.Unlock()
	defer h.publishPending()
	l := h.names[name]
	if l == nil {
		return // the name was removed during the lookup
	}
	l.next = h.cfg.Now().Add(jitter(h.cfg.Resolution.Interval))
	if err == nil && len(addresses) == 0 {
		err = errors.New("the lookup returned no addresses")
	}
	hadFailed := l.failure != nil
	if l.failure = err; err != nil {
		h.lookups.WithLabelValues("failed").Inc()
		if !hadFailed {
			h.publishFailure(name)
			signal(h.results)
			if h.needsAddresses(name) {
				h.cfg.Logger.Warn("external host not resolved; its last addresses are kept", "host", name, "error", err)
			}
		}
		return
	}
	h.lookups.WithLabelValues("resolved").Inc()
	if slices.Equal(l.addresses, addresses) {
		if hadFailed {
			h.publishFailure(name)
		}
		return
	}
	l.addresses = addresses
	signal(h.results)
	isServer := slices.Contains(h.servers, name)
	out := map[string]*xds.Assignment{}
	for cluster, host := range h.hosts {
		if host.Name == name || isServer {
			out[cluster] = h.endpoints(host)
		}
	}
	h.cfg.Publish(out)
}

// publishFailure tells the agents that the lookups of a name have started or stopped failing. h.mu must be held.
func (h *Hosts) publishFailure(name string) {
	out := map[string]*xds.Assignment{}
	for cluster, host := range h.hosts {
		if host.Name == name && h.onAgents(host) {
			out[cluster] = h.endpoints(host)
		}
	}
	if len(out) > 0 {
		h.cfg.Publish(out)
	}
}

// queryName returns a host name in the form that the resolver expects. See Resolver for when a trailing dot
// is added.
func (h *Hosts) queryName(name string) string {
	h.mu.Lock()
	defer h.mu.Unlock()
	if _, err := netip.ParseAddr(name); err == nil || slices.Contains(h.servers, name) || !strings.Contains(name, ".") {
		return name
	}
	return strings.TrimSuffix(name, ".") + "."
}

// jitter varies an interval randomly by up to 10%, so that the servers in a cluster do not all query DNS at
// once.
func jitter(d time.Duration) time.Duration {
	return d - d/10 + time.Duration(rand.Int64N(int64(d)/5+1)) // needs no cryptographic randomness
}
