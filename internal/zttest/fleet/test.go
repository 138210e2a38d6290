package fleet

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/envoy"
	"github.com/ztmesh/ztmesh/internal/zttest/settle"
	"github.com/ztmesh/ztmesh/internal/zttest/trial"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// Test is a cluster that belongs to one test. Most of its methods fail the test on an error.
type Test struct {
	*Cluster
	T        *testing.T
	Block    zttest.Block
	Patience time.Duration // the timeout for each wait
}

// NewTest returns a cluster that has no servers yet. It builds the programs with failpoints and with the
// given additional "go build" flags. When the test ends, the processes are stopped and the directory is
// removed. If the test fails, the logs and data directories are kept instead, and the last lines of each log
// are printed.
func NewTest(t *testing.T, patience time.Duration, flags ...string) *Test {
	t.Helper()
	return newTest(t, patience, programs(t, flags))
}

// NewNormalTest is like NewTest, but uses programs without failpoints.
func NewNormalTest(t *testing.T, patience time.Duration) *Test {
	t.Helper()
	c := newTest(t, patience, zttest.Programs(t))
	c.NoFailpoints = true
	return c
}

func newTest(t *testing.T, patience time.Duration, bin string) *Test {
	t.Helper()
	zttest.ClaimSlot(t)
	dir, err := os.MkdirTemp("", "zt") // Unix sockets need a short path
	if err != nil {
		t.Fatal(err)
	}
	c := &Test{
		Cluster: &Cluster{Site: &Site{Bin: bin, Dir: filepath.Join(dir, "site"), Env: Environment()}},
		T:       t, Patience: patience,
	}
	t.Cleanup(func() {
		for _, s := range c.Servers {
			s.Kill()
		}
		if t.Failed() {
			for _, s := range c.Servers {
				t.Logf("--- the last lines of %s\n%s", c.Log(s.Name), zttest.Tail(c.Log(s.Name), 20))
			}
			t.Logf("the logs and data directories are kept in %s", c.Dir)
			return
		}
		if err := os.RemoveAll(dir); err != nil {
			t.Error(err)
		}
	})
	c.Block, err = zttest.NewBlock()
	c.Check(err)
	c.Check(os.MkdirAll(c.Path("log"), 0o700))
	return c
}

// The programs function returns a directory of binaries that were built with failpoints. Tests share one
// directory, unless they need additional build flags.
func programs(t *testing.T, flags []string) (dir string) {
	t.Helper()
	var err error
	if len(flags) == 0 {
		dir, err = zttest.FailpointPrograms()
	} else {
		dir = t.TempDir()
		err = zttest.Build(dir, slices.Concat([]string{"-tags=failpoints"}, flags, zttest.ProgramPackages)...)
	}
	if err != nil {
		t.Fatal(err)
	}
	return dir
}

// Check fails the test if err is not nil. If err refers to a log file, Check also prints the last lines of
// that file.
func (c *Test) Check(err error) {
	c.T.Helper()
	if err == nil {
		return
	}
	var f *zttest.Failure
	if errors.As(err, &f) {
		err = fmt.Errorf("%w\n--- the last lines of %s\n%s", err, f.Log, zttest.Tail(f.Log, 20))
	}
	c.T.Fatal(err)
}

// Context returns a context that is canceled when the test ends or after Patience.
func (c *Test) Context() context.Context {
	ctx, cancel := context.WithTimeout(c.T.Context(), c.Patience)
	c.T.Cleanup(cancel)
	return ctx
}

// Until is like the package-level [Until], but it fails the test on an error.
func (c *Test) Until(what string, ok func(context.Context) error) {
	c.T.Helper()
	c.Check(Until(c.Context(), what, ok))
}

// Path returns a path in the test's directory.
func (c *Test) Path(elem ...string) string { return filepath.Join(c.Dir, filepath.Join(elem...)) }

// StartThree creates and starts three servers with the given flags.
func (c *Test) StartThree(trustDomain string, flags ...string) {
	c.T.Helper()
	var servers []*Server
	for n := 1; n <= 3; n++ {
		servers = append(servers, &Server{Name: fmt.Sprintf("ztd-%d", n), Host: c.Block.At(n), Flags: flags})
	}
	c.Check(c.Begin(c.Context(), trustDomain, servers))
}

// WaitServersKnown waits until the first admin's credential file lists the given number of servers.
func (c *Test) WaitServersKnown(servers int) {
	c.T.Helper()
	c.Until("the first admin's credential to list all servers", func(context.Context) error {
		b, err := os.ReadFile(c.Path("ztd-1.admin.yaml"))
		if n := strings.Count(string(b), ":7400"); err == nil && n < servers {
			err = fmt.Errorf("the credential lists only %d of %d servers", n, servers)
		}
		return err
	})
}

// LeaderIndex returns the index of the current leader.
func (c *Test) LeaderIndex() int {
	c.T.Helper()
	n, err := c.Leader(c.Context())
	c.Check(err)
	return n
}

