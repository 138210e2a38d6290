package meter

import (
	"bytes"
	"errors"
	"flag"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/identity/atrest"
	"github.com/ztmesh/ztmesh/internal/disk/files"
	"github.com/ztmesh/ztmesh/internal/zttest/faultydisk"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

var update = flag.Bool("update", false, "create missing fixtures")

const (
	journalFile = "traffic/" + journalName
	servedRow   = "shop/web > shop/orders:http [shop/read] "
)

func TestRestartAndCrash(t *testing.T) {
	f := newFixture(t, Limits{})
	f.report("shop/orders", served(1))
	f.restart()
	f.report("shop/orders", served(2))
	f.pass(20 * time.Second)
	f.expect(time.Minute, servedRow+"3")

	f.report("shop/orders", served(4)) // lost, because it is not committed
	f.crash()
	f.restart()
	f.pass(20 * time.Second)
	f.expect(time.Minute, servedRow+"3", "gap restart")
	f.expectRequests("3")
	f.pass(2 * time.Minute)
	f.expect(time.Minute)
	if bytes.Contains(f.disk.Content(journalFile), []byte("orders")) {
		t.Error("the journal is not encrypted")
	}
}

// TestScrapedValuesSurvive checks that no counter is lower after a power failure than in the last scrape.
func TestScrapedValuesSurvive(t *testing.T) {
	f := newFixture(t, Limits{})
	for i := range 10 {
		f.report("shop/orders", served(1), &ztv1.TrafficSample{Tcp: true, Count: 1, RequestBytes: 9})
		if i == 5 { // the series expires, so the replay must not add its earlier counts
			f.pass(seriesIdle + time.Minute)
			f.report("shop/orders", served(1))
		}
		before := f.get().Body.String()
		f.disk = f.disk.Cut()
		f.crash()
		if after := f.get().Body.String(); after != before {
			t.Fatalf("before the power failure:\n%s\nafter it:\n%s", before, after)
		}
	}
	f.expectRequests("5")
}

func TestDamagedJournal(t *testing.T) {
	for name, c := range map[string]struct {
		damage func([]byte) []byte
		want   []string
	}{
		"torn":         {func(b []byte) []byte { return b[:len(b)-70] }, []string{servedRow + "1", "gap restart"}},
		"zeros":        {func(b []byte) []byte { return append(b, make([]byte, 512)...) }, []string{servedRow + "3", "gap restart"}},
		"huge length":  {func(b []byte) []byte { return append(b, 255, 255, 255, 255) }, []string{servedRow + "3", "gap restart"}},
		"first frame":  {func(b []byte) []byte { b[50]++; return b }, nil},
		"later format": {func(b []byte) []byte { b[len(magic)-2]++; return b }, nil},
		"empty":        {func([]byte) []byte { return nil }, nil},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFixture(t, Limits{})
			f.report("shop/orders", served(1))
			f.step()
			f.report("shop/orders", served(2))
			f.lastCounted = time.Time{}
			f.stop()
			f.disk.Change(journalFile, c.damage)
			f.crash()
			f.pass(20 * time.Second)
			f.expect(time.Minute, c.want...)
			f.expectRequests() // a reset to zero, because the last values are unknown
			f.report("shop/orders", served(5))
			f.restart()
			f.expectRequests("5")
		})
	}
}

func TestFailingDisk(t *testing.T) {
	for name, fault := range map[string]func(*faultydisk.Disk){
		"full":        func(d *faultydisk.Disk) { d.Room = 0 },
		"short write": func(d *faultydisk.Disk) { d.ShortWrite = 1 },
		"failed sync": func(d *faultydisk.Disk) { d.FailSync = 1 },
	} {
		t.Run(name, func(t *testing.T) {
			f := newFixture(t, Limits{})
			f.report("shop/orders", served(1))
			f.step()
			f.disk.Arrange(fault)
			f.report("shop/orders", served(2))
			f.expectRequests("3")
			if names := f.disk.Names(journalName); f.failed.IsZero() || len(names) > 0 {
				t.Errorf("the failure was not noticed, or %v remains with outdated counters", names)
			}
			f.report("shop/orders", served(4))
			f.disk.Arrange(func(d *faultydisk.Disk) { d.Room = -1 })
			f.pass(retryAfter)
			f.crash()
			f.expect(time.Minute, servedRow+"7", "gap restart")
			f.expectRequests("7")
		})
	}
}

