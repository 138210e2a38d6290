package agent

import (
	"bytes"
	"context"
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/agent/internal/envoyproc"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const (
	// noticeTime is how long a stopping instance waits for its callers to switch to other instances. The wait
	// is long enough for every caller to run a health check, which the stopping instance fails. While the
	// instance waits, its responses to ordinary requests also tell callers that it is shutting down.
	noticeTime = 7 * time.Second
	// lastRequests is how long a drain continues after Envoy has stopped accepting connections. This final
	// grace period lets requests that started during the drain finish.
	lastRequests = 2 * time.Second
	// leaveTimeout limits the Leave request to the control plane. If the request fails, callers detect the
	// shutdown through health checks.
	leaveTimeout = 3 * time.Second

	drainPoll        = 100 * time.Millisecond
	drainLogInterval = 5 * time.Second
)

// The drain method waits up to DrainTimeout for Envoy to finish its requests and connections. To move callers
// to other instances, it asks the control plane to remove this instance from load balancing and makes Envoy
// fail health checks. Callers that still reach this instance are served normally.
func (a *Agent) drain(ctx context.Context) {
	end := time.Now().Add(a.cfg.DrainTimeout)
	ctx, cancel := context.WithDeadline(ctx, end)
	defer cancel()
	var leaving sync.WaitGroup
	defer leaving.Wait()
	if !a.isNetworkGateway() {
		leaving.Go(func() { a.leave(ctx) })
	} else if a.leave(ctx).GetOtherGateways() { // the last instance keeps accepting connections
		a.drainNetworkGateway(ctx)
		return
	}
	before, err := a.activity(ctx)
	if err == nil {
		err = a.eachEnvoy(func(envoy *envoyproc.Admin) error { return envoy.Post(ctx, "/healthcheck/fail") })
	}
	if err != nil {
		a.log.Warn("envoy not drained", "error", err)
		return
	}
	notice := a.noticePeriod(ctx, before)
	if notice == 0 {
		return
	}
	a.log.Info("draining: running requests and connections may finish", "within", a.cfg.DrainTimeout.String(), "accepting_for", notice.String())
	waiting, stop := context.WithDeadline(ctx, end.Add(-lastRequests))
	defer stop()
	_ = wait.Sleep(waiting, notice)
	remaining, err := a.activity(ctx)
	if err == nil {
		remaining = a.waitForActivity(waiting, remaining)
		err = a.envoy.Post(ctx, "/drain_listeners")
	}
	if err != nil {
		a.log.Warn("envoy ended before it was drained", "error", err)
		return
	}
	closing, stop := context.WithTimeout(ctx, lastRequests)
	defer stop()
	for wait.Sleep(closing, drainPoll) == nil {
		if now, err := a.activity(closing); err != nil || now.Requests == 0 {
			break
		}
	}
	if remaining.Any() {
		a.log.Warn("not finished in time, and closed", "left", remaining.String())
	}
}

// undoDrain returns an adopted Envoy to service if its agent was killed during a drain. In a pod, LeavePod has failed
// the health checks because the pod is being deleted, so they keep failing.
func (a *Agent) undoDrain(ctx context.Context) error {
	if !a.adopted || a.cfg.inPod() {
		return nil
	}
	if state, _ := a.envoy.Get(ctx, "/ready"); !bytes.HasPrefix(state, []byte("DRAINING")) { // the status is then 503
		return nil
	}
	pid := a.supervisor.PID()
	stopped, err := a.envoy.SumCounters(ctx, `^listener_manager\.listener_stopped$`)
	switch {
	case err != nil:
	case stopped > 0: // Envoy cannot open them again
		a.log.Warn("restarting Envoy, because the previous agent had closed its listeners", "pid", pid)
		err = a.envoy.Post(ctx, "/quitquitquit")
	default:
		a.log.Info("Envoy passes its health checks again, after a drain that the previous agent did not finish", "pid", pid)
		err = a.eachEnvoy(func(envoy *envoyproc.Admin) error { return envoy.Post(ctx, "/healthcheck/ok") })
	}
	if err != nil && ctx.Err() == nil {
		a.log.Error("Envoy is still draining for the previous agent; stop the agent and start it again", "error", err)
	}
	return nil
}

// The leave method asks the control plane to remove the instance from load balancing until its proxy
// reconnects. The request may fail, for example because an older server does not implement it. The method
// only logs a failure, because the instance's callers also detect the shutdown through health checks.
func (a *Agent) leave(ctx context.Context) *ztv1.LeaveResponse {
	resp, err := a.callLeave(ctx, &ztv1.LeaveRequest{})
	if err != nil {
		a.log.Info("callers notice by health checks that this instance leaves", "error", err)
	}
	return resp
}

func (a *Agent) callLeave(ctx context.Context, req *ztv1.LeaveRequest) (resp *ztv1.LeaveResponse, err error) {
	ctx, cancel := context.WithTimeout(ctx, leaveTimeout)
	defer cancel()
	err = a.call(ctx, func(ctx context.Context, node ztv1.NodeServiceClient) (err error) {
		resp, err = node.Leave(ctx, req)
		return err
	})
	return resp, err
}

// waitForActivity waits for the requests and connections that were active when it was called. The activity
// argument holds their counts. If ctx is canceled before they finish, the method returns the remaining
// counts.
//
// Envoy reports only totals, so the method cannot tell the original requests and connections from new ones.
// The original ones can never outnumber the lowest total observed so far, so the method uses that lowest
// total as the remaining count.
func (a *Agent) waitForActivity(ctx context.Context, left envoyproc.Activity) envoyproc.Activity {
	for logged := time.Now(); left.Any() && wait.Sleep(ctx, drainPoll) == nil; {
		now, err := a.activity(ctx)
		if ctx.Err() != nil {
			break
		}
		if err != nil { // Envoy has exited
			return envoyproc.Activity{}
		}
		left.Requests, left.Connections = min(left.Requests, now.Requests), min(left.Connections, now.Connections)
		if left.Any() && time.Since(logged) >= drainLogInterval {
			logged = time.Now()
			a.log.Info("waiting for running requests and connections", "left", left.String())
		}
	}
	return left
}

// noticePeriod returns how long a stopping instance keeps accepting connections. It returns 0 if there is nobody
// to wait for.
//
// The load balancer in front of a gateway notices the shutdown only through its own health checks, and it may have no
// open connection at this moment. A gateway that has had any public connection therefore waits for a third of
// DrainTimeout.
func (a *Agent) noticePeriod(ctx context.Context, now envoyproc.Activity) time.Duration {
	if public, err := a.envoy.SumCounters(ctx, `^http\.edge_[0-9]+\.downstream_cx_total$`); err == nil && public > 0 {
		return max(noticeTime, a.cfg.DrainTimeout/3)
	}
	if now.Open == 0 {
		return 0
	}
	return noticeTime
}

// DefaultDrainTimeout is the default value of Config.DrainTimeout. systemd kills the agent 90 seconds after
// asking it to stop, so this value leaves time for the rest of the shutdown.
const DefaultDrainTimeout = time.Minute
