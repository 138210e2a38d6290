package records

import (
	"bytes"
	"errors"
	"flag"
	"fmt"
	"io/fs"
	"log/slog"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/protobuf/testing/protocmp"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/identity/atrest"
	"github.com/ztmesh/ztmesh/internal/disk/files"
	recordsv1 "github.com/ztmesh/ztmesh/proto/zt/records/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

var update = flag.Bool("update", false, "write missing golden files")

var start = time.Date(2026, 12, 1, 10, 0, 0, 0, time.UTC)

// fixture is a Log in a temporary directory, with a clock and a disk that the test controls.
type fixture struct {
	*Log
	t        *testing.T
	dir      string
	limits   Limits
	added    bool // see Config.Added
	people   bool // see Config.People
	kek      atrest.KEK
	keys     *atrest.DataKeys
	now      time.Time
	settings *recordsv1.Settings
	random   *rand.Rand
	disk     faultyDisk
}

// faultyDisk is the real file system, except that the test can make writes fail halfway.
type faultyDisk struct {
	files.OS
	full bool
}

func (d *faultyDisk) Create(name string) (files.File, error) {
	f, err := d.OS.Create(name)
	return faultyFile{f, d}, err
}

type faultyFile struct {
	files.File
	disk *faultyDisk
}

func (f faultyFile) WriteAt(b []byte, at int64) (int, error) {
	if f.disk.full {
		n, _ := f.File.WriteAt(b[:len(b)/2], at)
		return n, syscall.ENOSPC
	}
	return f.File.WriteAt(b, at)
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func newFixture(t *testing.T, limits Limits) *fixture {
	t.Parallel()
	f := &fixture{t: t, dir: t.TempDir(), limits: limits, now: start, settings: &recordsv1.Settings{SamplePercent: 1}, random: rand.New(rand.NewPCG(1, 2))}
	var err error
	f.kek, err = atrest.KEKFromBytes(bytes.Repeat([]byte("k"), 32))
	check(t, err)
	f.keys, err = atrest.NewDataKeys("", "shop.example", "s1", f.kek)
	check(t, err)
	f.restart()
	t.Cleanup(func() { f.endSegment() })
	return f
}

// restart opens a new Log in the same directory. The old Log is abandoned without flushing, as in a crash.
func (f *fixture) restart() {
	if f.Log != nil {
		f.endSegment()
	}
	f.Log = New(Config{
		Limits: f.limits, Server: "s1", Files: &f.disk, Dir: f.dir, Keys: f.keys, Added: f.added, Settings: func() *recordsv1.Settings { return f.settings },
		People: f.people, Logger: slog.New(slog.DiscardHandler), Metrics: prometheus.NewRegistry(), Now: func() time.Time { return f.now },
	})
	f.step(true)
}

func (f *fixture) pass(d time.Duration) {
	f.now = f.now.Add(d)
	f.step(true)
}

func (f *fixture) request(service, path string) *ztv1.DecisionRecord {
	at := timestamppb.New(f.now.Add(time.Duration(f.random.IntN(1e6)) * time.Microsecond))
	return &ztv1.DecisionRecord{
		First: at, Last: at, Count: 1, SamplePercent: 100, Service: service, Port: "http", Host: "orders.shop.mesh", Source: "10.0.0.7",
		Caller: "spiffe://shop.example/ns/shop/sa/web", Method: "GET", Path: path, Allowed: true, Reason: "grant:shop/web-reads",
	}
}

func (f *fixture) denial(service, path string) *ztv1.DecisionRecord {
	r, n := f.request(service, path), f.random.Uint32
	r.Allowed, r.Reason = false, "default"
	r.Ids = []string{fmt.Sprintf("%d-%08x-%04x-4%03x-8%03x-%04x%08x", f.now.Unix(), n(), n()>>16, n()>>20, n()>>20, n()>>16, n())}
	return r
}

// deny adds a denial and returns its request ID.
func (f *fixture) deny(service, path string) string {
	r := f.denial(service, path)
	id := r.Ids[0]
	f.Add(r)
	return id
}

func (f *fixture) list(req *ztv1.ListDecisionsRequest) (all []*ztv1.DecisionRecord, c *ztv1.DecisionCoverage) {
	f.t.Helper()
	c, err := f.Read(f.t.Context(), req, func(some []*ztv1.DecisionRecord) error {
		all = append(all, some...)
		return nil
	})
	check(f.t, err)
	return all, MergeCoverage([]*ztv1.DecisionCoverage{c}, nil, nil)
}

func (f *fixture) has(id string) bool {
	f.t.Helper()
	found, _ := f.list(&ztv1.ListDecisionsRequest{Id: id})
	return len(found) == 1 && slices.Equal(found[0].Ids, []string{id})
}

// total returns the number of recorded requests, and the coverage.
func (f *fixture) total() (n uint64, c *ztv1.DecisionCoverage) {
	f.t.Helper()
	all, c := f.list(&ztv1.ListDecisionsRequest{})
	for _, r := range all {
		n += r.Count
	}
	return n, c
}

// files returns the paths of the segment files and their total size.
func (f *fixture) files() (paths []string, size int64) {
	paths, err := filepath.Glob(filepath.Join(f.dir, "*"))
	check(f.t, err)
	for _, path := range paths {
		info, err := os.Stat(path)
		check(f.t, err)
		size += info.Size()
	}
	return paths, size
}

func causes(c *ztv1.DecisionCoverage) (out []string) {
	for _, g := range c.Gaps {
		out = append(out, g.Cause)
	}
	return slices.Compact(slices.Sorted(slices.Values(out)))
}

// TestQueries checks the filters on buffered, written and compacted records, and after a restart.
func TestQueries(t *testing.T) {
	f := newFixture(t, Limits{})
	id := f.deny("shop/orders", "/secret-path")
	f.deny("shop/orders", "/secret-path")
	f.pass(time.Minute)
	differs := f.request("shop/orders", "/b")
	differs.Shadow = &ztv1.ShadowVerdict{Reason: "default"}
	f.Add(differs)
	f.Add(f.request("shop/orders", "/c"))
	middle := timestamppb.New(start.Add(30 * time.Second))
	for _, next := range []func(){func() {}, func() { f.pass(time.Second) }, func() { f.pass(time.Hour) }, f.restart} {
		next()
		for _, c := range []struct {
			req  *ztv1.ListDecisionsRequest
			want []string
		}{
			{&ztv1.ListDecisionsRequest{}, []string{"1 /b", "1 /c", "2 /secret-path"}},
			{&ztv1.ListDecisionsRequest{Since: middle}, []string{"1 /b", "1 /c"}},
			{&ztv1.ListDecisionsRequest{Until: middle}, []string{"2 /secret-path"}},
			{&ztv1.ListDecisionsRequest{Verdict: ztv1.Verdict_VERDICT_ALLOWED}, []string{"1 /b", "1 /c"}},
			{&ztv1.ListDecisionsRequest{Verdict: ztv1.Verdict_VERDICT_DENIED}, []string{"2 /secret-path"}},
			{&ztv1.ListDecisionsRequest{Verdict: ztv1.Verdict_VERDICT_SHADOW_DIFFERS}, []string{"1 /b"}},
			{&ztv1.ListDecisionsRequest{Id: id}, []string{"2 /secret-path"}},
			{&ztv1.ListDecisionsRequest{Id: "nonsense"}, nil},
		} {
			var got []string
			all, _ := f.list(c.req)
			for _, r := range all {
				got = append(got, fmt.Sprint(r.Count, " ", r.Path))
			}
			if slices.Sort(got); !slices.Equal(got, c.want) {
				t.Errorf("at %s, %v: got %q, want %q", f.now, c.req, got, c.want)
			}
		}
	}
}

// TestCoverage checks how the coverage reports restarts, learning mode and servers that have left.
func TestCoverage(t *testing.T) {
	f := newFixture(t, Limits{})
	at := func(hours int) *timestamppb.Timestamp {
		return timestamppb.New(start.Add(time.Duration(hours) * time.Hour))
	}
	f.settings = &recordsv1.Settings{SamplePercent: 1, Servers: []string{"s2"}}
	f.pass(time.Hour)
	f.settings = &recordsv1.Settings{SamplePercent: 5, Learn: []string{"*"}}
	f.pass(time.Hour)
	f.settings = &recordsv1.Settings{SamplePercent: 5, Learn: []string{"shop"}}
	f.pass(time.Hour)
	f.stop()
	f.now = f.now.Add(time.Hour)
	f.restart()
	f.pass(time.Hour)
	want := &ztv1.DecisionCoverage{
		Servers: []string{"s1"}, RecordsSince: at(0), CompleteSince: at(4), SamplePercent: 1,
		Learning: []*ztv1.Learning{{Namespace: "shop", Since: at(2)}},
		Gaps: []*ztv1.DecisionGap{
			{Server: "s2", Cause: CauseRemoved, From: at(1), Until: at(2)}, {Server: "s1", Cause: CauseRestart, From: at(3), Until: at(4)},
		},
	}
	_, got := f.total()
	if diff := cmp.Diff(want, got, protocmp.Transform()); diff != "" {
		t.Errorf("coverage (-want +got):\n%s", diff)
	}
	if _, c := f.list(&ztv1.ListDecisionsRequest{Since: at(5)}); c.SamplePercent != 5 || len(c.Gaps) > 0 {
		t.Errorf("since the restart: got %v, want 5%% and no gaps", c)
	}
	other := &ztv1.DecisionCoverage{Servers: []string{"s3"}, RecordsSince: at(5), CompleteSince: at(5), SamplePercent: 5}
	if c := MergeCoverage([]*ztv1.DecisionCoverage{got, other}, nil, nil); c.CompleteSince != other.CompleteSince || c.RecordsSince != got.RecordsSince || len(c.Learning) > 0 {
		t.Errorf("with a new server that does not learn: got %v", c)
	}
	if c := MergeCoverage([]*ztv1.DecisionCoverage{other}, nil, []string{"s4"}); c.CompleteSince != nil {
		t.Errorf("with a server that keeps no records: got %v, want no completeSince", c)
	}
}

// TestAddedServer checks that a new server leaves the cluster's coverage unchanged until that server loses records.
func TestAddedServer(t *testing.T) {
	f := newFixture(t, Limits{MaxAge: 24 * time.Hour})
	f.settings = &recordsv1.Settings{SamplePercent: 1, Learn: []string{"shop"}}
	f.dir, f.added = t.TempDir(), true
	f.restart()
	founded := timestamppb.New(start.Add(-time.Hour))
	expect := func(what string, complete, learning bool) {
		t.Helper()
		own, err := f.Read(t.Context(), &ztv1.ListDecisionsRequest{}, func([]*ztv1.DecisionRecord) error { return nil })
		check(t, err)
		founder := &ztv1.DecisionCoverage{RecordsSince: founded, CompleteSince: founded, Learning: []*ztv1.Learning{{Namespace: "shop", Since: founded}}}
		c := MergeCoverage([]*ztv1.DecisionCoverage{own, founder}, nil, nil)
		if (c.CompleteSince == founded) != complete || (c.Learning[0].Since == founded) != learning {
			t.Errorf("%s: got %v; want complete %t and learning %t since the founder's start", what, c, complete, learning)
		}
	}
	expect("the first run", true, true)
	f.pass(2 * time.Hour)
	expect("after a compaction", true, true)
	if _, c := f.total(); !c.CompleteSince.AsTime().Equal(start) || !c.Learning[0].Since.AsTime().Equal(start) {
		t.Errorf("without the founder: got %v, want coverage since the server's start", c)
	}
	f.now, f.added = f.now.Add(time.Minute), false
	f.restart()
	expect("after a restart", false, true)
	f.pass(25 * time.Hour)
	expect("after the first records have expired", false, false)
}

// TestDamage truncates and corrupts a file at many offsets. The undamaged records must be readable, and every
// loss must be reported.
func TestDamage(t *testing.T) {
	f := newFixture(t, Limits{})
	for range 3 {
		f.deny("shop/orders", "/a")
		f.pass(time.Second)
	}
	for _, compacted := range []bool{false, true} {
		paths, _ := f.files()
		whole, err := os.ReadFile(paths[0])
		check(t, err)
		restore := func(content []byte) {
			check(t, os.RemoveAll(f.dir))
			check(t, os.Mkdir(f.dir, 0o700))
			check(t, os.WriteFile(paths[0], content, 0o600))
			f.restart()
		}
		kept := map[uint64]bool{}
		for at := 0; at < len(whole); at += 29 {
			changed := slices.Clone(whole)
			changed[at] ^= 0x10
			for _, content := range [][]byte{whole[:at], changed} {
				restore(content)
				n, c := f.total()
				if kept[n] = true; n < 3 && !c.CompleteSince.AsTime().After(start) {
					t.Fatalf("compacted %v, byte %d: %d of 3 requests are left, but the coverage is %v", compacted, at, n, c)
				}
				if id := f.deny("shop/orders", "/new"); !f.has(id) || f.failing {
					t.Fatalf("compacted %v, byte %d: nothing new is recorded", compacted, at)
				}
			}
		}
		if !compacted && (!kept[1] || !kept[2]) {
			t.Errorf("the numbers of requests that were left are %v, want also 1 and 2", kept)
		}
		restore(whole)
	}
}

// TestFullDisk checks that only the records added while the disk is full are lost, and that their number is
// reported.
func TestFullDisk(t *testing.T) {
	f := newFixture(t, Limits{})
	before := f.deny("shop/orders", "/before")
	f.pass(time.Second)
	f.disk.full = true
	for range 3 {
		f.deny("shop/orders", "/lost")
		f.pass(time.Second)
	}
	if paths, _ := f.files(); len(paths) != 1 || !f.failing || !f.has(before) {
		t.Errorf("with a full disk: the files %v, failing %v, want the one with the old record, and failing", paths, f.failing)
	}
	f.disk.full = false
	after := f.deny("shop/orders", "/after")
	f.pass(time.Second)
	f.restart()
	if n, c := f.total(); n != 2 || c.Dropped != 3 || !slices.Equal(causes(c), []string{CauseDisk}) || !f.has(after) || f.failing {
		t.Errorf("got %d requests and the coverage %v, want 2, and 3 dropped by the disk", n, c)
	}

	f.cfg.KeepFree = 1 << 62
	id := f.deny("shop/orders", "/no-room")
	if f.pass(time.Second); f.has(id) || !f.failing {
		t.Error("a record took room that is left to the log")
	}
	if _, size := f.files(); size > 0 {
		t.Errorf("old records keep %d bytes that the log needs", size)
	}
}

// TestBrokenFolder checks that a Log recovers once its directory can be created.
func TestBrokenFolder(t *testing.T) {
	f := newFixture(t, Limits{})
	check(t, os.RemoveAll(f.dir))
	check(t, os.WriteFile(f.dir, nil, 0o600))
	f.restart()
	if _, c := f.total(); !f.failing || !slices.Contains(causes(c), CauseDisk) {
		t.Errorf("without a folder: failing %v, coverage %v", f.failing, c)
	}
	check(t, os.Remove(f.dir))
	id := f.deny("shop/orders", "/a")
	if f.pass(time.Second); f.failing || !f.has(id) {
		t.Error("nothing is recorded although the folder can be made now")
	}
}

// TestNoisyWorkload checks that disk use stays bounded, and that a workload that writes many times the size
// limit evicts only its own records.
func TestNoisyWorkload(t *testing.T) {
	const limit = 128 << 10
	f := newFixture(t, Limits{MaxBytes: limit})
	var quiet []string
	var sent uint64
	var last string
	for range 60 { // more segments than the size limit has disk blocks
		quiet = append(quiet, f.deny("shop/quiet", "/q"))
		for range 300 {
			last = f.deny("shop/noisy", fmt.Sprint("/", f.random.Uint64()))
		}
		sent += 301
		f.pass(5 * time.Second)
		if _, size := f.files(); size > limit {
			t.Fatalf("the files have %d bytes, more than %d", size, limit)
		}
	}
	f.restart()
	kept, _ := f.list(&ztv1.ListDecisionsRequest{})
	quiet = slices.DeleteFunc(quiet, func(id string) bool {
		return slices.ContainsFunc(kept, func(r *ztv1.DecisionRecord) bool { return slices.Contains(r.Ids, id) })
	})
	if len(quiet) > 0 || !f.has(last) {
		t.Errorf("%d records of the quiet workload are gone; the newest of the noisy one is there: %v", len(quiet), f.has(last))
	}
	if n, c := f.total(); c.Dropped == 0 || n+c.Dropped != sent || c.Gaps[0].Workload != "shop/noisy" {
		t.Errorf("%d requests are kept and %d dropped, want %d together; gaps: %v", n, c.Dropped, sent, c.Gaps)
	}
}

// TestNoisyCaller checks that a flood of denials from one caller does not displace other callers' request
// IDs.
func TestNoisyCaller(t *testing.T) {
	f := newFixture(t, Limits{})
	for i := range maxPerCaller + 10 {
		f.deny("shop/orders", fmt.Sprint("/", i))
	}
	f.deny("shop/orders", "/0") // counted without its request ID
	other := f.denial("shop/orders", "/a")
	other.Caller = "spiffe://shop.example/ns/shop/sa/cart"
	id := other.Ids[0]
	f.Add(other)
	if n, c := f.total(); n != maxPerCaller+2 || c.Dropped != 10 || !f.has(id) {
		t.Errorf("got %d requests, %d dropped, the other caller's: %v", n, c.Dropped, f.has(id))
	}
}

// TestNoisyNamespace checks that a namespace that fills the buffer from many workloads leaves room for the
// records of other namespaces.
func TestNoisyNamespace(t *testing.T) {
	p := newPending()
	for i := range maxPending {
		p.reserve(&ztv1.DecisionRecord{Service: fmt.Sprint("bank/w", i%16), Allowed: true})
	}
	if p.reserve(&ztv1.DecisionRecord{Service: "bank/w0", Allowed: true}) {
		t.Error("the noisy namespace can exceed the limit")
	}
	for i := range minPerNamespace {
		if !p.reserve(&ztv1.DecisionRecord{Service: "shop/orders", Allowed: true}) {
			t.Fatalf("record %d of the quiet namespace was dropped", i)
		}
	}
}

func TestAge(t *testing.T) {
	f := newFixture(t, Limits{MaxAge: 3 * time.Hour})
	var ids []string
	for range 6 {
		ids = append(ids, f.deny("shop/orders", "/a"))
		f.pass(time.Second)
		f.pass(time.Hour)
	}
	if _, c := f.total(); f.has(ids[1]) || !f.has(ids[3]) || !c.RecordsSince.AsTime().After(start.Add(time.Hour)) || len(c.Gaps) > 0 {
		t.Errorf("of five hours ago: %v, of three hours ago: %v, coverage %v", f.has(ids[1]), f.has(ids[3]), c)
	}
}

// TestKeys checks that records need an old data key only until they are rewritten.
func TestKeys(t *testing.T) {
	f := newFixture(t, Limits{})
	old := f.deny("shop/orders", "/a")
	f.pass(time.Hour)
	open := f.deny("shop/orders", "/b")
	f.pass(time.Second)
	check(t, f.keys.Rotate(f.kek))
	if got := f.OldestKey(); got != 1 {
		t.Errorf("before they are rewritten, the records need key %d, want 1", got)
	}
	f.pass(time.Second)
	check(t, f.keys.Drop(f.OldestKey(), f.kek))
	if f.restart(); f.keys.Oldest() != 2 || !f.has(old) || !f.has(open) {
		t.Errorf("the oldest key is %d, want 2; the records are there: %v, %v", f.keys.Oldest(), f.has(old), f.has(open))
	}
}

// TestSize measures the disk space per request, for the figures in docs/development/benchmarks.md.
func TestSize(t *testing.T) {
	for name, c := range map[string]struct {
		record func(f *fixture, i int) *ztv1.DecisionRecord
		most   float64
	}{
		"allowed, 100 different ones": {func(f *fixture, i int) *ztv1.DecisionRecord {
			return f.request("shop/orders", fmt.Sprint("/a/", i%100))
		}, 1},
		"allowed, all different": {func(f *fixture, _ int) *ztv1.DecisionRecord {
			return f.request("shop/orders", fmt.Sprint("/a/", f.random.Uint32()))
		}, 25},
		"denied, 100 different ones": {func(f *fixture, i int) *ztv1.DecisionRecord { return f.denial("shop/orders", fmt.Sprint("/a/", i%100)) }, 30},
		"denied, all different": {func(f *fixture, _ int) *ztv1.DecisionRecord {
			return f.denial("shop/orders", fmt.Sprint("/a/", f.random.Uint32()))
		}, 55},
	} {
		t.Run(name, func(t *testing.T) {
			const requests = 5000
			f := newFixture(t, Limits{})
			for i := range requests {
				if f.Add(c.record(f, i)); i%500 == 0 {
					f.pass(5 * time.Second)
				}
			}
			f.pass(time.Hour)
			_, size := f.files()
			each := float64(size) / requests
			t.Logf("%.1f bytes for each request", each)
			if n, _ := f.total(); n != requests || each > c.most {
				t.Errorf("%d requests in %.1f bytes each, want %d in at most %.0f", n, each, requests, c.most)
			}
		})
	}
}

// TestFormat reads a compacted segment and an open segment in the first file format. Never regenerate the
// golden files.
func TestFormat(t *testing.T) {
	const golden = "testdata/format-1"
	f := newFixture(t, Limits{})
	keks, err := atrest.NewKEKs(f.kek)
	check(t, err)
	want := []*ztv1.DecisionRecord{f.denial("shop/orders", "/secret-path"), f.request("shop/orders", "/b")}
	if _, err := os.Stat(golden); *update && errors.Is(err, fs.ErrNotExist) {
		check(t, os.MkdirAll(golden, 0o755))
		f.dir = golden
		f.keys, err = atrest.NewDataKeys(filepath.Join(golden, "data-keys.sealed"), "shop.example", "s1", f.kek)
		check(t, err)
		f.restart()
		f.Add(want[0])
		f.pass(time.Hour)
		f.Add(want[1])
		f.pass(time.Second)
	}
	f.dir, f.now = t.TempDir(), start.Add(2*time.Hour)
	check(t, os.CopyFS(f.dir, os.DirFS(golden)))
	keys := filepath.Join(f.dir, "data-keys.sealed")
	check(t, os.Chmod(keys, 0o600))
	f.keys, err = atrest.OpenDataKeys(keys, "shop.example", "s1", keks)
	check(t, err)
	f.restart()
	got, _ := f.list(&ztv1.ListDecisionsRequest{})
	if diff := cmp.Diff(want, got, protocmp.Transform()); diff != "" {
		t.Errorf("records (-want +got):\n%s", diff)
	}

	f.keys, err = atrest.NewDataKeys("", "shop.example", "s1", f.kek)
	check(t, err)
	f.restart()
	if n, _ := f.total(); n > 0 {
		t.Errorf("%d requests are read with another key", n)
	}
}
