package envoyproc

import (
	"context"
	"os"
	"strings"
	"sync/atomic"
	"time"

	"github.com/ztmesh/ztmesh/agent/internal/datadir"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/internal/wire/trafficstats"
	"github.com/ztmesh/ztmesh/xds"
)

// lastLogs is how long an old process without connections keeps running, to send its buffered access logs and spans.
const lastLogs = 2500 * time.Millisecond

// DrainingStatus describes the old process of an upgrade.
type DrainingStatus struct {
	PID         int       `json:"pid"`
	Connections int       `json:"connections"`
	Deadline    time.Time `json:"deadline"` // when the agent stops the process, even if it has connections
}

// draining is the old process of an upgrade, after the handover.
type draining struct {
	*Process
	since       time.Time // of the handover; also the modification time of the process's admin socket
	stopped     atomic.Bool
	connections atomic.Int64
	closed      chan struct{} // closed when the process no longer accepts connections
	ended       chan struct{} // closed when the supervisor has finished with the process
}

func newDraining(p *Process, since time.Time) *draining {
	return &draining{Process: p, since: since, closed: make(chan struct{}), ended: make(chan struct{})}
}

// DrainingPID returns the ID of the old process of an upgrade, or 0 if no process is draining.
func (s *Supervisor) DrainingPID() int {
	if d := s.draining.Load(); d != nil {
		return d.PID()
	}
	return 0
}

func (s *Supervisor) deadline(d *draining) time.Time { return d.since.Add(s.upgrades.DrainTimeout) }

// startDrain drains a process in the background. If ctx is canceled first, the process stops with the serving one.
func (s *Supervisor) startDrain(ctx context.Context, d *draining) {
	s.drains.Go(func() {
		s.drain(ctx, d)
		if ctx.Err() != nil && s.detached.Load() {
			s.log.Info("the old Envoy keeps draining for the next agent", "pid", d.PID(), "deadline", s.deadline(d))
			return
		}
		if err := d.Stop(s.options.Grace, s.log); err != nil {
			s.log.Error("the old Envoy is still running", "error", err)
		}
		d.Release()
		s.removeUpgradeFiles()
		s.draining.Store(nil)
		s.assign()
		close(d.ended)
	})
}

// drain returns when a process has no connections, has exited or has reached its deadline, or when ctx is canceled.
func (s *Supervisor) drain(ctx context.Context, d *draining) {
	admin := NewAdmin(s.upgrades.Files, datadir.OldAdminSocket)
	running, cancel := d.whileRunning(ctx)
	defer cancel()
	err := s.stopListeners(running, admin)
	d.count(running, admin)
	close(d.closed)
	if err != nil {
		if running.Err() == nil { // its share of the new connections would wait forever
			s.log.Error("stopping the old Envoy, because it does not respond", "pid", d.PID(), "error", err)
		}
		return
	}
	d.stopped.Store(true)
	s.assign()
	s.log.Info("the old Envoy is draining", "pid", d.PID(), "connections", d.connections.Load(), "deadline", s.deadline(d))

	waiting, stop := context.WithDeadline(running, s.deadline(d))
	defer stop()
	// Each reading also makes the process send its traffic counts.
	backoff := wait.Backoff{First: firstRestart, Max: trafficstats.FlushInterval}
	for wait.Sleep(waiting, backoff.Next()) == nil {
		if d.count(waiting, admin) && wait.Sleep(waiting, lastLogs) == nil && d.count(waiting, admin) {
			break
		}
	}
	switch {
	case ctx.Err() != nil:
		return
	case d.hasExited():
		s.log.Error("the old Envoy ended while it was draining", "pid", d.PID(), "error", d.err)
		return
	case d.count(running, admin):
		s.log.Info("stopping the old Envoy, which has no connections left", "pid", d.PID())
	default:
		s.log.Warn("stopping the old Envoy at its deadline, which ends its connections", "pid", d.PID(), "connections", d.connections.Load(),
			"fix", "raise envoy-upgrade-timeout to give connections more time")
	}
	flushing, stop := context.WithTimeout(running, AdminTimeout)
	defer stop()
	if err := admin.Flush(flushing); err != nil {
		s.log.Debug("the old Envoy did not send its last traffic counts", "error", err)
	}
}

// count updates the number of connections, and reports whether the process is known to have none.
func (d *draining) count(ctx context.Context, admin *Admin) (idle bool) {
	ctx, cancel := context.WithTimeout(ctx, AdminTimeout)
	defer cancel()
	n, err := admin.openConnections(ctx)
	if err == nil {
		d.connections.Store(int64(n))
	}
	return err == nil && n == 0
}

// stopListeners closes the listening sockets of the old process. Its HTTP connections then end after their next response,
// with "Connection: close" or GOAWAY. Idle ones are left to their timeout, because closing them could fail a request.
func (s *Supervisor) stopListeners(ctx context.Context, admin *Admin) (err error) {
	ctx, cancel := context.WithTimeout(ctx, adminPatience)
	defer cancel()
	if setting, _ := os.ReadFile("/proc/sys/net/ipv4/tcp_migrate_req"); strings.TrimSpace(string(setting)) != "1" {
		s.log.Warn("the kernel resets any connection that the old Envoy has not accepted yet when it closes its ports",
			"fix", "set the sysctl net.ipv4.tcp_migrate_req to 1, which needs Linux 5.14")
	}
	for {
		if err = admin.stopListeners(ctx); err == nil || wait.Sleep(ctx, readinessPoll) != nil {
			return err
		}
	}
}

func (c *Admin) stopListeners(ctx context.Context) error {
	active, _, err := c.listeners(ctx)
	if _, done := active[xds.DrainingResetListener]; done || err != nil { // an earlier agent has sent the requests
		return err
	}
	// The sockets close first, so that clients reconnect to the new process. Internal listeners keep working. The last
	// request stops nothing more, but makes Envoy accept listeners without a direction again (see xds.ResetListener).
	for _, query := range []string{"", "?graceful&skip_exit", "?inboundonly"} {
		if err := c.Post(ctx, "/drain_listeners"+query); err != nil {
			return err
		}
	}
	return nil
}