// Settle waits until the running servers and the connected proxies have converged; see [settle.Wait]. The given
// proxies, which are instance IDs or addresses, must be connected.
func (c *Test) Settle(proxies ...string) {
	c.T.Helper()
	var servers []settle.Server
	for n, s := range c.Servers {
		if s.Running() {
			servers = append(servers, settle.Admin(c.API(n)))
		}
	}
	c.Check(settle.Wait(c.Context(), servers, proxies...))
}

// Apply applies documents through server n, and waits until the mesh has settled.
func (c *Test) Apply(n int, req *ztv1.ApplyRequest) (revision uint64) {
	c.T.Helper()
	revision = c.Submit(n, req)
	c.Settle()
	return revision
}

// Submit is like Apply, but returns when the server has accepted the documents, so it suits tests of outages and NACKs.
func (c *Test) Submit(n int, req *ztv1.ApplyRequest) (revision uint64) {
	c.T.Helper()
	c.Until("the apply to succeed", func(ctx context.Context) error {
		resp, err := c.API(n).Apply(ctx, req)
		revision = resp.GetRevision()
		return err
	})
	return revision
}

// Documents returns a request to apply yaml.
func Documents(yaml string) *ztv1.ApplyRequest {
	return &ztv1.ApplyRequest{Files: []*ztv1.File{{Name: "spec.yaml", Content: []byte(yaml)}}}
}

// WorkloadToken writes a new join token for a workload to a file and returns its path.
func (c *Test) WorkloadToken(name, workload string) (file string) {
	c.T.Helper()
	token, err := c.Token(c.Context(), workload)
	c.Check(err)
	file, err = c.TokenFile(name, token)
	c.Check(err)
	return file
}

// Agent runs ztagent with the given flags until the test ends. The name parameter is the name of the agent's
// data directory. Agent returns once ztagent has received its certificates.
func (c *Test) Agent(name string, flags ...string) *zttest.Process {
	c.T.Helper()
	p, err := zttest.Start(zttest.Command{
		Name: name, Path: c.Program("ztagent"), Dir: c.Dir, Env: c.Env, Log: c.Log(name),
		Args: slices.Concat([]string{"run", "--data-dir", name}, flags),
	})
	c.Check(err)
	c.T.Cleanup(func() {
		p.Stop(10 * time.Second)
		if c.T.Failed() {
			c.T.Logf("--- the last lines of %s\n%s", p.Log(), zttest.Tail(p.Log(), 20))
		}
	})
	c.Check(p.Await(c.Context(), "its certificates", func(context.Context) error {
		b, err := os.ReadFile(p.Log())
		if err == nil && !strings.Contains(string(b), `"msg":"serving"`) {
			err = errors.New(`the agent has not logged "msg":"serving"`)
		}
		return err
	}))
	return p
}

// AgentWithEnvoy runs an agent and its Envoy proxy, which connect to all servers. The agent is named after
// the workload, without the namespace. The address and egress parameters are indexes into c.Block, the test's
// range of loopback addresses. The proxy accepts calls from peers at the first of these addresses, and calls
// from the local application at the second.
func (c *Test) AgentWithEnvoy(workload string, address, egress int) {
	c.T.Helper()
	binary, err := envoy.Find()
	c.Check(err)
	_, name, _ := strings.Cut(workload, "/")
	c.Agent(name, slices.Concat(c.ServerFlags(), []string{
		"--workload", workload, "--token-file", c.WorkloadToken(name, workload), "--envoy", binary, "--envoy-concurrency", "1",
		"--address", c.Block.At(address), "--egress-address", c.Block.At(egress),
	})...)
}

// ServerFlags returns one --server flag for each server, for use with ztagent and "ztctl bootstrap".
func (c *Test) ServerFlags() (flags []string) {
	for _, s := range c.Servers {
		flags = append(flags, "--server", s.Node())
	}
	return flags
}

// Deadline returns the time when a long-running test must stop, which is ZT_MINUTES minutes from now. It
// returns the zero time if ZT_MINUTES is not set.
func Deadline(t *testing.T) time.Time {
	t.Helper()
	if os.Getenv("ZT_MINUTES") == "" {
		return time.Time{}
	}
	return time.Now().Add(time.Duration(trial.Number(t, "ZT_MINUTES", 0)) * time.Minute)
}

// Get calls a service through a proxy's egress port, as an application would. If the status is not 200, it
// returns an error that starts with the status code.
func Get(ctx context.Context, client *http.Client, egress, service, path string) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+net.JoinHostPort(egress, strconv.Itoa(xds.EgressPort))+path, nil)
	if err != nil {
		return err
	}
	req.Host = service
	resp, err := client.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	if err == nil && resp.StatusCode != http.StatusOK {
		err = fmt.Errorf("%s %q", resp.Status, body)
	}
	return err
}

// WantDenied checks that an error from [Get] is a denial. It returns nil if a proxy denied the request.
// Otherwise, it returns an error.
func WantDenied(err error) error {
	if err == nil || !strings.HasPrefix(err.Error(), "403 ") {
		return fmt.Errorf("the proxy should have denied the request with 403, got: %v", err)
	}
	return nil
}
