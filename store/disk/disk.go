// Package disk implements the on-disk storage of one Raft server: the log, the current term and vote, the
// last acknowledged entry, and the snapshots. Package store runs Raft on top of it.
//
// This package manages the files, their checksums and their encryption. It does not interpret entries or
// snapshots, and it does not decide when to delete entries. Raft and its state machine do that.
//
// # Why this package has its own Raft log
//
// The existing log stores for hashicorp/raft (raft-wal and raft-boltdb) accept some corrupt files. They read
// certain kinds of corruption as a shorter log or as valid entries, and they start with an empty log if their
// files are lost. A server that votes with such a log can undo changes that a quorum has committed. This
// package detects all of these cases and fails to open the directory instead.
//
// # Data directory
//
//	lock        locked while a process has the directory open
//	server-id   the ID of the server that owns the directory; written once
//	log/        the log entries, in segment files; see segment
//	terms       the current term and vote
//	acked       the last entry that the log is known to contain; see acked
//	served      the index of the last published state; see publishedFile
//	snapshots/  the snapshots; see snapshots
//	reserve     space that is released when the disk fills up; see Reserve
//
// # Invariants
//
//   - Open either recovers all acknowledged data or fails.
//   - If a crash left a partial write at the end of the log, Open truncates the log after the last complete
//     entry. The acked file distinguishes this case from damage: a log that ends before the last acknowledged
//     entry is damaged.
//   - If Open rejects a directory, it leaves the directory unchanged.
//   - After a write or an fsync fails, the disk is not used again. The kernel may have dropped the dirty
//     pages, in which case a second fsync would succeed without writing them.
package disk

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"path/filepath"
	"strings"

	"github.com/hashicorp/raft"

	"github.com/ztmesh/ztmesh/internal/disk/files"
)

// MaxEntry is the maximum size of an entry, in bytes. It is slightly less than 64 MiB to leave room for the
// log's own overhead.
const MaxEntry = 64<<20 - 4<<10

// Errors returned by Lock.
var (
	// ErrLocked means that another process has the directory open.
	ErrLocked = files.ErrLocked
	// ErrOtherServer means that the directory belongs to another server.
	ErrOtherServer = errors.New("data directory belongs to another server")
)

// Lock creates the directory if necessary and locks it. It also checks that the directory belongs to the
// server with the given ID.
func Lock(system files.System, dir, id string) (_ io.Closer, err error) {
	if err := system.MakeDir(dir); err != nil {
		return nil, err
	}
	lock, err := system.Lock(filepath.Join(dir, "lock"))
	if err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			err = errors.Join(err, lock.Close())
		}
	}()
	name := filepath.Join(dir, "server-id")
	owner, err := files.ReadAll(system, name)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return lock, files.Replace(system, name, []byte(id+"\n"))
	case err != nil:
		return nil, err
	case strings.TrimSpace(string(owner)) != id:
		return nil, fmt.Errorf("%w: its server ID is %s, not %s", ErrOtherServer, strings.TrimSpace(string(owner)), id)
	}
	return lock, nil
}

// Config configures Open. SegmentBytes may be 0; see OpenLog.
type Config struct {
	Files        files.System
	Dir          string
	Cipher       Cipher
	Logger       *slog.Logger
	SegmentBytes int64
	// Fail is called when the disk fails or damage is detected after Open. The caller must then stop using
	// the Disk.
	Fail func(error)
}

// Disk holds one server's log and snapshots.
type Disk struct {
	// Log and Snapshots are the stores to pass to Raft.
	Log       *EncryptedLog
	Snapshots *EncryptedSnapshots

	log *Log
}

