package instanceca

import (
	"context"
	"fmt"
	"log/slog"
	"path/filepath"
	"slices"
	"sync"
	"time"

	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"

	"github.com/ztmesh/ztmesh/internal/util/broadcast"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/internal/wire/trustfiles"
	"github.com/ztmesh/ztmesh/xds"
)

// refreshInterval is how often the bundles are compared with the system's roots, and a failed write is repeated.
const refreshInterval = 30 * time.Second

// Config configures a Manager.
type Config struct {
	Workload string
	KeyFile  string // holds the CA's certificate and key
	// Dir is the directory for the trust bundles. If it is empty, the Manager does nothing.
	Dir string
	// Pod is true if Dir is a pod's volume. Its mode then does not matter, because only the agent can write to it. The
	// bundles are written even if the instance has no CA, because the application's environment points to them.
	Pod bool
	// RootFiles returns the PEM files with the system's roots.
	RootFiles func() []string
	// Routes returns the OutboundHTTP routes that Envoy has accepted, or nil if there are none. Changed returns a
	// channel that is closed after the next change.
	Routes  func() *discoveryv3.Resource
	Changed func() <-chan struct{}
	Logger  *slog.Logger
	Now     func() time.Time
}

// Manager keeps the CA and the trust bundles in line with Envoy's configuration. Its methods are safe for concurrent use.
type Manager struct {
	cfg     Config
	changed *broadcast.Signal // sent when the signed hosts may have changed

	mu        sync.Mutex // guards the following fields
	routes    *discoveryv3.Resource
	settings  *xds.InstanceCA // nil if the instance has no CA
	hosts     []string
	ca        *authority // nil until the CA is first needed
	refreshed time.Time  // zero if the bundles must be checked now
	current   bool       // the bundles have been written for the settings
	problem   error
	streams   []*stream // the oldest comes first
}

// New returns a Manager, which does nothing until Run or Sync is called.
func New(cfg Config) *Manager { return &Manager{cfg: cfg, changed: broadcast.New()} }

// Run keeps the CA and the bundles in sync with Envoy's configuration and the system's roots until ctx is canceled.
func (m *Manager) Run(ctx context.Context) error {
	for ctx.Err() == nil {
		changed := m.cfg.Changed()
		m.Sync()
		_ = wait.SleepUnless(ctx, refreshInterval, changed)
	}
	return nil
}

// Sync applies the accepted configuration, and reports whether the bundles match it.
func (m *Manager) Sync() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.cfg.Dir == "" {
		return true
	}
	if routes := m.cfg.Routes(); routes != nil && routes != m.routes {
		m.read(routes)
	}
	if m.routes != nil && (!m.current || time.Since(m.refreshed) >= refreshInterval) {
		m.refresh()
	}
	return m.current || m.routes == nil && !m.cfg.Pod
}

// read takes the settings from Envoy's routes. The caller must hold m.mu.
func (m *Manager) read(routes *discoveryv3.Resource) {
	settings, hosts, _ := xds.ReadInstanceCA(routes.GetResource()) // Envoy has accepted the routes, so they are valid
	if (settings == nil) != (m.settings == nil) || settings != nil && *settings != *m.settings {
		m.current = false
	}
	if !slices.Equal(hosts, m.hosts) {
		m.changed.Send()
	}
	m.routes, m.settings, m.hosts = routes, settings, hosts
}

// refresh writes the bundles, and records the result. The caller must hold m.mu.
func (m *Manager) refresh() {
	err := m.write()
	if err != nil && (m.problem == nil || err.Error() != m.problem.Error()) {
		m.cfg.Logger.Error("the application's trust bundles are missing or outdated", "error", err)
	}
	m.refreshed, m.problem, m.current = time.Now(), err, m.current || err == nil
}

// write creates the CA if it is needed, and writes the bundles. After the CA has been turned off, the bundles keep the
// system's roots, because applications may still read them. The key is kept too, so that a rollback needs no restart.
// The caller must hold m.mu.
func (m *Manager) write() (err error) {
	var ca *authority
	var additional string
	switch {
	case m.settings != nil:
		if m.ca == nil {
			if m.ca, err = loadAuthority(m.cfg.KeyFile, m.cfg.Workload, m.cfg.Now()); err != nil {
				return fmt.Errorf("load the instance CA: %w", err)
			}
			m.changed.Send()
		}
		ca, additional = m.ca, m.settings.AdditionalRoots
	case !m.cfg.Pod && (checkDir(m.cfg.Dir) != nil || !isRegular(filepath.Join(m.cfg.Dir, trustfiles.Bundle))):
		return nil
	}
	roots, err := collectRoots(ca, m.cfg.RootFiles(), additional)
	if err != nil {
		return err
	}
	if !m.cfg.Pod {
		err = makePublicDir(m.cfg.Dir)
	}
	if err == nil {
		err = writeBundles(m.cfg.Dir, roots)
	}
	if err != nil {
		return fmt.Errorf("write the trust bundles: %w; set the agent's trust-dir to a directory that only the agent can write and the application can read", err)
	}
	return nil
}

// Status describes the CA without revealing its key.
type Status struct {
	Dir     string
	Hosts   []string // the host entries for which the CA signs certificates
	Problem string   // why the bundles are missing or outdated
}

// Status returns the state of the CA, or nil if the instance has none and no problem.
func (m *Manager) Status() *Status {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.settings == nil && m.problem == nil {
		return nil
	}
	out := &Status{Dir: m.cfg.Dir, Hosts: m.hosts}
	if m.problem != nil {
		out.Problem = m.problem.Error()
	}
	return out
}
