package parts_test

import (
	"fmt"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/internal/zttest/parts"
)

func load(t *testing.T, list string) (lines []string, err error) {
	t.Helper()
	const test, fuzz = "package p\nfunc TestA(t *testing.T) {}\n", "func FuzzB(f *testing.F) {}\n"
	root := fstest.MapFS{}
	for name, text := range map[string]string{
		"list":                  list,
		"a/x_test.go":           test + fuzz + "func TestMain(m *testing.M) {}\n",
		"a/system_test.go":      "//go:build linux && system\n\npackage p\nfunc TestC(t *testing.T) {}\n",
		"a/b/x_test.go":         "//go:build !race\n\n" + test,
		"ab/x_test.go":          "package p\nfunc Example() {\n\t// Output:\n}\nfunc Example_compiled() {\n}\n",
		"a/testdata/x_test.go":  test,
		"module/go.mod":         "",
		"module/tool/x_test.go": test,
	} {
		root[name] = &fstest.MapFile{Data: []byte(text)}
	}
	tests, err := parts.Find(root)
	if err != nil {
		t.Fatal(err)
	}
	selections, err := parts.Load(root, "list", tests)
	for _, s := range selections {
		lines = append(lines, fmt.Sprint(s.Part, " ", s.Package, " ", s.Names()))
	}
	return lines, err
}

func TestLoad(t *testing.T) {
	got, err := load(t, `
# The most specific line decides.
all   -      ./...
below -      ./a/...
exact -      ./a
named -      ./a TestA # not the test of the same name in a/b
root  system ./... TestC/one TestC/two/three
again race   ./a/...
-     race   ./a
`)
	want := []string{
		"all ab [Example]", "below a/b [TestA]", "exact a [FuzzB]", "named a [TestA]", "root a [TestC/one TestC/two/three]", "again a/b [TestA]",
	}
	if diff := cmp.Diff(want, got); err != nil || diff != "" {
		t.Errorf("got the error %v and this difference (-want +got):\n%s", err, diff)
	}
}

func TestLoadRejects(t *testing.T) {
	for list, want := range map[string]string{
		"one - ./a\ntwo - ./a":                 "list:1 and list:2 both select a.TestA",
		"one - ./a TestA/x\ntwo - ./a TestA/y": "list:1 and list:2 both select a.TestA",
		"one - ./a TestA TestMissing":          `list:1: no test matches "- ./a TestMissing"`,
		"one - ./a TestC":                      "no test matches",
		"one - ./a/b/...\ntwo - ./a/b":         "list:1: no test matches",
		"\none ./a TestA":                      "list:2: want a part, a build tag, a package pattern",
	} {
		if _, err := load(t, list); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: got the error %v, want %q", list, err, want)
		}
	}
}
