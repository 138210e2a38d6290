// Package journal implements a server-local, append-only log of JSON lines that form a hash chain. Each line
// ends with its line number and the SHA-256 of the previous line. Package chain manages the files. The newest
// lines are in the file at Config.Path. Older lines are in segment files in the same directory, and each
// segment file is named after its line range.
//
// Callers define the content of the lines and decide when to remove them. For example, lines are removed from
// the issuance journal only after the removal is recorded in the replicated log. Otherwise, a truncated
// journal would be indistinguishable from a rotated one.
package journal

import (
	"bufio"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"github.com/ztmesh/ztmesh/internal/disk/chain"
	"github.com/ztmesh/ztmesh/internal/disk/files"
)

// Config configures a Journal.
type Config struct {
	Path string // the path of the newest segment, which must have mode 0600
	// SegmentBytes is the size at which a new segment is started. The default is 16 MiB.
	SegmentBytes int64
	// Check validates the body of a line. It returns an error if the body does not have the format that the
	// journal's owner writes. If Check is nil, any JSON object is valid.
	Check func(body []byte) error
	// Time returns the time at which a line was appended, given the line's body. The journal calls Time only
	// to remove lines by age, so Time may be nil if there is no age limit.
	Time func(body []byte) time.Time
}

// Head identifies the last line of a journal.
type Head struct {
	Lines uint64 `json:"lines"`
	Hash  string `json:"hash"` // hex SHA-256 of the last line, excluding its newline; empty if there are no lines
}

func headOf(h chain.Head) Head { return Head{h.Number, h.Hash} }

// DamageError reports a line that is missing or was modified after it was written.
type DamageError = chain.DamageError

// ErrRemoved is returned when the requested line has been removed from the journal.
var ErrRemoved = errors.New("the line has been removed from the journal")

// Journal is an open journal, which the caller must close. Its methods are safe for concurrent use.
type Journal struct{ chain *chain.Chain }

// Open opens the journal at cfg.Path and verifies every line. It discards an incomplete last line, which a
// crash can leave behind.
func Open(cfg Config) (*Journal, error) {
	if cfg.SegmentBytes == 0 {
		cfg.SegmentBytes = 16 << 20
	}
	info, err := os.Stat(cfg.Path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
	case err != nil:
		return nil, err
	case !info.Mode().IsRegular() || info.Mode().Perm()&0o077 != 0:
		return nil, fmt.Errorf("%s has mode %v, but must be a regular file with mode 0600", cfg.Path, info.Mode())
	}
	c, err := chain.Open(chain.Config{
		Files: files.OS{}, Dir: filepath.Dir(cfg.Path), Format: lines{filepath.Base(cfg.Path), cfg.Time}, SegmentBytes: cfg.SegmentBytes,
		Check: func(line []byte, _ chain.Link, ended bool) error {
			if ended {
				return nil // The line was checked before its segment was completed, and the hash chain shows that it is unchanged.
			}
			return check(Body(line), cfg.Check)
		},
	})
	if err != nil {
		return nil, fmt.Errorf("open journal %s: %w", cfg.Path, err)
	}
	return &Journal{c}, nil
}

func check(body []byte, check func([]byte) error) error {
	if check != nil {
		return check(body)
	}
	if !json.Valid(body) {
		return errNoRecord
	}
	return nil
}

// Append appends body, which must be a JSON object, and returns the new line's number. The line is not
// durable until Sync is called.
func (j *Journal) Append(body []byte) (line uint64, err error) {
	return j.chain.Append(func(after chain.Head) ([]byte, string, error) {
		b := join(body, after)
		return b, hashOf(b), nil
	})
}

// Sync blocks until the given line is durable. Concurrent calls share one fsync.
func (j *Journal) Sync(line uint64) error { return j.chain.Sync(line) }

// Durable makes all lines durable, and returns the last one.
func (j *Journal) Durable() (Head, error) {
	h, err := j.chain.SyncAll()
	return headOf(h), err
}

// Recover reloads the journal from disk after a failed write, so that appends can continue. Use it only if
// losing lines is acceptable.
func (j *Journal) Recover() error { return j.chain.Recover() }

