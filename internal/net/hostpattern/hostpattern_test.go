package hostpattern_test

import (
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
)

var wildcards = []string{"*.a.x.test", "**.a.x.test", "*.x.test", "**.x.test", "*.test", "**.test", "*"}

func TestCovering(t *testing.T) {
	for name, want := range map[string]string{
		"b.a.x.test":   "b.a.x.test *.a.x.test **.a.x.test **.x.test **.test *",
		"*.x.test":     "*.x.test **.x.test **.test *",
		"localhost":    "localhost *",
		"[::1.2.3.4]":  "[::1.2.3.4] *",
		"db.shop.mesh": "db.shop.mesh",
		"a..test":      "a..test",
		"<b>.test":     "<b>.test",
	} {
		if got := strings.Join(slices.Collect(hostpattern.Covering(name)), " "); got != want {
			t.Errorf("Covering(%q) = %q, want %q", name, got, want)
		}
	}
}

// TestExpr checks that the expressions for proxies agree with Covers.
func TestExpr(t *testing.T) {
	matches := func(expr, host string) bool { return regexp.MustCompile("^(?:" + expr + ")$").MatchString(host) }
	long := strings.Repeat("a", 253-len(".x.test")) + ".x.test"
	for _, host := range []string{
		"x.test", "a.x.test", "b.a.x.test", "c.b.a.x.test", "ax.test", "a.xxtest", ".x.test", "a..x.test", "a_-.x.test", "a*.x.test", "a b.x.test",
		"", "test", "mesh", "a.mesh", "amesh", "10.0.0.1", "[::1]", "[x]", long, "a" + long,
	} {
		for _, w := range wildcards {
			got := matches(hostpattern.Expr(w), host) && matches(hostpattern.MatchableExpr, host) && !matches(hostpattern.MeshExpr, host)
			if want := hostpattern.Covers(w, host); got != want {
				t.Errorf("the expressions for %s match %q: %t, want %t", w, host, got, want)
			}
		}
	}
}

func TestExample(t *testing.T) {
	all := append([]string{"example.x.test", "*.example.x.test", "example"}, wildcards...)
	for set := range 1 << len(all) {
		known := func(name string) bool { i := slices.Index(all, name); return i >= 0 && set>>i&1 == 1 }
		for _, name := range all {
			if host := hostpattern.Example(name, known); known(name) && (hostpattern.Is(host) || hostpattern.Region(host, known) != name) {
				t.Fatalf("the example of %s is %s, which belongs to %s", name, host, hostpattern.Region(host, known))
			}
		}
	}
}

func TestCompare(t *testing.T) {
	if got := slices.SortedFunc(slices.Values(slices.Sorted(slices.Values(wildcards))), hostpattern.Compare); !slices.Equal(got, wildcards) {
		t.Errorf("got the order %q, want %q", got, wildcards)
	}
}
