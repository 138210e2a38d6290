package agent

import (
	"context"
	"encoding/json"
	"log/slog"
	"net"
	"net/netip"
	"os"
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
	// externalWait is how long a DNS response or a configuration change waits for the routes to external services.
	externalWait = 2 * time.Second
)

// externalCalls lets applications call external services by their real names. It learns the addresses of the
// services' hosts, and passes them to the interception rules and to Envoy.
//
// The addresses come from the DNS responses that applications receive, and from the agent's own lookups. The latter
// cover /etc/hosts, name caches, and applications that resolved a name before the agent knew the service.
type externalCalls struct {
	book     *lookups.Book
	dialed   *dialedNames
	lookup   func(ctx context.Context, network, host string) ([]netip.Addr, error)
	pod      bool
	dir      *datadir.Disk
	log      *slog.Logger
	now      func() time.Time
	changed  chan struct{} // signaled when the services change
	failures rate.Sometimes

	mu        sync.Mutex                   // guards the following fields, and serializes publish
	redirect  func([]netip.AddrPort) error // updates the interception rules; nil in a pod
	addresses []netip.AddrPort             // the last argument of redirect
	published uint64                       // the version of the book that was last published
	lookedUp  context.Context              // ends when the hosts of the current services have been looked up, or after externalWait
	endWait   context.CancelFunc           // ends lookedUp
}

func (a *Agent) newExternalCalls() *externalCalls {
	var dialer net.Dialer
	if !a.cfg.inPod() {
		dialer.Control = intercept.ExemptQuery
	}
	e := &externalCalls{
		book: lookups.NewBook(&a.lookups), dialed: newDialedNames(a.log), lookup: (&net.Resolver{PreferGo: true, Dial: dialer.DialContext}).LookupNetIP,
		pod: a.cfg.inPod(), dir: a.dir, log: a.log, now: a.now, changed: make(chan struct{}, 1), failures: rate.Sometimes{Interval: dnsLogInterval},
	}
	e.lookedUp, e.endWait = context.WithCancel(context.Background())
	e.endWait()
	return e
}

// restore loads the addresses of the agent's previous run, because applications may still use them.
func (e *externalCalls) restore() {
	var saved map[string][]lookups.Sighting
	if raw, err := os.ReadFile(e.dir.ExternalAddressesFile()); err == nil && json.Unmarshal(raw, &saved) == nil {
		e.book.Restore(saved)
	}
}

// save stores the addresses for restore.
func (e *externalCalls) save() {
	if sightings := e.book.Sightings(); len(sightings) > 0 {
		_ = e.dir.SaveJSON(e.dir.ExternalAddressesFile(), sightings) // the value can always be encoded
	} else {
		e.dir.WriteFile(e.dir.ExternalAddressesFile(), nil)
	}
}

// configure sets the services, and the function that updates the interception rules. Both arguments may be nil.
func (e *externalCalls) configure(to *xds.Intercepted, redirect func([]netip.AddrPort) error) {
	e.mu.Lock()
	e.redirect = redirect
	if e.book.Configure(to) {
		e.endWait()
		e.lookedUp, e.endWait = context.WithTimeout(context.Background(), externalWait)
		wait.Wake(e.changed)
	}
	e.mu.Unlock()
	e.publish()
}

// publish passes the book's routes to the interception rules and to Envoy. It returns when the rules have them.
func (e *externalCalls) publish() {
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
func (e *externalCalls) redirected() []netip.AddrPort {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.addresses
}

// resolved implements names.Proxy.Resolved.
func (e *externalCalls) resolved(ctx context.Context, l names.Lookup) {
	e.book.Resolved(l.Name, l.Addresses, e.now())
	e.prepare(ctx, l.Name)
}

// standIn implements names.Proxy.StandIn.
func (e *externalCalls) standIn(ctx context.Context, name string, searched bool) netip.Addr {
	address := e.book.StandIn(name, searched, e.now())
	if address.IsValid() {
		e.prepare(ctx, name)
	}
	return address
}

// prepare returns when an application can connect to the addresses of a name. A response for another name also waits
// if it has changed the routes, because its addresses may have belonged to a service.
func (e *externalCalls) prepare(ctx context.Context, name string) {
	before := e.dialed.version()
	if e.publish(); e.book.NeedsName(name) || e.dialed.version() != before {
		e.dialed.await(ctx)
	}
}

// settle waits briefly until calls to the current services work without a further DNS query.
func (e *externalCalls) settle(ctx context.Context) {
	e.mu.Lock()
	lookedUp := e.lookedUp
	e.mu.Unlock()
	if wait.For(ctx, lookedUp.Done()) == nil {
		e.dialed.await(ctx)
	}
}

// run looks up the exact hosts and saves the addresses until ctx is canceled.
func (e *externalCalls) run(ctx context.Context) error {
	defer e.save()
	var saving sync.WaitGroup
	defer saving.Wait()
	saving.Go(func() {
		for saved := uint64(0); wait.Sleep(ctx, lookInterval) == nil; {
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
func (e *externalCalls) lookUpAll(ctx context.Context) {
	e.mu.Lock()
	hosts, done := e.book.Exact(e.pod), e.endWait // every connection of a pod reaches Envoy, which needs only the names for TCP
	e.mu.Unlock()
	defer done()
	var g errgroup.Group
	g.SetLimit(maxLookups)
	for _, host := range hosts {
		g.Go(func() error {
			ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
			defer cancel()
			addresses, _ := e.lookup(ctx, "ip", host+".") // the final dot disables the search domains
			for i, a := range addresses {
				addresses[i] = a.Unmap().WithZone("")
			}
			e.book.Learn(host, addresses, e.now())
			e.publish()
			return nil
		})
	}
	_ = g.Wait() // no task fails
}
