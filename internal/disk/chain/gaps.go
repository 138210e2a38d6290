package chain

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/ztmesh/ztmesh/internal/disk/files"
)

// ErrNotFilled is returned by Fill when the supplied records do not fill the gap. Fill then discards all of
// them.
var ErrNotFilled = errors.New("the received records do not fill the gap")

// Range is a range of consecutive records.
type Range struct{ First, Last uint64 }

// Jump advances the head of the chain to a later record. The records that it skips become a gap, which Fill
// can fill later. Jump cannot verify the new head, so the caller must obtain the head from a trusted source.
func (c *Chain) Jump(head Head) error {
	if _, err := c.SyncAll(); err != nil {
		return err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if head.Number > c.head.Number {
		if c.active != nil {
			c.ended = append(c.ended, c.active)
		}
		c.head, c.active = head, nil
	}
	return nil
}

// Gaps returns the ranges of missing records, oldest first.
func (c *Chain) Gaps() []Range {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.gaps()
}

func (c *Chain) gaps() (gaps []Range) {
	last := c.removed.Number
	for _, s := range c.segments {
		if s.first > last+1 {
			gaps = append(gaps, Range{last + 1, s.first - 1})
		}
		last = s.last.Number
	}
	if c.head.Number > last {
		gaps = append(gaps, Range{last + 1, c.head.Number})
	}
	return gaps
}

// StartAt initializes an empty chain so that it continues from a record that is stored elsewhere.
func (c *Chain) StartAt(before Head) error {
	c.syncing.Lock()
	defer c.syncing.Unlock()
	if c.Head() != (Head{}) {
		return errors.New("the log already contains records")
	}
	if before.Number == 0 {
		return nil
	}
	if err := c.setRemoved(before, 0); err != nil {
		return err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.head = before
	return nil
}

// Fill fills a gap with records from another copy of the chain. Each call to the callback must return the
// next record, or io.EOF after the last one. Fill accepts the records only if they form an unbroken chain
// with the local records.
//
// The other copy may be unable to supply the start of the gap, because it has removed its oldest records. The
// "removed" parameter is the number of the last record that the other copy has removed. If the gap is at the
// start of the local chain, Fill marks the records up to that number as removed locally too, and expects only
// the rest of the gap.
func (c *Chain) Fill(gap Range, removed uint64, next func() ([]byte, error)) error {
	c.syncing.Lock()
	defer c.syncing.Unlock()
	before, after, err := c.around(gap)
	if err != nil {
		return err
	}
	f := &filling{chain: c, last: before}
	defer f.drop()
	if before.Number == c.Removed().Number && removed > before.Number && removed <= gap.Last {
		f.last, f.anyFirst = Head{Number: removed}, true
	}
	for {
		record, err := next()
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			return err
		}
		if err := f.add(record, gap.Last); err != nil {
			return fmt.Errorf("%w: %w", ErrNotFilled, err)
		}
	}
	if f.last.Number != gap.Last {
		return fmt.Errorf("%w: the last record is %d, expected %d", ErrNotFilled, f.last.Number, gap.Last)
	}
	if f.last.Hash != after {
		return fmt.Errorf("%w: the received records do not link to the local records", ErrNotFilled)
	}
	return f.keep(removed)
}

// The around method returns what is known about the two ends of a gap, so that records offered for the gap
// can be verified. The first result identifies the record just before the gap. The second result is the hash
// that the last record in the gap must have.
func (c *Chain) around(gap Range) (before Head, after string, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !slices.Contains(c.gaps(), gap) {
		return Head{}, "", fmt.Errorf("%w: there is no gap from record %d to record %d", ErrNotFilled, gap.First, gap.Last)
	}
	before, after = c.removed, c.head.Hash
	for _, s := range c.segments {
		if s.last.Number == gap.First-1 {
			before = s.last
		}
		if s.first == gap.Last+1 {
			after = s.previous
		}
	}
	return before, after, nil
}

// The filling type holds the segments that Fill has received but not yet accepted. Until the segments are
// accepted, their files have temporary names.
type filling struct {
	chain    *Chain
	last     Head
	anyFirst bool // whether the first record may link to any hash
	segments []*segment
	file     files.File // the file of the last segment
}

func (f *filling) add(record []byte, most uint64) error {
	link, err := f.chain.cfg.Format.Link(record)
	if err == nil && f.anyFirst {
		f.last.Hash, f.anyFirst = link.Previous, false
	}
	if err == nil {
		err = link.Follows(f.last)
	}
	if err != nil {
		return fmt.Errorf("record %d %w", f.last.Number+1, err)
	}
	if link.Number > most {
		return fmt.Errorf("record %d is outside the requested range", link.Number)
	}
	if n := len(f.segments); n == 0 || f.segments[n-1].size >= f.chain.cfg.SegmentBytes {
		if err := f.begin(link); err != nil {
			return err
		}
	}
	b := f.chain.cfg.Format.AppendRecord(nil, record)
	s := f.segments[len(f.segments)-1]
	if _, err := f.file.WriteAt(b, s.size); err != nil {
		return err
	}
	f.last = Head{link.Number, link.Hash}
	s.last, s.newest, s.size = f.last, record, s.size+int64(len(b))
	return nil
}

func (f *filling) begin(first Link) error {
	if err := f.end(); err != nil {
		return err
	}
	s := &segment{name: f.chain.cfg.Format.SegmentName(first.Number, 0), first: first.Number, previous: first.Previous}
	file, err := f.chain.cfg.Files.Create(f.chain.path(s.name) + files.UnfinishedSuffix)
	if err != nil {
		return err
	}
	f.file, f.segments = file, append(f.segments, s)
	return nil
}

// end syncs and closes the file that is being written.
func (f *filling) end() error {
	if f.file == nil {
		return nil
	}
	err := errors.Join(f.file.Sync(), f.file.Close())
	f.file = nil
	return err
}

// drop removes any remaining temporary files.
func (f *filling) drop() {
	if f.file != nil {
		_ = f.file.Close() // The error is irrelevant, because the file is about to be removed.
	}
	for _, s := range f.segments {
		_ = f.chain.cfg.Files.Remove(f.chain.path(s.name) + files.UnfinishedSuffix)
	}
}

// keep renames the segments to their final names and adds them to the chain.
func (f *filling) keep(removed uint64) error {
	c := f.chain
	if err := f.end(); err != nil {
		return err
	}
	if len(f.segments) > 0 && f.segments[0].first == removed+1 && removed > c.Removed().Number {
		if err := c.setRemoved(Head{removed, f.segments[0].previous}, 0); err != nil {
			return err
		}
	}
	for _, s := range f.segments {
		if err := c.cfg.Files.Rename(c.path(s.name)+files.UnfinishedSuffix, c.path(s.name)); err != nil {
			return err
		}
	}
	if err := c.cfg.Files.SyncDir(c.cfg.Dir); err != nil {
		return err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.segments = append(c.segments, f.segments...)
	slices.SortFunc(c.segments, func(a, b *segment) int { return cmp.Compare(a.first, b.first) })
	return nil
}
