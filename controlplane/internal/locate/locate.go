// Package locate finds the members of a cluster after their addresses have changed.
//
// The Raft log records each member's address, but only a leader can update that record. If so many servers
// move that the rest have no quorum, the servers must first find each other without the log. A server that has
// no leader therefore greets every address that it knows of. A greeting carries the sender's address, and its
// response carries the addresses at which the receiver expects the members. One working address in either
// direction is thus enough to connect a server with all servers that the other side has found.
//
// An address from a greeting is only a hint. It is used for a member only after that member has presented its
// certificate at the address. The results are kept in memory, because each server announces its new address
// to the leader as soon as there is one.
//
// A server also greets the members when it starts, which makes them reconnect to it without a backoff.
package locate

import (
	"context"
	"crypto/tls"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// searchInterval is the time between two searches while this server has no leader.
	searchInterval = time.Second
	// slowSearch is the number of intervals between two searches while this server has a leader.
	slowSearch = 5
	// introductionTimeout limits how long a member that does not respond can delay this server's readiness.
	introductionTimeout = 3 * time.Second
)

// Config configures a Locator.
type Config struct {
	Self        string // this server's ID
	Address     string // this server's advertised cluster address
	TrustDomain string
	// Configured lists the addresses from the peer setting. Remembered lists other addresses that are worth
	// trying, but whose failures are not worth reporting.
	Configured, Remembered []string
	// Members returns the recorded address of each member by ID, including this server's.
	Members   func() map[string]string
	HasLeader func() bool
	// GreetingTLS and RaftTLS configure the connections for greetings and for Raft. Both must reject servers
	// that are not members.
	GreetingTLS, RaftTLS *tls.Config
	Dial                 Dialer
	// File stores the IDs of the members that have not learned of this server's move.
	File   string
	Logger *slog.Logger
	Now    func() time.Time
}

// Locator tracks the current addresses of the other members. It implements store.Locator.
type Locator struct {
	// OnGreeting, if set, is called with the address of a member that has greeted this server and has responded
	// at that address. The response to the greeting waits for the function. The field must be set before
	// Intercept is called.
	OnGreeting func(ctx context.Context, address string)

	cfg        Config
	introduced atomic.Bool // see Introduced

	mu         sync.Mutex           // guards the fields below; never held while calling Config's functions
	found      map[string]location  // by member ID
	heard      map[string]time.Time // the time of the last greeting from or to a member, by ID
	complaints map[string]string    // why a member cannot reach this server, by ID
	outcomes   map[string]outcome   // the result of the last call, by address
	tried      map[string]bool      // the addresses of the current search; true until the greeting ends
	unaware    []string             // see NoteMove
}

// A location is an address at which a member has presented its certificate.
type location struct {
	address  string
	replaces string // the member's recorded address at that time
}

// An outcome holds either the ID of the server that responded at an address, or the reason why none did.
type outcome struct {
	server string
	err    error
}

// New returns a Locator.
func New(cfg Config) *Locator {
	return &Locator{
		cfg: cfg, found: map[string]location{}, heard: map[string]time.Time{}, complaints: map[string]string{},
		outcomes: map[string]outcome{}, tried: map[string]bool{},
	}
}

// unknownPrefix starts the addresses that Unknown returns.
const unknownPrefix = "unknown:"

// Unknown returns the address to record for a member whose old address now belongs to another server. Raft
// requires a distinct address for each member. Dialing the result fails without a DNS query, because its port
// is invalid.
func Unknown(id string) string { return unknownPrefix + id }

func isUnknown(address string) bool {
	return address == "" || strings.HasPrefix(address, unknownPrefix)
}

// Address implements store.Locator. A recorded address takes precedence if it has changed since the member was
// found.
func (l *Locator) Address(id, recorded string) string {
	l.mu.Lock()
	defer l.mu.Unlock()
	if f, ok := l.found[id]; ok && (f.replaces == recorded || isUnknown(recorded)) {
		return f.address
	}
	return recorded
}

