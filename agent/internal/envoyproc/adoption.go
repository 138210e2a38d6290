package envoyproc

import (
	"context"
	"errors"
	"log/slog"
	"time"

	"github.com/ztmesh/ztmesh/agent/internal/datadir"
	"github.com/ztmesh/ztmesh/internal/util/wait"
)

const (
	// adminPatience is how long after its start an Envoy may take to open its admin socket.
	adminPatience = 30 * time.Second
	adoptionPoll  = 50 * time.Millisecond
)

// Adopt takes over the newest Envoy that an earlier agent has left running for the instance, and stops every other
// Envoy of the data directory. The caller must have locked the directory, and must not have called Run.
func (s *Supervisor) Adopt(ctx context.Context, instance string) error {
	if p := s.current.Swap(nil); p != nil {
		p.Release()
	}
	var errs []error
	for _, p := range Find(s.options.DataDir) {
		err := s.checkAdoptable(ctx, p, instance)
		if err == nil {
			s.current.Store(p)
			continue
		}
		s.log.Warn("stopping an Envoy that an earlier agent left running", "pid", p.PID(), "reason", err)
		errs = append(errs, p.Stop(s.options.Grace, s.log))
		p.Release()
	}
	return errors.Join(errs...)
}

// checkAdoptable returns the reason why the agent cannot use an Envoy, or nil.
func (s *Supervisor) checkAdoptable(ctx context.Context, p *Process, instance string) error {
	switch {
	case p.Instance != instance:
		return errors.New("it belongs to an instance that the data directory no longer contains")
	case s.current.Load() != nil:
		return errors.New("a newer Envoy is running")
	}
	files := datadir.FindRuntimeFiles(datadir.Dir(s.options.DataDir))
	starting, cancel := context.WithTimeout(ctx, min(adminPatience, time.Until(time.UnixMilli(p.Started).Add(adminPatience))))
	defer cancel()
	for !p.listensOn(files.Path(p.AdminSocket)) {
		select {
		case <-p.exited:
			return errors.New("it has exited")
		default:
		}
		if wait.Sleep(starting, adoptionPoll) != nil {
			if ctx.Err() != nil { // the agent is exiting, so the next one decides
				return nil
			}
			return errors.New("its admin socket is gone")
		}
	}
	return nil
}

// Adopted reports whether the most recent Envoy was started by an earlier agent.
func (s *Supervisor) Adopted() bool {
	p := s.current.Load()
	return p != nil && p.adopted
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
