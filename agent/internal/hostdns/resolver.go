// Package hostdns resolves the exact hosts of external services on the machine whose proxy connects to them, and chooses
// between its own results and those of the servers. Package relay passes the chosen addresses to Envoy.
//
// Package lookups has a different job: it maps the addresses that applications dial back to names.
package hostdns

import (
	"context"
	"log/slog"
	"net/netip"
	"os"
	"slices"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"github.com/ztmesh/ztmesh/agent/internal/datadir"
	"github.com/ztmesh/ztmesh/internal/util/broadcast"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/xds"
)

const (
	// A host is resolved again after its TTL, within these limits. The upper limit bounds the time until a new entry in the
	// hosts file counts.
	minRefresh, maxRefresh = time.Second, 30 * time.Second
	// maxRetry is the longest pause after a failed lookup.
	maxRetry = 10 * time.Second
	// These rates limit the DNS lookups of all hosts, per second. First lookups have their own limit, so that they do not
	// wait behind hosts with a short TTL.
	refreshRate, firstRate = 25, 250
	// firstWait is how long a new host's endpoints wait for its first lookup. The proxy's new listeners and routes wait too.
	firstWait = time.Second
	// linger is how long a host stays resolved without a watcher, so that its result outlasts a new ADS stream.
	linger = time.Minute
	// maxRestoredAge is the age up to which a result of the agent's previous run counts as current.
	maxRestoredAge = time.Minute
	// maxFamilyAge is how long a host keeps the addresses of a family whose queries fail while the other's succeed.
	maxFamilyAge = 5 * time.Minute
)

// Config configures a Resolver.
type Config struct {
	Dial    Dialer
	Files   func() Files
	Servers func() []string // returns the control plane's addresses, as host:port
	File    string          // stores the results for the agent's next run
	Logger  *slog.Logger
}

// A Resolver implements relay.HostResolver. Its methods are safe for concurrent use.
type Resolver struct {
	cfg               Config
	changed           *broadcast.Signal
	settings          func() *settings
	saved             *datadir.Checkpoint
	savedAt           time.Time // when the agent's previous run last stored its results
	firstWatch        sync.Once
	firsts, refreshes *rate.Limiter
	warnings          rate.Sometimes
	ctx               context.Context // ends when Run returns
	stop              context.CancelFunc
	lookups           sync.WaitGroup

	mu       sync.Mutex // guards the following fields and the hosts
	hosts    map[string]*host
	restored map[string]answer // from the agent's previous run, until the host is watched
	// See watchServers.
	servers        []netip.Prefix
	serversPending bool
}

// host is the state of one name.
type host struct {
	answer
	hasResult bool // a lookup has finished, in this run or shortly before it
	last      result
	pending   bool // see firstWait
	virtual   netip.Prefix
	watchers  map[*xds.HostLookup]bool
	released  time.Time               // when the last watcher stopped
	complete  time.Time               // when the queries for both families last succeeded
	logged    map[string][]netip.Addr // the discarded addresses that the log has, by service
}

// An answer is the stored part of a host. It is unfiltered, so that a new or removed Exception needs no lookup.
type answer struct {
	Addresses []netip.Addr `json:"addresses,omitempty"` // of the last successful lookup
	HostsFile bool         `json:"hostsFile,omitempty"` // the addresses are from the hosts file
	Failure   string       `json:"failure,omitempty"`   // of the last lookup
}

// New returns a Resolver that starts with the results of the agent's previous run.
func New(cfg Config) *Resolver {
	r := &Resolver{
		cfg: cfg, changed: broadcast.New(), hosts: map[string]*host{}, warnings: rate.Sometimes{First: 20, Interval: maxRetry},
		firsts: rate.NewLimiter(firstRate, refreshRate), refreshes: rate.NewLimiter(refreshRate, refreshRate),
	}
	r.settings = cachedSettings(cfg.Files)
	r.ctx, r.stop = context.WithCancel(context.Background())
	if file, err := os.Stat(cfg.File); err == nil {
		r.savedAt = file.ModTime()
	}
	if r.saved = datadir.NewCheckpoint(cfg.File, r.answers); !r.saved.Load(&r.restored) {
		r.restored = nil
	}
	return r
}

// Run stores the results until ctx is canceled, and then ends all lookups.
func (r *Resolver) Run(ctx context.Context) error {
	err := r.saved.Run(ctx)
	r.mu.Lock()
	r.stop()
	used := len(r.hosts) > 0
	r.mu.Unlock()
	if r.lookups.Wait(); used {
		r.saved.Save()
	}
	return err
}

// answers returns the state that the agent's next run starts with.
func (r *Resolver) answers() any {
	r.mu.Lock()
	defer r.mu.Unlock()
	out := map[string]answer{}
	for name, h := range r.hosts {
		if h.Addresses != nil || h.hasResult {
			out[name] = h.answer
		}
	}
	return out
}

