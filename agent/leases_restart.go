package agent

import (
	"context"
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/agent/internal/datadir"
	"github.com/ztmesh/ztmesh/agent/internal/parent"
	"github.com/ztmesh/ztmesh/internal/util/wait"
)

// Envoy ends a continuously verified stream if it cannot connect to the agent, but not while its connection waits in a
// socket that the parent process holds. The parent therefore holds that socket only while an agent is about to serve it.

// leaseRole names datadir.SDSSocket in the parent process, which closes the socket if the agents keep crashing.
var leaseRole = parent.Brief(datadir.SDSSocket)

// maxLeaseWait is how long Envoy's calls wait for the next agent, which may lack its address or crash while it starts.
const maxLeaseWait = 5 * time.Second

// limitLeaseWait closes the socket of the previous agent, unless the returned function is called within maxLeaseWait
// after the exit of the last agent that was ready.
func limitLeaseWait() (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var waiting sync.WaitGroup
	waiting.Go(func() {
		if wait.Sleep(ctx, max(0, maxLeaseWait-parent.Absence())) == nil {
			parent.Release(leaseRole, nil)
		}
	})
	return func() {
		cancel()
		waiting.Wait()
	}
}
