package hostnet

import (
	"context"
	"encoding/json"
	"errors"
	"log/slog"
	"maps"
	"net"
	"net/netip"
	"os"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/time/rate"

	"github.com/ztmesh/ztmesh/agent/intercept"
	"github.com/ztmesh/ztmesh/agent/internal/datadir"
	"github.com/ztmesh/ztmesh/agent/internal/lookups"
	"github.com/ztmesh/ztmesh/agent/names"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/xds"
)

const (
	// The agent looks up the exact hosts of external services at these intervals. A sidecar does so more often, because
	// it does not see the application's lookups.
	hostLookupInterval, podLookupInterval = 15 * time.Second, 3 * time.Second
	// lookupTimeout limits each of those lookups, and maxLookups limits how many run at once.
	lookupTimeout, maxLookups = 5 * time.Second, 16
	// lookupPatience is how long the lookups of a host must fail before the agent assumes that it knows all of the host's
	// addresses. Until then, a direct connection to any address may belong to that host.
	lookupPatience = 2 * time.Minute
	// externalWait is how long a DNS response or a configuration change waits for the routes to external services.
	externalWait = 2 * time.Second
)

// ExternalHosts lets applications call external services by their real names. It learns the addresses of the
// services' hosts, and passes them to the interception rules and to Envoy.
//
// The addresses come from the DNS responses that applications receive, and from the agent's own lookups. The latter
// cover /etc/hosts, name caches, and applications that resolved a name before the agent knew the service.
type ExternalHosts struct {
	recent   lookups.Recent // the names that the applications have recently resolved
	book     *lookups.Book
	dialed   *dialedNames
	lookup   func(ctx context.Context, network, host string) ([]netip.Addr, error)
	pod      bool
	dir      *datadir.Disk
	log      *slog.Logger
	now      func() time.Time
	changed  chan struct{} // signaled when the services change
	failures rate.Sometimes
	held     context.Context // DNS responses wait until it ends; see Hold
	release  context.CancelFunc

	mu        sync.Mutex                   // guards the following fields, and serializes publish
	redirect  func([]netip.AddrPort) error // updates the interception rules; nil in a pod
	addresses []netip.AddrPort             // the last argument of redirect
	published uint64                       // the version of the book that was last published
	lookedUp  context.Context              // ends when the hosts of the current services have been looked up, or after externalWait
	endWait   context.CancelFunc           // ends lookedUp
	settled   map[string]time.Time         // for each host of the last round of lookups, the time from which it counts as resolved
}

// ExternalOptions configures the tracking of external hosts.
type ExternalOptions struct {
	Pod    bool          // the agent is a sidecar, so it does not see the application's lookups
	Disk   *datadir.Disk // stores the addresses for the agent's next run
	Logger *slog.Logger
	Now    func() time.Time
}

// NewExternalHosts returns a tracker that knows no services.
func NewExternalHosts(o ExternalOptions) *ExternalHosts {
	var dialer net.Dialer
	if !o.Pod {
		dialer.Control = intercept.ExemptQuery
	}
	e := &ExternalHosts{
		dialed: newDialedNames(o.Logger), lookup: (&net.Resolver{PreferGo: true, Dial: dialer.DialContext}).LookupNetIP,
		pod: o.Pod, dir: o.Disk, log: o.Logger, now: o.Now, changed: make(chan struct{}, 1), failures: rate.Sometimes{Interval: dnsLogInterval},
	}
	e.book = lookups.NewBook(&e.recent)
	e.lookedUp, e.endWait = context.WithCancel(context.Background())
	e.endWait()
	e.held, e.release = e.lookedUp, e.endWait
	return e
}

// Hold delays DNS responses briefly, until the interception rules have a configuration. An adopted Envoy is already
// serving, so an application could otherwise connect to a new address of a service before the rules redirect it. Call
// Hold before the resolver starts.
func (e *ExternalHosts) Hold() {
	e.held, e.release = context.WithTimeout(context.Background(), externalWait)
}

// NameOf returns the name that an application has recently resolved to an address, or "".
func (e *ExternalHosts) NameOf(address netip.Addr) string { return e.recent.Name(address) }

// Lookups returns the applications' recent lookups.
func (e *ExternalHosts) Lookups() *lookups.Recent { return &e.recent }

// Hosts returns the hosts of external services by address, and the exact hosts whose lookup has had an answer or
// has kept failing.
func (e *ExternalHosts) Hosts() (byAddress map[netip.Addr][]string, resolved []string) {
	e.mu.Lock()
	for _, host := range slices.Sorted(maps.Keys(e.settled)) { // before reading the book, which then has the results
		if !e.now().Before(e.settled[host]) {
			resolved = append(resolved, host)
		}
	}
	e.mu.Unlock()
	byAddress = map[netip.Addr][]string{}
	sightings := e.book.Sightings()
	for _, host := range slices.Sorted(maps.Keys(sightings)) {
		for _, s := range sightings[host] {
			byAddress[s.Address] = append(byAddress[s.Address], host)
		}
	}
	return byAddress, resolved
}

// Restore loads the addresses of the agent's previous run, because applications may still use them.
func (e *ExternalHosts) Restore() {
	var saved map[string][]lookups.Sighting
	if raw, err := os.ReadFile(e.dir.ExternalAddressesFile()); err == nil && json.Unmarshal(raw, &saved) == nil {
		e.book.Restore(saved)
	}
}