// expected returns the address at which this server expects each of the other members, by ID.
func (l *Locator) expected() map[string]string {
	members := l.cfg.Members()
	delete(members, l.cfg.Self)
	for id, recorded := range members {
		members[id] = l.Address(id, recorded)
	}
	return members
}

// Responding returns the sorted addresses at which another member responded to the last call.
func (l *Locator) Responding() (addresses []string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for id, f := range l.found {
		if l.outcomes[f.address].server == id {
			addresses = append(addresses, f.address)
		}
	}
	slices.Sort(addresses)
	return addresses
}

// Run searches for the other members until ctx is canceled. It searches while this server has no leader, and
// while any member has not learned of this server's move.
func (l *Locator) Run(ctx context.Context) error {
	var wg sync.WaitGroup
	defer wg.Wait()
	tick := time.NewTicker(searchInterval)
	defer tick.Stop()
	l.introduce(ctx, &wg)
	var log adviceLog
	for n := 0; ; n++ {
		l.updateUnaware()
		if n == 0 || !l.cfg.HasLeader() || n%slowSearch == 0 && len(l.unawareMembers()) > 0 {
			l.search(ctx, &wg)
		}
		log.report(l.cfg.Logger, l.Advice())
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-tick.C:
		}
	}
}

// introduce greets the members after this server's start. It does not wait for the responses.
func (l *Locator) introduce(ctx context.Context, wg *sync.WaitGroup) {
	var greetings sync.WaitGroup
	l.greetAll(ctx, &greetings, slices.Collect(maps.Values(l.expected())))
	timeout := time.AfterFunc(introductionTimeout, func() { l.introduced.Store(true) })
	wg.Go(func() {
		greetings.Wait()
		timeout.Stop()
		l.introduced.Store(true)
	})
}

// Introduced reports whether every member has either responded to this server's first greeting or failed to
// respond in time. A member responds only after it has reconnected to this server.
func (l *Locator) Introduced() bool { return l.introduced.Load() }

// search greets all known addresses. It does not wait for the responses, because an abandoned address may
// never respond.
func (l *Locator) search(ctx context.Context, wg *sync.WaitGroup) {
	l.mu.Lock()
	maps.DeleteFunc(l.tried, func(_ string, running bool) bool { return !running })
	l.mu.Unlock()
	l.greetAll(ctx, wg, slices.Concat(l.cfg.Configured, l.cfg.Remembered, l.Responding(),
		slices.Collect(maps.Values(l.expected())), slices.Collect(maps.Values(l.cfg.Members()))))
}

// greetAll greets the addresses that the current search has not tried yet, and then the addresses in their
// responses.
func (l *Locator) greetAll(ctx context.Context, wg *sync.WaitGroup, addresses []string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, address := range addresses {
		// This server's advertised address is tried too, because a wrong setting may name another server.
		own := address == l.cfg.Address && l.outcomes[address].server == l.cfg.Self
		if _, tried := l.tried[address]; tried || own || isUnknown(address) {
			continue
		}
		l.tried[address] = true
		wg.Go(func() {
			l.greetAll(ctx, wg, l.greet(ctx, address))
			l.mu.Lock()
			defer l.mu.Unlock()
			l.tried[address] = false
		})
	}
}

// record stores the outcome of a call to an address. The "advertised" argument is the address that the
// responding server advertises, if it is known.
func (l *Locator) record(address, advertised string, o outcome) {
	recorded := l.cfg.Members()[o.server]
	current := l.Address(o.server, recorded)
	l.mu.Lock()
	defer l.mu.Unlock()
	l.outcomes[address] = o
	if o.err != nil || o.server == l.cfg.Self {
		return
	}
	// A member can respond at several addresses. Keep a working address unless the new one is the advertised
	// address, because any other address may be a name that is shared by all servers.
	if address != current && address != advertised && l.outcomes[current].server == o.server {
		return
	}
	l.found[o.server] = location{address: address, replaces: recorded}
	if address != current && recorded != "" {
		l.cfg.Logger.Info("server found at a new address", "server", o.server, "address", address, "recorded", recorded)
	}
}
