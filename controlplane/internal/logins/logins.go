// Package logins logs people in at edge gateways. It redeems the provider's codes, signs login tokens, rechecks the
// sessions, and ends them. docs/concepts/gateways.md#logins describes the flow.
//
// A login does not wait for the Raft log, and any server can handle any step, because the data between the steps
// travels with the browser in sealed form. The server that redeems a code stores the session on its own disk, and copies
// it to the other servers (see replication.go).
package logins

import (
	"context"
	"log/slog"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sync/errgroup"
	"golang.org/x/time/rate"
	"google.golang.org/grpc"

	"github.com/ztmesh/ztmesh/controlplane/internal/credentials"
	"github.com/ztmesh/ztmesh/controlplane/internal/oidcclient"
	"github.com/ztmesh/ztmesh/controlplane/tokens"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/util/broadcast"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// longestLogin is the longest lifetime that an EdgeGateway can give a token.
const longestLogin = 7 * 24 * time.Hour

// Peers provides the connections to the other servers.
type Peers interface {
	// Addresses returns the cluster addresses of the other servers, by ID.
	Addresses() map[string]string
	Conn(address string) (*grpc.ClientConn, error)
}

// Config configures a Manager.
type Config struct {
	Self    string // this server's ID
	Dir     string // the directory for the sessions
	State   func() *state.State
	Views   *view.Cache
	Keyring *credentials.Keyring
	Tokens  *tokens.Verifier
	Peers   Peers
	// Term returns the term in which this server is the leader, or 0.
	Term func() uint64
	// Leader returns the ID and the address of the leader, which are empty if there is none.
	Leader func() (id, address string)
	// Barrier returns an error unless a majority confirms that this server is the leader.
	Barrier func(context.Context) error
	// Ready is closed once the server has caught up with the leader for the first time.
	Ready <-chan struct{}
	// Commit commits an entry through the leader, and returns when State includes it. The component names the part
	// of the server that acts. If it is empty, the entry is attributed to the current API call.
	Commit func(ctx context.Context, component string, e *logv1.Entry) error
	// Record, which may be nil, stores a record of a person. It must not block.
	Record  func(*ztv1.DecisionRecord)
	Logger  *slog.Logger
	Now     func() time.Time
	Metrics prometheus.Registerer
}

// Manager handles the logins on one server.
type Manager struct {
	cfg       Config
	metrics   metrics
	discovery oidcclient.Cache
	sessions  *sessionStore
	checks    *sessionStore // see recheck_deadline.go
	sources   sources
	rechecker rechecker
	gateways  gatewayCache
	pending   pendingEnds
	health    healthReports
	evidence  evidence
	redeeming redemptions
	consents  consentMemory
	clients   sync.Map          // the IDs of the clients with refresh tokens that are not in the log yet
	changed   *broadcast.Signal // the bindings, the login keys or the clients have changed
	logLimit  *rate.Limiter     // limits the messages that visitors can cause

	mu       sync.Mutex           // guards the fields below
	seen     *view.View           // the last view that OnState has handled
	bindings map[string]string    // the binding of each gateway with a login in that view
	logouts  map[string]time.Time // the IDs of recent logout tokens, and their expirations
}

// New returns a Manager. It handles calls at once, but needs Run and OnState for everything else.
func New(cfg Config) *Manager {
	m := &Manager{
		cfg: cfg, changed: broadcast.New(), sessions: newSessionStore(cfg, ""), checks: newSessionStore(cfg, "checks"),
		logLimit: rate.NewLimiter(rate.Every(10*time.Second), 10), logouts: map[string]time.Time{},
	}
	m.registerMetrics()
	return m
}

// Run maintains the login keys and the sessions until ctx is canceled.
func (m *Manager) Run(ctx context.Context) error {
	select {
	case <-m.cfg.Ready: // an older state could make current keys and sessions look obsolete
	case <-ctx.Done():
		return ctx.Err()
	}
	g, ctx := errgroup.WithContext(ctx)
	for _, run := range []func(context.Context) error{m.runRechecks, m.runKeys, m.runPendingEnds, m.runHealth, m.runRefreshClients, m.runDeadlines, m.runPulls} {
		g.Go(func() error { return run(ctx) })
	}
	return g.Wait()
}

// every calls f at once, after each interval and after each relevant change of the state, until ctx is canceled.
func (m *Manager) every(ctx context.Context, interval time.Duration, f func()) error {
	tick := time.NewTicker(interval)
	defer tick.Stop()
	for {
		changed := m.changed.Next()
		f()
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-tick.C:
		case <-changed:
		}
	}
}

// warn logs a problem that visitors or sessions can repeat at any rate.
func (m *Manager) warn(message string, args ...any) {
	if m.logLimit.Allow() {
		m.cfg.Logger.Warn(message, args...)
	}
}