// save stores the addresses for Restore.
func (e *ExternalHosts) save() {
	if sightings := e.book.Sightings(); len(sightings) > 0 {
		_ = e.dir.SaveJSON(e.dir.ExternalAddressesFile(), sightings) // the value can always be encoded
	} else {
		e.dir.WriteFile(e.dir.ExternalAddressesFile(), nil)
	}
}

// configure sets the services, and the function that updates the interception rules. Both arguments may be nil.
func (e *ExternalHosts) configure(to *xds.Intercepted, redirect func([]netip.AddrPort) error) {
	e.mu.Lock()
	e.redirect = redirect
	if e.book.Configure(to) {
		e.endWait()
		e.lookedUp, e.endWait = context.WithTimeout(context.Background(), externalWait)
		wait.Wake(e.changed)
	}
	e.mu.Unlock()
	e.publish()
	e.dialed.start()
}

// publish passes the book's routes to the interception rules and to Envoy. It returns when the rules have them.
func (e *ExternalHosts) publish() {
	e.mu.Lock()
	defer e.mu.Unlock()
	version := e.book.Version()
	if version == e.published {
		return
	}
	var hosts []xds.DialedName
	e.addresses, hosts = e.book.Routes()
	e.dialed.set(hosts)
	if e.redirect != nil {
		if err := e.redirect(e.addresses); err != nil {
			e.failures.Do(func() {
				e.log.Error("calls to the new addresses of external services are not intercepted", "error", err)
			})
			return
		}
	}
	e.published = version
}

// redirected returns the addresses whose connections the interception rules redirect.
func (e *ExternalHosts) redirected() []netip.AddrPort {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.addresses
}

// resolved implements names.Proxy.Resolved.
func (e *ExternalHosts) resolved(ctx context.Context, l names.Lookup) {
	_ = wait.For(ctx, e.held.Done())
	e.book.Resolved(l.Name, l.Addresses, e.now())
	e.prepare(ctx, l.Name)
}

// standIn implements names.Proxy.StandIn.
func (e *ExternalHosts) standIn(ctx context.Context, name string, searched bool) netip.Addr {
	_ = wait.For(ctx, e.held.Done())
	address := e.book.StandIn(name, searched, e.now())
	if address.IsValid() {
		e.prepare(ctx, name)
	}
	return address
}

// prepare returns when an application can connect to the addresses of a name. A response for another name also waits
// if it has changed the routes, because its addresses may have belonged to a service.
func (e *ExternalHosts) prepare(ctx context.Context, name string) {
	before := e.dialed.version()
	if e.publish(); e.book.NeedsName(name) || e.dialed.version() != before {
		e.dialed.await(ctx)
	}
}

// settle waits briefly until calls to the current services work without a further DNS query.
func (e *ExternalHosts) settle(ctx context.Context) {
	e.mu.Lock()
	lookedUp := e.lookedUp
	e.mu.Unlock()
	if wait.For(ctx, lookedUp.Done()) == nil {
		e.dialed.await(ctx)
	}
}

// Run looks up the exact hosts and saves the addresses until ctx is canceled.
func (e *ExternalHosts) Run(ctx context.Context) error {
	defer e.save()
	var saving sync.WaitGroup
	defer saving.Wait()
	saving.Go(func() {
		for saved := uint64(0); wait.Sleep(ctx, checkInterval) == nil; {
			if version := e.book.Version(); version != saved {
				saved = version
				e.save()
			}
		}
	})
	interval := hostLookupInterval
	if e.pod {
		interval = podLookupInterval
	}
	for {
		e.lookUpAll(ctx)
		if wait.SleepUnless(ctx, interval, e.changed) != nil {
			return nil
		}
	}
}

// lookUpAll looks up each exact host once. A failure changes nothing, so the last addresses outlast a DNS outage.
func (e *ExternalHosts) lookUpAll(ctx context.Context) {
	e.mu.Lock()
	hosts, done := e.book.Exact(e.pod), e.endWait // every connection of a pod reaches Envoy, which needs only the names for TCP
	e.mu.Unlock()
	defer done()
	var g errgroup.Group
	g.SetLimit(maxLookups)
	answered := make([]bool, len(hosts))
	for n, host := range hosts {
		g.Go(func() error {
			ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
			defer cancel()
			addresses, err := e.lookup(ctx, "ip", host+".") // the final dot disables the search domains
			dnsErr, _ := errors.AsType[*net.DNSError](err)
			answered[n] = err == nil || dnsErr != nil && dnsErr.IsNotFound
			for i, a := range addresses {
				addresses[i] = a.Unmap().WithZone("")
			}
			e.book.Learn(host, addresses, e.now())
			e.publish()
			return nil
		})
	}
	_ = g.Wait() // no task fails
	e.mu.Lock()
	defer e.mu.Unlock()
	settled := map[string]time.Time{}
	for n, host := range hosts {
		if at, known := e.settled[host]; answered[n] {
			settled[host] = time.Time{}
		} else if known {
			settled[host] = at
		} else {
			settled[host] = e.now().Add(lookupPatience)
		}
	}
	e.settled = settled
}
