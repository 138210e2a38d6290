// Package testcache keeps the go command from reusing a test result that depends on inputs it cannot see.
package testcache

import (
	"flag"
	"os"
	"sync"
)

// Disable prevents "go test" from caching the result of the running package. Call it from a test or from TestMain if
// the result depends on files that only a subprocess reads, or if TestMain changes the working directory. It does
// nothing outside a test binary.
func Disable() { once.Do(discardLog) }

var once sync.Once

// discardLog discards the log in which the test binary lists its inputs. The go command caches no result without it.
func discardLog() {
	log := flag.Lookup("test.testlogfile")
	if log == nil {
		return
	}
	if !flag.Parsed() {
		flag.Parse()
	}
	_ = os.Remove(log.Value.String()) // the log does not exist until the first test starts
	_ = log.Value.Set("")             // a string flag accepts any value
}
