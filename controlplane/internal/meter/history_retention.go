package meter

import (
	"cmp"
	"encoding/binary"
	"iter"
	"maps"
	"slices"
	"time"
)

// slot numbers the intervals of slotLength since the Unix epoch, so all servers have the same slots.
type slot int64

const (
	slotLength = 10 * time.Second
	minute     = slot(time.Minute / slotLength)
	hour       = 60 * minute
)

func slotAt(t time.Time) slot { return slot(t.Unix() / int64(slotLength/time.Second)) }

func (s slot) time() time.Time { return time.Unix(int64(s)*int64(slotLength/time.Second), 0) }

func (s slot) duration() time.Duration { return time.Duration(s) * slotLength }

func (s slot) roundDown(multiple slot) slot { return s - s%multiple }

func (s slot) roundUp(multiple slot) slot { return (s + multiple - 1).roundDown(multiple) }

// tier is a resolution of the history.
type tier struct {
	resolution slot
	window     slot // the longest window that queries read at this resolution
	// kept is how long the resolution is kept. It exceeds the window, because queries round their start down and because
	// the servers' clocks differ.
	kept slot
}

// tiers lists the resolutions, finest first.
var tiers = [...]tier{
	{1, 20 * minute, 25 * minute},
	{minute, 3 * hour, 3*hour + 10*minute},
	{15 * minute, 24 * hour, retention},
}

// retention is how long the history is kept.
const retention = 24*hour + 30*minute

// history holds the counts of one edge as a sequence of records. A record consists of its length as a varint, a slot as
// four little-endian bytes, and encoded counts. Records may be in any order, and several may have the same slot.
//
// Records are only appended, and compaction creates a new history. A reader can therefore use a copy of the slice
// without holding a lock.
type history []byte

// with appends a record.
func (h history) with(at slot, c *counts) history {
	var room [(1 + numCounts) * binary.MaxVarintLen64]byte
	return h.withEncoded(at, c.encode(room[:0]))
}

func (h history) withEncoded(at slot, encoded []byte) history {
	return append(binary.LittleEndian.AppendUint32(binary.AppendUvarint(h, uint64(4+len(encoded))), uint32(at)), encoded...)
}

// next returns the slot and the encoded counts of the first record, and the remaining records. The counts are nil if
// there is no complete record.
func (h history) next() (at slot, encoded []byte, rest history) {
	length, n := binary.Uvarint(h)
	if n <= 0 || length <= 4 || length > uint64(len(h)-n) {
		return 0, nil, nil
	}
	end := n + int(length)
	return slot(binary.LittleEndian.Uint32(h[n:])), h[n+4 : end], h[end:]
}

// records iterates over the slots and encoded counts.
func (h history) records() iter.Seq2[slot, []byte] {
	return func(yield func(slot, []byte) bool) {
		for {
			at, encoded, rest := h.next()
			if encoded == nil || !yield(at, encoded) {
				return
			}
			h = rest
		}
	}
}

// compactor lowers the resolution of old records. It reuses its buffers for all edges.
type compactor struct {
	now     slot
	records []record
	out     history
}

type record struct {
	at      slot
	encoded []byte
}

// compact returns a sorted history that has one record for each interval of the tiers, and no expired records.
func (c *compactor) compact(h history) history {
	c.records, c.out = c.records[:0], c.out[:0]
	for at, encoded := range h.records() {
		if i := slices.IndexFunc(tiers[:], func(t tier) bool { return c.now-at <= t.kept }); i >= 0 {
			c.records = append(c.records, record{at.roundDown(tiers[i].resolution), encoded})
		}
	}
	slices.SortFunc(c.records, func(a, b record) int { return cmp.Compare(a.at, b.at) })
	for rest := c.records; len(rest) > 0; {
		at, n := rest[0].at, 1
		for n < len(rest) && rest[n].at == at {
			n++
		}
		if n == 1 { // most records do not change
			c.out = c.out.withEncoded(at, rest[0].encoded)
		} else {
			var sum counts
			for _, r := range rest[:n] {
				sum.addEncoded(r.encoded)
			}
			c.out = c.out.with(at, &sum)
		}
		rest = rest[n:]
	}
	return append(history(nil), c.out...)
}

// sizeBefore returns the size of the records of a sorted history that precede a slot.
func (h history) sizeBefore(end slot) int {
	for rest := h; ; {
		at, encoded, next := rest.next()
		if encoded == nil || at >= end {
			return len(h) - len(rest)
		}
		rest = next
	}
}

// newest returns the newest records of a sorted history that fit into the given size. It also returns the slot of the
// last record that does not fit, or 0 if all fit.
func (h history) newest(size int) (kept history, lost slot) {
	for len(h) > size {
		lost, _, h = h.next()
	}
	return append(history(nil), h...), lost
}

// tidy compacts the history, enforces its size limit, and forgets expired data. The caller must hold m.committing.
func (m *Meter) tidy(now time.Time) {
	m.mu.Lock()
	edges := slices.Collect(maps.Values(m.edges.byLabels))
	m.mu.Unlock()

	c := compactor{now: slotAt(now)}
	usage := map[string]int{} // bytes by namespace
	for _, e := range edges {
		h := c.compact(e.history)
		usage[namespaceOf(e.reporter())] += len(h)
		m.replaceHistory(e, h, c.now)
	}
	share := fairShare(usage, m.cfg.Limits.HistoryBytes/10*9) // leaves room, so that the next commit does not reach the limit again
	m.historyBytes = 0
	for _, e := range edges {
		var lost slot
		if used := usage[namespaceOf(e.reporter())]; used > share {
			var kept history
			kept, lost = e.history.newest(int(int64(len(e.history)) * int64(share) / int64(used)))
			m.replaceHistory(e, kept, c.now)
		}
		m.historyBytes += len(e.history)
		m.mu.Lock()
		if len(e.history) == 0 && len(e.pending) == 0 {
			m.edges.remove(e)
		}
		if lost > 0 {
			m.gaps.add(gapKey{CauseLimit, e.reporter()}, period{(c.now - retention).time(), (lost + 1).time()})
		}
		m.mu.Unlock()
	}

	m.counters.dropExpired(now)
	m.mu.Lock()
	defer m.mu.Unlock()
	m.gaps.dropBefore(now.Add(-retention.duration()))
	for _, s := range m.senders.byInstance {
		if s.queue != nil {
			s.queue.expire(now)
		}
	}
	maps.DeleteFunc(m.senders.byInstance, func(_ string, s *sender) bool { return now.Sub(s.seen) > senderMemory })
}

// shortWindow is the longest window for which a query skips the older history.
const shortWindow = 6 * minute

// replaceHistory gives an edge a sorted history.
func (m *Meter) replaceHistory(e *edge, h history, now slot) {
	oldSize := h.sizeBefore(now - shortWindow)
	m.mu.Lock()
	defer m.mu.Unlock()
	e.history, e.oldSize, e.oldUntil = h, oldSize, now-shortWindow
}

// fairShare returns the largest size to which all namespaces can be limited so that their total fits into the given
// size. Namespaces that use less leave their remainder to the others.
func fairShare(usage map[string]int, size int) int {
	sorted, left := slices.Sorted(maps.Values(usage)), size
	for i, used := range sorted {
		if share := left / (len(sorted) - i); used > share {
			return share
		}
		left -= used
	}
	return size
}
