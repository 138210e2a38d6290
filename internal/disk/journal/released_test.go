package journal_test

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/ztmesh/ztmesh/internal/disk/journal"
)

// TestReleased checks that this version can open and append to a journal that an older version wrote,
// including several segments and removed lines.
func TestReleased(t *testing.T) {
	dir := t.TempDir()
	must(t, os.CopyFS(dir, os.DirFS("testdata/released")))
	path := filepath.Join(dir, "issuance.log")
	must(t, os.Chmod(path, 0o600))
	j := open(t, path)
	want := journal.Head{Lines: 20, Hash: "d9b3240db9975c4c4b74039e2ac4ef0e85261ee0c4794c89451b9a5c2ca30a79"}
	if j.Head() != want || j.Removed().Lines != 4 {
		t.Errorf("the lines after %+v lead to %+v", j.Removed(), j.Head())
	}
	if from, lines := collect(t, j); from.Lines != 4 || len(lines) != 16 {
		t.Errorf("%d lines follow %+v, want 16 after line 4", len(lines), from)
	}
	appendLines(t, j, 10)
	must(t, j.LeadsThrough(want))
	must(t, j.Close())
	if again := open(t, path); again.Head().Lines != 30 {
		t.Errorf("after a restart the journal has %d lines, want 30", again.Head().Lines)
	}
}
