// Package refusals logs rejected calls to the local disk. Unauthenticated clients can trigger rejections, so
// logging them must not require a quorum, and even a flood of them must use bounded disk space, memory and
// time.
//
// The package aggregates similar rejections into one journal line that holds a count and the times of the
// first and last occurrence. It does not interpret the calls or the reasons for rejecting them.
//
// Invariants:
//   - Add never blocks on disk I/O and never fails. Rejections that cannot be written are counted, and the
//     next line that is written includes that count.
//   - No matter how many distinct rejections occur, the log grows by about 5 lines per second, and its files
//     never exceed Config.MaxBytes plus one segment. Rejections that do not get their own line are counted by
//     method and code.
//   - The lines form a hash chain (see package journal). A crash loses the rejections since the last Flush.
//
// All methods are safe for concurrent use.
package refusals

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"time"
	"unicode/utf8"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/time/rate"

	"github.com/ztmesh/ztmesh/internal/disk/journal"
)

// These constants limit how much each Flush writes to the log. A Flush writes one line per distinct
// rejection, but at most maxKinds lines, and on average at most kindsPerSecond lines per second. It groups
// the remaining rejections by method and code, and writes at most maxOthers additional lines for those
// groups.
const (
	maxKinds       = 256
	kindsPerSecond = 4
	maxOthers      = 16
	maxText        = 256 // maximum bytes per text field
)

// Others is a placeholder for the caller or method. It appears in log lines that aggregate several callers or
// methods.
const Others = "(others)"

// Config configures a Log.
type Config struct {
	Path string // path of the newest segment
	// MaxBytes is the size above which the oldest lines are pruned. The default is 64 MiB.
	MaxBytes int64
	// Every is the interval at which counts are written to disk. The default is 10 seconds.
	Every   time.Duration
	Now     func() time.Time
	Logger  *slog.Logger
	Metrics prometheus.Registerer
}

// Refusal describes a rejected call.
type Refusal struct {
	Who    string // a SPIFFE ID, or "nobody"
	What   string // the method or port
	From   string // an IP address
	Code   string // the name of a gRPC code
	Reason string // why the call was rejected; a line keeps the reason of its first rejection
}

// Record is one line of the log. It aggregates rejections with the same caller, method, address and code.
type Record struct {
	First  time.Time `json:"first"`
	Last   time.Time `json:"last"`
	Count  uint64    `json:"count"`
	Who    string    `json:"who"`
	What   string    `json:"what"`
	From   string    `json:"from"`
	Code   string    `json:"code"`
	Reason string    `json:"reason,omitempty"`
	// Lost is the number of earlier rejected calls that could not be written to the log.
	Lost uint64 `json:"lost,omitempty"`
}

// kind is the grouping key for rejected calls. Calls of the same kind share one log line.
type kind struct{ who, what, from, code string }

// Log is one server's log of rejected calls. Create it with Open, call Run to flush it periodically, and call
// Close when done.
type Log struct {
	cfg     Config
	journal *journal.Journal
	seen    prometheus.Counter
	lostAll prometheus.Counter

	mu     sync.Mutex // guards the fields below; never held while writing
	kinds  map[kind]*Record
	others map[kind]*Record
	rate   *rate.Limiter // limits the rate of new kinds

	writing sync.Mutex // held during Flush
	lost    uint64     // guarded by writing; rejections lost since the last line was written
	warned  bool       // guarded by writing
}

// Open opens or creates the log at cfg.Path and verifies it. A damaged log does not prevent the server from
// starting. If a line has been modified, Open moves the log's files aside as evidence and starts a new log
// whose first line reports the damage.
func Open(cfg Config) (*Log, error) {
	if cfg.MaxBytes == 0 {
		cfg.MaxBytes = 64 << 20
	}
	if cfg.Every == 0 {
		cfg.Every = 10 * time.Second
	}
	files := journal.Config{Path: cfg.Path, SegmentBytes: min(4<<20, max(cfg.MaxBytes/4, 1<<10)), Check: Check}
	j, err := journal.Open(files)
	var damage *journal.DamageError
	if errors.As(err, &damage) {
		aside := cfg.Path + cfg.Now().UTC().Format(".damaged-20060102T150405.000000000Z")
		cfg.Logger.Error("the record of refused calls was changed; find out by whom", "error", err, "evidence", aside)
		if err = journal.SetAside(cfg.Path, aside); err == nil {
			j, err = journal.Open(files)
		}
	}
	if err != nil {
		return nil, err
	}
	l := &Log{
		cfg: cfg, journal: j, kinds: map[kind]*Record{}, others: map[kind]*Record{},
		rate: rate.NewLimiter(kindsPerSecond, maxKinds),
		seen: prometheus.NewCounter(prometheus.CounterOpts{
			Name: "zt_refusals_seen_total", Help: "Number of calls and connections that this server rejected. Run \"ztctl log refusals\" for details.",
		}),
		lostAll: prometheus.NewCounter(prometheus.CounterOpts{
			Name: "zt_refusals_lost_total", Help: "Number of rejected calls and connections that are missing from the refusals log because the disk is full or failing.",
		}),
	}
	if cfg.Metrics != nil {
		cfg.Metrics.MustRegister(l.seen, l.lostAll)
	}
	if damage != nil {
		l.Add(Refusal{Who: "nobody", What: "refusals.log", Code: "DataLoss", Reason: damage.Error()})
	}
	return l, nil
}

