package reporting

import (
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/ztmesh/ztmesh/internal/wire/trafficstats"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// These constants limit the memory that unsent counts occupy during an outage.
const (
	maxBatches = 64
	maxSamples = trafficstats.MaxSamples // in all batches together
	// maxReportSamples limits the size of a report. A larger batch is sent as several reports.
	maxReportSamples = 1000
)

// A batch holds the counts of one period. No server has counted them, so they can be merged and sent anywhere.
type batch struct {
	start, end time.Time
	set        trafficstats.Set
	dropped    uint64
}

// A report holds counts that have been assigned to one server.
type report struct {
	server  string
	end     time.Time // the end of the period
	request *ztv1.ReportTrafficRequest
	// uncertainSince is when the report was first sent without a response. The server may have counted it. The value
	// is zero if the server has certainly not counted the report.
	uncertainSince time.Time
}

// A backlog holds all counts that no server has acknowledged. It is safe for concurrent use, but only one goroutine
// at a time may handle reports.
type backlog struct {
	epoch uint64

	mu       sync.Mutex    // guards the following fields
	period   time.Duration // the report interval, which is also the length of a new batch
	sequence uint64        // of the latest report
	batches  []*batch      // oldest first
	reports  []*report     // at most one for each server
	dropped  uint64        // since the start
}

func (l *backlog) interval() time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.period
}

func (l *backlog) setInterval(d time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.period = d
}

// add adds the counts that Envoy has sent at the given time.
func (l *backlog) add(now time.Time, samples []*ztv1.TrafficSample, dropped uint64) {
	if len(samples) == 0 && dropped == 0 {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.batches) == 0 || now.Sub(l.batches[len(l.batches)-1].start) >= l.period {
		l.batches = append(l.batches, &batch{start: now})
	}
	last := l.batches[len(l.batches)-1]
	last.end = now
	l.dropped += dropped
	l.fill(last, samples, dropped)
	l.compact()
}

// fill adds counts to a batch. If the batch is full, samples with new keys count as dropped. The caller must hold l.mu.
func (l *backlog) fill(b *batch, samples []*ztv1.TrafficSample, dropped uint64) {
	b.dropped += dropped
	for _, s := range samples {
		if len(b.set.Samples()) < maxSamples || b.set.Has(trafficstats.KeyOf(s)) {
			b.set.Add(s)
		} else {
			b.dropped, l.dropped = b.dropped+s.Count, l.dropped+s.Count
		}
	}
}

// compact merges batches until the backlog is within its limits. It always merges the neighbors that cover the
// shortest time, so that a long outage appears in the history as evenly spaced points and not as one peak. The caller
// must hold l.mu.
func (l *backlog) compact() {
	for len(l.batches) > 1 {
		samples := 0
		for _, b := range l.batches {
			samples += len(b.set.Samples())
		}
		if len(l.batches) <= maxBatches && samples <= maxSamples {
			return
		}
		span := func(i int) time.Duration { return l.batches[i+1].end.Sub(l.batches[i].start) }
		best := 0
		for i := range len(l.batches) - 1 {
			if span(i) < span(best) {
				best = i
			}
		}
		older, newer := l.batches[best], l.batches[best+1]
		older.end = newer.end
		l.fill(older, newer.set.Samples(), newer.dropped)
		l.batches = slices.Delete(l.batches, best+1, best+2)
	}
}

// next returns the next report for a server, or nil if there is none. A report that was already assigned to the server
// comes first, because a server ignores sequence numbers below the highest one that it has counted.
func (l *backlog) next(server string, now time.Time) *report {
	l.mu.Lock()
	defer l.mu.Unlock()
	i := slices.IndexFunc(l.reports, func(r *report) bool { return r.server == server })
	if i < 0 {
		if len(l.batches) == 0 {
			return nil
		}
		i, l.reports = len(l.reports), append(l.reports, l.assign(server))
	}
	r := l.reports[i]
	r.request.Age = durationpb.New(max(0, now.Sub(r.end)))
	return r
}

// assign takes the oldest counts out of the batches. The caller must hold l.mu.
func (l *backlog) assign(server string) *report {
	b := l.batches[0]
	samples := b.set.Samples()
	if len(samples) > maxReportSamples {
		l.batches[0] = &batch{start: b.start, end: b.end}
		l.fill(l.batches[0], samples[maxReportSamples:], 0)
		samples = slices.Clone(samples[:maxReportSamples])
	} else {
		l.batches = slices.Delete(l.batches, 0, 1)
	}
	l.sequence++
	return &report{server: server, end: b.end, request: &ztv1.ReportTrafficRequest{
		Epoch: l.epoch, Sequence: l.sequence, Samples: samples, Dropped: b.dropped,
	}}
}

// remove forgets a report that its server has acknowledged.
func (l *backlog) remove(r *report) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.removeLocked(r)
}

func (l *backlog) removeLocked(r *report) {
	l.reports = slices.DeleteFunc(l.reports, func(other *report) bool { return other == r })
}

// release returns the counts of a report to the batches, so that any server can receive them.
func (l *backlog) release(r *report) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.removeLocked(r)
	b := &batch{start: r.end, end: r.end}
	l.fill(b, r.request.Samples, r.request.Dropped)
	i, _ := slices.BinarySearchFunc(l.batches, r.end, func(b *batch, end time.Time) int { return b.end.Compare(end) })
	l.batches = slices.Insert(l.batches, i, b)
	l.compact()
}

// discard forgets a report that no server would accept. The next report includes its counts as dropped.
func (l *backlog) discard(r *report, now time.Time) {
	l.remove(r)
	var count uint64
	for _, s := range r.request.Samples {
		count += s.Count
	}
	l.add(now, nil, count) // a report without samples adds nothing, so rejections cannot repeat forever
}

// hasBatches reports whether there are counts that any server can receive.
func (l *backlog) hasBatches() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return len(l.batches) > 0
}

// assigned returns the reports that wait for an acknowledgment.
func (l *backlog) assigned() []*report {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clone(l.reports)
}

// Status describes the counts that have not reached a server.
type Status struct {
	// Pending is the number of overdue reports, and Oldest is the start of the earliest one. Reports that wait for
	// their regular turn are not included, because they would reveal whether the proxy has traffic.
	Pending int
	Oldest  time.Time
	Dropped uint64 // requests and connections that were lost since the agent started
}

func (l *backlog) status(now time.Time) Status {
	l.mu.Lock()
	defer l.mu.Unlock()
	s := Status{Dropped: l.dropped}
	note := func(t time.Time) {
		if now.Sub(t) <= 2*l.period {
			return
		}
		if s.Pending++; s.Oldest.IsZero() || t.Before(s.Oldest) {
			s.Oldest = t
		}
	}
	for _, b := range l.batches {
		note(b.start)
	}
	for _, r := range l.reports {
		note(r.end)
	}
	return s
}
