//go:build system

package hosts_test

import (
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest"
)

// TestReadmeByHand runs the commands of the local tutorial in an empty directory and a private network
// namespace. Every line of output that the tutorial or the README shows must appear in the real output.
func TestReadmeByHand(t *testing.T) {
	t.Parallel()
	const tutorial, readme = "../../../docs/getting-started/local.md", "../../../README.md"
	steps := codeBlocks(t, tutorial, "sh")
	build := "make build envoy && export PATH=$PWD/bin:$PATH\n"
	built := "export PATH=" + zttest.Programs(t) + ":$PATH; mkdir -p .tools/envoy/bin; ln -s $ZT_ENVOY .tools/envoy/bin/envoy\n"
	if !strings.HasPrefix(steps, build) {
		t.Fatalf("the tutorial does not begin with %q", build)
	}
	zttest.ClaimSlot(t)
	cmd := exec.Command("unshare", "--net", "--pid", "--fork", "--kill-child", "timeout", "-k", "1", "600", "bash", "-s")
	cmd.Stdin = strings.NewReader("ip link set lo up\n" + strings.Replace(steps, build, built, 1))
	cmd.Dir = t.TempDir()
	out, err := cmd.CombinedOutput()
	if err != nil {
		t.Errorf("the tutorial failed: %v", err)
	}
	for line := range strings.Lines(codeBlocks(t, tutorial, "text") + codeBlocks(t, readme, "console")) {
		if line = strings.TrimSpace(line); line != "..." && !strings.HasPrefix(line, "$ ") && !strings.Contains(string(out), line) {
			t.Errorf("the output does not contain %q", line)
		}
	}
	for _, workload := range []string{"demo/orders", "demo/web"} {
		if !regexp.MustCompile(`(?m)^` + workload + ` .* current `).Match(out) {
			t.Errorf("ztctl status does not list %s as current", workload)
		}
	}
	if left, err := os.ReadDir(cmd.Dir); err != nil || len(left) != 1 {
		t.Errorf("after the cleanup, the directory contains %v (%v), want only .tools", left, err)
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
