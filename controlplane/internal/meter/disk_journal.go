package meter

import (
	"bufio"
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"iter"
	"maps"
	"path/filepath"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/identity/atrest"
	"github.com/ztmesh/ztmesh/internal/disk/files"
	"github.com/ztmesh/ztmesh/internal/wire/trafficstats"
	meterv1 "github.com/ztmesh/ztmesh/proto/zt/meter/v1"
)

// The journal file consists of the magic string followed by frames. Each frame is a four-byte length followed by an
// encrypted meterv1.Frame. The encryption's authentication tag also serves as the frame's checksum.
const (
	journalName = "journal"
	magic       = "ztmeter1\n"
	maxFrame    = 256 << 20
	// minGrowth is how much the file may grow in any case before it is rewritten.
	minGrowth = 4 << 20
)

// journal is a file that starts with a snapshot and continues with the changes since then.
type journal struct {
	files    files.System
	dir      string
	keys     *atrest.DataKeys
	keepFree uint64

	file               files.File // nil until the first rewrite, and after a failure
	size, snapshotSize int64
	unsynced           bool
	key                uint32 // the oldest data key that the file needs; 0 if there is no readable file
}

func (j *journal) path() string { return filepath.Join(j.dir, journalName) }

// read calls f with each frame, and stops at the first frame that is unreadable. A missing file has no frames.
func (j *journal) read(f func(*meterv1.Frame)) error {
	file, err := j.files.Open(j.path())
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	} else if err != nil {
		return err
	}
	defer file.Close()
	whole, err := files.Reader(file)
	if err != nil {
		return err
	}
	r := bufio.NewReader(whole)
	first := make([]byte, len(magic))
	if _, err := io.ReadFull(r, first); err != nil || string(first) != magic {
		return errors.Join(err, errors.New("this version does not support the file's format"))
	}
	for {
		var length uint32
		if err := binary.Read(r, binary.BigEndian, &length); errors.Is(err, io.EOF) {
			return nil
		} else if err != nil || length > maxFrame {
			return errors.Join(err, errors.New("a frame has no valid length"))
		}
		sealed := make([]byte, length)
		if _, err := io.ReadFull(r, sealed); err != nil {
			return fmt.Errorf("the last frame is incomplete: %w", err)
		}
		raw, err := j.keys.Open(sealed, []byte(magic))
		if err != nil {
			return err
		}
		var frame meterv1.Frame
		if err := proto.Unmarshal(raw, &frame); err != nil {
			return err
		}
		if j.key == 0 {
			j.key, _ = atrest.DataKeyNumber(sealed)
		}
		f(&frame)
	}
}

// needsRewrite reports whether the next write must be a snapshot. Rewriting the file when it has doubled keeps both its
// size and the amount of writing proportional to the data.
func (j *journal) needsRewrite() bool {
	return j.file == nil || j.key < j.keys.Newest() || j.size-j.snapshotSize > max(j.snapshotSize, minGrowth)
}

// checkRoom returns an error if writing the given number of bytes would leave too little free space.
func (j *journal) checkRoom(bytes int) error {
	if free, err := j.files.Free(j.dir); err == nil && free < j.keepFree+uint64(bytes) {
		return fmt.Errorf("less than %d MiB of disk space is free", (j.keepFree+uint64(bytes))>>20+1)
	}
	return nil
}

// append writes a frame. It does not wait for the disk, because the data survives a crash of the process anyway.
func (j *journal) append(frame *meterv1.Frame) error {
	j.unsynced = true
	return j.write(j.file, frame)
}

// write encrypts a frame and adds it to the end of a file, whose length is j.size.
func (j *journal) write(file files.File, frame *meterv1.Frame) error {
	raw, err := proto.Marshal(frame)
	if err != nil {
		return err
	}
	if err := j.checkRoom(len(raw)); err != nil {
		return err
	}
	b := j.keys.Seal(make([]byte, 4, len(raw)+128), raw, []byte(magic))
	binary.BigEndian.PutUint32(b, uint32(len(b)-4))
	_, err = file.WriteAt(b, j.size)
	j.size += int64(len(b))
	return err
}

// sync waits until the file is durable.
func (j *journal) sync() error {
	if !j.unsynced {
		return nil
	}
	j.unsynced = false
	return j.file.Sync()
}

