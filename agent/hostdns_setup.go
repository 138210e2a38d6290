package agent

import (
	"context"
	"net"
	"slices"
	"syscall"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/agent/intercept"
	"github.com/ztmesh/ztmesh/agent/internal/hostdns"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// ExternalHostStatus describes the addresses at which the proxy reaches an exact host of an external service.
type ExternalHostStatus struct {
	Service   string   `json:"service"` // namespace/name
	Host      string   `json:"host"`
	Addresses []string `json:"addresses,omitempty"`
	// Source is "dns", "hosts-file", "servers" or "earlier-lookup". It is omitted if there are no addresses.
	Source  string `json:"source,omitempty"`
	Problem string `json:"problem,omitempty"` // why the latest lookup on this machine is unusable
}

// Summary returns the addresses, their source and the problem as one phrase.
func (s ExternalHostStatus) Summary() string {
	return xds.DescribeHostAddresses(s.Addresses, s.Source, s.Problem)
}

// etcDir holds the machine's hosts file and DNS settings.
const etcDir = "/etc"

// newHostResolver returns the resolver for the hosts that the proxy connects to.
func (a *Agent) newHostResolver() *hostdns.Resolver {
	dial := a.cfg.DialDNS
	if dial == nil {
		dial = (&net.Dialer{Control: func(network, address string, c syscall.RawConn) error {
			_ = intercept.ExemptQuery(network, address, c) // fails without CAP_NET_ADMIN, and such an agent redirects no queries
			return nil
		}}).DialContext
	}
	files := func() hostdns.Files {
		if a.cfg.inPod() {
			return a.podFiles
		}
		return hostdns.ReadFiles(etcDir)
	}
	servers := func() []string { return a.servers(a.instance.Load()) }
	return hostdns.New(hostdns.Config{Dial: dial, Files: files, Servers: servers, File: a.dir.ResolvedHostsFile(), Logger: a.log})
}

// externalHostStatus returns the state of every host that the agent resolves.
func (a *Agent) externalHostStatus() (out []ExternalHostStatus) {
	for _, l := range a.hosts.Lookups(func(*xds.HostLookup) bool { return true }) {
		out = append(out, ExternalHostStatus{l.Service, l.Host, l.Addresses, l.Source, l.Problem})
	}
	return out
}

// hostReports returns the value of ListeningReport.hosts. It includes the hosts that the agent's server resolves, because
// another server may not. They come last, since servers truncate the list. It omits the addresses, which may change every
// second.
func (a *Agent) hostReports() []*ztv1.HostLookup {
	out := a.hosts.Lookups(func(l *xds.HostLookup) bool { return l.Unresolved })
	for _, l := range a.hosts.Lookups(func(l *xds.HostLookup) bool { return !l.Unresolved }) {
		if len(l.Addresses) > 0 {
			out = append(out, &ztv1.HostLookup{Service: l.Service, Host: l.Host})
		}
	}
	for _, l := range out {
		l.Addresses, l.Source = nil, ""
	}
	return out
}

func sameLookups(a, b []*ztv1.HostLookup) bool {
	return slices.EqualFunc(a, b, func(x, y *ztv1.HostLookup) bool { return proto.Equal(x, y) })
}

// awaitReport waits for observeInterval, or until hostReports differs from the last report. It does not return
// within a second of that report, because a server delays faster reports, and the agent's responses behind them.
func (a *Agent) awaitReport(ctx context.Context, reported []*ztv1.HostLookup, sent time.Time) error {
	const spacing, pause = time.Second, 50 * time.Millisecond
	limited, cancel := context.WithTimeout(ctx, observeInterval)
	defer cancel()
	for delay := min(spacing, spacing-a.now().Sub(sent)); wait.Sleep(limited, delay) == nil; delay = pause {
		if changed := a.hosts.Changed(); !sameLookups(a.hostReports(), reported) || wait.For(limited, changed) != nil {
			break
		}
	}
	return ctx.Err()
}
