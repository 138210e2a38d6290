// Package trial gives tests their random seeds and their lengths, so that a run is repeatable. It reads these
// environment variables:
//
//   - ZT_SEED is the seed of every randomized test. The default is 1.
//   - ZT_TIER is "short" (the default) or "full", and selects the default lengths.
//
// A test can also have a variable of its own that sets its length.
package trial

import (
	"fmt"
	"os"
	"regexp"
	"runtime/debug"
	"slices"
	"strconv"
	"strings"
	"testing"
)

// Seed returns the seed for a test's random choices. It logs the command that replays the test, which go test
// prints if the test fails or panics.
func Seed(t testing.TB) uint64 {
	t.Helper()
	seed := Number(t, "ZT_SEED", 1)
	info, _ := debug.ReadBuildInfo()
	t.Logf("to replay: %s", replay(t.Name(), seed, info, os.Environ(), os.Args[1:]))
	return seed
}

// Seeds returns one seed for each round of a test, and logs the same command as [Seed]. The arguments are the
// numbers of rounds in the two tiers.
func Seeds(t testing.TB, short, full int) []uint64 {
	t.Helper()
	first, seeds := Seed(t), make([]uint64, ByTier(t, short, full))
	for i := range seeds {
		seeds[i] = first + uint64(i)
	}
	return seeds
}

// ByTier returns the value for the tier that is running.
func ByTier[V any](t testing.TB, short, full V) V {
	t.Helper()
	tier := os.Getenv("ZT_TIER")
	if tier == "full" {
		return full
	}
	if tier != "" && tier != "short" {
		t.Fatalf("ZT_TIER is %q; set it to short or full", tier)
	}
	return short
}

// Length returns the number in an environment variable, or else the default for the tier that is running.
func Length(t testing.TB, variable string, short, full int) int {
	t.Helper()
	return int(Number(t, variable, uint64(ByTier(t, short, full))))
}

// Number returns the number in an environment variable, or fallback if the variable is empty.
func Number(t testing.TB, variable string, fallback uint64) uint64 {
	t.Helper()
	text := os.Getenv(variable)
	if text == "" {
		return fallback
	}
	n, err := strconv.ParseUint(text, 10, 64)
	if err != nil {
		t.Fatalf("%s is %q; set it to a whole number that is not negative", variable, text)
	}
	return n
}

// These patterns match the variables and flags that change which cases a test runs. Their values need no quoting.
var (
	caseVariable = regexp.MustCompile(`^((ZT|RAPID)_\w+=\d+|ZT_(TIER|FAILPOINTS)=[\w.,-]+)$`)
	caseFlag     = regexp.MustCompile(`^-(rapid\.\w+|test\.short)=\w+$`)
)

// replay returns a shell command that repeats a test from any directory of the checkout. It selects the top-level
// test, because a subtest can depend on the random choices of the subtests before it.
func replay(test string, seed uint64, info *debug.BuildInfo, environment, args []string) string {
	words := []string{fmt.Sprint("ZT_SEED=", seed)}
	for _, v := range slices.Sorted(slices.Values(environment)) {
		if caseVariable.MatchString(v) && !strings.HasPrefix(v, "ZT_SEED=") {
			words = append(words, v)
		}
	}
	command := []string{"go test -trimpath -count=1 -timeout=0"}
	for _, s := range info.Settings {
		switch s.Key {
		case "CGO_ENABLED":
			words = append(words, s.Key+"="+s.Value)
		case "-gcflags":
			if s.Value == "all=-dwarf=false" { // as in the Makefile, so that the command uses the same build cache
				command = append(command, s.Key+"="+s.Value)
			}
		case "-tags", "-race":
			command = append(command, s.Key+"="+s.Value)
		}
	}
	test, _, _ = strings.Cut(test, "/")
	command = append(command, "-run='^"+test+"$'", strings.TrimSuffix(info.Path, ".test"))
	for _, arg := range args {
		if caseFlag.MatchString(arg) {
			command = append(command, arg)
		}
	}
	return strings.Join(append(words, command...), " ")
}
