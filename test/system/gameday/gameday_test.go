//go:build system

package gameday

import (
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/trial"
)

const (
	// patience limits each wait. It is long enough for a very busy machine.
	patience = time.Minute
	// maxPending is the number of changes that may wait for their undo when a step begins.
	maxPending = 5
)

// day is one run of the test. Its methods fail the test on an error.
type day struct {
	*world
	state
	rng     *rand.Rand // chooses the steps, and nothing that depends on timing
	sampler *rand.Rand // chooses the probes for "ztctl can"

	probes     []*probe
	promised   verdicts // what the policy allows according to the announcements so far
	observed   verdicts // what reached an application when it was last tried
	bystanders []*bystander
	confirmed  atomic.Pointer[split] // what the callers of bank/books must follow; nil while it changes

	revisions []revision // the targets for rollbacks, oldest first
	pending   []pending  // the changes that have not been undone, oldest first
	serial    int        // makes names and secrets unique
	journal   *journal
}

func TestGameday(t *testing.T) {
	if !enterNetwork(t) {
		return
	}
	selection := os.Getenv("ZT_OPERATIONS")
	seed, round := trial.Seed(t), newRound(selection, 0)
	if len(round) == 0 {
		t.Fatal("ZT_OPERATIONS selects no operation; see operations_test.go for the names")
	}
	steps := trial.Length(t, "ZT_STEPS", (len(round)+1)/2, 6*len(round))
	replay := fmt.Sprintf("make gameday SEED=%d N=%d", seed, steps)
	if selection != "" {
		replay = fmt.Sprintf("ZT_OPERATIONS=%q %s", selection, replay)
	}
	j := newJournal(t, replay)
	d := &day{world: startWorld(t), rng: rand.New(rand.NewPCG(seed, 1)), sampler: rand.New(rand.NewPCG(seed, 2)), journal: j}
	d.begin()
	var schedule []operation
	for n, rounds := 0, 0; n < steps; n++ {
		if n == len(schedule) {
			round = newRound(selection, rounds)
			d.rng.Shuffle(len(round), func(a, b int) { round[a], round[b] = round[b], round[a] })
			schedule, rounds = append(schedule, round...), rounds+1
		}
		op := schedule[n]
		for op.possible != nil && !op.possible(d) { // everything is possible in the initial state
			d.undo()
		}
		j.heading("step %d: %s", n+1, op.name)
		op.run(d)
		for len(d.pending) > maxPending || len(d.pending) > 0 && d.rng.IntN(5) < 2 {
			d.undo()
		}
	}
	for len(d.pending) > 0 {
		d.undo()
	}
	j.heading("the records of the day")
	for _, p := range append([]*person{d.bea}, d.people...) {
		d.checkLoginRecords(p)
	}
	j.heading("%d steps passed", steps)
}

// newRound returns each operation as often as its weight says. It omits those whose names match no part of a list
// that is separated by commas. Without such a list, only the rounds with the numbers 1, 4, 7 and so on have the slow
// operations.
func newRound(selection string, number int) (round []operation) {
	candidates := operations
	if selection != "" || number%3 == 1 {
		candidates = slices.Concat(operations, slowOperations)
	}
	for _, op := range candidates {
		if !slices.ContainsFunc(strings.Split(selection, ","), func(part string) bool { return strings.Contains(op.name, part) }) {
			continue
		}
		round = append(round, slices.Repeat([]operation{op}, op.weight)...)
	}
	return round
}

// begin sets the secrets, logs everybody in, and starts the bystanders. The first promises come from "ztctl can".
func (d *day) begin() {
	d.journal.heading("the initial state")
	d.state = state{documents: with(d.Documents, nil), secrets: map[string]string{}, loggedOut: map[*person]bool{}}
	for _, name := range credentials {
		d.secrets[name] = d.newSecret(name)
		d.SetCredential(name, d.secrets[name])
	}
	for _, p := range append([]*person{d.bea}, d.people...) {
		d.logIn(p)
	}
	d.probes, d.observed = d.newProbes(), verdicts{}
	d.promised = d.askCan(d.probes)
	d.confirmed.Store(noSplit)
	d.awaitVerdicts()
	d.startBystanders()
	d.remember(d.checkStored())
}

// pick returns a random element.
func pick[E any](d *day, list ...E) E { return list[d.rng.IntN(len(list))] }

// failf ends the test because the product broke an invariant.
func (d *day) failf(format string, args ...any) {
	d.T.Helper()
	d.journal.failure = fmt.Sprintf("%s: %s", d.journal.current, fmt.Sprintf(format, args...))
	d.T.Fatalf("%s\nto replay: %s", d.journal.failure, d.journal.replay)
}

// journal records the steps and their commands. It prints them as they happen with -v, and otherwise after a failure.
type journal struct {
	began            time.Time
	lines            []string
	current, failure string
	replay           string
}

// newJournal must be called before the processes start, so that its summary follows their logs.
func newJournal(t *testing.T, replay string) *journal {
	j := &journal{began: time.Now(), replay: replay}
	t.Cleanup(func() {
		if t.Failed() {
			t.Logf("the steps so far:\n%s\n\n%s\nto replay: %s", strings.Join(j.lines, "\n"), j.failure, replay)
		}
	})
	return j
}

func (j *journal) heading(format string, args ...any) {
	j.current = fmt.Sprintf(format, args...)
	j.add(j.current)
}

func (j *journal) note(format string, args ...any) { j.add("    " + fmt.Sprintf(format, args...)) }

func (j *journal) add(text string) {
	line := fmt.Sprintf("%s %6.1fs  %s", time.Now().UTC().Format(time.TimeOnly), time.Since(j.began).Seconds(), text)
	if j.lines = append(j.lines, line); testing.Verbose() {
		fmt.Println(line)
	}
}
