package agent

import (
	"context"
	"errors"
	"fmt"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/internal/util/wait"
)

// pendingSubset returns the configured subset if the servers have not registered it, and otherwise "".
func (a *Agent) pendingSubset() string {
	if in := a.instance.Load(); in.Subset == a.cfg.Subset && (in.Requested == nil || in.Requested.Subset == a.cfg.Subset) {
		return ""
	}
	return a.cfg.Subset
}

// enterSubset registers a new subset before Envoy starts, because a canary would otherwise receive the requests for the
// stable version. An adopted Envoy is already serving and needs its agent, so syncPlacement registers its subset instead.
func (a *Agent) enterSubset(ctx context.Context) error {
	backoff := wait.Backoff{First: firstRetry, Max: maxConflictRetry}
	for !a.adopted && a.pendingSubset() != "" {
		err := a.updatePlacement(ctx, true)
		if status.Code(err) == codes.PermissionDenied { // the renewals, which would enroll a deregistered instance again, have not started
			a.updating.Lock()
			again := a.enrollAgain(ctx, a.instance.Load())
			a.updating.Unlock()
			if again == nil {
				continue
			}
			if !errors.Is(again, ErrNoToken) {
				return again
			}
			err = errors.Join(err, again) // a token may still arrive, or a removed workload may be restored
		}
		switch {
		case a.pendingSubset() == "":
			return nil
		case errors.Is(err, errIgnored):
			return fmt.Errorf("subset: the servers are too old to register the subset %q, so this instance would receive the same requests as "+
				"the other instances of %s; upgrade all servers, or start the agent without --subset", a.cfg.Subset, a.instance.Load().Workload)
		}
		pause := backoff.Next()
		a.log.Warn("the instance does not serve until a server has registered its new subset", "subset", a.cfg.Subset, "error", err, "retry_in", pause)
		if err := wait.Sleep(ctx, pause); err != nil {
			return err
		}
	}
	return nil
}

// logIgnoredSubset logs an error if the servers have ignored the subset of an instance that is already serving.
func (a *Agent) logIgnoredSubset() {
	if subset := a.pendingSubset(); subset != "" {
		a.log.Error("the servers are too old to register the subset, so this instance still receives the same requests as the "+
			"workload's other instances; upgrade all servers", "subset", subset)
	}
}
