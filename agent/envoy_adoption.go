package agent

import (
	"context"
	"errors"
	"io/fs"
	"os"

	"github.com/ztmesh/ztmesh/agent/internal/envoyproc"
)

// errDetached is the cause with which Detach cancels the context of Run.
var errDetached = errors.New("the agent has detached")

// Detach makes Run return promptly, so that another agent can take over the data directory. Run saves its traffic
// counts, but does not drain, leave load balancing or deregister. If Config.Envoy.Adopt is set, Envoy keeps running.
// Detach has no effect once the context of Run is canceled. It does not wait, and may be called before Run.
func (a *Agent) Detach() { a.detach() }

// StopEnvoy stops the Envoy that an agent with Config.Envoy.Adopt has left running for cfg.DataDir, without draining
// it. It returns nil if there is no such Envoy, and ErrRunning if an agent is using the directory.
func StopEnvoy(cfg Config) error {
	a, err := New(Config{DataDir: cfg.DataDir, Envoy: Envoy{Grace: cfg.Envoy.Grace}, Logger: cfg.Logger})
	if err != nil {
		return err
	}
	if _, err := os.Stat(a.cfg.DataDir); errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	lock, err := a.dir.Lock()
	if err != nil {
		return err
	}
	defer lock.Close()
	return a.stopEnvoy()
}

// stopEnvoy stops any Envoy that an earlier agent has left running. The caller must have locked the data directory.
func (a *Agent) stopEnvoy() error {
	if err := envoyproc.StopAll(a.cfg.DataDir, a.cfg.Envoy.Grace, a.log); err != nil {
		return err
	}
	a.runtime.RemoveSpare()
	return nil
}

// adoptEnvoy takes over the Envoy that an earlier agent has left running for the instance in the data directory. It
// stops an Envoy that this agent cannot use.
func (a *Agent) adoptEnvoy(ctx context.Context) error {
	if !a.cfg.Envoy.Adopt {
		return a.stopEnvoy()
	}
	var instance string
	if in, err := a.dir.Load(); err == nil {
		instance = in.Instance
	} else if !errors.Is(err, ErrNotEnrolled) {
		return err
	}
	if err := a.supervisor.Adopt(ctx, instance); err != nil {
		return err
	}
	if a.adopted = a.supervisor.Adopted(); a.adopted {
		a.runtime.KeepSpare()
		a.external.Hold()
	} else {
		a.runtime.RemoveSpare()
	}
	return nil
}

// finishEnvoy runs when Run returns. It leaves Envoy to the next agent, unless this agent was asked to stop.
func (a *Agent) finishEnvoy(ctx context.Context) {
	if !a.cfg.Envoy.Adopt {
		a.runtime.RemoveSpare()
		return
	}
	a.supervisor.Release()
	if !isStopping(ctx) {
		return
	}
	if err := a.stopEnvoy(); err != nil { // the agent may have stopped before it supervised an adopted Envoy
		a.log.Error("Envoy is still running", "error", err)
	}
}

// isStopping reports whether the caller of Run has canceled its context, before any call of Detach.
func isStopping(ctx context.Context) bool {
	return ctx.Err() != nil && !errors.Is(context.Cause(ctx), errDetached)
}
