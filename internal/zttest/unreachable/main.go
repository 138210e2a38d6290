// Command unreachable reports the functions and methods that no shipped program can call, even if tests call them.
// make check runs it in the module's root directory.
//
// It follows type-checked references from the programs' main functions, from the libraries, and from the deprecated
// functions of public packages. Test harnesses are checked separately, so a call from a harness does not keep a product
// function alive.
//
// golang.org/x/tools/cmd/deadcode cannot do this job. Once a type can reach an interface value, even as a field of
// another type, deadcode assumes that reflection calls all of its exported methods.
package main

import (
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
)

// harnesses lists the directories whose code exists for tests, benchmarks and examples.
var harnesses = []string{"cmd/ztbench", "deploy/demo", "deploy/sample", "docs/examples", "internal/zttest", "test"}

// libraries lists the packages whose exported names exist for other programs.
var libraries = []string{"client", "cmd/cli/clitest"}

// exceptions gives the reason for keeping each function that the check would report. The functions that an exception
// calls need no entry.
var exceptions = map[string]string{
	"controlplane.Server.Addresses":        "a program that embeds a server needs the ports that the server chose",
	"controlplane.Server.ID":               "a program that embeds a server needs its member ID",
	"controlplane/spec.Problems.Err":       "a program that parses specs needs the problems as an error",
	"store.Store.TransferLeadership":       "it was released, and the tests of several packages move the leader with it",
	"internal/benchport.With":              "only ztbench may open the insecure port, but the context key is private to the package",
	"internal/failpoint.Names":             "the tests of several packages share this list, which also documents the failpoints",
	"internal/ingress.Listeners.Serves":    "it was released as a method of spec.Listeners",
	"internal/ingress.Listeners.ServesAny": "it was released as a method of spec.Listeners",
	"internal/wire/xdswire.Train":          "a test of the reconciler regenerates the dictionary with it, and it needs the private encoder",
}

const advice = `Call each unreachable function from the product, or delete it. If it was released, mark it as deprecated instead. If only
tests need it, move it to a _test.go file or to internal/zttest. If that is impossible, or if only reflection or other
programs call it, add it with a reason to the exceptions in internal/zttest/unreachable/main.go.`

func main() {
	problems, err := check(".", exceptions)
	if err != nil {
		fmt.Fprintln(os.Stderr, "unreachable:", err)
		os.Exit(2)
	}
	if len(problems) > 0 {
		fmt.Fprintf(os.Stderr, "%s\n\n%s\n", strings.Join(problems, "\n"), advice)
		os.Exit(1)
	}
}

// check returns one line for each unreachable function of the module in dir, and for each stale exception.
func check(dir string, exceptions map[string]string) (problems []string, err error) {
	m, err := load(dir)
	if err != nil {
		return nil, err
	}
	g := newGraph(m)
	g.reach(g.productRoots...)
	var kept []*function
	for _, name := range slices.Sorted(maps.Keys(exceptions)) {
		i := slices.IndexFunc(g.functions, func(f *function) bool { return f.name == name })
		if i < 0 || g.reached[g.functions[i].object] {
			problems = append(problems, fmt.Sprintf("%s is reachable or no longer exists; remove it from the exceptions", name))
			continue
		}
		kept = append(kept, g.functions[i])
	}
	for _, f := range kept {
		g.reach(f.object)
	}
	report := func(harness bool, from string) {
		for _, f := range g.functions {
			if f.harness == harness && !g.reached[f.object] {
				problems = append(problems, fmt.Sprintf("%s: %s is unreachable from %s", f.position, f.name, from))
			}
		}
	}
	report(false, "the shipped programs and the libraries")
	g.reach(g.harnessRoots...)
	report(true, "the tests")
	return problems, nil
}
