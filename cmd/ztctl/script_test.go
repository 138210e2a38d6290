package main

import (
	"os"
	"regexp"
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
