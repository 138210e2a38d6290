// Command mutants checks that the tests would detect a bug in the policy compiler. It generates mutants of
// the packages controlplane/compile and xds. Each mutant drops or inverts part of a matcher (see mutate.go).
// For each mutant, the command runs the following tests until one fails:
//
//  1. The decision scripts. The interpreter of the compiled configuration must agree with the evaluator.
//  2. The golden-file and property tests of both mutated packages, except for tests that need Envoy. These
//     tests cover behavior that the interpreter cannot check, such as what a filter does while its resource
//     is missing.
//  3. Random requests against random specs, with a fixed seed. They are checked in the same way as the
//     scripts.
//
// The command reports how many mutants each group of tests caught. The test binaries contain all mutants, and
// the ZT_MUTANT environment variable selects one, so each binary is built only once. A general-purpose
// mutation tool would rebuild for each mutant and would mutate a lot of code that has no effect on decisions.
// Run the command with "make mutation-check".
//
// The file equivalent.txt lists the mutants that behave like the original code for every request, each with a
// reason. The command fails if an entry in that file matches no mutant, or if the tests catch a listed
// mutant.
//
// Code that has no effect on decisions is not mutated. The files source.go, mutate.go and runtime.go list that code.
package main

import (
	"flag"
	"fmt"
	"os"
	"time"
)

func main() {
	c := check{}
	flag.StringVar(&c.root, "C", ".", "root directory of the module")
	flag.IntVar(&c.checks, "checks", 40, "number of random specs to try on each mutant that no other test catches; 0 skips them")
	flag.IntVar(&c.parallel, "parallel", 2, "number of mutants to test in parallel")
	flag.IntVar(&c.every, "every", 1, "test only every nth mutant")
	flag.DurationVar(&c.limit, "limit", 5*time.Minute, "time limit for each group of tests; a mutant that exceeds it counts as caught")
	flag.StringVar(&c.only, "only", "", "test only mutants whose name contains this text")
	flag.StringVar(&c.again, "again", "", "test only mutants whose name ends a line in this file, such as the survivors of an earlier run")
	flag.Parse()
	if err := c.run(); err != nil {
		fmt.Fprintln(os.Stderr, "mutants:", err)
		os.Exit(1)
	}
}
