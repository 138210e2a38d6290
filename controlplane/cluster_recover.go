package controlplane

import (
	"context"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/datadir"
	"github.com/ztmesh/ztmesh/controlplane/recovery"
)

// Configuration and result types for recovery operations.
type (
	// Backup is a backup that has been read and verified to be complete and authentic.
	Backup = recovery.Backup
	// BackupHeader is the unencrypted header of a backup.
	BackupHeader = recovery.BackupHeader
	// RestoreConfig configures Restore.
	RestoreConfig = recovery.RestoreConfig
	// Reseeded is the result of Reseed.
	Reseeded = recovery.Reseeded
	// RecoverConfig configures how Recover restarts a cluster that has lost quorum.
	RecoverConfig = recovery.RecoverConfig
	// Recovered describes the changes that Recover has made or will make.
	Recovered = recovery.Recovered
	// ReplacedRoot describes how Recover or Restore replaces an expired root.
	ReplacedRoot = recovery.ReplacedRoot
	// Survivor summarizes a surviving server's data, so that Recover can compare servers.
	Survivor = recovery.Survivor
)

// Errors returned by recovery operations.
var (
	// ErrBackup is returned when a file is not a complete and authentic backup.
	ErrBackup = recovery.ErrBackup
	// ErrNoPeer is returned by Reseed when no other server has accepted the new member.
	ErrNoPeer = recovery.ErrNoPeer
	// ErrRecover is returned by Recover when recovery must not proceed on this server. Depending on the
	// cause, the operator should either run the recovery on another server or not run it at all.
	ErrRecover = recovery.ErrRecover
	// ErrRootExpired is returned by Server.Run when the cluster's root has expired. Recover replaces the root.
	ErrRootExpired = datadir.ErrRootExpired
)

// Restore creates a new single-server cluster from a backup.
func Restore(ctx context.Context, cfg RestoreConfig) (*Backup, error) {
	return recovery.Restore(ctx, cfg)
}

// Reseed replaces a server with a new member after the server's Raft log has been lost or damaged. Pass the
// server's usual configuration as cfg. Reseed contacts the cluster addresses that are saved in the data
// directory, and also those in the peers parameter. The patience parameter limits how long Reseed keeps
// trying.
func Reseed(ctx context.Context, cfg Config, peers []string, patience time.Duration) (Reseeded, error) {
	if err := cfg.Validate(); err != nil {
		return Reseeded{}, err
	}
	return recovery.Reseed(ctx, cfg.stopped(), slices.Concat(peers, cfg.Peers), patience)
}

// Recover restarts a cluster that has permanently lost quorum or whose root has expired, using one surviving
// server. The server must be stopped.
func Recover(ctx context.Context, cfg Config, how RecoverConfig) (Recovered, error) {
	if err := cfg.Validate(); err != nil {
		return Recovered{}, err
	}
	how.Peers = slices.Concat(how.Peers, cfg.Peers)
	return recovery.Recover(ctx, cfg.stopped(), how)
}

// Report summarizes the data of a stopped server, for use by Recover on another server.
func Report(cfg Config) (Survivor, error) {
	if err := cfg.Validate(); err != nil {
		return Survivor{}, err
	}
	return recovery.Report(cfg.stopped())
}

// The stopped method returns the settings that package recovery needs to read this server's data. The server
// must not be running.
func (c Config) stopped() recovery.Stopped {
	return recovery.Stopped{Member: c.member(), AdminFile: c.AdminFile, Format: c.Format, Audit: c.Audit, Logger: c.Logger}
}
