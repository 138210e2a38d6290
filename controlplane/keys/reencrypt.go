package keys

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/ztmesh/ztmesh/controlplane/cluster"
	"github.com/ztmesh/ztmesh/controlplane/datadir"
	"github.com/ztmesh/ztmesh/identity/atrest"
	"github.com/ztmesh/ztmesh/internal/disk/files"
	"github.com/ztmesh/ztmesh/internal/failpoint"
	"github.com/ztmesh/ztmesh/store"
	"github.com/ztmesh/ztmesh/store/state"
)

// Keeper ensures that one key-encryption key protects both this server's data keys and the cluster's root
// key. It implements api.Keys.
//
// A rotation takes effect with a single log entry that replaces the sealed root key. Before that entry,
// servers only add the new key to their keyrings. After that entry, each server re-encrypts its data keys
// with the new key and creates a new data key for future writes. A server keeps the old key until an admin
// removes it, so the server can decrypt its data after a crash at any point.
//
// The root key is never encrypted with both the old and the new key, because a stolen old key could then
// decrypt the newest backup. Old keys are never removed automatically, because the cluster cannot know which
// backups are still needed.
type Keeper struct {
	cfg            Config
	rootKeyChanged chan struct{} // capacity 1; signals that the root key may have been re-encrypted
	oldKey         prometheus.Gauge
	handovers      map[string]*handover // failed handovers by server; used only by Run
}

// Config configures a Keeper.
type Config struct {
	Self    *datadir.Member
	Store   *store.Store
	Cluster *cluster.Cluster
	// OldestOfRecords returns the number of the oldest data key that is still needed to decrypt decision
	// records and traffic metrics. The Keeper does not re-encrypt those files itself, so it keeps that data
	// key until their owners have re-encrypted them.
	OldestOfRecords func() uint32
	Check           time.Duration // polling interval, in addition to checks after root key changes
	Logger          *slog.Logger
	Metrics         prometheus.Registerer
}

// New returns a Keeper.
func New(cfg Config) *Keeper {
	k := &Keeper{cfg: cfg, rootKeyChanged: make(chan struct{}, 1), handovers: map[string]*handover{}, oldKey: prometheus.NewGauge(prometheus.GaugeOpts{
		Name: "zt_controlplane_old_key", Help: "1 if this server is not using the cluster's current key-encryption key, otherwise 0. Either the " +
			"server lacks that key, or its data keys are still encrypted with a different key.",
	})}
	cfg.Metrics.MustRegister(k.oldKey)
	return k
}

// OnState wakes Run when the root key may have changed. The store calls it.
func (k *Keeper) OnState(_ *state.State, changed state.Changes) error {
	if changed.Trust {
		select {
		case k.rootKeyChanged <- struct{}{}:
		default:
		}
	}
	return nil
}

// Run calls the update method periodically and after each change to the root key, until ctx is done. If the
// key-encryption key is missing or the disk is full, Run logs the error and tries again later. It returns any
// other error from the update method.
func (k *Keeper) Run(ctx context.Context) error {
	tick := time.NewTicker(k.cfg.Check)
	defer tick.Stop()
	for last := ""; ; {
		err := k.update(ctx)
		switch {
		case err == nil:
			last = ""
		case ctx.Err() != nil:
			return ctx.Err()
		case !errors.Is(err, errKeyMissing) && !files.IsFull(err):
			return err
		case err.Error() != last: // a missing key or a full disk: try again later
			last = err.Error()
			k.cfg.Logger.Error("not sealed with the cluster's key-encryption key", "error", err)
		}
		select {
		case <-k.rootKeyChanged:
		case <-tick.C:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// errKeyMissing is returned while this server lacks the cluster's key-encryption key. The server keeps
// running with its existing keys, but cannot sign with the root, because it cannot decrypt the root key.
var errKeyMissing = errors.New("this server does not have the cluster's key-encryption key")

// update re-encrypts this server's data keys with the cluster's key-encryption key if necessary. On the
// leader, update also sends the key-encryption key to servers that lack it.
func (k *Keeper) update(ctx context.Context) error {
	st := k.cfg.Store.State()
	if !st.Initialized() {
		return nil
	}
	kek, err := k.cfg.Self.Keyring.ClusterKey(st)
	if err != nil {
		rerr := k.cfg.Self.Keyring.Reload(ctx)
		if kek, err = k.cfg.Self.Keyring.ClusterKey(st); err != nil {
			k.oldKey.Set(1)
			return fmt.Errorf("%w: %w", errKeyMissing, errors.Join(err, rerr))
		}
	}
	if err := k.reseal(ctx, kek); err != nil {
		k.oldKey.Set(1)
		return err
	}
	k.oldKey.Set(0)
	if err := k.prune(kek); err != nil {
		return err
	}
	if k.cfg.Store.IsLeader() {
		k.handOver(ctx, kek)
	}
	return nil
}

// reseal re-encrypts the data keys with kek and switches to a new data key.
func (k *Keeper) reseal(ctx context.Context, kek atrest.KEK) error {
	data := k.cfg.Self.DataKeys
	old := data.KEKID()
	if old == kek.ID() {
		return nil
	}
	failpoint.Hit("keys.reseal")
	if err := data.Rotate(kek); err != nil {
		return err
	}
	failpoint.Hit("keys.resealed")
	k.cfg.Logger.Info("data keys are sealed with another key-encryption key", "key", kek.ID(), "before", old, "dataKey", data.Newest())
	k.cfg.Store.NewSegment()
	// Take a Raft snapshot immediately. The previous snapshot is encrypted with the old data key, so that key
	// cannot be removed until a new snapshot exists. If taking the snapshot fails, the key is only removed
	// later, once enough log entries have accumulated to trigger a regular snapshot.
	if err := k.cfg.Store.Snapshot(ctx); err != nil && ctx.Err() == nil {
		k.cfg.Logger.Warn("no snapshot after the keys were replaced", "error", err)
	}
	return nil
}

// prune re-encrypts the intermediate and the JWT-SVID signing keys with the newest data key, and then removes
// the data keys that no file needs.
func (k *Keeper) prune(kek atrest.KEK) error {
	data := k.cfg.Self.DataKeys
	oldest := data.Oldest()
	if oldest == data.Newest() {
		return nil
	}
	sealed, err := os.ReadFile(k.cfg.Self.Dir.Intermediate())
	if err != nil {
		return err
	}
	if n, ok := atrest.DataKeyNumber(sealed); !ok || n < data.Newest() {
		if err := k.cfg.Self.ResealIntermediate(); err != nil {
			return err
		}
		failpoint.Hit("keys.settled")
	}
	if err := k.cfg.Self.ResealJWTKeys(); err != nil {
		return err
	}
	beginnings, complete, err := k.cfg.Store.AtRest()
	if err != nil || !complete {
		return err
	}
	needed := k.cfg.OldestOfRecords()
	for _, b := range beginnings {
		n, ok := atrest.DataKeyNumber(b)
		if !ok {
			return nil
		}
		needed = min(needed, n)
	}
	if needed <= oldest {
		return nil
	}
	if err := data.Drop(needed, kek); err != nil {
		return err
	}
	failpoint.Hit("keys.pruned")
	k.cfg.Logger.Info("old data keys removed: nothing on this disk needs them", "oldest", data.Oldest())
	return nil
}
