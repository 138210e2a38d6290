package agent

import (
	"context"
	"time"

	"github.com/ztmesh/ztmesh/agent/internal/envoyproc"
)

// The notice method returns how long a stopping instance keeps accepting connections. It returns 0 if there is nobody
// to wait for.
//
// The load balancer in front of a gateway notices the shutdown only through its own health checks, and it may have no
// open connection at this moment. A gateway that has had any public connection therefore waits for a third of
// DrainTimeout.
func (a *Agent) notice(ctx context.Context, now envoyproc.Activity) time.Duration {
	if public, err := a.envoy.SumCounters(ctx, `^http\.edge_[0-9]+\.downstream_cx_total$`); err == nil && public > 0 {
		return max(noticeTime, a.cfg.DrainTimeout/3)
	}
	if now.Open == 0 {
		return 0
	}
	return noticeTime
}
