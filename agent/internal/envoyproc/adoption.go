package envoyproc

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/agent/internal/datadir"
	"github.com/ztmesh/ztmesh/internal/util/wait"
)

const (
	// adminPatience is how long after its start an Envoy may take to open its admin socket.
	adminPatience = 30 * time.Second
	adoptionPoll  = 50 * time.Millisecond
)

// Adopt takes over the Envoy that an earlier agent has left running for the instance, and the second process of an
// upgrade. It stops every other Envoy of the data directory. The caller must have locked the directory, and must not
// have called Run.
func (s *Supervisor) Adopt(ctx context.Context, instance string) error {
	s.Release()
	s.current.Store(nil)
	s.next.Store(nil)
	s.draining.Store(nil)
	var errs []error
	for _, p := range Find(s.options.DataDir) {
		err := errors.New("it belongs to an instance that the data directory no longer contains")
		if p.Instance == instance {
			if err = s.adopt(ctx, p); err == nil {
				continue
			}
		}
		s.log.Warn("stopping an Envoy that an earlier agent left running", "pid", p.PID(), "reason", err)
		grace := s.options.Grace
		if errors.Is(err, errUnready) {
			grace = abortGrace
		}
		errs = append(errs, p.Stop(grace, s.log))
		p.Release()
	}
	return errors.Join(errs...)
}

var errUnready = errors.New("it was still starting as the new process of an upgrade")

// adopt gives a process the role that the name of its admin socket shows, or returns why the agent cannot use it.
func (s *Supervisor) adopt(ctx context.Context, p *Process) error {
	files := datadir.FindRuntimeFiles(datadir.Dir(s.options.DataDir))
	starting, cancel := context.WithTimeout(ctx, min(adminPatience, time.Until(time.UnixMilli(p.Started).Add(adminPatience))))
	defer cancel()
	for !p.listensOn(files.Path(datadir.AdminSocket)) {
		if old := files.Path(datadir.OldAdminSocket); s.options.Upgrade && p.listensOn(old) {
			info, err := os.Stat(old)
			if err == nil && !s.draining.CompareAndSwap(nil, newDraining(p, info.ModTime())) {
				err = errors.New("a newer Envoy is draining")
			}
			return err
		}
		if p.AdminSocket == datadir.NewAdminSocket { // such a process has connections only if it is ready
			if s.options.Upgrade && p.listensOn(files.Path(p.AdminSocket)) && NewAdmin(files, p.AdminSocket).Serves(context.WithoutCancel(ctx)) &&
				s.next.CompareAndSwap(nil, p) {
				return nil
			}
			return errUnready
		}
		if p.hasExited() {
			return errors.New("it has exited")
		}
		if wait.Sleep(starting, adoptionPoll) != nil {
			if ctx.Err() != nil { // the agent is exiting, so the next one decides
				break
			}
			return errors.New("its admin socket is gone")
		}
	}
	if !s.current.CompareAndSwap(nil, p) {
		return errors.New("a newer Envoy is running")
	}
	return nil
}

// processes returns the most recent serving process, and the second process of an upgrade.
func (s *Supervisor) processes() []*Process {
	all := []*Process{s.current.Load(), s.next.Load()}
	if d := s.draining.Load(); d != nil {
		all = append(all, d.Process)
	}
	return slices.DeleteFunc(all, func(p *Process) bool { return p == nil })
}

// Adopted reports whether the supervisor has an Envoy that an earlier agent has started.
func (s *Supervisor) Adopted() bool {
	return slices.ContainsFunc(s.processes(), func(p *Process) bool { return p.adopted })
}

// HasVerbose reports whether a running process was started at the debug or trace level.
func (s *Supervisor) HasVerbose() bool {
	return slices.ContainsFunc(s.processes(), func(p *Process) bool { return p.Verbose && !p.hasExited() })
}

// StopAll stops the Envoy processes that agents have left running for a data directory. The caller must have locked
// the directory.
func StopAll(dataDir string, grace time.Duration, log *slog.Logger) error {
	var errs []error
	for _, p := range Find(dataDir) {
		log.Info("stopping an Envoy that an earlier agent left running", "pid", p.PID())
		errs = append(errs, p.Stop(grace, log))
		p.Release()
	}
	return errors.Join(errs...)
}
