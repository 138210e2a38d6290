// Command run runs the tests of named parts. The make targets in test/suites.mk call it in the repository root:
//
//	run test LIST PARTS go test -json FLAG...   run the parts, which are separated by spaces
//	run omitted LIST PARTS                      print how many tests the parts omit, and the commands for those
//
// The flag -run of go test applies to all packages, but test names repeat. The first form therefore makes go test start
// each test binary through this command, which adds the package's own pattern.
package main

import (
	"bufio"
	"encoding/json"
	"errors"
	"fmt"
	"go/build"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"

	"github.com/ztmesh/ztmesh/internal/zttest/parts"
)

const module = "github.com/ztmesh/ztmesh/"

func main() {
	err := errors.New("usage: run test LIST PARTS go test -json FLAG..., or run omitted LIST PARTS")
	switch args := os.Args[1:]; {
	case len(args) >= 3 && args[0] == "exec":
		err = execBinary(args[1], args[2], args[3:])
	case len(args) >= 5 && args[0] == "test":
		err = test(args[1], strings.Fields(args[2]), args[3:])
	case len(args) == 3 && args[0] == "omitted":
		err = printOmitted(args[1], strings.Fields(args[2]))
	}
	if _, reported := errors.AsType[*exec.ExitError](err); err != nil && !reported {
		fmt.Fprintln(os.Stderr, err)
	}
	if err != nil {
		os.Exit(1)
	}
}

// load returns the tests of a list that exist on this platform. If names is not nil, it returns only those parts.
func load(list string, names []string) ([]parts.Selection, error) {
	root := os.DirFS(".")
	tests, err := parts.Find(root)
	if err != nil {
		return nil, err
	}
	all, err := parts.Load(root, list, tests)
	if err != nil {
		return nil, err
	}
	for _, name := range names {
		if !slices.ContainsFunc(all, func(s parts.Selection) bool { return s.Part == name }) {
			return nil, fmt.Errorf("%s has no part %q", list, name)
		}
	}
	return slices.DeleteFunc(all, func(s parts.Selection) bool {
		if names != nil && !slices.Contains(names, s.Part) {
			return true
		}
		platform := build.Default
		platform.BuildTags = strings.Split(s.Tags, ",")
		matches, err := platform.MatchFile(s.Package, s.File)
		return !matches && err == nil // go test reports the error
	}), nil
}

// test runs a go test command once for each set of build tags, and checks that every selected test has run.
func test(list string, names, command []string) error {
	selected, err := load(list, names)
	if err != nil {
		return err
	}
	byTags := map[string][]parts.Selection{}
	for _, s := range selected {
		byTags[s.Tags] = append(byTags[s.Tags], s)
	}
	ran := map[string]bool{}
	for _, tags := range slices.Sorted(maps.Keys(byTags)) {
		err = errors.Join(err, goTest(command, tags, byTags[tags], ran))
	}
	if err != nil || slices.ContainsFunc(command, regexp.MustCompile(`^--?(run|skip|list)(=|$)`).MatchString) {
		return err // the user's own selection replaces the list
	}
	for _, s := range selected {
		for _, name := range s.Names() {
			if !ran[module+s.Package+" "+name] {
				err = errors.Join(err, fmt.Errorf("%s selects %s in %s, but that test did not run", list, name, s.Package))
			}
		}
	}
	return err
}

// passLine also matches the results that a test prints after it has rerun itself in a subprocess, which have no events.
var passLine = regexp.MustCompile(`^\s*--- PASS: (\S+) \(`)

// goTest runs tests that have the same build tags. It copies the events of go test to stdout, and records the tests that pass.
func goTest(command []string, tags string, selected []parts.Selection, passed map[string]bool) error {
	self, err := os.Executable()
	if err != nil {
		return err
	}
	patterns, err := writePatterns(selected)
	if err != nil {
		return err
	}
	defer os.Remove(patterns)
	args := slices.Concat(command[1:2], []string{"-count", "1", "-exec", fmt.Sprintf("'%s' exec '%s'", self, patterns)})
	if tags != parts.None && tags != parts.Race {
		args = append(args, "-tags", tags)
	}
	for _, s := range selected {
		if !slices.Contains(args, "./"+s.Package) {
			args = append(args, "./"+s.Package)
		}
	}
	cmd := exec.Command(command[0], append(args, command[2:]...)...)
	cmd.Stderr = os.Stderr
	stdout, err := cmd.StdoutPipe()
	if err == nil {
		err = cmd.Start()
	}
	if err != nil {
		return err
	}
	for lines := bufio.NewReader(stdout); ; {
		line, err := lines.ReadBytes('\n')
		os.Stdout.Write(line)
		var event struct{ Package, Output string }
		if json.Unmarshal(line, &event) == nil {
			if m := passLine.FindStringSubmatch(event.Output); m != nil {
				passed[event.Package+" "+m[1]] = true
			}
		}
		if err != nil {
			return cmd.Wait()
		}
	}
}

// writePatterns saves the patterns of each package in a temporary file, and returns the file's name.
func writePatterns(selected []parts.Selection) (string, error) {
	patterns := map[string][]string{}
	for _, s := range selected {
		dir, err := realPath(s.Package)
		if err != nil {
			return "", err
		}
		for _, name := range s.Names() {
			patterns[dir] = append(patterns[dir], "^"+strings.ReplaceAll(regexp.QuoteMeta(name), "/", "$/^")+"$")
		}
	}
	file, err := os.CreateTemp("", "ztmesh-part-*.json")
	if err != nil {
		return "", err
	}
	return file.Name(), errors.Join(json.NewEncoder(file).Encode(patterns), file.Close())
}

func realPath(dir string) (string, error) {
	dir, err := filepath.Abs(dir)
	if err != nil {
		return "", err
	}
	return filepath.EvalSymlinks(dir)
}

// execBinary replaces this process with a test binary. A later -test.run in args overrides the package's pattern.
func execBinary(file, binary string, args []string) error {
	content, err := os.ReadFile(file)
	if err != nil {
		return err
	}
	var patterns map[string][]string
	if err := json.Unmarshal(content, &patterns); err != nil {
		return err
	}
	dir, err := realPath(".")
	if err != nil {
		return err
	}
	return syscall.Exec(binary, slices.Concat([]string{binary, "-test.run=" + strings.Join(patterns[dir], "|")}, args), os.Environ())
}

func printOmitted(list string, names []string) error {
	selected, err := load(list, names)
	if err != nil {
		return err
	}
	all, err := load("test/parts.txt", nil)
	if err != nil {
		return err
	}
	included := map[parts.Test]bool{}
	for _, s := range selected {
		included[s.Test] = s.Subtests == nil
	}
	var scenarios, others int
	var otherParts []string
	for _, s := range all {
		switch {
		case s.Tags == parts.Race || included[s.Test]:
		case s.Tags == parts.None:
			scenarios++
		default:
			if others++; !slices.Contains(otherParts, s.Part) {
				otherParts = append(otherParts, s.Part)
			}
		}
	}
	fmt.Printf(`Not counting subtests, this target ran %d tests and omitted %d:
  %4d further scenarios with servers and Envoys. To run them: make test-scenarios
  %4d tests that need root or third-party software. To run them: make test-part PART=NAME
       NAME is one of: %s
`, len(selected), scenarios+others, scenarios, others, strings.Join(otherParts, " "))
	return nil
}
