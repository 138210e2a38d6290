package cluster

import (
	"context"
	"time"
)

const (
	diskCheck    = 500 * time.Millisecond
	diskHandover = 10 // number of checks between two attempts to transfer leadership
)

// WatchDisk monitors this server's disk until ctx is canceled. It notifies the other servers when the disk
// fills up or has free space again. While the disk is full, WatchDisk transfers leadership to a server with
// free space, because a leader with a full disk rejects all changes that grow the state.
func (c *Cluster) WatchDisk(ctx context.Context) error {
	tick := time.NewTicker(diskCheck)
	defer tick.Stop()
	pause := 0
	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-tick.C:
		}
		full := c.cfg.Store.Full()
		if c.diskFull.Swap(full) != full {
			c.Changed.Send()
		}
		if pause--; !full || pause > 0 || !c.cfg.Store.IsLeader() {
			continue
		}
		id := c.voterWithRoom()
		if id == "" {
			continue
		}
		pause = diskHandover
		if err := c.cfg.Store.TransferLeadershipTo(ctx, id); err != nil {
			c.cfg.Logger.Warn("the disk is full, and leadership was not handed over", "to", id, "error", err)
		} else {
			c.cfg.Logger.Info("the disk is full: leadership is handed over", "to", id)
		}
	}
}

// DiskFull implements api.Cluster. It returns the disk status that this server reports to its peers.
// WatchDisk updates this status just before it notifies the peers, so the result can briefly lag behind the
// store's own disk status.
func (c *Cluster) DiskFull() bool { return c.diskFull.Load() }

// voterWithRoom returns the ID of a reachable voter whose disk is not full, or "" if there is none.
func (c *Cluster) voterWithRoom() (id string) {
	members := c.cfg.Store.Members()
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, m := range members {
		if p := c.peers[m.ID]; m.Voter && p != nil && p.reachable && !p.diskFull {
			return m.ID
		}
	}
	return ""
}
