package hostnet

import (
	"context"

	"github.com/vishvananda/netlink"

	"github.com/ztmesh/ztmesh/internal/util/wait"
)

// addressEvents returns a channel that is signaled when the host gains or loses an address, until ctx is canceled. If the
// subscription fails, the channel stays silent.
func addressEvents(ctx context.Context) chan struct{} {
	events, updates := make(chan struct{}, 1), make(chan netlink.AddrUpdate)
	if netlink.AddrSubscribe(updates, ctx.Done()) == nil {
		go func() {
			for range updates {
				wait.Wake(events)
			}
		}()
	}
	return events
}
