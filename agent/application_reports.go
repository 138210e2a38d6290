package agent

import (
	"context"
	"errors"
	"maps"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/agent/internal/apphealth"
	"github.com/ztmesh/ztmesh/agent/internal/envoyproc"
	"github.com/ztmesh/ztmesh/agent/internal/hostnet"
	"github.com/ztmesh/ztmesh/internal/wire/recentcalls"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

const (
	// observeInterval is how often the agent checks whether it must send a ListeningReport.
	observeInterval = 2 * time.Second
	// readinessInterval is how often the agent reads the results of Envoy's checks of the ports' healthPath.
	readinessInterval = 10 * time.Second
	// refreshInterval is how often the agent repeats a report of a problem, so that its counts stay current.
	refreshInterval = 30 * time.Second
)

func (a *Agent) newHealthTracker() *apphealth.Tracker {
	return apphealth.New(apphealth.Config{Now: a.now, Dial: a.dialApplication, Version: func(port string) string {
		return a.relay.Resource(xds.ListenerType, xds.InboundListener(port)).GetVersion() + a.relay.Resource(xds.ClusterType, xds.AppCluster(port)).GetVersion()
	}})
}

// appCluster returns the cluster that has the address and the health check of the application behind a port, or nil.
func (a *Agent) appCluster(port string) *clusterv3.Cluster {
	for _, name := range []string{xds.AppHealthCluster(port), xds.AppCluster(port)} {
		if c := new(clusterv3.Cluster); a.relay.Resource(xds.ClusterType, name).GetResource().UnmarshalTo(c) == nil {
			return c
		}
	}
	return nil
}

// dialApplication connects to the application behind a port, provided that it runs on this host.
func (a *Agent) dialApplication(ctx context.Context, port string) (net.Conn, error) {
	c := a.appCluster(port)
	if d, ok := xds.ParseDial(c.GetEdsClusterConfig().GetServiceName()); ok {
		return a.apps.Dial(ctx, d.Port)
	}
	for _, group := range c.GetLoadAssignment().GetEndpoints() {
		for _, e := range group.LbEndpoints {
			at := e.GetEndpoint().GetAddress()
			if path := at.GetPipe().GetPath(); path != "" {
				return new(net.Dialer).DialContext(ctx, "unix", path)
			}
			if ip, err := netip.ParseAddr(at.GetSocketAddress().GetAddress()); err == nil && ip.IsLoopback() {
				return new(net.Dialer).DialContext(ctx, "tcp", netip.AddrPortFrom(ip, uint16(at.GetSocketAddress().GetPortValue())).String())
			}
		}
	}
	return nil, errors.ErrUnsupported
}

// failsHealthPath reports whether Envoy's latest check of a port's healthPath has failed.
func (a *Agent) failsHealthPath(ctx context.Context, port string) bool {
	c := a.appCluster(port)
	if len(c.GetHealthChecks()) == 0 {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, observeInterval)
	defer cancel()
	hosts, _ := a.envoy.Hosts(ctx, c.Name) // the status shows a proxy that does not respond in other ways
	return slices.ContainsFunc(hosts, (*ztv1.HostReading).GetUnhealthy)
}

// readAllCalls responds to queries about recent calls, including the calls that Envoy had not reported yet. It works on
// the queries concurrently, because each may need a probe.
func (a *Agent) readAllCalls(ctx context.Context, queries []recentcalls.Query) []*ztv1.ClusterReading {
	if len(queries) == 0 {
		return nil
	}
	_ = a.eachEnvoy(func(envoy *envoyproc.Admin) error { return envoy.Flush(ctx) }) // after an error, the counts are a few seconds old
	out := make([]*ztv1.ClusterReading, len(queries))
	var wg sync.WaitGroup
	for n, q := range queries {
		if q.Peer == "" {
			wg.Go(func() { out[n] = a.readApplication(ctx, q) })
		}
	}
	wg.Wait()
	// A probe discards the failures from before the application was reachable, so each peer's calls are read afterward.
	for n, q := range queries {
		if q.Peer != "" {
			out[n] = &ztv1.ClusterReading{Name: q.Reading(), Calls: a.health.Calls(q)}
		}
	}
	return out
}

// readApplication responds to a query about all calls to a port.
func (a *Agent) readApplication(ctx context.Context, q recentcalls.Query) *ztv1.ClusterReading {
	out := &ztv1.ClusterReading{Name: q.Reading()}
	listening := a.applications.State(ctx, q.Port) != hostnet.NotListening
	a.health.Observe(q.Port, !listening, a.applications.Unaccepted(slices.Values([]string{q.Port}))[q.Port])
	out.Application = a.health.Report(ctx, q, listening && a.failsHealthPath(ctx, q.Port), true)
	return out
}

// reportApplications tells a server whenever the condition of an application, hostReports, interceptionError or the draining
// listeners change, until ctx is canceled or the stream fails. No traffic depends on the reports.
func (a *Agent) reportApplications(ctx context.Context, send func(*ztv1.ConfirmRequest) error) {
	var reported string
	var sent, checked time.Time
	var hosts []*ztv1.HostLookup
	var drains *ztv1.ListenerDrains
	notReady := map[string]bool{}
	for a.awaitReport(ctx, hosts, sent) == nil {
		states, report, now := a.applications.States(ctx), &ztv1.ListeningReport{Hosts: a.hostReports(), InterceptionError: a.interceptionError()}, a.now()
		queues, due := a.applications.Unaccepted(maps.Keys(states)), now.Sub(checked) >= readinessInterval
		if due {
			checked = now
		}
		var conditions []string
		for _, port := range slices.Sorted(maps.Keys(states)) {
			stopped := states[port] == hostnet.NotListening
			if a.health.Observe(port, stopped, queues[port]); stopped {
				report.NotListening, conditions = append(report.NotListening, port), append(conditions, port)
				continue
			}
			if due || notReady[port] {
				notReady[port] = a.failsHealthPath(ctx, port)
			}
			r := a.health.Report(ctx, recentcalls.Query{Port: port}, notReady[port], false)
			if condition := apphealth.Condition(r); condition != "" {
				report.Applications, conditions = append(report.Applications, r), append(conditions, condition)
			}
		}
		report.Drains = a.listenerDrains(ctx)
		current := strings.Join(conditions, "\n") + report.InterceptionError
		if current != reported || !sameLookups(report.Hosts, hosts) || !proto.Equal(report.Drains, drains) ||
			report.Applications != nil && now.Sub(sent) >= refreshInterval {
			if reported, hosts, drains, sent = current, report.Hosts, report.Drains, now; send(&ztv1.ConfirmRequest{Listening: report}) != nil {
				return
			}
		}
	}
}
