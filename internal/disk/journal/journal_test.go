package journal_test

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/disk/journal"
)

// segmentBytes is the size of a segment with about four lines.
const segmentBytes = 400

func open(t *testing.T, path string) *journal.Journal {
	t.Helper()
	j, err := journal.Open(journal.Config{Path: path, SegmentBytes: segmentBytes})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { j.Close() })
	return j
}

// appendLines appends n lines with a text that looks like the journal's own fields.
func appendLines(t *testing.T, j *journal.Journal, n int) {
	t.Helper()
	for i := range n {
		if _, err := j.Append(fmt.Appendf(nil, `{"n":%d,"text":"a \"line\":1,\"prev\":\"\" within"}`, i)); err != nil {
			t.Fatal(err)
		}
	}
}

// closedJournal returns the path of a closed journal with n lines, the files of its segments in order, and
// its head. The last file is the path itself.
func closedJournal(t *testing.T, n int) (path string, parts []string, head journal.Head) {
	t.Helper()
	path = filepath.Join(t.TempDir(), "j[1]*.log") // The name contains glob metacharacters.
	j := open(t, path)
	appendLines(t, j, n)
	head = j.Head()
	if err := j.Close(); err != nil {
		t.Fatal(err)
	}
	return path, segments(t, path), head
}

// segments returns the files of a journal in order.
func segments(t *testing.T, path string) (out []string) {
	t.Helper()
	entries, err := os.ReadDir(filepath.Dir(path))
	if err != nil {
		t.Fatal(err)
	}
	for _, e := range entries {
		if name := filepath.Join(filepath.Dir(path), e.Name()); name != path && !strings.HasSuffix(name, ".letgo") {
			out = append(out, name)
		}
	}
	slices.Sort(out)
	return append(out, path)
}

