//go:build system

package crash_test

import (
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/failpoint"
	"github.com/ztmesh/ztmesh/internal/zttest/fleet"
	"github.com/ztmesh/ztmesh/internal/zttest/trial"
)

// TestCrash kills servers and agents at failpoints. Every failpoint is used once before any is used twice. It
// verifies property P1 in docs/development/testing.md.
func TestCrash(t *testing.T) {
	cycles, seed := trial.Length(t, "ZT_CYCLES", len(failpoint.Names())/4, len(failpoint.Names())), trial.Seed(t)
	until := fleet.Deadline(t)
	names := failpoint.Names()
	if only := os.Getenv("ZT_FAILPOINTS"); only != "" {
		names = strings.Split(only, ",")
	}
	for _, n := range names {
		if scenarios[n] == nil {
			t.Fatalf("failpoint %s has no scenario: add it to scenarios in scenarios_test.go", n)
		}
	}
	r := begin(t, seed)
	began := time.Now()
	// This scenario takes 30 seconds, so it starts first and runs concurrently with the others.
	if slices.Contains(names, "agent.renew.answered") {
		r.crashAgentRenewing("agent.renew.answered")
	}
	var order []string
	n := 0
	for ; n < cycles && (until.IsZero() || time.Now().Before(until)); n++ {
		if len(order) == 0 {
			order = slices.Clone(names)
			r.Rand.Shuffle(len(order), func(i, j int) { order[i], order[j] = order[j], order[i] })
		}
		point := order[0]
		order = order[1:]
		at := time.Now()
		scenarios[point](r, point)
		if testing.Verbose() {
			fmt.Printf("cycle %d %s: %v, reached %d, missed %d\n", n+1, point, time.Since(at).Round(time.Millisecond), r.reached[point], r.missed[point])
		}
		if t.Failed() {
			t.Fatalf("failed in cycle %d, at failpoint %s. To replay: make crash SEED=%d N=%d. To try only this failpoint: ZT_FAILPOINTS=%s make crash", n+1, point, seed, n+1, point)
		}
	}
	took := time.Since(began)
	r.checkRenewal()
	kills := 0
	for _, k := range r.reached {
		kills += k
	}
	t.Logf("%d cycles in %v, %d kills at %d of %d failpoints, %d kills where one was not reached in time (%v); %+v",
		n, took.Round(time.Second), kills, len(r.reached), len(names), sum(r.missed), slices.Sorted(maps.Keys(r.missed)), r.Ledger.Counts())
	for _, name := range names {
		// A short run may not reach every failpoint.
		if n >= 2*len(names) && r.reached[name] == 0 {
			t.Errorf("no process ever reached failpoint %s: its scenario doesn't lead there", name)
		}
	}
	if want := min(25, len(names)); n >= 60 && len(r.reached) < want {
		t.Errorf("only %d failpoints were reached, want at least %d", len(r.reached), want)
	}
	for _, name := range slices.Sorted(maps.Keys(r.reached)) {
		t.Logf("%4d %s", r.reached[name], name)
	}
}

func sum(m map[string]int) (n int) {
	for _, v := range m {
		n += v
	}
	return n
}
