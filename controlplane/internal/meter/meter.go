package meter

import (
	"cmp"
	"context"
	"log/slog"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sync/semaphore"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/identity/atrest"
	"github.com/ztmesh/ztmesh/internal/disk/files"
)

const (
	// commitEvery is the interval between commits, and therefore bounds the reports that a crash loses.
	commitEvery = 5 * time.Second
	// fewEdges is the number of changed edges up to which a Meter commits every second. With more edges, the additional
	// history records would take too much memory until the next compaction.
	fewEdges  = 500
	tidyEvery = 5 * time.Minute
	// maxReaders limits the number of concurrent reads, because each holds its results in memory. Further reads wait.
	maxReaders = 8
	// ackTime is how long Close lets acknowledgments reach their senders.
	ackTime = 200 * time.Millisecond
)

// Config configures a Meter. All fields except Added, Members, Limits, KeepFree, PeerSilence and LogDelay are required.
type Config struct {
	Server string // this server's ID
	// Added is true in the first run of a server that has joined a cluster, which therefore lacks no earlier traffic.
	Added bool
	// Members returns the IDs of the cluster's servers, including this one, or nil if they are not known yet.
	Members func() []string
	Limits  Limits
	Files   files.System
	Dir     string
	Keys    *atrest.DataKeys
	// KeepFree is the number of bytes to leave free on the disk. If less space is free, the metrics are kept only in memory.
	KeepFree uint64
	// Identify returns the enrolled instance that a call's client certificate identifies.
	Identify func(context.Context) (Reporter, error)
	// Enrolled reports whether an instance is still enrolled.
	Enrolled func(Reporter) bool
	// Index returns the policy index that this server currently serves, or nil.
	Index func() *policy.Index
	// Subset returns the subset under which an instance's inbound traffic is counted, or "".
	Subset func(*policy.Index, Reporter) string
	// ServiceAt returns the service and port that a workload's intercepted call was meant for, or empty strings.
	ServiceAt func(workload string, dialed netip.AddrPort, host string) (service, port string)
	// LogDelay is how long the count of a call without a grant waits for the log entry that names its destination.
	LogDelay time.Duration
	// NotReporting returns the workloads that have a proxy which is connected to this server but counts no traffic.
	NotReporting func() map[string]bool
	Peers        Peers
	// PeerSilence is how long a query waits for the next message from another server. The default is 5 seconds.
	PeerSilence time.Duration
	Logger      *slog.Logger
	Metrics     prometheus.Registerer
	Now         func() time.Time
}

// Meter holds the traffic metrics of one server.
type Meter struct {
	cfg     Config
	metrics metrics
	specs   recentSpecs
	readers *semaphore.Weighted
	agents  atomic.Int64 // the number of open report streams

	// The committing mutex guards the fields below it, and is held during disk operations. Reports and queries never wait
	// for it. If both locks are needed, acquire this one first.
	committing      sync.Mutex
	journal         journal
	counters        counterTable
	historyBytes    int
	tidied, written time.Time
	failed          time.Time // when a write last failed; zero if the last write succeeded
	stopped         bool

	mu          sync.Mutex // guards the fields below
	edges       edgeTable
	senders     senderTable
	gaps        gapTable
	since       time.Time            // the start of the history
	first       bool                 // the history starts with the first run of an added server
	members     map[string]time.Time // when each server was last known to be a member
	present     []string             // the latest result of Config.Members that was not nil
	lastCounted time.Time            // by the real clock
	closed      bool
}

// New returns a Meter that has the data which is on the disk.
func New(cfg Config) *Meter {
	cfg.Limits, cfg.PeerSilence = cmp.Or(cfg.Limits, defaultLimits), cmp.Or(cfg.PeerSilence, 5*time.Second)
	cfg.LogDelay = cmp.Or(cfg.LogDelay, logDelay)
	now := cfg.Now()
	m := &Meter{
		cfg: cfg, metrics: newMetrics(cfg.Metrics), readers: semaphore.NewWeighted(maxReaders), since: now,
		first: cfg.Added, members: map[string]time.Time{},
		journal: journal{files: cfg.Files, dir: cfg.Dir, keys: cfg.Keys, keepFree: cfg.KeepFree}, counters: newCounterTable(),
		edges:   newEdgeTable(cfg.Limits),
		senders: senderTable{byInstance: map[string]*sender{}},
		gaps:    gapTable{periods: map[gapKey][]period{}, dirty: map[gapKey]bool{}},
	}
	m.restore(now)
	return m
}

// Run commits the reported counts periodically, until ctx is canceled. It commits the last reports before it returns.
func (m *Meter) Run(ctx context.Context) error {
	tick := time.NewTicker(time.Second)
	defer tick.Stop()
	for n := 0; ; n++ {
		if ix := m.cfg.Index(); ix != nil {
			m.specs.update(ix, m.cfg.Now())
		}
		if m.isCommitDue(n) {
			m.step()
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			m.stop()
			return ctx.Err()
		}
	}
}

// isCommitDue reports whether to commit in the given second of Run.
func (m *Meter) isCommitDue(second int) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return second%int(commitEvery/time.Second) == 0 || len(m.edges.dirty) > 0 && len(m.edges.dirty) <= fewEdges
}

// step tidies up if that is due, and commits the pending counts.
func (m *Meter) step() {
	m.committing.Lock()
	defer m.committing.Unlock()
	now := m.cfg.Now()
	m.noteMembers(now)
	if now.Sub(m.tidied).Abs() >= tidyEvery || m.historyBytes > m.cfg.Limits.HistoryBytes {
		m.tidy(now)
		m.tidied = now
	}
	m.commit(now, false)
}

// stop commits the last reports and closes the journal.
func (m *Meter) stop() {
	m.Close()
	m.committing.Lock()
	defer m.committing.Unlock()
	now := m.cfg.Now()
	m.commit(now, true)
	m.sync(now)
	m.journal.close()
	m.stopped = true
}

// Close rejects all further reports, and gives the last acknowledgments time to arrive. Call it before closing the
// connections. If this server stays down, an agent that has missed an acknowledgment eventually sends the report to
// another server, which would count it again.
func (m *Meter) Close() {
	m.mu.Lock()
	m.closed = true
	last := m.lastCounted
	m.mu.Unlock()
	time.Sleep(ackTime - time.Since(last))
}
