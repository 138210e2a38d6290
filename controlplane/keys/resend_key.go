package keys

import (
	"context"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/identity/atrest"
	"github.com/ztmesh/ztmesh/internal/util/wait"
)

// sourceFile identifies a key source that is a file. Only a server with this kind of key source can receive a
// key-encryption key from another server.
const sourceFile = "file"

// handOver sends the cluster's key to servers that were down when the key was introduced.
func (k *Keeper) handOver(ctx context.Context, kek atrest.KEK) {
	for _, r := range k.Servers(ctx, false) {
		if r.Error != "" || r.Source != sourceFile || slices.Contains(r.KeyIds, kek.ID()) {
			continue
		}
		if k.handovers[r.Server] == nil {
			k.handovers[r.Server] = &handover{}
		}
		h, now := k.handovers[r.Server], k.cfg.Self.Now()
		if !h.due(kek.ID(), now) {
			continue
		}
		if _, err := k.Hand(ctx, r.Server, kek.ID()); err != nil {
			if h.failed(kek.ID(), err.Error(), now, k.cfg.Check) {
				k.cfg.Logger.Warn("key-encryption key not handed over; the next attempts follow at growing intervals", "server", r.Server, "key", kek.ID(), "error", err)
			}
			continue
		}
		delete(k.handovers, r.Server)
		k.cfg.Logger.Info("key-encryption key handed over", "server", r.Server, "key", kek.ID())
	}
}

// maxHandoverPause is the longest delay before resending a key to a server that failed to store it. The delay
// grows with each failure because every attempt, even a failed one, adds a line to the receiving server's
// journal.
const maxHandoverPause = time.Hour

// handover tracks the retries for sending a key-encryption key to a server that failed to store the key.
type handover struct {
	key, cause string
	backoff    wait.Backoff
	next       time.Time
}

// due reports whether it is time to try sending key.
func (h *handover) due(key string, now time.Time) bool { return h.key != key || !now.Before(h.next) }

// The "failed" method records a failed attempt to send a key to another server, and schedules the next
// attempt. It reports whether this failure is new, meaning that the key or the cause differs from the
// previous failure.
func (h *handover) failed(key, cause string, now time.Time, every time.Duration) (news bool) {
	news = h.key != key || h.cause != cause
	if h.key != key {
		h.backoff = wait.Backoff{First: every, Max: max(every, maxHandoverPause)}
	}
	h.key, h.cause, h.next = key, cause, now.Add(h.backoff.Next())
	return news
}
