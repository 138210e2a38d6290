package disk

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"sync"

	"github.com/hashicorp/raft"

	"github.com/ztmesh/ztmesh/internal/failpoint"
)

// Cipher encrypts the log entry payloads and the snapshots that a store writes to disk. It must provide
// authenticated encryption: decryption succeeds only for unmodified ciphertext and the same additional data.
// Its methods must be safe for concurrent use.
type Cipher interface {
	// Seal encrypts the plaintext, authenticates the additional data, and appends the ciphertext to the first
	// argument. It returns the extended slice.
	Seal(to, plain, additional []byte) []byte
	// Open is the inverse of Seal.
	Open(sealed, additional []byte) ([]byte, error)
	// SealTo returns a writer that encrypts a stream and writes it to w. The caller must close the writer to
	// complete the stream. Closing the writer does not close w.
	SealTo(w io.Writer, additional []byte) (io.WriteCloser, error)
	// OpenFrom returns a reader that decrypts a stream that SealTo produced. The reader returns io.EOF only
	// at the real end of the stream, never for a truncated stream.
	OpenFrom(r io.Reader, additional []byte) (io.Reader, error)
	// PlainSize returns the size of a stream's plaintext, given the size of its ciphertext.
	PlainSize(sealed int64) int64
}

// encryptEntry returns a copy of e with an encrypted payload. It appends the ciphertext to the given buffer
// and also returns that buffer. The encryption authenticates the entry's other fields, so decryption fails if
// the entry is moved or its type is changed.
func encryptEntry(c Cipher, e *raft.Log, to []byte) (raft.Log, []byte) {
	encrypted, from := *e, len(to)
	to = c.Seal(to, e.Data, entryContext(e))
	encrypted.Data = to[from:len(to):len(to)]
	return encrypted, to
}

// decryptEntry decrypts the payload of e in place. It is the inverse of encryptEntry.
func decryptEntry(c Cipher, e *raft.Log) error {
	data, err := c.Open(e.Data, entryContext(e))
	if err != nil {
		return fmt.Errorf("entry %d %w: %w", e.Index, ErrUndecryptable, err)
	}
	e.Data = data
	return nil
}

// entryContext returns the additional authenticated data for an entry's payload.
func entryContext(e *raft.Log) []byte {
	b := append(make([]byte, 0, 32), "entry"...)
	b = binary.BigEndian.AppendUint64(b, e.Index)
	b = binary.BigEndian.AppendUint64(b, e.Term)
	b = append(b, byte(e.Type))
	return append(b, e.Extensions...)
}

// snapshotContext returns the additional authenticated data for a snapshot: the index and term of the last
// entry that the snapshot covers.
func snapshotContext(index, term uint64) []byte {
	b := binary.BigEndian.AppendUint64([]byte("snapshot"), index)
	return binary.BigEndian.AppendUint64(b, term)
}

// EncryptedLog is a Raft log that encrypts all entries, including Raft's internal entries.
type EncryptedLog struct {
	logStore
	cipher    Cipher
	snapshots *snapshots
	halt      func(error) // see Log.halt
	recent    recentEntries

	encrypting sync.Mutex // guards the buffer field
	buffer     []byte     // reused between writes; the underlying log does not retain it
}

// EntryOfSnapshot is the Raft log type of a placeholder entry. GetLog returns a placeholder when Raft needs
// the term of an entry that was deleted or is covered by a snapshot. A placeholder has only an index and a
// term. Raft does not recognize this type, so it would panic rather than apply a placeholder by mistake.
const EntryOfSnapshot raft.LogType = 255

// logStore is the set of Log methods that Raft uses.
type logStore interface {
	raft.LogStore
	raft.StableStore
	raft.MonotonicLogStore
}

// GetLog implements raft.LogStore. When a follower restarts after installing a snapshot, Raft requests the
// last entry that the snapshot covers, even though the log may no longer contain that entry. GetLog then
// returns a placeholder with the entry's term. Without the placeholder, the leader would resend the snapshot
// forever.
func (l *EncryptedLog) GetLog(index uint64, to *raft.Log) error {
	if l.recent.get(index, to) {
		return nil
	}
	err := l.logStore.GetLog(index, to)
	deleted := err == nil && to.Type == EntryOfSnapshot
	if deleted && index < l.snapshots.LastIndex() {
		return raft.ErrLogNotFound // A follower that needs this entry receives the snapshot instead.
	}
	if deleted || errors.Is(err, raft.ErrLogNotFound) {
		if term, ok := l.snapshots.termOf(index); ok {
			*to = raft.Log{Index: index, Term: term, Type: EntryOfSnapshot}
			return nil
		}
	}
	if err != nil || deleted {
		return err
	}
	if err = decryptEntry(l.cipher, to); err != nil {
		l.halt(Unreadable(fmt.Errorf("log: %w", err)))
	}
	return err
}

// StoreLog implements raft.LogStore.
func (l *EncryptedLog) StoreLog(e *raft.Log) error { return l.StoreLogs([]*raft.Log{e}) }

