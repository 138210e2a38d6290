package hostnet

import (
	"context"
	"log/slog"
	"net/netip"
	"time"

	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/xds"
)

// The local proxy acknowledges an application's data, so the application's TCP_USER_TIMEOUT cannot notice that the peer's
// host is lost, and the kernel retransmits the proxy's copy for 15 minutes. The agent therefore ends such a connection
// after lostTime, as TCP keepalives do for an idle one.
const (
	lostTime = 12 * time.Second
	lostPoll = 2 * time.Second
)

// A SilentConnection is a connection whose peer has stopped acknowledging data.
type SilentConnection struct {
	Local, Peer netip.AddrPort
	silence     time.Duration
}

// EndLostConnections calls a function for Envoy's connections to instances that have acknowledged nothing for lostTime.
// It returns when ctx is canceled.
func EndLostConnections(ctx context.Context, accepted Accepted, end func(context.Context, SilentConnection) error, log *slog.Logger) error {
	for pause := lostPoll; wait.Sleep(ctx, pause) == nil; {
		silent, _ := silentConnections() // without the socket table, the kernel's own timeout applies
		var instances map[netip.AddrPort]bool
		pause = lostPoll
		for _, c := range silent {
			if c.silence < lostTime {
				pause = min(pause, max(lostTime-c.silence, lostPoll/8))
				continue
			}
			if instances == nil {
				instances = instanceAddresses(accepted)
			}
			if !instances[c.Peer] {
				continue
			}
			if err := end(ctx, c); err != nil {
				log.Warn("cannot terminate a connection to an instance that does not respond", "instance", c.Peer, "error", err)
			} else {
				log.Info("terminated a connection to an instance that does not respond", "instance", c.Peer, "silent_for", c.silence.Round(time.Second).String())
			}
		}
	}
	return nil
}

// instanceAddresses returns the addresses at which Envoy calls other proxies.
func instanceAddresses(accepted Accepted) map[netip.AddrPort]bool {
	out := map[netip.AddrPort]bool{}
	for _, port := range xds.ReadDialedPorts(accepted.Resource(xds.ExtensionType, xds.PeersName).GetResource(), nil) {
		out[port.Instance] = true
	}
	for _, r := range accepted.Resources(xds.EndpointType) {
		if _, toMesh := xds.ReadPeerCheck(accepted.Resource(xds.ClusterType, r.Name).GetResource(), nil); toMesh {
			proxies, _ := xds.ReadEndpoints(r.GetResource())
			for _, at := range proxies {
				out[at] = true
			}
		}
	}
	return out
}
