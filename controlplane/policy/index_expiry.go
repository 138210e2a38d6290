package policy

import (
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// timedDocument is a document that has time windows or an expiration time.
type timedDocument struct {
	key  spec.Key
	when Conditions
}

// WithoutExpired returns an Index without the Blocks and Exceptions that have expired by the given time. Expired
// grants stay in the Index, but lose their learn field and give workloads no Destinations. WithoutExpired also returns
// the sorted keys of the removed and the changed documents. If there are none, it returns ix itself.
func (ix *Index) WithoutExpired(now time.Time) (*Index, []spec.Key) {
	var ended []spec.Key
	var lapsed []*grant
	walk(ix.timed, nil, func(t timedDocument) bool {
		switch {
		case t.key.Kind != spec.KindGrant:
			if !t.when.activeAt(now) {
				ended = append(ended, t.key)
			}
		case t.when.expired(now):
			if g, _ := ix.grants.Get(key(spec.Ref{Namespace: t.key.Namespace, Name: t.key.Name})); g.lapses() {
				lapsed = append(lapsed, g)
			}
		}
		return true
	})
	if ended != nil {
		ix = ix.With(nil, ended)
	}
	if lapsed != nil {
		ix = ix.withLapsed(lapsed)
	}
	for _, g := range lapsed {
		ended = append(ended, spec.Key{Kind: spec.KindGrant, Namespace: g.ref.Namespace, Name: g.ref.Name})
	}
	slices.SortFunc(ended, spec.Key.Compare)
	return ix, ended
}

// ChangedByTime returns a sorted list of the grants, Blocks, and Exceptions that are active at exactly one of
// the two given times.
func (ix *Index) ChangedByTime(was, now time.Time) []spec.Key {
	var out []spec.Key
	walk(ix.timed, nil, func(t timedDocument) bool {
		if t.when.activeAt(was) != t.when.activeAt(now) {
			out = append(out, t.key)
		}
		return true
	})
	slices.SortFunc(out, spec.Key.Compare)
	return out
}

// NextChange returns the next time at which a grant, Block, or Exception becomes active or inactive,
// searching forward from the given time. It returns false if there is no such time.
func (ix *Index) NextChange(now time.Time) (time.Time, bool) {
	var first time.Time
	found := false
	walk(ix.timed, nil, func(t timedDocument) bool {
		if at, ok := t.when.nextChange(now); ok && (!found || at.Before(first)) {
			first, found = at, true
		}
		return true
	})
	return first, found
}

// activeAt reports whether t satisfies the time conditions of c. The zero time represents an unknown time and
// satisfies no time condition.
func (c Conditions) activeAt(t time.Time) bool {
	if t.IsZero() {
		return c.Until.IsZero() && c.Windows == nil
	}
	if !c.Until.IsZero() && !t.Before(c.Until) {
		return false
	}
	return c.Windows == nil || slices.ContainsFunc(c.Windows, func(w Window) bool { return w.contains(t) })
}

// expired reports whether c has expired and can never be met again.
func (c Conditions) expired(now time.Time) bool { return !c.Until.IsZero() && !now.Before(c.Until) }

// horizon is how far ahead nextChange searches for the next opening or closing of a grant's time window. A
// window recurs every week, but a clock change such as daylight saving time can skip one occurrence. No time
// zone changes its clocks two weeks in a row, so every window opens at least once within 15 days.
const horizon = 15 * 24 * time.Hour

// nextChange returns the next time at which the result of activeAt changes, searching forward from the given
// time. ok is false if the result never changes.
func (c Conditions) nextChange(now time.Time) (at time.Time, ok bool) {
	active := c.activeAt(now)
	end := now.Add(horizon)
	if !c.Until.IsZero() && c.Until.Before(end) {
		end = c.Until
	}
	if c.Windows != nil && !slices.ContainsFunc(c.Windows, Window.always) {
		for t := c.nextEdge(now); t.Before(end); t = c.nextEdge(t) {
			if c.activeAt(t) != active {
				return t, true
			}
		}
	}
	if active && !c.Until.IsZero() {
		return c.Until, true
	}
	return time.Time{}, false
}

// nextEdge returns the earliest time after t at which any window may open or close.
func (c Conditions) nextEdge(t time.Time) time.Time {
	var first time.Time
	for _, w := range c.Windows {
		if e := w.nextEdge(t); first.IsZero() || e.Before(first) {
			first = e
		}
	}
	return first
}

// addTimed indexes a document if it has an expiration time or time windows.
func (c *change) addTimed(kind string, ref spec.Ref, when Conditions) {
	if !when.Until.IsZero() || when.Windows != nil {
		c.timed.Insert(timedKey(kind, ref), timedDocument{spec.Key{Kind: kind, Namespace: ref.Namespace, Name: ref.Name}, when})
	}
}

func timedKey(kind string, ref spec.Ref) []byte { return append(key(ref), kind...) }
