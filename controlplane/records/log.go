package records

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sync/semaphore"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/identity/atrest"
	"github.com/ztmesh/ztmesh/internal/disk/files"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	recordsv1 "github.com/ztmesh/ztmesh/proto/zt/records/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const (
	// writeEvery is the number of seconds for which records are buffered in memory. Settings are checked
	// every second.
	writeEvery = 5
	// idleWrite is how often a server that has no decision records to write appends a summary without records
	// to its log. The summary later shows that the server was running during that period.
	idleWrite = time.Minute
	// A segment is closed when its age reaches segmentAge, or when its size reaches either maxSegmentBytes or
	// one sixteenth of MaxBytes.
	segmentAge      = time.Hour
	maxSegmentBytes = 4 << 20
	// maxRewrites limits the number of segments compacted in one step, so that compaction does not delay new
	// records.
	maxRewrites = 8
	// maxReaders limits the number of concurrent Read calls, because each holds records in memory. Further
	// calls wait.
	maxReaders = 16
)

// Config configures a Log. All fields except Limits, People, Added and KeepFree are required.
type Config struct {
	Limits
	Server string // this server's ID
	Files  files.System
	Dir    string
	Keys   *atrest.DataKeys
	// People is true if the Log holds the records of people instead of decision records.
	People bool
	// Added is true in the first run of a server that has joined a cluster, which therefore lacks no earlier records.
	Added bool
	// KeepFree is the number of bytes to leave free on the disk. If less space is free, the oldest records
	// are deleted and new records are discarded.
	KeepFree uint64
	// Settings returns the proxies' current reporting settings. It returns nil if this server has not started
	// serving a spec yet.
	Settings func() *recordsv1.Settings
	Logger   *slog.Logger
	Metrics  prometheus.Registerer
	Now      func() time.Time
}

// Log stores the decision records of one server.
type Log struct {
	cfg     Config
	metrics metrics
	readers *semaphore.Weighted
	wake    chan struct{} // asks Run to write the records of people; capacity 1

	mu      sync.Mutex // guards the pending field; if both locks are needed, acquire the disk lock first
	pending *pending

	disk      sync.Mutex // guards the fields below, and is held while files are modified
	loaded    bool
	segments  []*segment         // oldest first
	open      *segment           // the last element of segments, or nil if no segment is open
	file      files.File         // the open segment's file
	unwritten *recordsv1.Summary // covers the period since the last write; nil until settings are available
	failing   bool
}

type metrics struct {
	requests *prometheus.CounterVec
	evicted  prometheus.Counter
	bytes    prometheus.Gauge
	failing  prometheus.Gauge
}

// New returns a Log that contains the records already on disk. If the directory cannot be read, the Log
// retries later.
func New(cfg Config) *Log {
	defaultAge, m := DefaultMaxAge, decisionMetrics()
	if cfg.People {
		defaultAge, m = DefaultPeopleAge, peopleMetrics()
	}
	cfg.MaxBytes, cfg.MaxAge = cmp.Or(cfg.MaxBytes, DefaultMaxBytes), cmp.Or(cfg.MaxAge, defaultAge)
	l := &Log{cfg: cfg, pending: newPending(), readers: semaphore.NewWeighted(maxReaders), wake: make(chan struct{}, 1), metrics: m}
	cfg.Metrics.MustRegister(m.requests, m.evicted, m.bytes, m.failing)
	l.report(l.load())
	return l
}

func decisionMetrics() metrics {
	return metrics{
		requests: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "zt_records_requests_total",
			Help: "Number of requests that proxies reported, by result. \"written\": the record was " +
				"stored. \"limit\": the record was dropped because the workload reported too many " +
				"distinct requests. \"disk\": the record could not be written.",
		}, []string{"result"}),
		evicted: prometheus.NewCounter(prometheus.CounterOpts{
			Name: "zt_records_evicted_total", Help: "Number of requests whose decision records were deleted early to free disk space. The " +
				"server deletes the records of the workload that has the most recorded data.",
		}),
		bytes:   prometheus.NewGauge(prometheus.GaugeOpts{Name: "zt_records_disk_bytes", Help: "Size of the decision records on disk, in bytes."}),
		failing: prometheus.NewGauge(prometheus.GaugeOpts{Name: "zt_records_failing", Help: "1 if decision records currently cannot be written to disk, otherwise 0."}),
	}
}

