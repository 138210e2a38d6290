package parts

import (
	"io/fs"
	"path"
	"regexp"
	"slices"
	"strings"
)

// A Test is a top-level test, a fuzz target, or an example that has output.
type Test struct {
	Package string // the directory, relative to the repository root
	Name    string
	Tag     string // the build tag of the test's suite, or None
	File    string // the base name
}

func (t Test) String() string { return t.Package + "." + t.Name }

var (
	testFunction    = regexp.MustCompile(`(?m)^func ((?:Test|Fuzz)\w*)\(\w+ \*testing\.[TF]\)`)
	exampleFunction = regexp.MustCompile(`(?ms)^func (Example\w*)\(\) \{$.*?^\}$`)
	buildConstraint = regexp.MustCompile(`(?m)^//go:build .*`)
	buildTag        = regexp.MustCompile(`\w+`)
)

// conditions are the build tags that describe the build instead of selecting a suite.
var conditions = []string{"linux", "unix", "race"}

// Find returns all tests of the repository's main module, for every platform and build tag.
func Find(root fs.FS) (tests []Test, err error) {
	err = fs.WalkDir(root, ".", func(name string, d fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case d.IsDir():
			return skipDir(root, name)
		case !strings.HasSuffix(name, "_test.go"):
			return nil
		}
		source, err := fs.ReadFile(root, name)
		tag := suiteOf(string(source))
		for _, function := range testsIn(string(source)) {
			tests = append(tests, Test{Package: path.Dir(name), Name: function, Tag: tag, File: d.Name()})
		}
		return err
	})
	return tests, err
}

// skipDir returns fs.SkipDir for the directories that the pattern ./... does not match.
func skipDir(root fs.FS, dir string) error {
	base := path.Base(dir)
	_, err := fs.Stat(root, path.Join(dir, "go.mod"))
	if dir != "." && (err == nil || base[0] == '.' || base[0] == '_' || base == "testdata" || base == "node_modules") {
		return fs.SkipDir
	}
	return nil
}

func testsIn(source string) (names []string) {
	for _, m := range testFunction.FindAllStringSubmatch(source, -1) {
		names = append(names, m[1])
	}
	for _, m := range exampleFunction.FindAllStringSubmatch(source, -1) {
		if strings.Contains(m[0], "// Output:") {
			names = append(names, m[1])
		}
	}
	return names
}

func suiteOf(source string) string {
	header, _, _ := strings.Cut(source, "\npackage ")
	for _, tag := range buildTag.FindAllString(strings.TrimPrefix(buildConstraint.FindString(header), "//go:build"), -1) {
		if !slices.Contains(conditions, tag) {
			return tag
		}
	}
	return None
}
