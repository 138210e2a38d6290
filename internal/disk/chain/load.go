package chain

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/internal/disk/files"
)

// load reads and verifies the chain's files. Callers other than Open must hold c.syncing and c.mu.
func (c *Chain) load() error {
	removed, err := c.readHead(c.cfg.Format.RemovedName())
	if err != nil {
		return err
	}
	var synced Head
	if name := c.cfg.Format.SyncedName(); name != "" {
		if synced, err = c.readHead(name); err != nil {
			return err
		}
	}
	c.removed, c.head, c.segments, c.pending, c.full = removed, removed, nil, nil, false
	found, err := c.list()
	if err != nil {
		return err
	}
	for i, s := range found {
		if err := c.loadSegment(s, i == len(found)-1, synced.Number); err != nil {
			return err
		}
	}
	if c.head.Number < synced.Number {
		return &DamageError{c.head.Number + 1, "", fmt.Sprintf("is missing: the log was truncated and should contain records up to %d", synced.Number)}
	}
	return c.resume()
}

// foundSegment describes a segment file based on its name.
type foundSegment struct {
	name        string
	first, last uint64 // 0 if the name does not include the number
}

// list returns the segments in order. It also removes files that a crash left behind.
func (c *Chain) list() (found []foundSegment, err error) {
	names, err := c.cfg.Files.List(c.cfg.Dir)
	if err != nil {
		return nil, err
	}
	for _, name := range names {
		base, unfinished := strings.CutSuffix(name, files.UnfinishedSuffix)
		first, last, ok := c.cfg.Format.ParseName(base)
		switch {
		case !ok:
		case unfinished, first != 0 && max(first, last) <= c.removed.Number:
			if err := c.cfg.Files.Remove(c.path(name)); err != nil {
				return nil, err
			}
		default:
			found = append(found, foundSegment{name, first, last})
		}
	}
	slices.SortFunc(found, func(a, b foundSegment) int {
		return cmp.Compare(a.first-1, b.first-1) // An unnumbered segment has first == 0, which wraps around here and sorts last.
	})
	return found, nil
}

// loadSegment verifies a segment and adds it to the chain. The synced parameter is the number of the last
// record that is known to be durable.
func (c *Chain) loadSegment(found foundSegment, newest bool, synced uint64) error {
	s := &segment{name: found.name, first: found.first, previous: c.head.Hash, last: c.head}
	ended := !newest || found.last != 0 // A completed segment cannot have a torn write.
	gap := false
	switch {
	case s.first == 0:
		s.first = c.head.Number + 1
	case s.first <= c.head.Number:
		return &DamageError{s.first, s.name, "is duplicated"}
	case s.first > c.head.Number+1 && !c.cfg.Gaps:
		return &DamageError{c.head.Number + 1, "", "is missing"}
	case s.first > c.head.Number+1:
		gap, s.last = true, Head{Number: s.first - 1}
	}
	f, err := c.cfg.Files.Open(c.path(s.name))
	if err != nil {
		return err
	}
	err = c.scan(f, func(record []byte, size int64) error {
		link, err := c.cfg.Format.Link(record)
		if err == nil && gap && s.last.Number < s.first { // The previous record is in a gap, so the link cannot be verified.
			s.previous, s.last.Hash = link.Previous, link.Previous
		}
		if err == nil {
			err = link.Follows(s.last)
		}
		if err == nil && c.cfg.Check != nil {
			err = c.cfg.Check(record, link, ended)
		}
		if err != nil {
			return &DamageError{s.last.Number + 1, s.name, err.Error()}
		}
		s.last, s.newest = Head{link.Number, link.Hash}, record
		s.size += size
		return nil
	})
	var damage Damage
	if errors.As(err, &damage) { // The record's framing is invalid. Records with valid framing are never truncated, even if they are wrong.
		err = &DamageError{s.last.Number + 1, s.name, damage.Error()}
		if !ended && s.last.Number >= synced { // Discard a partial write from a crash.
			err = f.Truncate(s.size)
		}
	}
	if err = errors.Join(err, f.Close()); err != nil {
		return err
	}
	if found.last != 0 && found.last != s.last.Number {
		return &DamageError{s.last.Number + 1, s.name, fmt.Sprintf("is missing: expected records up to %d", found.last)}
	}
	if s.last.Number < s.first {
		return c.cfg.Files.Remove(c.path(s.name))
	}
	c.segments, c.head = append(c.segments, s), s.last
	return nil
}

// Follows returns nil if l directly follows head, and otherwise an error that describes the mismatch.
func (l Link) Follows(head Head) error {
	switch {
	case l.Number != head.Number+1:
		return fmt.Errorf("has unexpected sequence number %d", l.Number)
	case l.Previous != head.Hash:
		return errors.New("does not link to the previous record")
	}
	return nil
}

// resume reopens the newest segment for appending, unless its name marks it as complete.
func (c *Chain) resume() (err error) {
	n := len(c.segments)
	if n == 0 {
		return nil
	}
	s := c.segments[n-1]
	if s.name != c.cfg.Format.SegmentName(s.first, 0) {
		return nil
	}
	c.active, err = c.cfg.Files.Open(c.path(s.name))
	c.written = s.size
	return err
}

// writeHead atomically writes h to the named file.
func (c *Chain) writeHead(name string, h Head) error {
	return files.Replace(c.cfg.Files, c.path(name), c.cfg.Format.EncodeHead(h))
}

// readHead reads a file that writeHead wrote. If the file does not exist, readHead returns the zero Head,
// which represents the start of the chain.
func (c *Chain) readHead(name string) (Head, error) {
	b, err := files.ReadAll(c.cfg.Files, c.path(name))
	if errors.Is(err, fs.ErrNotExist) {
		return Head{}, nil
	}
	if err != nil {
		return Head{}, err
	}
	h, ok := c.cfg.Format.DecodeHead(b)
	if !ok {
		return Head{}, fmt.Errorf("%s is damaged", c.path(name))
	}
	return h, nil
}
