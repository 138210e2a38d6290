package chain

import "time"

// Removable returns the number of the last record that must be removed for the chain to meet the given size
// and age limits. Records are removed in whole segments, and the newest segment is always retained. A segment
// exceeds the age limit when its newest record does. An age limit of 0 means no limit.
func (c *Chain) Removable(bytes int64, age time.Duration, now time.Time) uint64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	size := int64(0)
	for _, s := range c.segments {
		size += s.size
	}
	last := c.removed.Number
	for i, s := range c.segments {
		old := age > 0 && now.Sub(c.cfg.Format.Time(s.newest)) > age
		if i == len(c.segments)-1 || size <= bytes && !old {
			break
		}
		last = s.last.Number
		size -= s.size
	}
	return last
}

// Remove removes the segments whose last record number is at most upTo. It never removes the newest segment.
func (c *Chain) Remove(upTo uint64) error {
	c.syncing.Lock()
	defer c.syncing.Unlock()
	c.mu.Lock()
	n := 0
	for n < len(c.segments)-1 && c.segments[n].last.Number <= upTo {
		n++
	}
	old := c.segments[:n:n]
	c.mu.Unlock()
	if n == 0 {
		return nil
	}
	if err := c.setRemoved(old[n-1].last, n); err != nil {
		return err
	}
	for _, s := range old {
		if err := c.cfg.Files.Remove(c.path(s.name)); err != nil {
			return err
		}
	}
	return nil
}

// setRemoved durably stores the Head of the last removed record. It then drops the given number of segments
// from the start of c.segments. The caller must hold c.syncing.
func (c *Chain) setRemoved(last Head, segments int) error {
	if err := c.writeHead(c.cfg.Format.RemovedName(), last); err != nil {
		return err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.removed, c.segments = last, c.segments[segments:]
	return nil
}
