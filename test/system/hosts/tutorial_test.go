//go:build system

package hosts_test

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest"
)

// TestReadmeByHand runs the commands of the local tutorial as an unprivileged user who has only the installed programs, in an
// empty directory and a private network namespace. Every line of output that the tutorial or the README shows must appear
// in the real output, and the tutorial must end with a clean "ztctl check".
func TestReadmeByHand(t *testing.T) {
	t.Parallel()
	const tutorial, readme = "../../../docs/getting-started/local.md", "../../../README.md"
	dir, err := os.MkdirTemp("", "tutorial") // other users cannot enter t.TempDir
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	bin, home, work := filepath.Join(dir, "bin"), filepath.Join(dir, "home"), filepath.Join(dir, "work")
	zttest.CopyPrograms(t, bin)
	const setUp = `chmod 755 "$1" && install "$ZT_ENVOY" "$2/envoy" && install -d -o nobody "$3" "$4"`
	if out, err := exec.Command("sh", "-c", setUp, "sh", dir, bin, home, work).CombinedOutput(); err != nil {
		t.Fatalf("%s: %v\n%s", setUp, err, out)
	}
	zttest.ClaimSlot(t)
	reader := fmt.Sprintf("setpriv --reuid nobody --regid 65534 --clear-groups env -i HOME=%s PATH=%s:/usr/bin:/bin bash -s", home, bin)
	cmd := exec.Command("unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc",
		"timeout", "-k", "1", "600", "sh", "-c", "ip link set lo up && exec "+reader)
	cmd.Stdin = strings.NewReader(codeBlocks(t, tutorial, "sh"))
	cmd.Dir = work
	out, err := cmd.CombinedOutput()
	if err != nil {
		t.Errorf("the tutorial failed: %v", err)
	}
	revision := regexp.MustCompile(`revision \d+`) // the number depends on timing
	got := revision.ReplaceAllString(string(out), "revision N")
	for line := range strings.Lines(revision.ReplaceAllString(codeBlocks(t, tutorial, "text")+codeBlocks(t, readme, "console"), "revision N")) {
		if line = strings.TrimSpace(line); line != "..." && !strings.HasPrefix(line, "$ ") && !strings.Contains(got, line) {
			t.Errorf("the output does not contain %q", line)
		}
	}
	// Problems would precede the summary of "ztctl check", and ports that it could not check would follow it.
	if end := " 1 enforced\nseven\nfound no problem; checked 1 server, 2 instances and 1 connection\n"; !strings.HasSuffix(got, end) {
		t.Errorf("the output does not end with %q", end)
	}
	if left, err := os.ReadDir(work); err != nil || len(left) > 0 {
		t.Errorf("after the cleanup, the directory contains %v (%v), want nothing", left, err)
	}
	if t.Failed() {
		t.Logf("%s", out)
	}
}

// codeBlocks returns the concatenated code blocks of one language on a Markdown page.
func codeBlocks(t *testing.T, page, language string) string {
	t.Helper()
	text, err := os.ReadFile(page)
	if err != nil {
		t.Fatal(err)
	}
	var blocks strings.Builder
	for _, m := range regexp.MustCompile("(?s)```"+language+"\n(.*?)```").FindAllSubmatch(text, -1) {
		blocks.Write(m[1])
	}
	if blocks.Len() == 0 {
		t.Fatalf("%s has no %s blocks", page, language)
	}
	return blocks.String()
}
