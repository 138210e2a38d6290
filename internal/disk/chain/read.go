package chain

import (
	"errors"
	"io/fs"
	"slices"

	"github.com/ztmesh/ztmesh/internal/disk/files"
)

// errEnough stops a scan early.
var errEnough = errors.New("enough")

// Read calls fn for each record, from the given record number to the record that is currently the newest. It
// skips gaps. Before the first record, Read calls the optional begin callback with the Head of the last
// record that was removed from the chain.
//
// Read returns a *DamageError if a record is damaged. The fn callback can report a damaged record by
// returning an error of type Damage, which Read converts to a *DamageError. Read returns any other callback
// error unchanged.
func (c *Chain) Read(from uint64, begin func(removed Head) error, fn func(number uint64, record []byte) error) error {
	c.mu.Lock()
	if c.err == nil {
		c.err = c.flush()
	}
	removed, full, segments, err := c.removed, c.full, []segment{}, error(nil)
	var opened []files.File // Open all files now, so that a concurrent removal does not affect the read.
	for _, s := range c.segments {
		if s.last.Number < max(from, s.first) || err != nil {
			continue
		}
		var f files.File
		if f, err = c.open(s); err == nil {
			segments, opened = append(segments, *s), append(opened, f)
		}
	}
	c.mu.Unlock()
	defer func() {
		for _, f := range opened {
			_ = f.Close() // The error is irrelevant, because the file was only read.
		}
	}()
	if err == nil && begin != nil {
		err = begin(removed)
	}
	for i, s := range segments {
		if err != nil {
			break
		}
		err = c.readSegment(opened[i], s, full, func(number uint64, record []byte) error {
			if number < from {
				return nil
			}
			return fn(number, record)
		})
	}
	return err
}

// ReadBack calls fn for each record that precedes the given record number, newest first, until fn returns
// false. If the number is 0, ReadBack starts at the newest record.
func (c *Chain) ReadBack(before uint64, fn func(number uint64, record []byte) bool) error {
	c.mu.Lock()
	if c.err == nil {
		c.err = c.flush()
	}
	segments, full := slices.Clone(c.segments), c.full
	for i, s := range segments {
		s := *s
		segments[i] = &s // Copy the segment, because Append modifies it.
	}
	c.mu.Unlock()
	for _, s := range slices.Backward(segments) {
		if before != 0 && s.first >= before || s.last.Number < s.first {
			continue
		}
		f, err := c.open(s)
		if err != nil && c.Removed().Number >= s.last.Number {
			return nil // This segment and all older segments were removed in the meantime.
		}
		if err != nil {
			return err
		}
		var records [][]byte
		err = c.readSegment(f, *s, full, func(_ uint64, record []byte) error {
			records = append(records, record)
			return nil
		})
		if err = errors.Join(err, f.Close()); err != nil {
			return err
		}
		for i, record := range slices.Backward(records) {
			if number := s.first + uint64(i); (before == 0 || number < before) && !fn(number, record) {
				return nil
			}
		}
	}
	return nil
}

func (c *Chain) open(s *segment) (files.File, error) {
	f, err := c.cfg.Files.Open(c.path(s.name))
	if errors.Is(err, fs.ErrNotExist) {
		return nil, &DamageError{s.first, s.name, "is missing"}
	}
	return f, err
}

// readSegment calls fn for each record in a segment. The parameter s is a copy of the segment's metadata, so
// records that were appended after the copy was taken are ignored. The parameter named full reports whether
// the disk was full when the copy was taken. If it was, the newest records may exist only in memory, so
// readSegment accepts a file that lacks them.
func (c *Chain) readSegment(f files.File, s segment, full bool, fn func(number uint64, record []byte) error) error {
	next := s.first
	err := c.scan(f, func(record []byte, _ int64) error {
		if next > s.last.Number {
			return errEnough
		}
		if err := fn(next, record); err != nil {
			return err
		}
		next++
		return nil
	})
	var damage Damage
	switch {
	case errors.Is(err, errEnough):
		return nil
	case err != nil && !errors.As(err, &damage):
		return err
	case next > s.last.Number, full && (damage == "" || damage == CutOff):
		return nil
	case damage == "":
		damage = CutOff
	}
	return &DamageError{next, s.name, damage.Error()}
}
