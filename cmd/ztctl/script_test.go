package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"testing"

	"github.com/rogpeppe/go-internal/testscript"

	"github.com/ztmesh/ztmesh/cmd/cli/clitest"
)

func TestMain(m *testing.M) { clitest.Main(m, "ztctl", main) }

// TestScript runs the scripts in testdata/script, which check the output, files and exit codes of commands.
// Each script has its own home directory.
func TestScript(t *testing.T) {
	testscript.Run(t, testscript.Params{
		Dir:                 "testdata/script",
		RequireExplicitExec: true,
		UpdateScripts:       os.Getenv("UPDATE_SCRIPTS") != "",
		Setup: func(env *testscript.Env) error {
			env.Setenv("HOME", env.Getenv("WORK")+"/home")
			env.Setenv("GOGC", "1000") // saves a fifth of the CPU time of these short-lived processes
			newWorld(env)
			return nil
		},
		Cmds: map[string]func(*testscript.TestScript, bool, []string){
			"code":     code,
			"mode":     mode,
			"revision": revision,
			"server":   server, "envoy": runEnvoy, "port": port, "expand": expand, "instance": instanceID, "eventually": eventually,
			"loopback": loopback, "app": runApp, "request": request,
		},
	})
}

// revision implements the script command "revision NAME". It sets the variable NAME to the revision in the
// previous command's output.
func revision(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) != 1 {
		ts.Fatalf("usage: revision NAME")
	}
	told := regexp.MustCompile(`revision (\d+) `).FindStringSubmatch(ts.ReadFile("stdout"))
	if told == nil {
		ts.Fatalf("no revision in: %s", ts.ReadFile("stdout"))
	}
	ts.Setenv(args[0], told[1])
}

// code implements the script command "code N COMMAND...". It runs the command and checks that the exit code
// is N.
func code(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) < 2 {
		ts.Fatalf("usage: code N COMMAND...")
	}
	want, err := strconv.Atoi(args[0])
	ts.Check(err)
	err = ts.Exec(args[1], args[2:]...)
	got := 0
	var e *exec.ExitError
	if errors.As(err, &e) {
		got = e.ExitCode()
	} else {
		ts.Check(err)
	}
	if got != want {
		ts.Fatalf("exit code %d, want %d", got, want)
	}
}

// mode implements the script command "mode MODE FILE...". It checks the permissions of the files.
func mode(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) < 2 {
		ts.Fatalf("usage: mode MODE FILE...")
	}
	for _, f := range args[1:] {
		info, err := os.Stat(ts.MkAbs(f))
		ts.Check(err)
		if got := fmt.Sprintf("%04o", info.Mode().Perm()); got != args[0] {
			ts.Fatalf("%s has mode %s, want %s", f, got, args[0])
		}
	}
}

// instanceID implements the script command "instance VARIABLE DIR". It sets the variable to the ID of the
// instance that ztctl bootstrap enrolled in DIR.
func instanceID(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) != 2 {
		ts.Fatalf("usage: instance VARIABLE DIR")
	}
	var in struct{ Instance string }
	ts.Check(json.Unmarshal([]byte(ts.ReadFile(filepath.Join(args[1], "instance.json"))), &in))
	ts.Setenv(args[0], in.Instance)
}