// Head returns the last line, which may not be durable yet.
func (j *Journal) Head() Head { return headOf(j.chain.Head()) }

// Removed returns the last line that was removed.
func (j *Journal) Removed() Head { return headOf(j.chain.Removed()) }

// Removable returns the number of the last line that must be removed for the journal to meet the given size
// and age limits. Lines are removed in whole segment files, and the newest segment is always retained. A
// segment exceeds the age limit when its last line does. An age limit of 0 means no limit.
func (j *Journal) Removable(bytes int64, age time.Duration, now time.Time) uint64 {
	return j.chain.Removable(bytes, age, now)
}

// Remove removes the segments whose last line is at or before upTo.
func (j *Journal) Remove(upTo uint64) error { return j.chain.Remove(upTo) }

// errFound stops the search in LeadsThrough.
var errFound = errors.New("found")

// LeadsThrough verifies that the journal still contains the line that an earlier Head identifies. It returns
// a *DamageError if the journal was truncated or rewritten. It returns ErrRemoved if the line was
// deliberately removed from the start of the journal.
func (j *Journal) LeadsThrough(old Head) error {
	removed, hash := j.Removed(), ""
	switch {
	case old.Lines < removed.Lines:
		return ErrRemoved
	case old.Lines == removed.Lines:
		hash = removed.Hash
	default:
		err := j.chain.Read(old.Lines, nil, func(_ uint64, line []byte) error {
			hash = hashOf(line)
			return errFound
		})
		if err == nil {
			return &DamageError{Record: j.Head().Lines + 1, Reason: fmt.Sprintf("is missing: expected records up to %d", old.Lines)}
		}
		if !errors.Is(err, errFound) {
			return err
		}
	}
	if hash != old.Hash {
		return &DamageError{Record: old.Lines, Reason: "has changed: this record or an earlier one was rewritten"}
	}
	return nil
}

// Each calls fn for every line that is currently in the journal, oldest first. Before the first line, Each
// calls the optional begin callback with the Head of the last line that was removed from the journal.
func (j *Journal) Each(begin func(Head) error, fn func(line []byte) error) error {
	return j.chain.Read(0, func(removed chain.Head) error {
		if begin == nil {
			return nil
		}
		return begin(headOf(removed))
	}, func(_ uint64, line []byte) error { return fn(line) })
}

// Close makes all lines durable and closes the journal. Later calls to Append fail.
func (j *Journal) Close() error { return j.chain.Close() }

// Verify checks that the lines in r form a chain that continues from the given Head. It returns the Head of
// the last line, or a *DamageError for the first invalid line. An incomplete last line counts as invalid. The
// callback validates the body of each line, as Config.Check does.
func Verify(r io.Reader, after Head, valid func(body []byte) error) (Head, error) {
	in, last := bufio.NewReaderSize(r, 64<<10), chain.Head{Number: after.Lines, Hash: after.Hash}
	for {
		line, _, err := lines{}.ReadRecord(in)
		if errors.Is(err, io.EOF) {
			return headOf(last), nil
		}
		var link chain.Link
		if err == nil {
			link, err = lines{}.Link(line)
		} else if damage := chain.Damage(""); !errors.As(err, &damage) {
			return Head{}, err
		}
		if err == nil {
			err = link.Follows(last)
		}
		if err == nil {
			err = check(Body(line), valid)
		}
		if err != nil {
			return Head{}, &DamageError{Record: last.Number + 1, Reason: err.Error()}
		}
		last = chain.Head{Number: link.Number, Hash: link.Hash}
	}
}

// SetAside creates the given directory and moves a journal's files into it. The journal must not be open.
func SetAside(path, dir string) error {
	format := lines{base: filepath.Base(path)}
	names, err := files.OS{}.List(filepath.Dir(path))
	if err != nil {
		return err
	}
	if err := os.Mkdir(dir, 0o700); err != nil {
		return err
	}
	for _, name := range names {
		if _, _, ok := format.ParseName(name); !ok && name != format.RemovedName() {
			continue
		}
		if err := os.Rename(filepath.Join(filepath.Dir(path), name), filepath.Join(dir, name)); err != nil {
			return err
		}
	}
	return files.OS{}.SyncDir(filepath.Dir(path))
}