func TestKeyRotation(t *testing.T) {
	f := newFixture(t, Limits{})
	f.report("shop/orders", served(1))
	f.step()
	old := f.keys.Newest()
	check(t, f.keys.Rotate(f.kek))
	if f.OldestKey() != old {
		t.Error("the old key is released while the journal needs it")
	}
	f.pass(20 * time.Second)
	if f.OldestKey() == old {
		t.Fatal("the journal still needs the old key")
	}
	check(t, f.keys.Drop(f.OldestKey(), f.kek))
	f.restart()
	f.expect(time.Minute, servedRow+"1")
}

func TestJournalIsRewritten(t *testing.T) {
	f := newFixture(t, Limits{})
	for range 100 {
		f.report("shop/orders", served(1))
		f.step()
	}
	grown := len(f.disk.Content(journalFile))
	f.journal.snapshotSize -= minGrowth // as if the file had grown that much more
	f.tidy(f.now)
	f.step()
	if size := len(f.disk.Content(journalFile)); size > grown/10 {
		t.Errorf("the journal has shrunk from %d to only %d bytes", grown, size)
	}
	f.crash()
	f.expectRequests("100")
}

// TestFormat reads a snapshot and later frames in the first file format. Never regenerate the fixture.
func TestFormat(t *testing.T) {
	const golden, keys = "testdata/format-1", "data-keys.sealed"
	f := newFixture(t, Limits{})
	connections := &ztv1.TrafficSample{Outbound: true, Peer: "shop/orders", Port: "db", Tcp: true, Failed: true, Count: 2, RequestBytes: 30, ResponseBytes: 40}
	if _, err := os.Stat(golden); *update && errors.Is(err, fs.ErrNotExist) {
		check(t, os.MkdirAll(golden, 0o755))
		f.keys, err = atrest.NewDataKeys(filepath.Join(golden, keys), "shop.example", "s1", f.kek)
		check(t, err)
		for range 2 {
			f.open(files.OS{}, golden)
			f.report("shop/orders", served(3))
			check(t, f.count(Reporter{"b", "shop/web"}, report{mark{2, f.sequence}, 0, []*ztv1.TrafficSample{connections}, 1}))
			f.stop()
		}
	}
	dir := t.TempDir()
	check(t, os.CopyFS(dir, os.DirFS(golden)))
	check(t, os.Chmod(filepath.Join(dir, keys), 0o600))
	keks, err := atrest.NewKEKs(f.kek)
	check(t, err)
	f.keys, err = atrest.OpenDataKeys(filepath.Join(dir, keys), "shop.example", "s1", keks)
	check(t, err)
	f.now, f.sequence = start.Add(30*time.Second), 1
	f.open(files.OS{}, dir)
	f.report("shop/orders", served(100)) // has been counted before
	f.expect(time.Minute, servedRow+"6", "shop/web > shop/orders:db [] 4", "gap limit shop/web")
	if c := f.query(time.Minute, 0, 0).Rows[0].Counts; c.Succeeded != 6 || !slices.Equal(c.LatencyBuckets, []uint64{0, 0, 6}) {
		t.Errorf("the history has %v", c)
	}
	scrape := f.get().Body.String()
	for text, want := range map[string]string{
		`outcome="success",code="200",grpc_status=""`: "6", `le="0.001"`: "0", `le="0.0025"`: "6", "_sum": "0.012",
		`outcome="server_error"`: "4", `direction="request"`: "60", `direction="response"`: "80",
	} {
		if got := series(scrape, text); !slices.Equal(got, []string{want}) {
			t.Errorf("the series with %s are %q, want %s", text, got, want)
		}
	}
}

func TestFewEdgesAreCommittedEverySecond(t *testing.T) {
	f := newFixture(t, Limits{})
	if f.isCommitDue(1) {
		t.Error("a commit is due without reports")
	}
	f.report("shop/orders", served(1))
	if !f.isCommitDue(1) {
		t.Error("the commit of one edge waits")
	}
	f.edges.dirty = make([]*edge, fewEdges+1)
	if f.isCommitDue(1) || !f.isCommitDue(5) {
		t.Error("many edges are not committed every five seconds")
	}
}