// rewrite atomically replaces the file with a snapshot of approximately the given size.
func (j *journal) rewrite(snapshot iter.Seq[*meterv1.Frame], size int) error {
	j.close()
	if err := j.files.MakeDir(j.dir); err != nil {
		return err
	}
	if err := j.checkRoom(size); err != nil {
		return err
	}
	key := j.keys.Newest()
	err := files.ReplaceWith(j.files, j.path(), func(file files.File) error {
		j.size = int64(len(magic))
		if _, err := file.WriteAt([]byte(magic), 0); err != nil {
			return err
		}
		for frame := range snapshot {
			if err := j.write(file, frame); err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil {
		return err
	}
	j.key, j.snapshotSize = key, j.size
	j.file, err = j.files.Open(j.path())
	return err
}

// discard deletes the file after a failed write. The file would otherwise restore counters that are lower than those
// that Prometheus has seen, which Prometheus would take for a large increase. Deleting it also frees space for the Raft
// log. The data is still in memory, so the next successful rewrite restores all of it.
func (j *journal) discard() {
	j.close()
	_ = j.files.Remove(j.path() + files.UnfinishedSuffix) // the next rewrite replaces the file
	if err := j.files.Remove(j.path()); err == nil || errors.Is(err, fs.ErrNotExist) {
		j.key, j.size = 0, 0
	}
}

func (j *journal) close() {
	if j.file != nil {
		_ = j.file.Close() // the file has been synced, or is about to be replaced
		j.file, j.unsynced = nil, false
	}
}

const (
	// idleCommit is how often a server without reports writes an empty frame. After a crash, the last frame shows when the
	// gap begins.
	idleCommit = time.Minute
	// retryAfter is the delay between attempts to write to a failing disk.
	retryAfter = 30 * time.Second
	// snapshotFrame is the approximate size of the frames of a snapshot, which is not built in memory as a whole.
	snapshotFrame = 1 << 20
	// entrySize is the approximate size of an edge or a series in a snapshot, without its records.
	entrySize = 150
)

// change is what one commit adds to an edge.
type change struct {
	*edge
	records history
	results []resultCount
}

// commit moves the pending counts to the history and the counters, and writes them to the journal. If last is true, the
// journal records that the server has stopped. The caller must hold m.committing.
func (m *Meter) commit(now time.Time, last bool) {
	now = now.Truncate(time.Millisecond) // the journal's precision
	writes := last || m.failed.IsZero() || now.Sub(m.failed).Abs() >= retryAfter
	rewrites := writes && m.journal.needsRewrite()
	frame := &meterv1.Frame{Time: now.UnixMilli(), Stopped: last}

	m.mu.Lock()
	changes := make([]change, len(m.edges.dirty))
	for i, e := range m.edges.dirty {
		changes[i] = change{e, e.pendingRecords(), e.results}
		e.history, e.pending, e.results = append(e.history, changes[i].records...), nil, nil
	}
	m.edges.dirty = nil
	// The marks are read together with the counts, so that the journal never has the one without the other.
	frame.Since, frame.Senders, frame.Gaps = m.since.UnixMilli(), m.senders.save(rewrites), m.gaps.save(rewrites)
	frame.First, frame.Members = m.first, map[string]int64{}
	for id, seen := range m.members {
		frame.Members[id] = seen.UnixMilli()
	}
	var all []*edge
	if rewrites {
		all = slices.Collect(maps.Values(m.edges.byLabels))
	}
	m.metrics.edges.Set(float64(len(m.edges.byLabels)))
	m.mu.Unlock()

	for _, c := range changes {
		m.historyBytes += len(c.records)
		m.counters.add(c.Labels, c.records, c.results, now)
	}
	m.metrics.historyBytes.Set(float64(m.historyBytes))
	switch {
	case rewrites:
		m.noteWrite(now, m.journal.rewrite(m.snapshotFrames(all, frame), m.historyBytes+entrySize*len(all)))
	case writes && (last || len(changes)+len(frame.Senders)+len(frame.Gaps) > 0 || now.Sub(m.written).Abs() >= idleCommit):
		for _, c := range changes {
			frame.Edges = append(frame.Edges, c.save(c.records, c.results))
		}
		m.noteWrite(now, m.journal.append(frame))
	}
}

// sync waits until the commits are durable. The caller must hold m.committing.
func (m *Meter) sync(now time.Time) {
	if err := m.journal.sync(); err != nil {
		m.noteWrite(now, err)
	}
}

// noteWrite handles the result of a write. It logs the first error in a series, and logs another message when the disk
// recovers.
func (m *Meter) noteWrite(now time.Time, err error) {
	switch {
	case err != nil:
		if m.failed.IsZero() {
			m.cfg.Logger.Error("traffic metrics cannot be written; they are kept in memory, and a restart would lose them", "file", m.journal.path(), "error", err)
		}
		m.journal.discard()
		m.failed = now
		m.metrics.failing.Set(1)
	case !m.failed.IsZero():
		m.cfg.Logger.Info("traffic metrics are written again")
		m.failed = time.Time{}
		m.metrics.failing.Set(0)
	}
	m.written = now
	m.metrics.diskBytes.Set(float64(m.journal.size))
}

// snapshotFrames returns the edges and the counters as frames, followed by the given frame.
func (m *Meter) snapshotFrames(edges []*edge, last *meterv1.Frame) iter.Seq[*meterv1.Frame] {
	return func(yield func(*meterv1.Frame) bool) {
		next := func() *meterv1.Frame { return &meterv1.Frame{Time: last.Time, Since: last.Since, Snapshot: true} }
		frame, size := next(), 0
		grow := func(bytes int) (ok bool) {
			if size += bytes; size < snapshotFrame {
				return true
			}
			ok = yield(frame)
			frame, size = next(), 0
			return ok
		}
		for _, e := range edges {
			e.saved = false
			if frame.Edges = append(frame.Edges, e.save(e.history, nil)); !grow(entrySize + len(e.history)) {
				return
			}
		}
		for g, all := range m.counters.counters {
			for _, c := range all {
				frame.Counters = append(frame.Counters, &meterv1.Counter{Names: g.save(), Family: c.family, Count: c.save(), Changed: c.changed.UnixMilli()})
			}
			if !grow(entrySize * len(all)) {
				return
			}
		}
		for g, h := range m.counters.histograms {
			if frame.Histograms = append(frame.Histograms, &meterv1.Histogram{Names: g.save(), Values: h.values[:], Changed: h.changed.UnixMilli()}); !grow(entrySize) {
				return
			}
		}
		if yield(frame) {
			yield(last)
		}
	}
}

// save returns an edge's message, which has the labels if the journal lacks them.
func (e *edge) save(records history, results []resultCount) *meterv1.Edge {
	out := &meterv1.Edge{Id: e.id, Records: records}
	if !e.saved {
		out.Names, out.ByCaller, out.Tcp = e.group().save(), e.ByCaller, e.TCP
		e.saved = true
	}
	for _, r := range results {
		out.Requests = append(out.Requests, r.save())
	}
	return out
}

func (g group) save() *meterv1.Names {
	return &meterv1.Names{Caller: g.caller, Service: g.service, Port: g.port, Grant: g.grant, Subset: g.subset}
}

func (r resultCount) save() *meterv1.Count {
	return &meterv1.Count{Outcome: string(r.outcome), Code: int32(r.code), GrpcStatus: int32(r.grpc), Value: r.count}
}

// save returns the marks that have changed since the last call, or all marks.
func (t *senderTable) save(all bool) (out []*meterv1.Sender) {
	senders := t.dirty
	if t.dirty = nil; all {
		senders = slices.Collect(maps.Values(t.byInstance))
	}
	for _, s := range senders {
		saved, marks := &meterv1.Sender{Instance: s.instance}, s.marks[len(s.marks)-s.unsaved:]
		if all {
			saved.Seen, marks = s.seen.UnixMilli(), s.marks
		}
		for _, m := range marks {
			saved.Epochs, saved.Sequences = append(saved.Epochs, m.epoch), append(saved.Sequences, m.sequence)
		}
		s.unsaved, out = 0, append(out, saved)
	}
	return out
}

// save returns the gaps that have changed since the last call, or all gaps.
func (t *gapTable) save(all bool) (out []*meterv1.Gap) {
	for k, periods := range t.periods {
		if !all && !t.dirty[k] {
			continue
		}
		if !all {
			periods = periods[len(periods)-1:]
		}
		for _, p := range periods {
			out = append(out, &meterv1.Gap{Cause: k.cause, Workload: k.workload, From: p.from.UnixMilli(), Until: p.until.UnixMilli()})
		}
	}
	clear(t.dirty)
	return out
}

// OldestKey returns the number of the oldest data key that is still needed to decrypt the journal.
func (m *Meter) OldestKey() uint32 {
	m.committing.Lock()
	defer m.committing.Unlock()
	if m.journal.key == 0 {
		return m.cfg.Keys.Newest()
	}
	return m.journal.key
}

// restore loads the journal into a new Meter. If the journal is damaged, restore keeps the history up to the damage.
func (m *Meter) restore(now time.Time) {
	edges := map[uint64]*edge{} // by their ID in the file
	var last *meterv1.Frame
	err := m.journal.read(func(frame *meterv1.Frame) {
		m.replay(frame, edges, now)
		last = frame
	})
	if err != nil {
		m.cfg.Logger.Error("traffic metrics cannot be read completely; the counters restart at zero", "file", m.journal.path(), "error", err)
		// Prometheus handles a reset to zero, but takes a counter that has fallen only a little for a large increase.
		m.counters = newCounterTable()
	}
	if last == nil {
		return
	}
	m.since, m.first = time.UnixMilli(last.Since), last.First
	for id, seen := range last.Members {
		m.members[id] = time.UnixMilli(seen)
	}
	switch {
	case last.Snapshot: // the snapshot is incomplete, so some edges have lost all of their history
		m.counters = newCounterTable()
		m.gaps.add(gapKey{cause: CauseRestart}, period{m.since, now})
	case err != nil || !last.Stopped:
		m.gaps.add(gapKey{cause: CauseRestart}, period{time.UnixMilli(last.Time), now})
	}
	for _, all := range m.counters.counters {
		for i := range all {
			all[i].revealed = true
		}
	}
	for _, h := range m.counters.histograms {
		h.revealed = true
	}
}

// replay applies one frame.
func (m *Meter) replay(frame *meterv1.Frame, edges map[uint64]*edge, now time.Time) {
	for _, saved := range frame.Edges {
		if n := saved.Names; n != nil {
			edges[saved.Id] = m.edges.edge(Labels{n.Caller, n.Service, n.Port, n.Grant, n.Subset, saved.ByCaller, saved.Tcp})
		}
		e := edges[saved.Id]
		if e == nil {
			continue
		}
		e.history = append(e.history, saved.Records...)
		m.historyBytes += len(saved.Records)
		if !frame.Snapshot {
			results := make([]resultCount, len(saved.Requests))
			for i, r := range saved.Requests {
				results[i] = restoreCount(r)
			}
			m.counters.add(e.Labels, saved.Records, results, time.UnixMilli(frame.Time))
		}
	}
	for _, saved := range frame.Counters {
		g := restoreGroup(saved.Names)
		m.counters.counters[g] = append(m.counters.counters[g], counter{life{changed: time.UnixMilli(saved.Changed)}, saved.Family, restoreCount(saved.Count)})
	}
	for _, saved := range frame.Histograms {
		h := &histogram{life: life{changed: time.UnixMilli(saved.Changed)}}
		copy(h.values[:], saved.Values)
		m.counters.histograms[restoreGroup(saved.Names)] = h
	}
	for _, saved := range frame.Senders {
		s := m.senders.sender(saved.Instance, time.UnixMilli(cmp.Or(saved.Seen, frame.Time)))
		for i := range min(len(saved.Epochs), len(saved.Sequences)) {
			s.set(mark{saved.Epochs[i], saved.Sequences[i]}, now) // a proxy could not retry while the server was down
		}
	}
	for _, saved := range frame.Gaps {
		m.gaps.add(gapKey{saved.Cause, saved.Workload}, period{time.UnixMilli(saved.From), time.UnixMilli(saved.Until)})
	}
}

func restoreGroup(n *meterv1.Names) group {
	return group{n.GetCaller(), n.GetService(), n.GetPort(), n.GetGrant(), n.GetSubset()}
}

func restoreCount(c *meterv1.Count) resultCount {
	return resultCount{result{trafficstats.Outcome(c.GetOutcome()), int16(c.GetCode()), int16(c.GetGrpcStatus())}, c.GetValue()}
}
