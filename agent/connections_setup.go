package agent

import (
	"context"
	"net/netip"
	"runtime"

	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"

	"github.com/ztmesh/ztmesh/agent/internal/connections"
	"github.com/ztmesh/ztmesh/agent/internal/datadir"
	"github.com/ztmesh/ztmesh/agent/internal/envoyproc"
	"github.com/ztmesh/ztmesh/internal/wire/opencalls"
)

// newMonitor returns the receiver of Envoy's access logs.
func (a *Agent) newMonitor(in *datadir.Instance) *connections.Monitor {
	return connections.NewMonitor(connections.Options{
		Workload: in.Workload, Resource: a.relay.Resource, ClosedGates: a.closedGates, ExternalWithdrawn: a.relay.ExternalWithdrawn,
		Terminate: connections.Either(a.terminator(), connections.ThroughEnvoy(a.resetInOld)),
		NameOf:    a.external.NameOf, CountBytes: a.bytesCounter(), CloseShed: a.shedCloser(), Logger: a.log, Now: a.now,
		Lookups: a.external.Lookups(), ChoseSource: a.external.ChoseSource, People: a.people,
		Changed: func() { a.savedConnections.Changed() }, OnOutgoing: a.noteOutgoing, OnRejectedToken: a.secrets.credentials.Rejected,
		Erased: a.secrets.credentials.Erased,
	})
}

// checkExternal is leases.Config.CheckExternal. The monitor is created after the holder of the leases.
func (a *Agent) checkExternal(c *opencalls.Call) string { return a.monitor.CheckExternal(c) }

// terminatesThroughEnvoy reports whether the agent asks Envoy to terminate connections, instead of the kernel. In a
// pod, Envoy logs a connection's original destination, which the kernel cannot use to find the socket.
func (a *Agent) terminatesThroughEnvoy() bool {
	return runtime.GOOS == "linux" && (!a.canTerminate || a.cfg.inPod())
}

// terminator returns the function that terminates Envoy's connections on this host.
func (a *Agent) terminator() connections.Terminator {
	if a.terminatesThroughEnvoy() {
		return connections.ThroughEnvoy(envoyproc.NewResetter(a.runtime).Reset)
	}
	return connections.ThroughKernel(func(logged netip.AddrPort) netip.AddrPort {
		if a.interceptor != nil {
			return a.interceptor.ActualAddress(logged)
		}
		return logged
	})
}

// reportConnections sends the monitor's reports to the servers.
func (a *Agent) reportConnections(ctx context.Context, entries []*accesslogdatav3.TCPAccessLogEntry) error {
	in := a.instance.Load()
	c, err := a.client(in)
	if err != nil {
		return err
	}
	return connections.Send(ctx, c, in.Instance, entries)
}
