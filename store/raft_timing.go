package store

import (
	"cmp"
	"fmt"
	"time"

	"github.com/hashicorp/raft"
)

// Timing configures Raft's timeouts and snapshots. Zero values select the defaults.
type Timing struct {
	Heartbeat time.Duration // a follower starts an election after this long without a leader; default 1 s
	Election  time.Duration // a candidate starts another election after this long; default 1 s
	Lease     time.Duration // a leader steps down after this long without a quorum; default 500 ms
	// Commit limits how long followers take to learn that an entry is committed. The actual delay is at most
	// twice this duration. The default is 20 ms.
	Commit time.Duration
	// These fields control snapshots:
	//   - SnapshotEntries (default 4096) is the number of new log entries that triggers a snapshot.
	//   - SnapshotInterval (default 30 s) is how often Raft checks whether a snapshot is due. Each actual
	//     interval is a random duration between one and two times this value.
	//   - TrailingEntries (default 2048) is the number of entries that remain in the log after a snapshot.
	//     They let a follower that is slightly behind catch up.
	SnapshotInterval time.Duration
	SnapshotEntries  uint64
	TrailingEntries  uint64
	// Scrub is the interval at which the store checks its log and snapshots for damage. The default is 1 h.
	Scrub time.Duration
}

// Validate returns an error if Raft would reject these settings.
func (t Timing) Validate() error {
	c := raftConfig(Config{ID: "any", Timing: t}, nil, nil)
	c.Logger = nil
	if err := raft.ValidateConfig(c); err != nil {
		return fmt.Errorf("invalid Raft timing: %w", err)
	}
	return nil
}

func raftConfig(cfg Config, logger *raftLogger, notify chan<- bool) *raft.Config {
	t := cfg.Timing
	c := raft.DefaultConfig()
	c.ProtocolVersion = 3
	c.LocalID = raft.ServerID(cfg.ID)
	c.HeartbeatTimeout = cmp.Or(t.Heartbeat, time.Second)
	c.ElectionTimeout = cmp.Or(t.Election, time.Second)
	c.LeaderLeaseTimeout = cmp.Or(t.Lease, 500*time.Millisecond)
	c.CommitTimeout = cmp.Or(t.Commit, 20*time.Millisecond)
	c.SnapshotInterval = cmp.Or(t.SnapshotInterval, 30*time.Second)
	c.SnapshotThreshold = cmp.Or(t.SnapshotEntries, 4096)
	c.TrailingLogs = cmp.Or(t.TrailingEntries, 2048)
	c.ShutdownOnRemove = false        // runLeadership shuts Raft down instead, so that it can wait for completion.
	c.NoSnapshotRestoreOnStart = true // Open has already verified and restored the snapshot.
	c.NoLegacyTelemetry = true
	c.Logger = logger
	c.NotifyCh = notify
	return c
}
