package store

import (
	"context"
	"fmt"
	"maps"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/trial"
)

// operationsPerHistory is the number of operations that the clients perform in one simulation.
const operationsPerHistory = 2000

// TestLinearizable runs clusters of real stores in fake time, with an in-memory network and in-memory disks
// that delay, block, reset, lose and tear data. porcupine checks the clients' history against a small model.
// The test then replays the committed log to check every response and every state. It verifies property P1 in
// docs/development/testing.md.
//
// For a longer run, use "make lin OPS=5000000 SEED=...". A seed reproduces the faults and the client requests
// but not goroutine scheduling, so reproducing a violation may take several runs.
func TestLinearizable(t *testing.T) {
	operations, seed := trial.Length(t, "ZT_OPS", 5000, 20_000), trial.Seed(t)
	var until time.Time
	if v := os.Getenv("ZT_MINUTES"); v != "" {
		until = time.Now().Add(time.Duration(must(strconv.Atoi(v))) * time.Minute)
	}
	sum := summary{faults: map[string]int{}}
	defer func() { t.Log(sum.line(seed)) }()
	for sum.operations < operations && !t.Failed() && (until.IsZero() || time.Now().Before(until)) {
		runSimulation(t, seed+uint64(sum.histories), &sum)
		if sum.histories%200 == 0 {
			t.Log(sum.line(seed))
		}
	}
}

// runSimulation runs one simulation, and checks its record even if the simulation has failed.
func runSimulation(t *testing.T, seed uint64, sum *summary) {
	r := newRecord(seed)
	defer func() {
		r.t = t
		r.check()
		sum.add(r)
	}()
	synctest.Test(t, func(t *testing.T) {
		r.t = t
		newSimulation(t, r, 3+2*int(seed%3/2)).run(operationsPerHistory - 100)
	})
}

// run runs the clients while injecting faults. It then stops the faults and waits for the clients to finish.
func (w *simulation) run(operations int) {
	ctx, over := context.WithCancel(context.Background())
	settled := make(chan struct{})
	var working, injecting, looking sync.WaitGroup
	workers := make([]*worker, 5)
	busy, enough := context.WithTimeout(ctx, 15*time.Minute)
	for i := range workers {
		workers[i] = w.worker(i)
		working.Go(func() { workers[i].work(busy, operations) })
	}
	watchers := make([]*roamingWatcher, 3)
	for i := range watchers {
		watchers[i] = w.newWatcher(i)
		looking.Go(func() { watchers[i].run(ctx, settled) })
	}
	looking.Go(func() { w.watchOver(ctx) })
	injecting.Go(func() { w.injectFaults(busy) })
	working.Wait()
	enough()
	injecting.Wait()
	w.settle()
	for _, c := range workers {
		c.resolve()
	}
	close(settled)
	w.await("watchers have the last state", func() bool {
		return !slices.ContainsFunc(watchers, func(x *roamingWatcher) bool { return !x.hasLast() })
	})
	over()
	looking.Wait()
	w.close()
}

// summary adds up the results of many simulations.
type summary struct {
	operations, histories, violations int
	faults                            map[string]int
}

func (s *summary) add(r *record) {
	s.operations += r.done
	s.histories++
	s.violations += r.violations
	for name, n := range r.faults {
		s.faults[name] += n
	}
}

func (s *summary) line(seed uint64) string {
	var f []string
	for _, name := range slices.Sorted(maps.Keys(s.faults)) {
		f = append(f, fmt.Sprint(name, " ", s.faults[name]))
	}
	return fmt.Sprintf("seed %d: %d operations in %d histories, %d violations; faults: %s", seed, s.operations, s.histories, s.violations, strings.Join(f, ", "))
}
