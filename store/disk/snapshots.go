package disk

import (
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"path/filepath"
	"slices"
	"strings"
	"sync"

	"github.com/hashicorp/raft"

	"github.com/ztmesh/ztmesh/internal/disk/files"
)

// snapshots implements raft.SnapshotStore. Each snapshot is a single file with this layout:
//
//	magic, length of the description, description (a raft.SnapshotMeta as JSON)
//	content (encrypted; see EncryptedSnapshots)
//	length of the content, CRC-32C of all preceding bytes
//
// A file is renamed to its final name once it is durable. The two newest snapshots are retained. A snapshot
// with an invalid checksum cannot be opened.
type snapshots struct {
	system  files.System
	dir     string
	fail    func(error)              // called when the disk fails or damage is detected
	durable func(index uint64) error // called when a snapshot is durable

	keeping sync.Mutex // held by the keep method, so that the list of known snapshots matches the directory

	mu    sync.Mutex           // guards the fields below; acquire it after the keeping mutex
	known []*raft.SnapshotMeta // newest first
	sinks uint64               // the number of sinks created so far
}

const (
	retainSnapshots = 2
	snapshotMagic   = "ztsnap1\n"
	snapshotSuffix  = ".snap"
	damagedSuffix   = ".damaged"
	trailerSize     = 8 + crc32.Size
	maxDescription  = 1 << 20
)

var _ raft.SnapshotStore = (*snapshots)(nil)

// openSnapshots finds the intact snapshots. It also returns an error for each damaged snapshot that is newer
// than all intact snapshots. The caller can tolerate these errors if the log still contains every entry since
// the newest intact snapshot, because replaying those entries rebuilds the state that the damaged snapshots
// held.
func openSnapshots(system files.System, dir string, fail func(error)) (s *snapshots, damaged []error, err error) {
	s = &snapshots{system: system, dir: filepath.Join(dir, "snapshots"), fail: fail}
	if err := system.MakeDir(s.dir); err != nil {
		return nil, nil, err
	}
	if err := errors.Join(files.RemoveUnfinished(system, s.dir), system.SyncDir(s.dir)); err != nil {
		return nil, nil, err
	}
	names, err := system.List(s.dir)
	if err != nil {
		return nil, nil, err
	}
	slices.Reverse(names)
	for _, name := range names {
		id, ok := strings.CutSuffix(name, snapshotSuffix)
		if !ok {
			continue
		}
		meta, r, err := s.open(id)
		switch {
		case errors.Is(err, ErrDamaged) && len(s.known) == 0:
			damaged = append(damaged, err)
		case errors.Is(err, ErrDamaged): // Ignore the damage, because a newer snapshot is intact.
		case err != nil:
			return nil, nil, err
		default:
			s.known = append(s.known, meta)
			if err := r.Close(); err != nil {
				return nil, nil, err
			}
		}
	}
	return s, damaged, nil
}

// renameDamaged renames the damaged snapshots so that they are not opened again.
func (s *snapshots) renameDamaged() error {
	names, err := s.system.List(s.dir)
	if err != nil {
		return err
	}
	renamed := false
	for _, name := range names {
		id, ok := strings.CutSuffix(name, snapshotSuffix)
		if !ok || s.has(id) {
			continue
		}
		if err := s.system.Rename(s.path(id), s.path(id)+damagedSuffix); err != nil {
			return err
		}
		renamed = true
	}
	if renamed {
		return s.system.SyncDir(s.dir)
	}
	return nil
}

// The has method reports whether the snapshot with the given ID is retained.
func (s *snapshots) has(id string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.ContainsFunc(s.known, func(m *raft.SnapshotMeta) bool { return m.ID == id })
}

// termOf returns the term of the log entry at the given index, if that entry is the last one in the newest
// snapshot. For any other index, termOf returns false.
func (s *snapshots) termOf(index uint64) (term uint64, ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.known) == 0 || s.known[0].Index != index {
		return 0, false
	}
	return s.known[0].Term, true
}

// LastIndex returns the index of the last log entry that the newest snapshot covers. It returns 0 if no
// snapshot exists.
func (s *snapshots) LastIndex() uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.known) == 0 {
		return 0
	}
	return s.known[0].Index
}

func (s *snapshots) path(id string) string { return filepath.Join(s.dir, id+snapshotSuffix) }

