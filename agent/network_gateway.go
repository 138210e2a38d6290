package agent

import (
	"context"
	"math/rand/v2"
	"net"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/agent/internal/envoyproc"
	"github.com/ztmesh/ztmesh/agent/internal/nodeport"
	"github.com/ztmesh/ztmesh/agent/nodeclient"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/internal/wire/noderelay"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// isNetworkGateway reports whether the enrolled instance belongs to the gateway of a network. No other instance can be in
// namespace "mesh".
func (a *Agent) isNetworkGateway() bool {
	return strings.HasPrefix(a.instance.Load().Workload, "mesh/")
}

// relayNodePort relays the connections of the network's agents to the servers until ctx is canceled. It follows the
// instance's address, and waits for the port, which the previous agent holds during a reload.
func (a *Agent) relayNodePort(ctx context.Context) error {
	address := func() string {
		return net.JoinHostPort(a.configured(a.instance.Load().Record).Address, strconv.Itoa(noderelay.Port))
	}
	relay := nodeport.New(a.log, a.relayedClient)
	for failures := 0; ; {
		at := address()
		if l, err := net.Listen("tcp", at); err == nil {
			serving, stop := context.WithCancel(ctx)
			go func() {
				defer stop()
				for address() == at && wait.Sleep(serving, placementCheck) == nil {
				}
			}()
			a.log.Info("relaying the network's connections to the servers", "address", at)
			relay.Serve(serving, l)
			stop()
			failures = 0
		} else if failures++; failures == 5 {
			a.log.Error("the network's agents cannot reach the servers through this gateway", "error", err,
				"fix", "run the gateway on a host or an address whose port 7401 is free")
		}
		if err := wait.Sleep(ctx, time.Second); err != nil {
			return err
		}
	}
}

// relayedClient returns the client for a relayed connection. It lists the servers in random order, like a load balancer, so
// that an agent that reconnects eventually reaches the server that has its proxy's stream.
func (a *Agent) relayedClient() (*nodeclient.Client, error) {
	in := a.instance.Load()
	c, err := a.client(in)
	if err != nil {
		return nil, err
	}
	if !slices.Contains(in.Servers, a.relay.Server()) { // the stored servers may be unreachable from here
		c.Servers = a.reportServers()
		return c, nil
	}
	c.Servers = a.servers(in)
	rand.Shuffle(len(in.Servers), func(i, j int) { c.Servers[i], c.Servers[j] = c.Servers[j], c.Servers[i] })
	return c, nil
}

// refreshGateways periodically renews the workload certificate while the agent cannot connect through its network's gateway.
// Each renewal returns the gateway's current addresses. The method runs until ctx is canceled.
func (a *Agent) refreshGateways(ctx context.Context) error {
	const every = 10 * time.Minute // well within the hour for which the servers keep the proof of the address
	var search gatewaySearch
	search.due(a.now(), a.instance.Load().Gateways, "")
	for wait.Sleep(ctx, wait.Jitter(every, 0.5)) == nil {
		if search.due(a.now(), a.instance.Load().Gateways, a.relay.Server()) {
			a.askRenewal()
		}
	}
	return ctx.Err()
}

// gatewaySearch decides when the agent asks the servers for the gateway's addresses. The agent keeps asking for a day after
// the last address has disappeared, because an operator may replace or restore the gateway.
type gatewaySearch struct{ until time.Time }

// due reports whether the agent should ask now, given the gateway's known addresses and the server that it is connected to.
func (s *gatewaySearch) due(now time.Time, known []string, server string) bool {
	if len(known) > 0 {
		s.until = now.Add(24 * time.Hour)
	}
	return now.Before(s.until) && server != "" && !slices.Contains(known, server)
}

// drainNetworkGateway moves the callers to the gateway's other instances, and waits for the open connections until ctx is
// done. The listener closes first, so that the connections that replace the pooled ones cannot arrive here again.
func (a *Agent) drainNetworkGateway(ctx context.Context) {
	// In a rolling restart, the callers need a health check to notice that the previous instance is back.
	const recovery = 2500 * time.Millisecond
	_ = wait.Sleep(ctx, min(recovery, a.cfg.DrainTimeout/4))
	for _, request := range []string{"/healthcheck/fail", "/drain_listeners?inboundonly"} {
		if err := a.eachEnvoy(func(envoy *envoyproc.Admin) error { return envoy.Post(ctx, request) }); err != nil {
			a.log.Warn("envoy not drained", "error", err)
			return
		}
	}
	a.announceDrain(ctx)
	a.log.Info("draining: open tunnels may finish", "within", a.cfg.DrainTimeout.String())
	open, err := a.activity(ctx)
	if err == nil {
		open = a.waitForActivity(ctx, open)
	}
	if open.Any() {
		a.log.Warn("not finished in time, and closed", "left", open.String())
	}
}

// announceDrain asks the servers to make the callers replace their pooled connections through this gateway.
func (a *Agent) announceDrain(ctx context.Context) {
	for backoff := (wait.Backoff{First: firstRetry, Max: maxConflictRetry}); ; {
		_, err := a.callLeave(ctx, &ztv1.LeaveRequest{AnnounceDrain: true})
		if err == nil {
			return
		}
		a.log.Warn("the callers do not know yet that this gateway is draining", "error", err)
		if wait.Sleep(ctx, backoff.Next()) != nil {
			return
		}
	}
}
