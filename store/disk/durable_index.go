package disk

import (
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/internal/disk/files"
)

// The acked type identifies the last log entry and the last snapshot that are known to be durable on this
// server. It is used to distinguish damage from an interrupted write. A crash can lose only entries that were
// not durable yet, so a log that ends before the recorded entry must be damaged.
type acked struct {
	index    uint64 // the index of a synced entry, or 0
	term     uint64 // the term of that entry
	snapshot uint64 // the last index that a durable snapshot covers, or 0
}

// ackedFile stores the last acknowledged log position on disk. Updating the file on every append would double
// the cost of an append, so a background goroutine updates it at most once per ackedEvery interval. After a
// power failure, the stored position may therefore lag behind the log. The position never points past the end
// of an undamaged log, because the log moves the position back before deleting its own last entries.
type ackedFile struct {
	slots *slotFile
	fail  func(error)

	mu      sync.Mutex // guards the fields below; held while writing the file
	now     acked
	written acked

	ahead   chan struct{} // contains one element while the file may be out of date
	stop    chan struct{}
	running sync.WaitGroup // tracks the run goroutine
}

const (
	ackedName  = "acked"
	ackedMagic = "ztmark1\n"
	ackedEvery = 100 * time.Millisecond
)

// createAcked creates the acked file for a new server.
func createAcked(system files.System, name string) error {
	return createSlots(system, name, ackedMagic, 1, 0, 0, 0)
}

// openAcked reads the file that stores the last acknowledged log position. Background updates do not begin
// until the start method is called.
func openAcked(system files.System, name string, fail func(error)) (*ackedFile, error) {
	slots, numbers, _, err := openSlots(system, name, ackedMagic, 3)
	if err != nil {
		return nil, err
	}
	if numbers == nil {
		return nil, errors.Join(fmt.Errorf("%s: %w: neither of the file's two slots is readable", name, ErrDamaged), slots.file.Close())
	}
	now := acked{numbers[0], numbers[1], numbers[2]}
	return &ackedFile{
		slots: slots, fail: fail, now: now, written: now,
		ahead: make(chan struct{}, 1), stop: make(chan struct{}),
	}, nil
}

// start begins updating the file in the background. The updates continue until close is called.
func (a *ackedFile) start() { a.running.Go(a.run) }

func (a *ackedFile) run() {
	for {
		select {
		case <-a.ahead:
		case <-a.stop:
			return
		}
		if err := a.write(); err != nil {
			a.fail(err)
			return
		}
		pause := time.NewTimer(ackedEvery)
		select {
		case <-pause.C:
		case <-a.stop:
			pause.Stop()
			return
		}
	}
}

// get returns the current value, which may not have been written to the file yet.
func (a *ackedFile) get() acked {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.now
}

// raise records that the log has synced the given entry.
func (a *ackedFile) raise(index, term uint64) {
	a.mu.Lock()
	a.now.index, a.now.term = index, term
	a.mu.Unlock()
	select {
	case a.ahead <- struct{}{}:
	default:
	}
}

// The lower method durably moves the acknowledged position back to the given entry. It does nothing if the
// position is already at or before that entry.
func (a *ackedFile) lower(index, term uint64) error {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.now.index <= index && a.written.index <= index {
		return nil
	}
	a.now.index, a.now.term = index, term
	return a.writeLocked()
}

// raiseSnapshot durably records that a snapshot covers the entries up to index.
func (a *ackedFile) raiseSnapshot(index uint64) error {
	a.mu.Lock()
	defer a.mu.Unlock()
	if index <= a.now.snapshot {
		return nil
	}
	a.now.snapshot = index
	return a.writeLocked()
}

// The rewrite method writes the acknowledged log position to disk again, using the value that was read at
// startup. Rewriting is necessary because, after a failed fsync, the value that was read may have come from
// the page cache without ever reaching the disk.
func (a *ackedFile) rewrite() error {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.written = acked{index: ^uint64(0)}
	return a.writeLocked()
}

func (a *ackedFile) write() error {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.writeLocked()
}

func (a *ackedFile) writeLocked() error {
	if a.now == a.written {
		return nil
	}
	if err := a.slots.write(a.now.index, a.now.term, a.now.snapshot); err != nil {
		return err
	}
	a.written = a.now
	return nil
}

// close stops the background updates and closes the file. On an orderly shutdown, it first brings the file up
// to date. After a failure, it writes nothing.
func (a *ackedFile) close(orderly bool) error {
	close(a.stop)
	a.running.Wait()
	var err error
	if orderly {
		err = a.write()
	}
	return errors.Join(err, a.slots.file.Close())
}
