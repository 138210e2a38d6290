package meter

import (
	"bufio"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"iter"
	"path/filepath"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/identity/atrest"
	"github.com/ztmesh/ztmesh/internal/disk/files"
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
