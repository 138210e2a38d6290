package main

import (
	"errors"
	"flag"
	"os/exec"
	"path/filepath"
	"regexp"
	"testing"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/cli/clitest"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/shell"
	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/internal/zttest/clidoc"
	"github.com/ztmesh/ztmesh/internal/zttest/cliflags"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
)

// TestEveryCommandHasAGroup checks that the help text lists every command under a task heading.
func TestEveryCommandHasAGroup(t *testing.T) {
	root := (program{&app.App{}}).root(nil)
	if _, err := cli.Prepare(root, nil, nil); err != nil { // adds the help and completion commands
		t.Fatal(err)
	}
	for _, c := range root.Commands() {
		if !c.IsAdditionalHelpTopicCommand() && !root.ContainsGroup(c.GroupID) {
			t.Errorf("%s has no group; add it with addGroup", c.CommandPath())
		}
	}
}

var updateReference = flag.Bool("update", false, "rewrite docs/reference/cli/ztctl.md")

// TestCLIReference checks that docs/reference/cli/ztctl.md matches the help text.
func TestCLIReference(t *testing.T) {
	clidoc.Check(t, (program{&app.App{}}).root(nil), *updateReference)
}

// TestManualCommands checks that every subcommand and flag in the manual exists.
func TestManualCommands(t *testing.T) {
	clidoc.CheckManual(t, (program{&app.App{}}).root(nil))
}

// TestExamples runs the examples from the help text against a real server, in the order in which they appear.
func TestExamples(t *testing.T) {
	examples := clitest.Examples(t, func() *cobra.Command { return (program{&app.App{}}).root(nil) })
	m := mesh.New(t, mesh.Config{})
	dir := t.TempDir()
	t.Setenv("HOME", filepath.Join(dir, "home"))
	t.Setenv("XDG_CACHE_HOME", "")
	t.Setenv("XDG_CONFIG_HOME", "")
	run := func(line string) {
		t.Helper()
		cmd := exec.Command("bash", "-c", line)
		cmd.Dir = dir
		out, err := cmd.CombinedOutput()
		var e *exec.ExitError
		if err != nil && !(errors.As(err, &e) && e.ExitCode() == app.ExitDenied) {
			t.Errorf("%s: %v\n%s", line, err, out)
		}
	}
	run("ztctl init shop --trust-domain " + m.TrustDomain)
	run("ztctl context import " + controlplane.DefaultAdminFile(m.Servers[0].Dir))
	run("ztctl apply -f shop")
	policies, err := filepath.Abs("../../controlplane/importer/testdata/examples")
	if err != nil {
		t.Fatal(err)
	}
	run("cp -RL " + shell.Quote(policies) + "/* .")
	ran := 0
	for _, line := range examples {
		if !notRun.MatchString(line) {
			ran++
			run(line)
		}
	}
	if ran < 40 {
		t.Errorf("only %d of %d examples were run", ran, len(examples))
	}
}

// notRun matches the examples that are parsed but not run, either because they need the reader's own files,
// servers, IDs, revisions, users or programs, or because they run until Ctrl-C.
var notRun = regexp.MustCompile(`[0-9a-f]{16}|\.admin\.yaml|/etc/|january|kustomize|jq |--watch|--follow|ztctl ui|log -f$|corp:|` +
	`ztctl onboard|ztctl connect|access request|ztctl init|ztctl explain|receipt \d|rollback \d|shadow end|unblock|block --instance|ledger|shop=|members (transfer|remove|promote|demote)|context (use|remove)|:740\d|\.token|` +
	`ztctl log(in|out)|admin remove|admin add|audit.log|ztbackup|key (rotate|drop)|ca (taint|revoke)|ca renew ztd|--cancel|ztctl promote|kubectl|credential (set|unset|undo|refresh|renew)|session end`)

// TestTimeFlags checks that every duration accepts days, and that every period accepts absolute times.
func TestTimeFlags(t *testing.T) {
	cliflags.CheckTimes(t, (program{&app.App{}}).root(nil))
}
