// Package rapidtest runs property tests with the seed and the tier of package trial. It is a separate package
// because importing rapid adds flags to a program.
package rapidtest

import (
	"flag"
	"fmt"
	"os"
	"strings"
	"sync"
	"testing"

	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/internal/zttest/trial"
)

// ShortChecks and FullChecks are the numbers of random cases for each property in the two tiers. A package's
// TestMain can change them. They apply to the whole package, because rapid has only a global setting.
var ShortChecks, FullChecks = 25, 100

var configure sync.Once

// Check is like [rapid.Check], but is repeatable. The flags -rapid.seed and -rapid.checks still take precedence.
func Check(t *testing.T, property func(*rapid.T)) {
	t.Helper()
	CheckUntil(t, func() bool { return true }, property)
}

// maxBatches limits the batches of cases that CheckUntil runs.
const maxBatches = 20

// CheckUntil is like [Check], for a test that requires its cases to cover something rare. A fixed number of cases
// would miss that for some seeds, so CheckUntil adds batches of new cases until covered returns true. The first
// case that violates the property ends the test. The caller reports any coverage that is still missing.
func CheckUntil(t *testing.T, covered func() bool, property func(*rapid.T)) {
	t.Helper()
	seed, checks := trial.Seed(t), trial.ByTier(t, ShortChecks, FullChecks)
	configure.Do(func() {
		// rapid seeds each case by adding a small number to its seed, so adjacent seeds would share cases. It also
		// replaces the seed 0 with a random one.
		setDefault(t, "seed", seed*0x9e3779b97f4a7c15|1)
		setDefault(t, "checks", checks)
		// A saved failure would run first in later runs, whatever their seed.
		setDefault(t, "nofailfile", true)
	})
	rapid.Check(t, property)
	for batch := 1; batch < maxBatches && !covered(); batch++ {
		rapid.Check(t, func(t *rapid.T) {
			// Every batch has the same seed, so each one starts at a different point of the random sequence.
			rapid.SliceOfN(rapid.Byte(), 16*batch, 16*batch).Draw(t, "offset")
			property(t)
		})
	}
}

// setDefault changes one of rapid's settings, unless a flag or an environment variable has set it.
func setDefault(t *testing.T, name string, value any) {
	t.Helper()
	set := os.Getenv("RAPID_"+strings.ToUpper(name)) != ""
	flag.Visit(func(f *flag.Flag) { set = set || f.Name == "rapid."+name })
	if set {
		return
	}
	if err := flag.Set("rapid."+name, fmt.Sprint(value)); err != nil {
		t.Fatal(err)
	}
}
