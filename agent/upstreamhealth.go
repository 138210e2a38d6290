package agent

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"
	"syscall"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/agent/internal/envoyproc"
	"github.com/ztmesh/ztmesh/agent/internal/hostnet"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/internal/version"
	"github.com/ztmesh/ztmesh/internal/wire/recentcalls"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// Limits on the size and duration of one ProxyReading.
const (
	maxClusters = 64
	// applicationTimeout limits how long an application may take to accept a connection.
	applicationTimeout = time.Second
)

// upstreamHealth returns the state of the given Envoy clusters. For a cluster that points to a local
// application, the result also shows whether the application accepts connections.
func (a *Agent) upstreamHealth(ctx context.Context, clusters []string) *ztv1.ProxyReading {
	ctx, cancel := context.WithTimeout(ctx, envoyproc.AdminTimeout)
	defer cancel()
	out := &ztv1.ProxyReading{Now: timestamppb.New(a.now()), SvidNotAfter: timestamppb.New(a.instance.Load().SVID.NotAfter()), Version: version.Of("")}
	if slices.Contains(clusters, xds.ConfigReading) {
		config, err := a.envoy.RedactedConfig(ctx)
		if err != nil {
			return &ztv1.ProxyReading{Error: fmt.Sprintf("the agent cannot read Envoy's configuration: %v", err)}
		}
		out.Clusters = []*ztv1.ClusterReading{{Name: xds.ConfigReading, Config: config}}
		return out
	}
	if err := a.envoy.Responds(ctx); err != nil {
		return &ztv1.ProxyReading{Error: fmt.Sprintf("%s%v", xds.NoEnvoyReading, err), Failure: ztv1.ReadingFailure_READING_FAILURE_ENVOY_UNRESPONSIVE}
	}
	var queries []recentcalls.Query
	for _, name := range clusters[:min(len(clusters), maxClusters)] {
		if q, ok := recentcalls.ParseQuery(name); ok {
			queries = append(queries, q)
			continue
		}
		if name == xds.InterceptionReading {
			out.Clusters = append(out.Clusters, &ztv1.ClusterReading{Name: name, Hosts: []*ztv1.HostReading{{Refused: a.rulesProblem(ctx)}}})
			continue
		}
		if name == xds.OpenPortsReading {
			out.Clusters = append(out.Clusters, &ztv1.ClusterReading{Name: name, Hosts: a.openPorts(ctx)})
			continue
		}
		if name == xds.TrustReading {
			out.Clusters = append(out.Clusters, &ztv1.ClusterReading{Name: name, Hosts: []*ztv1.HostReading{{Address: a.cfg.TrustDir, Refused: a.instanceCAProblem()}}})
			continue
		}
		if service, ok := strings.CutPrefix(name, xds.HostLookupsReading("")); ok {
			lookups := a.hosts.Lookups(func(l *xds.HostLookup) bool { return l.Service == service })
			out.Clusters = append(out.Clusters, &ztv1.ClusterReading{Name: name, Lookups: lookups})
			continue
		}
		if q, ok := xds.ParseFailureQuery(name); ok {
			out.Clusters = append(out.Clusters, &ztv1.ClusterReading{Name: name, Failure: a.monitor.LatestFailure(q)})
			continue
		}
		if !a.loadCluster(ctx, name) {
			continue // the server reports the health of an omitted cluster as unknown
		}
		hosts, err := a.envoy.Hosts(ctx, name)
		if err == nil && strings.HasPrefix(name, xds.AppCluster("")) {
			hosts, err = a.applicationHosts(ctx, name, hosts)
		}
		if err != nil {
			return &ztv1.ProxyReading{Error: fmt.Sprintf("the agent ran out of time or got an invalid response from Envoy: %v", err)}
		}
		if name == xds.AuthorizerCluster {
			for _, h := range hosts {
				h.Refused = connectError(ctx, h.Address)
			}
		}
		out.Clusters = append(out.Clusters, &ztv1.ClusterReading{Name: name, Hosts: hosts})
	}
	out.Clusters = append(out.Clusters, a.readAllCalls(ctx, queries)...)
	return out
}

// rulesProblem returns the reason why the host or pod lacks the interception rules that it should have, or "".
func (a *Agent) rulesProblem(ctx context.Context) string {
	switch err := a.syncInterception(ctx); {
	case err != nil:
		return err.Error()
	case a.interceptor != nil && !a.interceptor.Loaded():
		return "the agent has not loaded them yet"
	}
	return ""
}

