package agent

import (
	"context"
	"errors"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/agent/internal/envoyproc"
	"github.com/ztmesh/ztmesh/agent/internal/hostnet"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/internal/wire/instanceblock"
	"github.com/ztmesh/ztmesh/xds"
)

// This file ends the connections to blocked instances, and all connections if this instance is blocked itself. The monitor
// ends the connections from blocked instances. See package instanceblock.

// blockGrace is how long those connections stay open. In that time, callers stop choosing the blocked instance, and their short
// requests finish.
const blockGrace = time.Second

// endBlockedConnections follows the closed gates that Envoy has accepted, until ctx is canceled.
func (a *Agent) endBlockedConnections(ctx context.Context) error {
	var version string
	var isolated, wasIsolated bool
	var peers []netip.AddrPort
	ended := map[netip.AddrPort]bool{} // the peers whose connections need not be ended again
	for {
		changed := a.relay.Changed()
		if layer := a.relay.Resource(xds.RuntimeType, xds.GatesName); layer.GetVersion() != version {
			version = layer.GetVersion()
			isolated, peers = readInstanceBlocks(xds.ReadClosedGates(layer.GetResource()))
		}
		if wasIsolated && !isolated {
			wasIsolated = false
			a.log.Info("this instance is no longer blocked")
			for _, retry := range a.retryRenewals { // its certificates may have expired in the meantime
				wait.Wake(retry)
			}
		}
		before := ended
		ended = map[netip.AddrPort]bool{}
		due := slices.DeleteFunc(hostnet.NoLongerCalled(a.relay, peers), func(at netip.AddrPort) bool {
			ended[at] = before[at]
			return before[at]
		})
		if len(due) == 0 && isolated == wasIsolated {
			if err := wait.For(ctx, changed); err != nil {
				return err
			}
			continue
		}
		if err := wait.Sleep(ctx, blockGrace); err != nil {
			return err
		}
		if isolated && !wasIsolated && a.resetSelected(ctx, xds.TerminateCrowded(1, 0), "this instance is blocked, so its connections were terminated") {
			wasIsolated = true
		}
		if due = hostnet.NoLongerCalled(a.relay, due); len(due) > 0 && a.resetSelected(ctx, xds.TerminateTo(due), "terminated the connections to blocked instances") {
			for _, at := range due {
				ended[at] = true
			}
		}
	}
}

func readInstanceBlocks(closedGates []string) (isolated bool, peers []netip.AddrPort) {
	for _, key := range closedGates {
		if at, ok := instanceblock.ParsePeerKey(key); ok {
			peers = append(peers, at)
		}
	}
	return slices.Contains(closedGates, instanceblock.IsolatedKey), peers
}

// resetSelected resets the selected connections of the serving and the draining Envoy, and reports whether it succeeded.
func (a *Agent) resetSelected(ctx context.Context, selection, message string) bool {
	serving, err := envoyproc.NewResetter(a.runtime).Reset(ctx, selection)
	draining, oldErr := a.resetInOld(ctx, selection)
	if err := errors.Join(err, oldErr); err != nil {
		a.log.Warn("cannot terminate the connections of a blocked instance yet", "error", err)
		return false
	}
	if n := len(slices.Collect(strings.Lines(serving))) + len(slices.Collect(strings.Lines(draining))); n > 0 {
		a.log.Warn(message, "connections", n)
	}
	return true
}
