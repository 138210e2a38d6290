package agent

import (
	"google.golang.org/grpc"

	"github.com/ztmesh/ztmesh/agent/internal/portal"
)

// newPortal returns the login pages. Every agent has them, because it learns whether its workload is a gateway only after
// Envoy has started. Only a gateway's proxy sends requests to them, and the servers reject the calls of other agents.
func (a *Agent) newPortal() *portal.Portal {
	return portal.New(portal.Config{Leases: a.secrets.leases, Logger: a.log, Now: a.now, Servers: portal.NewFailover(portal.Connections{
		Current: func() grpc.ClientConnInterface {
			if conn := a.connection.Load(); conn != nil {
				return *conn
			}
			return nil
		},
		Servers: func() []string { return a.fallbackFirst(a.servers(a.instance.Load())) },
		Connect: a.connect,
	})})
}
