package main

import (
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"github.com/rogpeppe/go-internal/testscript"

	"github.com/ztmesh/ztmesh/cmd/cli/clitest"
	"github.com/ztmesh/ztmesh/internal/zttest/envoy"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/internal/zttest/poll"
)

func TestMain(m *testing.M) { clitest.Main(m, "ztagent", main) }

// TestScript runs testdata/script/*.txtar with the real command, a real control plane and a
// real Envoy.
func TestScript(t *testing.T) {
	binary, err := envoy.Find()
	if err != nil {
		t.Fatal(err)
	}
	systemd := &clitest.Systemd{Patience: mesh.Patience}
	testscript.Run(t, testscript.Params{
		Dir:                 "testdata/script",
		RequireExplicitExec: true,
		UpdateScripts:       os.Getenv("UPDATE_SCRIPTS") != "",
		Setup: func(env *testscript.Env) error {
			// The path must be short enough for Unix sockets.
			state, err := os.MkdirTemp("", "zt")
			if err != nil {
				return err
			}
			env.Defer(func() { _ = os.RemoveAll(state) })
			env.Values[testKey{}] = env.T() // a testing.TB; see testscript.Run
			env.Setenv("STATE", state)
			env.Setenv("ENVOY", binary)
			return nil
		},
		Cmds: map[string]func(*testscript.TestScript, bool, []string){
			"cluster": cluster,
			"envoys":  envoys,
			"term":    term,
			"until":   until,
			"systemd": systemd.Listen, "notified": systemd.Notified,
		},
	})
}

// testKey is the key under which a script's environment stores the test.
type testKey struct{}

// cluster implements the script command "cluster FILE [WORKLOAD...]". It starts a control plane with the spec
// in FILE and sets $SERVER. For each workload, it writes a join token to NAME.token.
func cluster(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) == 0 {
		ts.Fatalf("usage: cluster spec [workload...]")
	}
	m := mesh.New(ts.Value(testKey{}).(testing.TB), mesh.Config{})
	ts.Setenv("SERVER", m.Servers[0].Addresses().Node)
	m.Submit(ts.ReadFile(args[0]))
	for _, workload := range args[1:] {
		_, name, _ := strings.Cut(workload, "/")
		ts.Check(os.WriteFile(ts.MkAbs(name+".token"), []byte(m.Token(workload)), 0o600))
	}
}

// envoys implements the script command "envoys N". It waits until exactly N processes use the bootstrap
// configuration in $STATE.
func envoys(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) != 1 {
		ts.Fatalf("usage: envoys N")
	}
	want, err := strconv.Atoi(args[0])
	ts.Check(err)
	bootstrap := filepath.Join(ts.Getenv("STATE"), "bootstrap.json")
	have := 0
	await(ts, func() bool {
		pids, err := processes(bootstrap)
		ts.Check(err)
		have = len(pids)
		return have == want
	}, func() string { return fmt.Sprintf("%d envoys, not %d", have, want) })
}

// term sends SIGTERM to the agent that runs Envoy. The testscript kill command does not support that signal.
func term(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) != 0 {
		ts.Fatalf("usage: term")
	}
	pids, err := processes(filepath.Join(ts.Getenv("STATE"), "bootstrap.json"))
	ts.Check(err)
	if len(pids) != 1 {
		ts.Fatalf("%d envoys", len(pids))
	}
	raw, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pids[0]))
	ts.Check(err)
	// The format is "pid (command) state ppid ...".
	fields := strings.Fields(string(raw[strings.LastIndexByte(string(raw), ')')+1:]))
	parent, err := strconv.Atoi(fields[1])
	ts.Check(err)
	ts.Check(syscall.Kill(parent, syscall.SIGTERM))
}

// processes returns the PIDs of the processes that have arg on their command line. Exited processes never
// match, because their command line is empty.
func processes(arg string) (pids []int, err error) {
	dirs, err := filepath.Glob("/proc/[0-9]*")
	if err != nil || len(dirs) == 0 {
		return nil, fmt.Errorf("no processes in /proc: %w", err)
	}
	for _, dir := range dirs {
		raw, err := os.ReadFile(filepath.Join(dir, "cmdline"))
		if err != nil || !strings.Contains(string(raw), "\x00"+arg+"\x00") {
			continue // the process has exited or does not match
		}
		pid, err := strconv.Atoi(filepath.Base(dir))
		if err != nil {
			return nil, err
		}
		pids = append(pids, pid)
	}
	return pids, nil
}

// until implements the script command "until PATH". It waits until the file exists or, for a socket, until it
// accepts connections.
func until(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) != 1 {
		ts.Fatalf("usage: until path")
	}
	await(ts, func() bool {
		info, err := os.Stat(args[0])
		if err != nil || info.Mode().Type() != fs.ModeSocket {
			return err == nil
		}
		conn, err := net.Dial("unix", args[0])
		if err != nil {
			return false
		}
		return conn.Close() == nil
	}, func() string { return "no " + args[0] })
}

func await(ts *testscript.TestScript, ok func() bool, what func() string) {
	if err := poll.For(mesh.Patience, "a condition", poll.Equal(true, ok)); err != nil {
		ts.Fatalf("%v: %s", err, what())
	}
}