// StoreLogs implements raft.LogStore.
func (l *EncryptedLog) StoreLogs(entries []*raft.Log) error {
	failpoint.Hit("store.log.append")
	l.encrypting.Lock()
	defer l.encrypting.Unlock()
	encrypted, pointers := make([]raft.Log, len(entries)), make([]*raft.Log, len(entries))
	b := l.buffer[:0]
	for i, e := range entries {
		encrypted[i], b = encryptEntry(l.cipher, e, b)
		pointers[i] = &encrypted[i]
	}
	if cap(b) <= maxBuffer {
		l.buffer = b
	}
	err := l.logStore.StoreLogs(pointers)
	failpoint.Hit("store.log.appended")
	if err != nil {
		l.recent.clear()
		return err
	}
	l.recent.add(entries)
	return nil
}

// DeleteRange implements raft.LogStore. Raft deletes entries that a snapshot covers and entries that another
// leader has overwritten.
func (l *EncryptedLog) DeleteRange(from, to uint64) error {
	l.recent.clear()
	failpoint.Hit("store.log.cut")
	err := l.logStore.DeleteRange(from, to)
	failpoint.Hit("store.log.uncut")
	return err
}

// Set implements raft.StableStore. Raft calls it to store the candidate that this server votes for.
func (l *EncryptedLog) Set(key, value []byte) error {
	return keepTerm(func() error { return l.logStore.Set(key, value) })
}

// SetUint64 implements raft.StableStore. Raft calls it to store the current term and the term of the last
// vote.
func (l *EncryptedLog) SetUint64(key []byte, value uint64) error {
	return keepTerm(func() error { return l.logStore.SetUint64(key, value) })
}

func keepTerm(set func() error) error {
	failpoint.Hit("store.term.keep")
	err := set()
	failpoint.Hit("store.term.kept")
	return err
}

// readAll decrypts every log entry as a check at startup. Decryption fails if the log was copied from another
// server, so that mistake is detected before this server votes.
func (l *EncryptedLog) readAll() error {
	first, err := l.FirstIndex()
	if err != nil {
		return err
	}
	last, err := l.LastIndex()
	if err != nil || last == 0 {
		return err
	}
	for i := first; i <= last; i++ {
		if err := l.GetLog(i, &raft.Log{}); err != nil {
			return err
		}
	}
	return nil
}

// EncryptedSnapshots is a Raft snapshot store that encrypts snapshots on disk. Raft itself sees only
// plaintext. That is safe, because TLS protects a snapshot in transit and the receiving server encrypts the
// snapshot with its own keys.
type EncryptedSnapshots struct {
	*snapshots
	cipher Cipher
}

var _ raft.SnapshotStore = (*EncryptedSnapshots)(nil)

// readNewest passes the newest snapshot to the restore function, and returns the last index that the snapshot
// covers. It returns 0 if there is no snapshot.
func (s *EncryptedSnapshots) readNewest(restore func(io.Reader) error) (index uint64, err error) {
	metas, err := s.List()
	if err != nil || len(metas) == 0 {
		return 0, err
	}
	meta, r, err := s.Open(metas[0].ID)
	if err != nil {
		return 0, err
	}
	if err := errors.Join(restore(r), r.Close()); err != nil { // The file's checksum has already been verified.
		return 0, fmt.Errorf("snapshot %s %w: %w", meta.ID, ErrUndecryptable, err)
	}
	return meta.Index, nil
}

// Create implements raft.SnapshotStore.
func (s *EncryptedSnapshots) Create(version raft.SnapshotVersion, index, term uint64, configuration raft.Configuration,
	configurationIndex uint64, trans raft.Transport,
) (raft.SnapshotSink, error) {
	sink, err := s.snapshots.Create(version, index, term, configuration, configurationIndex, trans)
	if err != nil {
		return nil, err
	}
	w, err := s.cipher.SealTo(sink, snapshotContext(index, term))
	if err != nil {
		return nil, errors.Join(err, sink.Cancel())
	}
	return &encryptedSink{SnapshotSink: sink, w: w}, nil
}

// Open implements raft.SnapshotStore. The Size field of the returned metadata is the plaintext size.
func (s *EncryptedSnapshots) Open(id string) (*raft.SnapshotMeta, io.ReadCloser, error) {
	meta, r, err := s.snapshots.Open(id)
	if err != nil {
		return nil, nil, err
	}
	plain, err := s.cipher.OpenFrom(r, snapshotContext(meta.Index, meta.Term))
	if err != nil {
		return nil, nil, errors.Join(fmt.Errorf("snapshot %s %w: %w", id, ErrUndecryptable, err), r.Close())
	}
	m := *meta
	m.Size = s.cipher.PlainSize(meta.Size)
	return &m, struct {
		io.Reader
		io.Closer
	}{plain, r}, nil
}

// encryptedSink is a raft.SnapshotSink that encrypts its input. It is not safe for concurrent use.
type encryptedSink struct {
	raft.SnapshotSink
	w      io.WriteCloser
	closed bool
}

func (k *encryptedSink) Write(p []byte) (int, error) { return k.w.Write(p) }

// Close implements raft.SnapshotSink. It is idempotent, because both the state machine and Raft call it.
func (k *encryptedSink) Close() error {
	if k.closed {
		return nil
	}
	k.closed = true
	if err := k.w.Close(); err != nil {
		return errors.Join(err, k.Cancel())
	}
	return k.SnapshotSink.Close()
}
