package plan_test

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/plan"
	"github.com/ztmesh/ztmesh/controlplane/policy"
)

var zones = []string{"Europe/Berlin", "America/New_York", "Asia/Tokyo", "Europe/London", "Australia/Sydney", "Asia/Kolkata", "America/Los_Angeles"}

func window(i int) string {
	day := []string{"mon", "tue", "wed", "thu", "fri", "sat", "sun"}[i*3/7%7]
	return fmt.Sprintf("when: {windows: [{zone: %s, days: [%s], start: '%02d:%02d', end: '%02d:00'}]}", zones[i%7], day, i%22, i%4*15, i%22+1)
}

func expiry(i int) string { return fmt.Sprintf("until: %d-%02d-01T00:00:00Z", 2040+i/12, 1+i%12) }

// shapes holds functions that return the i-th of many overlapping grants on one port.
var shapes = map[string]func(name string, i int) string{
	"windows": func(name string, i int) string { return grant(name, "paths: [/api/**]", window(i)) },
	"groups-and-scopes": func(name string, i int) string {
		return userGrant(name, fmt.Sprintf("claims: {groups: [g%d], scope: [s%d]}", i, i), "paths: [/api/**]")
	},
	"mixed-claims": func(name string, i int) string {
		return userGrant(name, fmt.Sprintf("claims: {groups: [g%d], scope: [s%d]}", i%37, i*i%41), "paths: [/api/**]")
	},
	"wildcards": func(name string, i int) string {
		path := fmt.Sprintf([]string{"/api/a%d/*/*", "/api/*/b%d/*", "/api/*/*/c%d"}[i%3], i)
		if i%10 == 0 {
			return grant(name, "paths: ['"+path+"/**'], except: [{paths: ['"+path+"/admin']}]", "")
		}
		return grant(name, "paths: ['"+path+"/**']", "")
	},
	"headers": func(name string, i int) string {
		return grant(name, "", fmt.Sprintf("when: {headers: {x-h%d: [v%d], x-k%d: [w]}}", i%9, i, i%31))
	},
	"sources": func(name string, i int) string {
		return grant(name, "", fmt.Sprintf("when: {sourceCIDRs: [10.%d.0.0/16]}", i))
	},
	"expressions": func(name string, i int) string {
		return grant(name, "", fmt.Sprintf(`when: {cel: 'request.query == "%d"'}`, i))
	},
	"expiries": func(name string, i int) string { return grant(name, "", window(i)+", "+expiry(i)) },
	"user-paths": func(name string, i int) string {
		return userGrant(name, fmt.Sprintf("claims: {groups: [g%d]}", i), fmt.Sprintf("userPaths: ['/users/{sub}/r%d/**', '/users/{sub}']", i))
	},
}

// manyGrants returns the change from the grants of a shape in one range to those in another.
func manyGrants(t testing.TB, shape string, before, after [2]int, more ...string) plan.Change {
	docs := func(numbers [2]int) []string {
		out := append(slices.Clone(common), strings.Replace(provider("a"), "kind: list}", "kind: list}, {name: scope, kind: words}", 1))
		for i := numbers[0]; i < numbers[1]; i++ {
			out = append(out, shapes[shape](fmt.Sprint("g", i), i))
		}
		return out
	}
	c := plan.Change{TrustDomain: "td.example", Stored: parse(t, docs(before)...), Written: parse(t, append(docs(after), more...)...), Now: now}
	if problems := c.Problems(); problems != nil {
		t.Fatal(problems)
	}
	return c
}

func mustMake(t testing.TB, c plan.Change) *plan.Plan {
	p, err := plan.Make(c, func() error { return nil })
	if err != nil {
		t.Fatal(err)
	}
	return p
}

