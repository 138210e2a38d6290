package policy

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/internal/mdd"
)

// zonesHorizon is how far ahead to sample when time windows use different time zones. It is long enough to
// cover every combination of the zones' UTC offsets.
const zonesHorizon = 380 * 24 * time.Hour

// timeSampler finds one time for each combination of windows that are open together.
type timeSampler struct {
	windows []Window
	places  map[string]int // positions in windows, by Window.String
	budget  *mdd.Budget
	seen    map[string]bool // the elements of open that belong to the current period

	samples []time.Time
	open    []string // for each sample, one byte per window: 1 if the window is open
}

// sampleTimes returns sample request times for evaluating clauses. It divides the future into periods: the
// first starts at the given time, and another starts at each expiration time in the clauses. For each period,
// it returns one time for every combination of time windows that are open together during that period.
func sampleTimes(byField map[Field][]Clause, now time.Time, budget *mdd.Budget) (*timeSampler, error) {
	starts := append(parsedOf[time.Time](byField[FieldBefore]), now)
	starts = slices.DeleteFunc(starts, now.After)
	slices.SortFunc(starts, time.Time.Compare)
	starts = slices.CompactFunc(starts, time.Time.Equal)

	windows := parsedOf[Window](byField[FieldWindow])
	if windows == nil {
		return &timeSampler{samples: starts}, nil
	}
	slices.SortFunc(windows, Window.compare)
	windows = slices.CompactFunc(windows, func(a, b Window) bool { return a.compare(b) == 0 })
	s := &timeSampler{windows: windows, places: map[string]int{}, budget: budget}
	for i, w := range windows {
		s.places[w.String()] = i
	}
	ahead := horizon
	if windows[0].Zone != windows[len(windows)-1].Zone {
		ahead = zonesHorizon
	}
	for i, start := range starts {
		end := start.Add(ahead)
		if i+1 < len(starts) {
			end = earlier(end, starts[i+1])
		}
		s.addPeriod(start, end)
	}
	return s, budget.Err()
}

func earlier(a, b time.Time) time.Time {
	if b.Before(a) {
		return b
	}
	return a
}

// addPeriod samples the times from start to end. While no zone changes its UTC offset, the windows repeat every week, so
// one week is enough for each combination of offsets.
func (s *timeSampler) addPeriod(start, end time.Time) {
	s.seen = map[string]bool{}
	complete := map[string]bool{}
	for start.Before(end) && s.budget.Spend(stepsOfClause*len(s.windows)) {
		offsets, until := s.offsetsAt(start, end)
		if key, week := fmt.Sprint(offsets), start.Add(7*24*time.Hour); !complete[key] {
			s.scan(start, earlier(until, week), offsets)
			complete[key] = !until.Before(week)
		}
		start = until
	}
}

// offsetsAt returns the UTC offset of each window at t, and a time no later than end until which all of them apply.
func (s *timeSampler) offsetsAt(t, end time.Time) (offsets []time.Duration, until time.Time) {
	for i, w := range s.windows {
		if i > 0 && w.Zone == s.windows[i-1].Zone {
			offsets = append(offsets, offsets[i-1])
			continue
		}
		local := t.In(w.location)
		_, seconds := local.Zone()
		offsets = append(offsets, time.Duration(seconds)*time.Second)
		if _, change := local.ZoneBounds(); change.After(t) {
			end = earlier(end, change.In(t.Location()))
		} else if !change.IsZero() { // on the last day of a leap year, ZoneBounds can return a time in the past
			end = earlier(end, t.Add(24*time.Hour))
		}
	}
	return offsets, end
}

// scan samples the times from start to end, during which the windows have the given offsets.
func (s *timeSampler) scan(start, end time.Time, offsets []time.Duration) {
	const day = 24 * time.Hour
	type edge struct {
		at     time.Duration // after midnight in UTC
		window int
	}
	open := make([]byte, len(s.windows))
	update := func(i int, t time.Time) {
		w := s.windows[i]
		w.location = time.UTC
		if open[i] = 0; w.contains(t.Add(offsets[i])) {
			open[i] = 1
		}
	}
	var edges []edge
	for i, w := range s.windows {
		update(i, start)
		for _, minute := range []int{w.Start, w.End} {
			edges = append(edges, edge{(time.Duration(minute)*time.Minute - offsets[i] + day) % day, i})
		}
	}
	s.add(start, open)
	slices.SortFunc(edges, func(a, b edge) int { return cmp.Compare(a.at, b.at) })
	for midnight := start.Truncate(day); midnight.Before(end) && s.budget.Spend(len(edges)*(8+len(open)/64)); midnight = midnight.Add(day) {
		for i, e := range edges {
			if t := midnight.Add(e.at); t.After(start) && t.Before(end) {
				if update(e.window, t); i+1 == len(edges) || edges[i+1].at != e.at {
					s.add(t, open)
				}
			}
		}
	}
}

// add makes t a sample, unless the period has a sample with the same open windows.
func (s *timeSampler) add(t time.Time, open []byte) {
	if !s.seen[string(open)] {
		key := string(open)
		s.samples, s.open, s.seen[key] = append(s.samples, t), append(s.open, key), true
		s.budget.Spend(stepsOfClause + len(open))
	}
}

// anyOpen returns a function that reports whether any of the named windows is open at a sample.
func (s *timeSampler) anyOpen(names []string) func(sample int) bool {
	places := make([]int, len(names))
	for i, name := range names {
		places[i] = s.places[name]
	}
	return func(sample int) bool {
		return slices.ContainsFunc(places, func(i int) bool { return s.open[sample][i] == 1 })
	}
}