// Changed implements relay.HostResolver. The channel also signals a change of Lookups.
func (r *Resolver) Changed() <-chan struct{} { return r.changed.Next() }

// Watch implements relay.HostResolver.
func (r *Resolver) Watch(l *xds.HostLookup) (stop func()) {
	r.mu.Lock()
	defer r.mu.Unlock()
	defer r.changed.Send()
	h := r.hosts[l.Host]
	if h == nil {
		h = r.add(l.Host)
	}
	h.watchers[l], h.virtual = true, l.Virtual
	return func() {
		r.mu.Lock()
		defer r.mu.Unlock()
		delete(h.watchers, l)
		h.released = time.Now()
		r.changed.Send()
	}
}

// add starts to resolve a name. The caller must hold r.mu.
func (r *Resolver) add(name string) *host {
	previous, known := r.restored[name]
	delete(r.restored, name)
	h := &host{answer: previous, watchers: map[*xds.HostLookup]bool{}, logged: map[string][]netip.Addr{}}
	if known && time.Since(r.savedAt).Abs() <= maxRestoredAge {
		h.hasResult, h.complete = true, r.savedAt
	} else {
		h.pending, h.Failure = !r.isDNSDown(), unfinished // an old result counts only as an earlier lookup
	}
	r.hosts[name] = h
	time.AfterFunc(firstWait, func() {
		r.mu.Lock()
		defer r.mu.Unlock()
		if h.pending {
			h.pending = false
			r.changed.Send()
		}
	})
	if r.ctx.Err() == nil {
		r.firstWatch.Do(r.watchServers)
		r.lookups.Go(func() { r.follow(name, h) })
	}
	return h
}

// isDNSDown reports whether the latest queries for all hosts have timed out. The caller must hold r.mu.
func (r *Resolver) isDNSDown() (down bool) {
	for _, h := range r.hosts {
		if h.last.queried && !h.last.timedOut {
			return false
		}
		down = down || h.last.timedOut
	}
	return down
}

// follow resolves a name until nobody needs it.
func (r *Resolver) follow(name string, h *host) {
	retry := wait.Backoff{First: minRefresh, Max: maxRetry, Jitter: 0.1}
	for limit := r.firsts; limit == nil || limit.Wait(r.ctx) == nil; {
		virtual, needed := r.keep(name, h)
		if !needed {
			return
		}
		found := r.settings().lookUp(r.ctx, r.cfg.Dial, absolute(name), virtual)
		if r.ctx.Err() != nil {
			return
		}
		found = r.record(name, h, found)
		pause := max(found.ttl, minRefresh)
		if limit = r.refreshes; !found.queried {
			limit, pause = nil, minRefresh // the hosts file is cached
		}
		if found.failure == "" {
			retry.Reset()
		} else {
			pause = retry.Next()
		}
		if wait.Sleep(r.ctx, pause) != nil {
			return
		}
	}
}

// keep reports whether a host is still needed, and otherwise removes it.
func (r *Resolver) keep(name string, h *host) (virtual netip.Prefix, needed bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if needed = len(h.watchers) > 0 || time.Since(h.released) < linger; !needed {
		delete(r.hosts, name)
		r.saved.Changed()
	}
	return h.virtual, needed
}

// completed adds the previous addresses of a family whose query has failed to a result.
func (h *host) completed(found result) result {
	if found.failure == "" && !found.failedIPv4 && !found.failedIPv6 {
		h.complete = time.Now()
	} else if !h.HostsFile && time.Since(h.complete) < maxFamilyAge {
		found.addresses = found.withFailedFamily(h.Addresses)
	}
	if found.failedIPv4 && !slices.ContainsFunc(found.addresses, netip.Addr.Is4) { // IPv6 alone would cut off a machine that has only IPv4
		found.addresses, found.failure = nil, "the query for IPv4 addresses failed"
	}
	return found
}

// record stores and returns the completed result of a lookup.
func (r *Resolver) record(name string, h *host, found result) result {
	r.mu.Lock()
	defer r.mu.Unlock()
	old, failed := h.answer, h.last.failure != ""
	found, h.hasResult = h.completed(found), true
	if h.last, h.pending, h.Failure = found, false, found.failure; found.failure == "" {
		h.Addresses, h.HostsFile = found.addresses, found.hostsFile
	} else if !failed {
		r.warnings.Do(func() {
			r.cfg.Logger.Warn("cannot resolve an external host on this machine; its calls use the servers' addresses or the last known ones",
				"host", name, "error", found.failure)
		})
	}
	if old.Failure != h.Failure || old.HostsFile != h.HostsFile || !slices.Equal(old.Addresses, h.Addresses) {
		r.changed.Send()
		r.saved.Changed()
	}
	return found
}
