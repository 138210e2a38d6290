package store

import (
	"errors"
	"fmt"
	"path/filepath"

	"github.com/hashicorp/raft"

	"github.com/ztmesh/ztmesh/internal/disk/files"
	"github.com/ztmesh/ztmesh/store/disk"
	"github.com/ztmesh/ztmesh/store/state"
)

// Offline is the content of a store's directory, read while no server is using the directory.
type Offline struct {
	// State is the result of applying every entry in the log. That includes trailing entries that are not
	// known to be committed, because any of them may have been acknowledged to a client.
	State *state.State
	// LastIndex and LastTerm identify the last entry. See Store.LastEntry.
	LastIndex, LastTerm uint64
	// Members is the most recent Raft configuration in the log or the snapshot.
	Members []Member

	cfg      Config
	snapshot *state.State   // the state of the newest snapshot
	audits   []*state.Audit // the audit records of the entries after the snapshot
}

// ReadOffline reads the directory of a store that is not open. It runs the same checks as Open, and returns
// ErrUnreadable if the directory is damaged. It requires only cfg.ID, cfg.Dir, cfg.Cipher and cfg.Logger. Its
// only change to the directory is to repair the effects of a crash, as Open does.
func ReadOffline(cfg Config) (_ *Offline, err error) {
	defer func() {
		if err != nil {
			err = fmt.Errorf("read store %s: %w", cfg.Dir, err)
		}
	}()
	s := newStore(cfg)
	defer func() { err = errors.Join(err, s.release()) }()
	exists, err := files.Exists(s.cfg.Files, cfg.Dir, "server-id")
	if err != nil {
		return nil, err
	}
	if !exists { // Check this first, because Lock would create the file.
		return nil, fmt.Errorf("%w: the directory or its server-id file is missing", ErrUnreadable)
	}
	if s.lock, err = disk.Lock(s.cfg.Files, cfg.Dir, cfg.ID); err != nil {
		return nil, err
	}
	restored, err := s.openDisk()
	if err != nil {
		return nil, err
	}
	o := &Offline{State: restored, snapshot: restored, cfg: s.cfg}
	return o, o.replay(s.disk)
}

// replay applies the log entries that follow the newest snapshot.
func (o *Offline) replay(d *disk.Disk) error {
	metas, err := d.Snapshots.List()
	if err != nil {
		return err
	}
	if len(metas) > 0 {
		o.LastIndex, o.LastTerm = metas[0].Index, metas[0].Term
		o.setMembers(metas[0].Configuration)
	}
	last, err := d.Log.LastIndex()
	if err != nil {
		return err
	}
	for i := o.LastIndex + 1; i <= last; i++ {
		var e raft.Log
		if err := d.Log.GetLog(i, &e); err != nil {
			return disk.Unreadable(fmt.Errorf("log: %w", err))
		}
		o.LastIndex, o.LastTerm = e.Index, e.Term
		switch e.Type {
		case raft.LogCommand:
			next, result, err := apply(o.State, &e, o.cfg.Format)
			if err != nil {
				return err
			}
			o.State = next
			if result.Audit != nil {
				o.audits = append(o.audits, result.Audit)
			}
		case raft.LogConfiguration:
			o.setMembers(raft.DecodeConfiguration(e.Data))
		}
	}
	return nil
}

func (o *Offline) setMembers(c raft.Configuration) {
	o.Members = nil
	for _, v := range c.Servers {
		o.Members = append(o.Members, Member{ID: string(v.ID), Address: string(v.Address), Voter: v.Suffrage == raft.Voter})
	}
}

// CopyAudit replaces the audit log of the store in dir, which must be closed. The new audit log has no gaps,
// and consists of these records, in order:
//   - a copy of the receiver's audit log
//   - the audit records for all entries in the receiver's Raft log
//   - the records that are passed as arguments
func (o *Offline) CopyAudit(dir string, more ...*state.Audit) error {
	from, to := filepath.Join(o.cfg.Dir, "audit"), filepath.Join(dir, "audit")
	system := o.cfg.Files
	names, err := system.List(from)
	if err != nil {
		return err
	}
	if err := system.MakeDir(to); err != nil {
		return err
	}
	old, err := system.List(to)
	if err != nil {
		return err
	}
	for _, name := range old {
		if err := system.Remove(filepath.Join(to, name)); err != nil {
			return err
		}
	}
	for _, name := range names {
		if err := files.Copy(system, filepath.Join(from, name), filepath.Join(to, name)); err != nil {
			return err
		}
	}
	if err := system.SyncDir(to); err != nil {
		return err
	}
	cfg := o.cfg
	cfg.Dir = dir
	l, err := openAudit(cfg, o.snapshot)
	if err != nil {
		return err
	}
	for _, a := range append(o.audits[:len(o.audits):len(o.audits)], more...) {
		if err := l.Append(a); err != nil {
			return errors.Join(err, l.Close())
		}
	}
	return errors.Join(l.Sync(), l.Close())
}
