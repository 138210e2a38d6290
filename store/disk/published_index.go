package disk

import (
	"path/filepath"
	"sync"
	"sync/atomic"

	"github.com/ztmesh/ztmesh/internal/disk/files"
	"github.com/ztmesh/ztmesh/internal/failpoint"
)

// publishedFile stores the log index of the last state that was published to watchers. A server that restarts
// without a leader replays the log up to this index, so it never publishes an older state than before.
//
// The index is unknown if the file is missing, or if a crash interrupted a write to one of the file's two
// slots (see slotFile). The store then relies on the upper bound from Disk.PerhapsPublished.
type publishedFile struct {
	system files.System
	name   string
	known  bool // whether the index was known at startup

	index atomic.Uint64 // the last index that was written durably

	writing sync.Mutex // guards the fields below
	slots   *slotFile  // nil if the file does not exist yet
}

const (
	publishedName  = "served"
	publishedMagic = "ztserv1\n"
)

// createPublished creates the file named "served", which stores the last published index, for a new server.
func createPublished(system files.System, name string) error {
	return createSlots(system, name, publishedMagic, 1, 0)
}

// openPublished reads the last published index from the file named "served". The file may be missing, because
// earlier versions did not create it.
func openPublished(system files.System, dir string) (*publishedFile, error) {
	p := &publishedFile{system: system, name: filepath.Join(dir, publishedName)}
	exists, err := files.Exists(system, dir, publishedName)
	if err != nil || !exists {
		return p, err
	}
	slots, numbers, torn, err := openSlots(system, p.name, publishedMagic, 1)
	if err != nil {
		return nil, err
	}
	p.slots = slots
	if numbers != nil {
		p.known = !torn
		p.index.Store(numbers[0])
	}
	return p, nil
}

// The rewrite method writes the last published index to disk again, using the value that was read at startup.
// Rewriting is necessary because, after a failed fsync, the value that was read may have come from the page
// cache without ever reaching the disk.
func (p *publishedFile) rewrite() error {
	p.writing.Lock()
	defer p.writing.Unlock()
	if !p.known {
		return nil // The index is unknown. If it were written, the next start would trust it.
	}
	return p.write(p.index.Load())
}

// raise durably increases the published index to at least index.
func (p *publishedFile) raise(index uint64) error {
	if index <= p.index.Load() {
		return nil
	}
	p.writing.Lock()
	defer p.writing.Unlock()
	if index <= p.index.Load() {
		return nil // A concurrent call has already raised the index.
	}
	failpoint.Hit("store.served.raise")
	if err := p.write(index); err != nil {
		return err
	}
	p.index.Store(index)
	failpoint.Hit("store.served.raised")
	return nil
}

// write stores index durably. The caller must hold p.writing.
func (p *publishedFile) write(index uint64) error {
	if p.slots != nil {
		return p.slots.write(index)
	}
	err := createSlots(p.system, p.name, publishedMagic, 1, index)
	if err == nil {
		p.slots, _, _, err = openSlots(p.system, p.name, publishedMagic, 1)
	}
	return err
}

func (p *publishedFile) close() error {
	p.writing.Lock()
	defer p.writing.Unlock()
	if p.slots == nil {
		return nil
	}
	return p.slots.file.Close()
}
