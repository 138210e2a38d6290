// Package settle waits until a mesh has converged, so that a test can send a request and expect the final result.
//
// A receipt is not enough for that, because it omits endpoints, optional proxies and followers. Enrollments and new
// admins create no revision, and so have no receipt at all.
//
// A test that checks a receipt or an exit code must not settle between the command and its probes, because settling
// would hide a confirmation that came too early.
package settle

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/poll"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// A Server returns the status of the mesh from one server's local state.
type Server func(context.Context) (*ztv1.GetStatusResponse, error)

// callTimeout lets a wait recover from a call that is never answered.
const callTimeout = 20 * time.Second

// Admin returns the Server behind a connection to an admin port.
func Admin(client ztv1.AdminServiceClient) Server {
	return func(ctx context.Context) (*ztv1.GetStatusResponse, error) {
		ctx, cancel := context.WithTimeout(ctx, callTimeout)
		defer cancel()
		return client.GetStatus(ctx, &ztv1.GetStatusRequest{Stale: true})
	}
}

// Wait waits until all of these conditions hold at the same log entry:
//
//   - Each of the given servers follows a leader, has applied and compiled the entry, and reaches the others.
//   - Each connected proxy enforces its whole configuration, including the endpoints. Without an agent, the ACK suffices.
//   - Each of the given proxies is connected and receives calls. A proxy is identified by its instance ID or its address.
//
// Pass all servers that are running. If ctx is done first, the error names everything that lags. Wait fails at once if a
// proxy rejects its configuration, so wait for the receipt of a change that ends a rejection.
func Wait(ctx context.Context, servers []Server, proxies ...string) error {
	if len(servers) == 0 {
		return errors.New("the mesh cannot settle, because no server is running")
	}
	err := poll.Until(ctx, func() error {
		views := make([]*ztv1.GetStatusResponse, len(servers))
		for n, server := range servers {
			var err error
			if views[n], err = server(ctx); err != nil {
				return fmt.Errorf("server %d of %d does not report its status: %w", n+1, len(servers), err)
			}
		}
		return check(views, proxies)
	})
	if err != nil {
		return fmt.Errorf("the mesh has not settled: %w", err)
	}
	return nil
}

// check returns what lags in the servers' views.
func check(views []*ztv1.GetStatusResponse, expected []string) error {
	var lags []error
	missing := slices.Clone(expected)
	for _, view := range views {
		lags = append(lags, serverLags(view, views)...)
		for _, p := range view.Proxies {
			// Another server's report of a proxy may be out of date.
			if !p.Connected || p.Server != serverOf(view) {
				continue
			}
			name := fmt.Sprintf("the proxy of %s at %s", p.Workload, p.Address)
			if len(p.Nacks) > 0 {
				return poll.Abort(fmt.Errorf("%s rejects its configuration: %v", name, p.Nacks))
			}
			if lag := proxyLag(p, view.Revision); lag != "" {
				lags = append(lags, fmt.Errorf("%s %s", name, lag))
			}
			if !p.Withdrawn {
				missing = slices.DeleteFunc(missing, func(key string) bool { return key == p.Instance || key == p.Address })
			}
		}
	}
	for _, key := range missing {
		lags = append(lags, fmt.Errorf("the proxy %s is not connected, or is withdrawn from load balancing", key))
	}
	return errors.Join(lags...)
}

func serverOf(view *ztv1.GetStatusResponse) string { return view.GetStaleness().GetServer() }

func newestIndex(views []*ztv1.GetStatusResponse) (index uint64) {
	for _, view := range views {
		index = max(index, view.LogIndex)
	}
	return index
}

// serverLags returns the ways in which one server lags behind the running servers.
func serverLags(view *ztv1.GetStatusResponse, running []*ztv1.GetStatusResponse) (lags []error) {
	id := serverOf(view)
	if newest := newestIndex(running); view.LogIndex < newest {
		lags = append(lags, fmt.Errorf("server %s has applied entry %d, but not entry %d", id, view.LogIndex, newest))
	}
	if view.Compiling {
		lags = append(lags, fmt.Errorf("server %s has not compiled entry %d of revision %d", id, view.LogIndex, view.Revision))
	}
	hasLeader := false
	for _, peer := range running {
		n := slices.IndexFunc(view.Servers, func(m *ztv1.Member) bool { return m.Id == serverOf(peer) })
		if n < 0 || !view.Servers[n].Reachable {
			lags = append(lags, fmt.Errorf("server %s does not reach server %s", id, serverOf(peer)))
		} else if view.Servers[n].Leader {
			hasLeader = true
		}
	}
	if !hasLeader {
		lags = append(lags, fmt.Errorf("server %s does not follow a running leader", id))
	}
	return lags
}

// proxyLag describes how a connected proxy lags, or returns "" if it does not.
func proxyLag(p *ztv1.Proxy, revision uint64) string {
	hasAgent := p.Secrets != "ads"
	switch {
	case len(p.Differs) > 0:
		return fmt.Sprintf("has not activated %q", p.Differs)
	case p.AckedRevision < revision:
		return fmt.Sprintf("has ACKed revision %d, but not revision %d", p.AckedRevision, revision)
	case hasAgent && !p.Agent:
		return "has no connected agent that could confirm its configuration"
	case hasAgent && p.EnforcedRevision < revision:
		return fmt.Sprintf("enforces revision %d, but not revision %d", p.EnforcedRevision, revision)
	case p.Updating:
		return "lacks a change that has no revision, such as new endpoints"
	}
	return ""
}