func peopleMetrics() metrics {
	return metrics{
		requests: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "zt_records_people_total",
			Help: "Number of requests, logins, logouts and reports about tunnels in the records of people, by result. " +
				"\"written\": the record was stored. \"limit\" or \"disk\": the record was dropped because the disk was slow or failing.",
		}, []string{"result"}),
		evicted: prometheus.NewCounter(prometheus.CounterOpts{
			Name: "zt_records_people_evicted_total", Help: "Number of requests, logins and logouts that were deleted early from the records of people.",
		}),
		bytes:   prometheus.NewGauge(prometheus.GaugeOpts{Name: "zt_records_people_disk_bytes", Help: "Size of the records of people on disk, in bytes."}),
		failing: prometheus.NewGauge(prometheus.GaugeOpts{Name: "zt_records_people_failing", Help: "1 if the records of people currently cannot be written to disk, otherwise 0."}),
	}
}

// Add stores a record, unless the reporting workload has exceeded its limit. The Log takes ownership of r.
func (l *Log) Add(r *ztv1.DecisionRecord) {
	key, now, count := keyOf(r), timestamppb.New(l.cfg.Now()), r.Count
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.pending.add(key, r, now) {
		l.pending.unreported += count
	} else {
		l.metrics.requests.WithLabelValues(CauseLimit).Add(float64(count))
	}
	if l.cfg.People {
		l.writeSoon()
	}
}

// AddUndelivered records that a proxy's reports from a period may not have reached any server.
func (l *Log) AddUndelivered(workload string, from, until time.Time) {
	if oldest := until.Add(-l.cfg.MaxAge); from.Before(oldest) {
		from = oldest
	}
	l.AddGap(&ztv1.DecisionGap{Cause: CauseUndelivered, Workload: workload, From: timestamppb.New(from), Until: timestamppb.New(until)})
}

// Run writes, compacts and deletes records until ctx is canceled. It writes the buffered records before it
// returns.
func (l *Log) Run(ctx context.Context) error {
	tick := time.NewTicker(time.Second)
	defer tick.Stop()
	l.step(true)
	for n := 0; ; {
		select {
		case <-tick.C:
			n++
			l.step(n%writeEvery == 0)
		case <-l.wake:
			l.disk.Lock()
			l.flush()
			l.disk.Unlock()
			_ = wait.Sleep(ctx, writePause) // the next round notices a canceled ctx
		case <-ctx.Done():
			l.stop()
			return ctx.Err()
		}
	}
}

// step writes the buffered records if a write is due or the settings have changed. If a write is due, step
// also compacts and deletes old segments.
func (l *Log) step(due bool) {
	l.disk.Lock()
	defer l.disk.Unlock()
	now := l.cfg.Now()
	l.followSettings(now)
	if due && l.unwritten != nil {
		l.report(errors.Join(l.write(now, false), l.tidy(now)))
	}
}

// stop writes the buffered records and closes the open segment, which is compacted after the next start.
func (l *Log) stop() {
	l.disk.Lock()
	defer l.disk.Unlock()
	if l.unwritten != nil {
		l.unwritten.Stopped = l.cfg.People
		l.report(l.write(l.cfg.Now(), true))
	}
	l.endSegment()
}

// followSettings starts a new segment if the settings have changed.
func (l *Log) followSettings(now time.Time) {
	settings := l.cfg.Settings()
	switch {
	case settings == nil:
	case l.unwritten == nil:
		l.unwritten = &recordsv1.Summary{From: timestamppb.New(now), Settings: settings, First: l.cfg.Added && len(l.segments) == 0} // a reseeded server has earlier records
	case !proto.Equal(settings, l.unwritten.Settings):
		l.report(l.write(now, true))
		l.endSegment()
		l.unwritten.Settings = settings
	}
}

