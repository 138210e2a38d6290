package proxies

import (
	"context"
	"maps"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/cluster"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// maxSocketBytes limits the size of an agent's report of its host's sockets. The limit allows for 256 sockets
// with IPv6 addresses.
const maxSocketBytes = 16 << 10

// Sockets implements api.Proxies.
func (t *Tracker) Sockets(ctx context.Context) (byInstance map[string]*ztv1.HostSockets, unreachable, outdated []string) {
	here := make(chan *ztv1.ListHostSocketsResponse, 1)
	go func() { here <- t.LocalSockets(ctx) }()
	answers, unreachable, outdated := cluster.AskAll(ctx, t.cfg.Cluster, func(ctx context.Context, c ztv1.PeerServiceClient) (*ztv1.ListHostSocketsResponse, error) {
		return c.ListHostSockets(ctx, &ztv1.ListHostSocketsRequest{})
	})
	byInstance = map[string]*ztv1.HostSockets{}
	for _, a := range append(answers, <-here) {
		// If an agent has just switched servers, the old and new servers both list the agent, but only one
		// gets a response from it. Prefer the successful response.
		maps.DeleteFunc(a.Instances, func(id string, s *ztv1.HostSockets) bool { return s.GetError() != "" && byInstance[id] != nil })
		maps.Copy(byInstance, a.Instances)
	}
	return byInstance, unreachable, outdated
}

// LocalSockets implements api.Proxies.
func (t *Tracker) LocalSockets(ctx context.Context) *ztv1.ListHostSocketsResponse {
	out := &ztv1.ListHostSocketsResponse{Instances: map[string]*ztv1.HostSockets{}}
	t.inquireAll(ctx, &ztv1.ConfirmResponse{Sockets: true}, func(instance string, answer *ztv1.ConfirmRequest, err error) {
		out.Instances[instance] = socketsOf(answer, err)
	})
	return out
}

// socketsOf extracts the sockets from an agent's response and enforces the maxSocketBytes limit. Older agents
// do not include sockets in their response.
func socketsOf(answer *ztv1.ConfirmRequest, err error) *ztv1.HostSockets {
	s := answer.GetSockets()
	switch {
	case err != nil:
		return &ztv1.HostSockets{Error: err.Error()}
	case s == nil:
		return &ztv1.HostSockets{Error: "its agent is too old to list sockets"}
	case proto.Size(s) > maxSocketBytes:
		return &ztv1.HostSockets{Error: "its agent's response is too large"}
	}
	return s
}