// List implements raft.SnapshotStore.
func (s *snapshots) List() ([]*raft.SnapshotMeta, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.known), nil
}

// Open implements raft.SnapshotStore. Raft calls it to send a snapshot to a follower. Open stops the store if
// the snapshot is damaged.
func (s *snapshots) Open(id string) (*raft.SnapshotMeta, io.ReadCloser, error) {
	meta, r, err := s.open(id)
	if errors.Is(err, ErrDamaged) {
		s.fail(Unreadable(err))
	}
	return meta, r, err
}

func (s *snapshots) open(id string) (*raft.SnapshotMeta, io.ReadCloser, error) {
	f, err := s.system.Open(s.path(id))
	if err != nil {
		return nil, nil, err
	}
	meta, r, err := readSnapshot(f)
	if err == nil && snapshotID(meta.Index, meta.Term) != id {
		err = fmt.Errorf("%w: the file contains snapshot %s, which does not match its name", ErrDamaged, snapshotID(meta.Index, meta.Term))
	}
	if err != nil {
		return nil, nil, errors.Join(fmt.Errorf("%s: %w", s.path(id), err), f.Close())
	}
	meta.ID = id
	return meta, struct {
		io.Reader
		io.Closer
	}{r, f}, nil
}

// readSnapshot verifies a snapshot file, and returns its metadata and a reader for its content.
func readSnapshot(f files.File) (*raft.SnapshotMeta, io.Reader, error) {
	size, err := f.Size()
	if err != nil {
		return nil, nil, err
	}
	least := int64(len(snapshotMagic) + 4 + trailerSize)
	if size < least {
		return nil, nil, fmt.Errorf("%w: a file of %d bytes is too short to be a snapshot", ErrDamaged, size)
	}
	sum := crc32.New(castagnoli)
	if _, err := io.Copy(sum, io.NewSectionReader(f, 0, size-crc32.Size)); err != nil {
		return nil, nil, err
	}
	trailer, head := make([]byte, trailerSize), make([]byte, len(snapshotMagic)+4)
	for _, part := range []struct {
		b  []byte
		at int64
	}{{trailer, size - trailerSize}, {head, 0}} {
		if n, err := f.ReadAt(part.b, part.at); n < len(part.b) {
			return nil, nil, err
		}
	}
	if binary.LittleEndian.Uint32(trailer[8:]) != sum.Sum32() || string(head[:len(snapshotMagic)]) != snapshotMagic {
		return nil, nil, fmt.Errorf("%w: invalid checksum", ErrDamaged)
	}
	length, content := int64(binary.LittleEndian.Uint32(head[len(snapshotMagic):])), int64(binary.LittleEndian.Uint64(trailer))
	if length > maxDescription || least+length+content != size {
		return nil, nil, fmt.Errorf("%w: the length fields do not match the file size", ErrDamaged)
	}
	description := make([]byte, length)
	if n, err := f.ReadAt(description, int64(len(head))); n < len(description) {
		return nil, nil, err
	}
	meta := &raft.SnapshotMeta{}
	if err := json.Unmarshal(description, meta); err != nil {
		return nil, nil, fmt.Errorf("%w: invalid snapshot metadata: %w", ErrDamaged, err)
	}
	meta.Size = content
	return meta, io.NewSectionReader(f, int64(len(head))+length, content), nil
}

// snapshotID returns the ID of a snapshot. IDs sort in index order.
func snapshotID(index, term uint64) string { return fmt.Sprintf("%020d-%020d", index, term) }

// Create implements raft.SnapshotStore.
func (s *snapshots) Create(version raft.SnapshotVersion, index, term uint64, configuration raft.Configuration,
	configurationIndex uint64, _ raft.Transport,
) (raft.SnapshotSink, error) {
	meta := &raft.SnapshotMeta{
		Version: version, ID: snapshotID(index, term), Index: index, Term: term,
		Configuration: configuration, ConfigurationIndex: configurationIndex,
	}
	description, err := json.Marshal(meta)
	if err != nil {
		return nil, err
	}
	// Give the temporary file a unique name. A follower may write its own snapshot while it receives a
	// snapshot with the same name from the leader, and the two must not share a file.
	s.mu.Lock()
	s.sinks++
	name := s.path(meta.ID)
	unfinished := fmt.Sprintf("%s-%d%s", name, s.sinks, files.UnfinishedSuffix)
	s.mu.Unlock()
	f, err := s.system.Create(unfinished)
	if err != nil {
		return nil, err
	}
	k := &sink{snapshots: s, meta: meta, file: f, name: name, unfinished: unfinished}
	head := binary.LittleEndian.AppendUint32([]byte(snapshotMagic), uint32(len(description)))
	if _, err := k.write(append(head, description...)); err != nil {
		return nil, errors.Join(err, k.Cancel())
	}
	return k, nil
}