// write appends the buffered records to the open segment. If appending fails, the records are lost and the
// loss is recorded as a gap. Reports about people are rejected instead.
//
// If there is nothing to report and the previous write was less than idleWrite ago, write does nothing. Set
// the "always" parameter to force a write in that case.
func (l *Log) write(now time.Time, always bool) error {
	l.mu.Lock()
	p := l.pending
	l.pending = newPending()
	l.mu.Unlock()
	defer close(p.written)
	if !always && l.open != nil && p.empty() && now.Sub(l.unwritten.From.AsTime()) < idleWrite {
		return nil
	}
	summary := joined(l.unwritten, &recordsv1.Summary{Until: timestamppb.New(now), Gaps: p.gaps.list(), Stopped: l.unwritten.Stopped})
	var requests uint64
	for _, r := range p.batch {
		requests += r.Count
	}
	if err := l.append(joined(summary, &recordsv1.Summary{Gaps: p.reportedGaps.list(), Reports: p.reports}), p.batch.Records()); err != nil {
		l.endSegment() // the state of the end of the file is unknown
		l.metrics.requests.WithLabelValues(CauseDisk).Add(float64(p.unreported))
		if p.failed, l.unwritten = true, summary; p.unreported > 0 || !l.cfg.People {
			l.unwritten = joined(summary, &recordsv1.Summary{Gaps: []*ztv1.DecisionGap{{Cause: CauseDisk, From: summary.From, Until: summary.Until, Dropped: p.unreported}}})
			l.withdrawStop(now)
		}
		return err
	}
	l.metrics.requests.WithLabelValues("written").Add(float64(requests))
	l.unwritten = &recordsv1.Summary{From: summary.Until, Settings: summary.Settings}
	return nil
}

// append writes a summary and records to the open segment, and opens a new segment if necessary. It does not
// call fsync, because that would delay the Raft log on the same disk. Records lost in a power failure appear
// as a gap.
func (l *Log) append(summary *recordsv1.Summary, records []*ztv1.DecisionRecord) error {
	if err := l.load(); err != nil {
		return err
	}
	if l.crowded() {
		return fmt.Errorf("less than %d MiB of disk space is free", l.cfg.KeepFree>>20)
	}
	s, f, frames := l.open, l.file, []byte(nil)
	if s == nil {
		s, frames = &segment{began: summary.Until.AsTime().UnixMilli(), key: l.cfg.Keys.Newest()}, []byte(magic)
		if n := len(l.segments); n > 0 {
			s.began = max(s.began, l.segments[n-1].last()+1)
		}
	}
	frames, err := appendBlocks(frames, l.cfg.Keys, summary, records)
	if err != nil {
		return err
	}
	if f == nil {
		if f, err = l.cfg.Files.Create(l.path(s)); err != nil {
			return err
		}
	}
	if _, err := f.WriteAt(frames, s.size); err != nil {
		if l.open == nil {
			return errors.Join(err, f.Close(), l.cfg.Files.Remove(l.path(s)))
		}
		return errors.Join(err, f.Truncate(s.size))
	}
	if l.open == nil {
		l.open, l.file, l.segments = s, f, append(l.segments, s)
	}
	s.size, s.summary = s.size+int64(len(frames)), joined(s.summary, summary)
	return nil
}

// endSegment closes the open segment, if there is one.
func (l *Log) endSegment() {
	if l.open != nil {
		_ = l.file.Close() // records that did not reach the disk appear as a gap
		l.open, l.file = nil, nil
	}
}

// tidy compacts closed segments and deletes old records. It first closes the open segment if that segment has
// reached a limit or uses an old data key.
func (l *Log) tidy(now time.Time) error {
	key := l.cfg.Keys.Newest()
	if s := l.open; s != nil && (s.key < key || s.size >= l.segmentBytes() || now.Sub(s.summary.From.AsTime()) >= min(segmentAge, l.cfg.MaxAge)) {
		l.endSegment()
	}
	var errs []error
	for _, s := range slices.Backward(l.segments) {
		if s != l.open && s.summary != nil && (!s.summary.Compacted || s.key < key) && len(errs) < maxRewrites {
			errs = append(errs, l.compact("", s))
		}
	}
	errs = append(errs, l.trim(now))
	l.metrics.bytes.Set(float64(l.used()))
	return errors.Join(errs...)
}

// report logs the first disk error in a series, and logs another message when the disk recovers.
func (l *Log) report(err error) {
	switch {
	case err != nil && !l.failing:
		l.cfg.Logger.Error("decision records are not kept; everything else goes on", "dir", l.cfg.Dir, "error", err)
		l.metrics.failing.Set(1)
	case err == nil && l.failing:
		l.cfg.Logger.Info("decision records are kept again")
		l.metrics.failing.Set(0)
	}
	l.failing = err != nil
}

// OldestKey returns the number of the oldest data key that is still needed to decrypt records.
func (l *Log) OldestKey() uint32 {
	l.disk.Lock()
	defer l.disk.Unlock()
	oldest := l.cfg.Keys.Newest()
	for _, s := range l.segments {
		if s.key > 0 {
			oldest = min(oldest, s.key)
		}
	}
	return oldest
}