// TestManyOverlappingGrants checks that plans for many overlapping grants fit the budget and grow linearly.
func TestManyOverlappingGrants(t *testing.T) {
	for shape := range shapes {
		t.Run(shape, func(t *testing.T) {
			size := func(before, after [2]int) int {
				p := mustMake(t, manyGrants(t, shape, before, after))
				text, err := json.Marshal(slices.Concat(p.Allowed, p.Denied))
				if err != nil || len(p.Allowed)+len(p.Denied) == 0 {
					t.Fatalf("no sets: %v", err)
				}
				return len(text)
			}
			if small, large := size([2]int{}, [2]int{0, 30}), size([2]int{}, [2]int{0, 120}); large > 5*small {
				t.Errorf("adding 30 grants takes %d bytes, and adding 120 takes %d", small, large)
			}
			if small, large := size([2]int{0, 30}, [2]int{}), size([2]int{0, 120}, [2]int{}); large > 5*small {
				t.Errorf("removing 30 grants takes %d bytes, and removing 120 takes %d", small, large)
			}
			size([2]int{0, 100}, [2]int{1, 101})
		})
	}
}

// TestRepeatedExceptions checks that the words list the exceptions once if many sets share them.
func TestRepeatedExceptions(t *testing.T) {
	p := mustMake(t, manyGrants(t, "groups-and-scopes", [2]int{0, 20}, [2]int{0, 40}))
	if len(p.Allowed) != 20 || len(p.Allowed[0].Words.Exceptions) != 20 {
		t.Fatal(lines(p))
	}
	for _, r := range p.Allowed[1:] {
		if !r.Overlaps || len(r.Except) != 20 || !slices.Equal(r.Words.Exceptions, []string{"the same 20 exclusions as in the previous set"}) {
			t.Fatalf("%+v", r)
		}
	}
}

// wildcardAssertion has two statements that hold for the wildcards shape, and one that does not.
const wildcardAssertion = `Assertion shop/a {
	never: [{from: {workloads: [web]}, to: {services: [orders], paths: [/internal/**]}}],
	always: [{from: {workloads: [web]}, to: {services: [orders], paths: ['/api/a3/*/*/**']}}, {from: {workloads: [web]}, to: {services: [orders], paths: [/api/**]}}]}`

func checkWildcardAssertion(t testing.TB, c plan.Change) {
	results := policy.RunTests(policy.New(c.TrustDomain, c.Written), c.Written, now)
	if len(results) != 3 || results[0].Problem != nil || results[1].Problem != nil || !strings.Contains(fmt.Sprint(results[2].Problem), "is not allowed by any") {
		t.Fatal(policy.TestProblems(results))
	}
}

func withWildcardAssertion(t testing.TB) plan.Change {
	return manyGrants(t, "wildcards", [2]int{}, [2]int{0, 300}, strings.ReplaceAll(wildcardAssertion, "\n\t", " "))
}

func TestAssertionOverManyGrants(t *testing.T) { checkWildcardAssertion(t, withWildcardAssertion(t)) }

// BenchmarkManyGrants measures plans that add many overlapping grants to one port, and an Assertion over such grants.
func BenchmarkManyGrants(b *testing.B) {
	measure := func(name string, work func(*testing.B)) {
		b.Run(name, func(b *testing.B) {
			for b.Loop() {
				work(b)
			}
			seconds, result := b.Elapsed().Seconds()/float64(b.N), "met"
			if seconds > 3 {
				result = "short"
			}
			fmt.Printf("figure %s %.3g s goal <= 3 %s\n", name, seconds, result)
		})
	}
	for _, s := range []struct {
		shape string
		n     int
	}{{"windows", 100}, {"groups-and-scopes", 100}, {"wildcards", 300}} {
		c := manyGrants(b, s.shape, [2]int{}, [2]int{0, s.n})
		measure(fmt.Sprintf("plan-of-%d-%s", s.n, s.shape), func(b *testing.B) { mustMake(b, c) })
	}
	c := withWildcardAssertion(b)
	measure("assertion-over-300-wildcards", func(b *testing.B) { checkWildcardAssertion(b, c) })
}
