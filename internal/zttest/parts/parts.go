// Package parts reads test/parts.txt and test/ci.txt, which divide the tests into named parts.
// The comment at the top of test/parts.txt describes the format.
package parts

import (
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strings"
)

const (
	// None stands for no build tag, and for no part.
	None = "-"
	// Race is the tag of the lines that repeat untagged tests with the race detector.
	Race = "race"
)

// A Selection is a test in a part.
type Selection struct {
	Test
	Part     string
	Tags     string   // the line's build tags, separated by commas, or None
	Subtests []string // paths below the test, such as "calls/names"; nil selects the whole test
}

// Names returns the full names of the selected subtests, or else the test's name.
func (s Selection) Names() []string {
	if s.Subtests == nil {
		return []string{s.Name}
	}
	var names []string
	for _, subtest := range s.Subtests {
		names = append(names, s.Name+"/"+subtest)
	}
	return names
}

// A rule is a line of a list, or one of the tests that the line names.
type rule struct {
	where         string // the file and line, for messages
	part, tags    string
	pattern       string // a directory, or a directory followed by /...
	test, subtest string // empty if the rule covers all tests, or the whole test
	tests         []Selection
}

// rank returns how specifically a rule describes a test, or -1 if the rule does not cover the test.
func (r *rule) rank(t Test) int {
	tag := r.tags[strings.LastIndex(r.tags, ",")+1:]
	if tag == Race {
		tag = None
	}
	dir, recursive := strings.CutSuffix(r.pattern, "/...")
	below := recursive && strings.HasPrefix("./"+t.Package+"/", dir+"/")
	const exact, named = 1 << 10, 1 << 11 // longer than any directory name
	switch {
	case tag != t.Tag || !below && dir != "./"+t.Package || r.test != "" && r.test != t.Name:
		return -1
	case r.test != "":
		return named
	case !recursive:
		return exact
	}
	return len(dir)
}

// Load assigns tests to the parts of a list. The result has the order of the list's lines, and omits the tests that
// have no part. Load fails if a line selects nothing, or if two equally specific lines cover one test.
func Load(root fs.FS, list string, tests []Test) (selections []Selection, err error) {
	rules, err := parse(root, list)
	if err != nil {
		return nil, err
	}
	var errs []error
	for _, race := range []bool{false, true} {
		competing := slices.DeleteFunc(slices.Clone(rules), func(r *rule) bool { return (r.tags == Race) != race })
		for _, t := range tests {
			errs = append(errs, assign(t, competing))
		}
	}
	for _, r := range rules {
		if r.tests == nil {
			errs = append(errs, fmt.Errorf("%s: no test matches %q; correct the line or remove it", r.where, strings.TrimSpace(r.tags+" "+r.pattern+" "+r.test)))
		} else if r.part != None {
			selections = append(selections, r.tests...)
		}
	}
	return selections, errors.Join(errs...)
}

// assign adds a test to its most specific rule.
func assign(t Test, rules []*rule) error {
	var best []*rule
	highest := 0
	for _, r := range rules {
		if rank := r.rank(t); rank > highest {
			best, highest = []*rule{r}, rank
		} else if rank == highest {
			best = append(best, r)
		}
	}
	if best == nil {
		return nil
	}
	s := Selection{Test: t, Part: best[0].part, Tags: best[0].tags}
	for _, r := range best {
		if len(best) > 1 && (r.subtest == "" || r.part != s.Part) {
			return fmt.Errorf("%s and %s both select %s; keep only one of them", best[0].where, best[len(best)-1].where, t)
		}
		if r.subtest != "" {
			s.Subtests = append(s.Subtests, r.subtest)
			r.tests = []Selection{} // the first rule carries the subtests of all
		}
	}
	best[0].tests = append(best[0].tests, s)
	return nil
}

func parse(root fs.FS, list string) (rules []*rule, err error) {
	text, err := fs.ReadFile(root, list)
	if err != nil {
		return nil, err
	}
	for n, line := range strings.Split(string(text), "\n") {
		line, _, _ = strings.Cut(line, "#")
		words, where := strings.Fields(line), fmt.Sprint(list, ":", n+1)
		switch {
		case len(words) == 0:
			continue
		case len(words) < 3 || !strings.HasPrefix(words[2], "./"):
			return nil, fmt.Errorf(`%s: want a part, a build tag, a package pattern and optionally tests, as in "hosts system ./agent/..."`, where)
		case len(words) == 3:
			words = append(words, "")
		}
		for _, name := range words[3:] {
			test, subtest, _ := strings.Cut(name, "/")
			rules = append(rules, &rule{where: where, part: words[0], tags: words[1], pattern: words[2], test: test, subtest: subtest})
		}
	}
	return rules, nil
}