// Add counts a rejected call. The count is written by the next Flush.
func (l *Log) Add(r Refusal) {
	now := l.cfg.Now().UTC()
	l.seen.Inc()
	k := kind{clip(r.Who), clip(r.What), clip(r.From), clip(r.Code)}
	l.mu.Lock()
	defer l.mu.Unlock()
	into := l.kinds
	if _, known := into[k]; !known && (len(into) >= maxKinds || !l.rate.AllowN(now, 1)) {
		into = l.others
		k.who, k.from = Others, Others
		if _, known := into[k]; !known && len(into) >= maxOthers-1 {
			k.what, k.code = Others, Others
		}
	}
	c := into[k]
	if c == nil {
		c = &Record{First: now, Who: k.who, What: k.what, From: k.from, Code: k.code}
		if k.who != Others {
			c.Reason = clip(r.Reason)
		}
		into[k] = c
	}
	c.Count++
	c.Last = now
}

// clip truncates s to maxText bytes and replaces invalid UTF-8, so that JSON encoding preserves the result
// exactly.
func clip(s string) string {
	if len(s) > maxText {
		s = s[:maxText]
	}
	if utf8.ValidString(s) {
		return s
	}
	return strings.ToValidUTF8(s, "?")
}

// Run calls Flush every Config.Every until ctx is done.
func (l *Log) Run(ctx context.Context) error {
	tick := time.NewTicker(l.cfg.Every)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-tick.C:
			l.Flush()
		}
	}
}

// Flush writes and syncs the rejections counted since the previous Flush. It returns no error, because the
// rejected calls have already completed. Write failures are reported in the server's log and in
// zt_refusals_lost_total.
func (l *Log) Flush() {
	l.writing.Lock()
	defer l.writing.Unlock()
	records := l.reset()
	if len(records) == 0 {
		return
	}
	err := l.journal.Recover() // the cause of a previous write error may have been fixed
	for _, r := range records {
		if err == nil {
			err = l.write(r)
		}
		if err != nil {
			l.lost += r.Count
			l.lostAll.Add(float64(r.Count))
		}
	}
	if err == nil {
		_, err = l.journal.Durable()
	}
	if err == nil {
		err = l.journal.Remove(l.journal.Removable(l.cfg.MaxBytes, 0, l.cfg.Now()))
	}
	if err != nil && !l.warned {
		l.cfg.Logger.Warn("refused calls not put on record; they stay refused", "error", err)
	}
	l.warned = err != nil
}

func (l *Log) write(r *Record) error {
	r.Lost = l.lost
	b, err := json.Marshal(r)
	if err != nil {
		return err
	}
	if _, err := l.journal.Append(b); err != nil {
		return err
	}
	l.lost = 0
	return nil
}

// reset returns the pending records, ordered by first occurrence, and clears them.
func (l *Log) reset() (out []*Record) {
	l.mu.Lock()
	for _, m := range []map[kind]*Record{l.kinds, l.others} {
		for _, r := range m {
			out = append(out, r)
		}
	}
	l.kinds, l.others = map[kind]*Record{}, map[kind]*Record{}
	l.mu.Unlock()
	slices.SortFunc(out, func(a, b *Record) int {
		if c := a.First.Compare(b.First); c != 0 {
			return c
		}
		return strings.Compare(a.Who+a.What+a.From+a.Code, b.Who+b.What+b.From+b.Code)
	})
	return out
}

// Each reads the log. It first passes the position and hash of the last pruned line to the begin callback. It
// then calls fn for each remaining line, oldest first.
func (l *Log) Each(begin func(journal.Head) error, fn func(line []byte) error) error {
	return l.journal.Each(begin, fn)
}

// Close flushes the remaining counts and closes the log.
func (l *Log) Close() error {
	l.Flush()
	return l.journal.Close()
}

// Check returns an error unless body is a valid Record, as written by a Log.
func Check(body []byte) error { return journal.Check[Record](body) }

// Read parses a journal line into a Record.
func Read(line []byte) (Record, error) {
	var r Record
	if err := json.Unmarshal(journal.Body(line), &r); err != nil {
		return Record{}, fmt.Errorf("invalid record in the refusals log: %w", err)
	}
	return r, nil
}