// sink implements raft.SnapshotSink. It is not safe for concurrent use.
type sink struct {
	snapshots  *snapshots
	meta       *raft.SnapshotMeta
	file       files.File
	name       string
	unfinished string // the temporary name of the file until it is durable
	size       int64
	sum        uint32
	closed     bool
}

// ID implements raft.SnapshotSink.
func (k *sink) ID() string { return k.meta.ID }

// Write implements raft.SnapshotSink.
func (k *sink) Write(b []byte) (int, error) {
	n, err := k.write(b)
	k.meta.Size += int64(n)
	return n, err
}

func (k *sink) write(b []byte) (int, error) {
	n, err := k.file.WriteAt(b, k.size)
	k.size += int64(n)
	k.sum = crc32.Update(k.sum, castagnoli, b[:n])
	return n, err
}

// Cancel implements raft.SnapshotSink. It discards the unfinished snapshot, for example when the disk is
// full, and leaves the older snapshots in place.
func (k *sink) Cancel() error {
	if k.closed {
		return nil
	}
	k.closed = true
	return errors.Join(k.file.Close(), k.snapshots.system.Remove(k.unfinished))
}

// Close implements raft.SnapshotSink. It returns once the snapshot is durable.
func (k *sink) Close() error {
	if k.closed {
		return nil
	}
	if _, err := k.write(binary.LittleEndian.AppendUint64(nil, uint64(k.meta.Size))); err != nil {
		return errors.Join(err, k.Cancel())
	}
	if _, err := k.write(binary.LittleEndian.AppendUint32(nil, k.sum)); err != nil {
		return errors.Join(err, k.Cancel())
	}
	if err := k.file.Sync(); err != nil {
		k.snapshots.fail(fmt.Errorf("write snapshot: %w", err))
		return errors.Join(err, k.Cancel())
	}
	k.closed = true
	if err := errors.Join(k.file.Close(), k.snapshots.keep(k)); err != nil {
		k.snapshots.fail(fmt.Errorf("write snapshot: %w", err))
		return err
	}
	return nil
}

// keep renames a finished snapshot to its final name, and removes the snapshots that are no longer retained.
func (s *snapshots) keep(k *sink) error {
	s.keeping.Lock()
	defer s.keeping.Unlock()
	if err := s.system.Rename(k.unfinished, k.name); err != nil {
		return err
	}
	if err := s.system.SyncDir(s.dir); err != nil {
		return err
	}
	if err := s.durable(k.meta.Index); err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.known = slices.DeleteFunc(s.known, func(m *raft.SnapshotMeta) bool { return m.ID == k.meta.ID })
	s.known = append(s.known, k.meta)
	slices.SortFunc(s.known, func(a, b *raft.SnapshotMeta) int { return strings.Compare(b.ID, a.ID) })
	for len(s.known) > retainSnapshots {
		if err := s.system.Remove(s.path(s.known[len(s.known)-1].ID)); err != nil {
			return err
		}
		s.known = s.known[:len(s.known)-1]
	}
	return s.system.SyncDir(s.dir)
}

// beginning returns the first bytes of a snapshot's encrypted content.
func (s *snapshots) beginning(id string) ([]byte, error) {
	f, err := s.system.Open(s.path(id))
	if err != nil {
		return nil, err
	}
	b, err := readBeginning(f)
	return b, errors.Join(err, f.Close())
}

func readBeginning(f files.File) ([]byte, error) {
	head, b := make([]byte, len(snapshotMagic)+4), make([]byte, 16)
	if _, err := f.ReadAt(head, 0); err != nil {
		return nil, err
	}
	length := binary.LittleEndian.Uint32(head[len(snapshotMagic):])
	if string(head[:len(snapshotMagic)]) != snapshotMagic || length > maxDescription {
		return nil, fmt.Errorf("%w: invalid snapshot header", ErrDamaged)
	}
	_, err := f.ReadAt(b, int64(len(head))+int64(length))
	return b, err
}