// collect returns the remaining lines, and the head that they follow.
func collect(t *testing.T, j *journal.Journal) (from journal.Head, lines [][]byte) {
	t.Helper()
	err := j.Each(func(h journal.Head) error { from = h; return nil }, func(line []byte) error {
		lines = append(lines, append(slices.Clone(line), '\n'))
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	return from, lines
}

// TestSegments checks that the chain continues from file to file, and after a restart.
func TestSegments(t *testing.T) {
	path, parts, head := closedJournal(t, 20)
	if len(parts) < 4 {
		t.Fatalf("only %d segments", len(parts))
	}
	j := open(t, path)
	if j.Head() != head || head.Lines != 20 {
		t.Fatalf("opened at %+v, want %+v", j.Head(), head)
	}
	appendLines(t, j, 10)
	from, lines := collect(t, j)
	if got, err := journal.Verify(bytes.NewReader(bytes.Join(lines, nil)), from, nil); err != nil || got != j.Head() || got.Lines != 30 {
		t.Errorf("the lines lead to %+v, %v, want %+v", got, err, j.Head())
	}
	if err := j.LeadsThrough(head); err != nil {
		t.Error(err)
	}
	for _, line := range lines {
		body := journal.Body(bytes.TrimSuffix(line, []byte("\n")))
		if !bytes.HasPrefix(body, []byte(`{"n":`)) || !bytes.HasSuffix(body, []byte(`within"}`)) {
			t.Fatalf("got the body %s", body)
		}
	}
}

// TestDamagedSegments checks that a journal does not open if any of its files was changed, truncated or
// removed.
func TestDamagedSegments(t *testing.T) {
	change := func(t *testing.T, name string, f func([]byte) []byte) {
		b, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(name, f(b), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	for name, damage := range map[string]func(t *testing.T, path string, parts []string){
		"a bit of a finished segment": func(t *testing.T, _ string, parts []string) {
			change(t, parts[1], func(b []byte) []byte { b[8] ^= 1; return b })
		},
		"the last line of a finished segment": func(t *testing.T, _ string, parts []string) {
			change(t, parts[1], func(b []byte) []byte { return b[:bytes.LastIndexByte(b[:len(b)-1], '\n')+1] })
		},
		"half a line of a finished segment": func(t *testing.T, _ string, parts []string) {
			change(t, parts[1], func(b []byte) []byte { return b[:len(b)-3] })
		},
		"a missing segment":            func(t *testing.T, _ string, parts []string) { must(t, os.Remove(parts[1])) },
		"the first segment is missing": func(t *testing.T, _ string, parts []string) { must(t, os.Remove(parts[0])) },
		"two swapped segments": func(t *testing.T, path string, parts []string) {
			must(t, os.Rename(parts[0], path+".x"))
			must(t, os.Rename(parts[1], parts[0]))
			must(t, os.Rename(path+".x", parts[1]))
		},
		"an incomplete record of the removed lines": func(t *testing.T, path string, _ []string) {
			must(t, os.WriteFile(path+".letgo", []byte(`{"lines":3}`), 0o600))
		},
		"a wrong record of the removed lines": func(t *testing.T, path string, _ []string) {
			must(t, os.WriteFile(path+".letgo", fmt.Appendf(nil, `{"lines":3,"hash":%q}`, strings.Repeat("a", 64)), 0o600))
		},
	} {
		t.Run(name, func(t *testing.T) {
			path, parts, _ := closedJournal(t, 20)
			damage(t, path, parts)
			j, err := journal.Open(journal.Config{Path: path, SegmentBytes: segmentBytes})
			if err == nil {
				t.Errorf("the damaged journal was opened at %+v", j.Head())
				j.Close()
			}
		})
	}
	// The newest file is missing, and the last finished segment has an incomplete line. No crash causes that.
	path, parts, _ := closedJournal(t, 20)
	must(t, os.Remove(path))
	finished := parts[len(parts)-2]
	change(t, finished, func(b []byte) []byte { return append(b, `{"half a li`...) })
	before, err := os.ReadFile(finished)
	must(t, err)
	var damage *journal.DamageError
	if _, err := journal.Open(journal.Config{Path: path, SegmentBytes: segmentBytes}); !errors.As(err, &damage) {
		t.Errorf("a finished segment with an incomplete line: got %v, want a DamageError", err)
	}
	if after, err := os.ReadFile(finished); err != nil || !bytes.Equal(after, before) {
		t.Errorf("the damaged segment was changed (%v)", err)
	}
	// If whole lines are missing at the end, only a caller that has the expected head can detect the loss.
	path, _, head := closedJournal(t, 20)
	must(t, os.Remove(path))
	j := open(t, path)
	var bad *journal.DamageError
	if err := j.LeadsThrough(head); !errors.As(err, &bad) {
		t.Errorf("LeadsThrough a missing line: got %v, want a DamageError", err)
	}
}

// TestOpenLink checks that the newest file may be a link to a file on another disk.
func TestOpenLink(t *testing.T) {
	path := filepath.Join(t.TempDir(), "j")
	j := open(t, path)
	appendLines(t, j, 2)
	head := j.Head()
	must(t, j.Close())
	elsewhere := filepath.Join(t.TempDir(), "moved")
	must(t, os.Rename(path, elsewhere))
	must(t, os.Symlink(elsewhere, path))
	if j := open(t, path); j.Head() != head {
		t.Errorf("opened at %+v, want %+v", j.Head(), head)
	}
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// TestRemove checks that only whole segments are removed, and that the chain continues from the last removed
// line. This must also be true after a restart, and after a crash between recording the removal and deleting
// the files.
func TestRemove(t *testing.T) {
	path, parts, head := closedJournal(t, 20)
	first, err := os.ReadFile(parts[0])
	must(t, err)
	j := open(t, path)
	if got := j.Removable(1<<20, 0, time.Now()); got != 0 {
		t.Errorf("%d lines are removable, but the journal is smaller than the limit", got)
	}
	if got, all := j.Removable(1<<20, time.Nanosecond, time.Now().Add(time.Hour)), j.Removable(0, 0, time.Now()); got != all || all < 12 {
		t.Errorf("by age %d lines are removable, but %d are not in the newest segment", got, all)
	}
	must(t, j.Remove(1)) // less than a segment
	if j.Removed().Lines != 0 {
		t.Errorf("a part of a segment was removed: %+v", j.Removed())
	}
	must(t, j.Remove(j.Removable(2*segmentBytes, 0, time.Now())))
	removed := j.Removed()
	from, lines := collect(t, j)
	if from != removed || removed.Lines == 0 || uint64(len(lines)) != 20-removed.Lines {
		t.Fatalf("lines were removed up to %+v, but after %+v the journal has %d lines",
			removed, from, len(lines))
	}
	if got, err := journal.Verify(bytes.NewReader(bytes.Join(lines, nil)), from, nil); err != nil || got != head {
		t.Errorf("the lines lead to %+v, %v, want %+v", got, err, head)
	}
	for was, want := range map[journal.Head]error{head: nil, removed: nil, {Lines: removed.Lines - 1}: journal.ErrRemoved} {
		if err := j.LeadsThrough(was); !errors.Is(err, want) {
			t.Errorf("LeadsThrough(%+v) returned %v, want %v", was, err, want)
		}
	}
	if err := j.LeadsThrough(journal.Head{Lines: removed.Lines, Hash: head.Hash}); err == nil {
		t.Error("LeadsThrough accepts another hash for the last removed line")
	}
	must(t, j.Close())
	must(t, os.WriteFile(parts[0], first, 0o600)) // as after a crash before the file was deleted
	j = open(t, path)
	if j.Removed() != removed || j.Head() != head {
		t.Errorf("opened at %+v, with lines removed up to %+v", j.Head(), j.Removed())
	}
	if got := segments(t, path); got[0] == parts[0] {
		t.Error("the removed segment still exists")
	}
	appendLines(t, j, 3)
}

// TestRecover checks that a journal accepts no lines after a failed write, until Recover has read its files
// again.
func TestRecover(t *testing.T) {
	path, _, _ := closedJournal(t, 3)
	j := open(t, path)
	// Block rotation by creating directories with the names that the completed segment could have.
	for i := uint64(1); i < 12; i++ {
		must(t, os.MkdirAll(fmt.Sprintf("%s.%020d-%020d/in", path, 1, i), 0o700))
	}
	var err error
	for err == nil {
		_, err = j.Append([]byte(`{"n":0}`))
	}
	if _, again := j.Append([]byte(`{"n":1}`)); again == nil {
		t.Fatal("the journal accepts lines after an error")
	}
	head := j.Head()
	for i := uint64(1); i < 12; i++ {
		must(t, os.RemoveAll(fmt.Sprintf("%s.%020d-%020d", path, 1, i)))
	}
	f, err := os.OpenFile(path, os.O_APPEND|os.O_WRONLY, 0)
	must(t, err)
	_, err = f.WriteString(`{"half a li`)
	must(t, errors.Join(err, f.Close()))
	must(t, j.Recover())
	if j.Head() != head {
		t.Errorf("recovered at %+v, want %+v", j.Head(), head)
	}
	appendLines(t, j, 5)
	if h, err := j.Durable(); err != nil || h.Lines != head.Lines+5 {
		t.Errorf("durable up to %+v, %v, want %d lines", h, err, head.Lines+5)
	}
	must(t, j.Close())
	if err := j.Recover(); err == nil {
		t.Error("Recover after Close succeeded, want an error")
	}
}

// TestConcurrentUse appends, syncs, reads and removes lines at the same time, across segments.
func TestConcurrentUse(t *testing.T) {
	j := open(t, filepath.Join(t.TempDir(), "j"))
	var wg sync.WaitGroup
	for range 8 {
		wg.Go(func() {
			for range 50 {
				line, err := j.Append([]byte(`{"a":1}`))
				if err == nil {
					err = j.Sync(line)
				}
				if err != nil {
					t.Error(err)
				}
			}
		})
	}
	wg.Go(func() {
		for range 50 {
			if err := j.Remove(j.Removable(4*segmentBytes, 0, time.Now())); err != nil {
				t.Error(err)
			}
		}
	})
	wg.Go(func() {
		for range 50 {
			head := j.Removed()
			var all bytes.Buffer
			err := j.Each(func(h journal.Head) error { head = h; return nil }, func(line []byte) error {
				all.Write(line)
				return all.WriteByte('\n')
			})
			if errors.Is(err, journal.ErrRemoved) {
				continue
			}
			if err == nil {
				_, err = journal.Verify(&all, head, nil)
			}
			if err != nil {
				t.Error(err)
			}
		}
	})
	wg.Wait()
	if j.Head().Lines != 400 {
		t.Errorf("the journal has %d lines, want 400", j.Head().Lines)
	}
}
