package store_test

import (
	"bytes"
	"context"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// ztdProcess is a ztd process that runs from the data directory of a [mesh.Server].
type ztdProcess struct {
	cmd   *exec.Cmd
	ready time.Duration // how long the process took to become ready
}

// runReal starts ztd in place of a stopped server, and waits until it is ready.
func runReal(t testing.TB, bin string, s *mesh.Server) *ztdProcess {
	t.Helper()
	r := startReal(t, bin, s)
	r.wait(t, s)
	return r
}

// startReal starts ztd in place of a stopped server.
func startReal(t testing.TB, bin string, s *mesh.Server) *ztdProcess {
	t.Helper()
	address := s.Addresses()
	cmd := exec.CommandContext(context.WithoutCancel(t.Context()), filepath.Join(bin, "ztd"), "run", "--data-dir", s.Dir,
		"--admin-listen", address.Admin, "--node-listen", address.Node, "--cluster-listen", address.Cluster, "--local-listen", address.Local)
	var log bytes.Buffer
	cmd.Stderr = &log
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	r := &ztdProcess{cmd: cmd}
	t.Cleanup(func() {
		r.kill()
		if t.Failed() {
			t.Logf("log of ztd:\n%s", &log)
		}
	})
	return r
}

// wait waits until the server reports that it is ready.
func (r *ztdProcess) wait(t testing.TB, s *mesh.Server) {
	t.Helper()
	start := time.Now()
	mesh.Until(t, "ztd is ready", func() bool {
		resp, err := http.Get("http://" + s.Addresses().Local + "/readyz")
		if err != nil {
			return false
		}
		resp.Body.Close()
		return resp.StatusCode == http.StatusOK
	})
	r.ready = time.Since(start)
}

// kill kills the process if it is still running, and waits for it to exit.
func (r *ztdProcess) kill() {
	if r.cmd.ProcessState == nil {
		_ = r.cmd.Process.Kill()
		_ = r.cmd.Wait() // always fails, because the process was killed
	}
}

// memory returns the peak resident memory of the process, in MiB.
func (r *ztdProcess) memory(t testing.TB) int {
	t.Helper()
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", r.cmd.Process.Pid))
	if err != nil {
		t.Fatal(err)
	}
	_, line, _ := strings.Cut(string(status), "VmHWM:")
	fields := strings.Fields(line)
	if len(fields) == 0 {
		t.Fatalf("no VmHWM in %s", status)
	}
	kib, err := strconv.Atoi(fields[0])
	if err != nil {
		t.Fatal(err)
	}
	return kib >> 10
}

// ztctl runs ztctl with a contexts file, and returns its output.
func ztctl(t testing.TB, bin, contexts string, args ...string) string {
	t.Helper()
	var out, errs bytes.Buffer
	cmd := exec.CommandContext(t.Context(), filepath.Join(bin, "ztctl"), append(args, "--config", contexts)...)
	cmd.Stdout, cmd.Stderr = &out, &errs
	if err := cmd.Run(); err != nil {
		t.Fatalf("ztctl %s: %v\n%s", strings.Join(args, " "), err, &errs)
	}
	return out.String()
}

// realCluster creates a mesh, and replaces its servers with ztd processes.
func realCluster(t testing.TB, bin string, servers int) (m *mesh.Mesh, running []*ztdProcess) {
	t.Helper()
	m = mesh.New(t, mesh.Config{Servers: servers})
	m.WaitJoined()
	for _, s := range m.Servers {
		s.Stop()
	}
	for _, s := range m.Servers {
		running = append(running, startReal(t, bin, s))
	}
	for i, s := range m.Servers {
		running[i].wait(t, s)
	}
	return m, running
}

// applyLarge applies a large spec with ztctl and returns how long that took. It checks that all documents are
// committed in a single revision.
func applyLarge(t testing.TB, m *mesh.Mesh, bin string, workloads int) time.Duration {
	t.Helper()
	path := filepath.Join(t.TempDir(), "spec.yaml")
	if err := os.WriteFile(path, largeSpec(workloads), 0o600); err != nil {
		t.Fatal(err)
	}
	contexts := m.Contexts(m.Servers...)
	start := time.Now()
	out := ztctl(t, bin, contexts, "apply", "-f", path)
	took := time.Since(start)
	documents := workloads * (1 + grantsOfEach)
	if want := fmt.Sprintf("\n%d added, 0 changed, 0 removed\n", documents); !strings.Contains(out, want) {
		t.Fatalf("ztctl does not print %q: %.500s", want, out)
	}
	revisions := mesh.Retry(m, "the list of revisions", func() (*ztv1.ListRevisionsResponse, error) {
		return m.Servers[0].Admin().ListRevisions(t.Context(), &ztv1.ListRevisionsRequest{Detail: ztv1.Detail_DETAIL_NAMES})
	})
	if n := len(revisions.Revisions); n != 1 || len(revisions.Revisions[0].Changes) != documents {
		t.Fatalf("%d revisions, want one with all documents", n)
	}
	return took
}

// TestLargeSpec is a small version of BenchmarkReal that uses the real binaries. Applying 1,200 documents
// must create one revision, and changing one grant must create another. All documents must survive a restart.
func TestLargeSpec(t *testing.T) {
	t.Parallel()
	bin := zttest.Programs(t)
	zttest.ClaimSlot(t)
	m, running := realCluster(t, bin, 3)
	applyLarge(t, m, bin, 200)
	changed := filepath.Join(t.TempDir(), "one.yaml")
	one := grant("team-0", "service-0-calls-0", "workloads: [team-0/service-0]", "service-0", "[/x]")
	if err := os.WriteFile(changed, []byte(one), 0o600); err != nil {
		t.Fatal(err)
	}
	contexts := m.Contexts(m.Servers...)
	if out := ztctl(t, bin, contexts, "apply", "--merge", "-f", changed); !strings.Contains(out, "\n0 added, 1 changed, 0 removed\n") {
		t.Errorf("one changed grant: %s", out)
	}
	for i := range running {
		running[i].kill()
		running[i] = runReal(t, bin, m.Servers[i])
	}
	var resp *ztv1.ListDocumentsResponse
	var err error
	mesh.Until(t, "the first server answers", func() bool { // some servers may not know the new leader yet
		resp, err = m.Servers[0].Admin().ListDocuments(t.Context(), &ztv1.ListDocumentsRequest{Namespace: "team-0", Kind: "Grant"})
		return err == nil || !mesh.Retryable(err)
	})
	if err != nil || len(resp.Documents) != perNamespace*grantsOfEach {
		t.Errorf("after restarts: %d grants, %v", len(resp.GetDocuments()), err)
	}
}

// BenchmarkReal applies 10,000 workloads and 50,000 grants with the real ztctl, to clusters of one and three
// ztd processes. It measures the apply time, the memory usage and the restart time.
func BenchmarkReal(b *testing.B) {
	bin := zttest.Programs(b)
	for _, servers := range []int{1, 3} {
		b.Run(fmt.Sprint(servers), func(b *testing.B) {
			m, running := realCluster(b, bin, servers)
			took := applyLarge(b, m, bin, benchWorkloads())
			most := 0
			for _, r := range running {
				most = max(most, r.memory(b))
			}
			name := fmt.Sprintf("large-spec-by-ztctl-of-%d", servers)
			figure(name, took.Seconds(), "s", "<=", 30)
			figure(name+"-resident", float64(most), "MiB", "<=", 4096)
			running[0].kill()
			figure(fmt.Sprintf("restart-of-ztd-with-large-state-of-%d", servers), runReal(b, bin, m.Servers[0]).ready.Seconds(), "s", "<=", 5)
			for b.Loop() { // the measurements are already complete
			}
		})
	}
}

// benchWorkloads returns the number of workloads in a large spec. Set ZT_WORKLOADS to use a smaller number on
// a busy machine.
func benchWorkloads() int {
	if n, err := strconv.Atoi(os.Getenv("ZT_WORKLOADS")); err == nil {
		return n
	}
	return largeWorkloads
}