// Open opens or creates the log and the snapshots. It passes the newest snapshot, if any, to the restore
// function. Open verifies that the log and the snapshots together contain everything that this server has
// acknowledged. It tolerates a damaged snapshot if the log still contains all entries since the previous
// snapshot.
func Open(cfg Config, restore func(io.Reader) error) (_ *Disk, err error) {
	snapshots, damaged, err := openSnapshots(cfg.Files, cfg.Dir, cfg.Fail)
	if err != nil {
		return nil, Unreadable(err)
	}
	encrypted := &EncryptedSnapshots{snapshots: snapshots, cipher: cfg.Cipher}
	snapshot, err := encrypted.readNewest(restore)
	if err != nil {
		return nil, Unreadable(err)
	}
	log, err := OpenLog(cfg.Files, cfg.Dir, cfg.SegmentBytes, snapshot, cfg.Fail)
	if err != nil {
		return nil, Unreadable(errors.Join(append(damaged, fmt.Errorf("log: %w", err))...))
	}
	defer func() {
		if err != nil {
			err = errors.Join(err, log.Close())
		}
	}()
	snapshots.durable = log.acked.raiseSnapshot
	d := &Disk{
		Log:       &EncryptedLog{logStore: log, cipher: cfg.Cipher, snapshots: snapshots, halt: log.halt},
		Snapshots: encrypted,
		log:       log,
	}
	if err := d.Log.readAll(); err != nil {
		return nil, Unreadable(fmt.Errorf("log: %w", err))
	}
	if !log.published.known && log.last > snapshot {
		cfg.Logger.Warn("it is not known which state was published before; none is until a leader is heard", "file", log.published.name)
	}
	for _, err := range damaged {
		cfg.Logger.Warn("a damaged snapshot was renamed; the older one and the log replace it", "error", err)
	}
	return d, snapshots.renameDamaged()
}

// Start must be called once Raft has started using the disk.
func (d *Disk) Start() { d.log.Start() }

// Close closes the files. It must be called only after Raft has stopped using them.
func (d *Disk) Close() error { return d.log.Close() }

// NewSegment starts a new log segment at the next entry.
func (d *Disk) NewSegment() { d.log.NewSegment() }

// Published returns the index of the last published state.
func (d *Disk) Published() uint64 { return d.log.published.index.Load() }

// Publish durably records that the state at index has been published.
func (d *Disk) Publish(index uint64) error { return d.log.published.raise(index) }

// PerhapsPublished returns an upper bound on the log index of the last state that the server published to
// watchers before it restarted. The bound is a fallback for when the exact index cannot be read from disk. If
// the exact index is known, PerhapsPublished returns 0.
//
// The bound starts at the index of the last log entry. If a new leader overwrites the end of the log, the
// bound drops to the last remaining entry. Lowering the bound is safe, because the overwritten entries were
// never committed and so cannot have been published.
func (d *Disk) PerhapsPublished() uint64 { return d.log.perhapsPublished.Load() }

// ForgetPerhapsPublished resets PerhapsPublished to 0. Call it once the state has reached that index.
func (d *Disk) ForgetPerhapsPublished() { d.log.perhapsPublished.Store(0) }

// Check reads the whole log and all snapshots, and returns the first damage or read error that it finds. It
// ignores entries and snapshots that are removed during the check. It returns early if stop is closed.
func (d *Disk) Check(stop <-chan struct{}) error {
	metas, err := d.Snapshots.List()
	if err != nil {
		return err
	}
	for _, m := range metas {
		_, r, err := d.Snapshots.open(m.ID)
		if errors.Is(err, fs.ErrNotExist) {
			if !d.Snapshots.has(m.ID) {
				continue
			}
			err = fmt.Errorf("%w: %w", ErrDamaged, err)
		}
		if err != nil {
			return err
		}
		if err := r.Close(); err != nil {
			return err
		}
	}
	first, _ := d.log.FirstIndex()
	last, _ := d.log.LastIndex()
	for i := first; i <= last && i > 0; i++ {
		select {
		case <-stop:
			return nil
		default:
		}
		var e raft.Log
		if err := d.log.read(i, &e); err != nil && !errors.Is(err, raft.ErrLogNotFound) {
			return fmt.Errorf("log: %w", err)
		}
	}
	return nil
}

// Beginnings returns ciphertext samples, from which the caller can determine which data keys are still in use
// on disk. The samples are the leading bytes of every snapshot and of the oldest log entry. One log entry is
// enough, because newer entries never use an older key. If the log is empty, Beginnings returns no samples
// and false, and the caller must not conclude that any key is unused.
func (d *Disk) Beginnings() (beginnings [][]byte, complete bool, err error) {
	oldest, ok, err := d.log.oldest()
	if err != nil || !ok {
		return nil, false, err
	}
	beginnings = append(beginnings, oldest)
	metas, err := d.Snapshots.List()
	if err != nil {
		return nil, false, err
	}
	for _, m := range metas {
		b, err := d.Snapshots.beginning(m.ID)
		if errors.Is(err, fs.ErrNotExist) && !d.Snapshots.has(m.ID) {
			continue // The snapshot was removed in the meantime.
		}
		if err != nil {
			return nil, false, err
		}
		beginnings = append(beginnings, b)
	}
	return beginnings, true, nil
}
