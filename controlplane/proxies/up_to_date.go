package proxies

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/controlplane/cluster"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
	"github.com/ztmesh/ztmesh/xds/serve"
)

// This file confirms the changes that create no revision. The status that the servers share counts only revisions, so
// each proxy's own server is asked whether it has passed on a log entry, and whether the proxy has nothing left to apply.

const (
	// upToDateTimeout limits how long a server that hangs delays the confirmations of the others.
	upToDateTimeout = 2 * time.Second
	// olderServerDelay is the time that a server of an earlier release, which cannot be asked, gets to pass on an entry.
	olderServerDelay = 2 * time.Second
)

// UpToDate implements api.UpToDate.
func (t *Tracker) UpToDate(ctx context.Context, index uint64, since time.Time, instances []string) map[string]string {
	byServer := map[string][]string{}
	for _, id := range instances {
		if h, _ := t.Status(id); h != nil {
			byServer[h.Proxy.Server] = append(byServer[h.Proxy.Server], id)
		}
	}
	ctx, cancel := context.WithTimeout(ctx, upToDateTimeout)
	defer cancel()
	states := t.UpToDateHere(index, byServer[t.cfg.Self])
	delete(byServer, t.cfg.Self)
	var asking sync.WaitGroup
	var mu sync.Mutex // guards states
	for server, ids := range byServer {
		asking.Go(func() {
			resp, err := cluster.AskOne(ctx, t.cfg.Cluster, t.cfg.Cluster.Addresses()[server], func(ctx context.Context, c ztv1.PeerServiceClient) (*ztv1.ListUpToDateResponse, error) {
				return c.ListUpToDate(ctx, &ztv1.ListUpToDateRequest{Index: index, Instances: ids})
			})
			mu.Lock()
			defer mu.Unlock()
			maps.Copy(states, resp.GetStates())
			if status.Code(err) != codes.Unimplemented || time.Since(since) < olderServerDelay {
				return
			}
			for _, id := range ids {
				h, _ := t.Status(id)
				if state := finalState(h.GetAcked().GetCurrent(), h.GetEnforced().GetCurrent(), h.GetProxy().GetAgent()); state != "" {
					states[id] = state
				}
			}
		})
	}
	asking.Wait()
	return states
}

// UpToDateHere implements api.UpToDate.
func (t *Tracker) UpToDateHere(index uint64, instances []string) map[string]string {
	states := map[string]string{}
	if len(instances) == 0 || t.cfg.Serves == nil || !t.cfg.Serves(index) {
		return states
	}
	for _, id := range instances {
		s, _ := t.cfg.Fleet.StatusOf(id) // the cached status may predate the entry
		if s.Rest != nil && !slices.ContainsFunc(s.Nacks, carriesLogChanges) {
			s.Acked, s.Enforced = s.Rest.Acked, s.Rest.Enforced
		}
		if state := finalState(s.Acked.Current, s.Enforced.Current, s.Agent); state != "" {
			states[id] = state
		}
	}
	return states
}

// carriesLogChanges reports whether a rejected resource can hold ended logins, endpoints or roots.
func carriesLogChanges(n serve.Nack) bool {
	return n.Resource == xds.EndedLoginsName || n.TypeURL == xds.EndpointType || n.TypeURL == xds.SecretType
}

// finalState returns a proxy's state in a receipt, or "" if the proxy has yet to confirm its configuration.
func finalState(acked, enforced, hasAgent bool) string {
	switch {
	case enforced:
		return "enforced"
	case acked && !hasAgent:
		return "acked"
	}
	return ""
}