// connectError tests whether an application accepts connections at a loopback address or a Unix socket. It
// returns the reason for a failure, or "" on success. For any other kind of address, it skips the test and
// returns "".
func connectError(ctx context.Context, address string) string {
	network := "unix"
	if a, err := netip.ParseAddrPort(address); err == nil {
		if network = "tcp"; !a.Addr().IsLoopback() {
			return ""
		}
	}
	d := net.Dialer{Timeout: applicationTimeout}
	conn, err := d.DialContext(ctx, network, address)
	if err == nil {
		_ = conn.Close() // nothing was written, so the error is irrelevant
		return ""
	}
	var number syscall.Errno
	if errors.As(err, &number) {
		return number.Error()
	}
	return "no response within " + applicationTimeout.String()
}

// applicationHosts returns the state of the application behind a cluster named xds.AppCluster. If Envoy checks the
// application's health in a separate cluster, the result combines both clusters into one host.
func (a *Agent) applicationHosts(ctx context.Context, cluster string, traffic []*ztv1.HostReading) ([]*ztv1.HostReading, error) {
	port := strings.TrimPrefix(cluster, xds.AppCluster(""))
	var checked []*ztv1.HostReading
	if a.apps != nil {
		var err error
		if checked, err = a.envoy.Hosts(ctx, xds.AppHealthCluster(port)); err != nil {
			return nil, err
		}
	}
	if len(checked) != 1 {
		for _, h := range traffic {
			a.describeListening(ctx, port, h)
		}
		return traffic, nil
	}
	application := checked[0]
	application.Requests, application.Errors, application.Waiting = 0, 0, 0
	for _, h := range traffic { // one host for each recent caller
		application.Requests, application.Errors = application.Requests+h.Requests, application.Errors+h.Errors
		application.Waiting += h.Waiting
	}
	at, err := netip.ParseAddrPort(application.Address)
	direct, listening, showsCallers := a.apps.Application(at.Port())
	if err != nil || !showsCallers {
		a.describeListening(ctx, port, application)
		return checked, nil
	}
	application.Address = netip.AddrPortFrom(direct, at.Port()).String()
	if !listening {
		application.Refused = syscall.ECONNREFUSED.Error()
		application.Unhealthy = application.Unhealthy || a.failsHealthChecks(ctx, port)
	}
	return checked, nil
}

// describeListening records whether the application behind a port accepts connections. It connects to the application
// only if the socket table cannot tell.
func (a *Agent) describeListening(ctx context.Context, port string, application *ztv1.HostReading) {
	switch a.applications.State(ctx, port) {
	case hostnet.NotListening:
		application.Refused = syscall.ECONNREFUSED.Error()
		application.Unhealthy = application.Unhealthy || a.failsHealthChecks(ctx, port)
	case hostnet.MayBeListening:
		application.Refused = connectError(ctx, application.Address)
	case hostnet.IsListening:
	}
}

// failsHealthChecks reports whether a port fails its callers' health checks because the application is not listening.
func (a *Agent) failsHealthChecks(ctx context.Context, port string) bool {
	return a.applications.State(ctx, port) == hostnet.NotListening && xds.AsksAgent(a.relay.Resource(xds.ListenerType, xds.InboundListener(port)).GetResource())
}

const (
	// loadPollInterval is how often the agent checks whether Envoy has finished loading a cluster.
	loadPollInterval = 50 * time.Millisecond
	// loadTimeout is how long "ztctl why" waits for a cluster to load. It must be longer than the health check timeout and
	// shorter than envoyproc.AdminTimeout.
	loadTimeout = 3 * time.Second
)

// loadCluster makes Envoy load a cluster that the relay has withheld, and waits for the first health check, so that
// "ztctl why" sees the same hosts as a call would. It returns false if the cluster is still loading after loadTimeout.
func (a *Agent) loadCluster(ctx context.Context, name string) bool {
	if !a.relay.Load(name) {
		return true
	}
	ctx, cancel := context.WithTimeout(ctx, loadTimeout)
	defer cancel()
	for {
		if loaded := a.envoy.HasCluster(ctx, name); loaded || wait.Sleep(ctx, wait.Jitter(loadPollInterval, 0.5)) != nil {
			return loaded
		}
	}
}
