package isolation

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest/trial"
)

const fullRounds = 30

// TestIsolation compares random histories with and without the steps of a rival team.
func TestIsolation(t *testing.T) {
	first, rounds := trial.Seed(t), uint64(trial.Length(t, "ZT_ROUNDS", 11, fullRounds))
	l, seen, failed := newLab(t), coverage{}, map[string]int{}
	// A full run must cover every kind of input, which takes more rounds for some seeds.
	uncovered := func() bool { return rounds >= fullRounds && len(seen.missing()) > 0 }
	for seed := first; seed < first+rounds || uncovered() && seed < first+5*rounds; seed++ {
		h := generate(seed)
		for _, v := range l.compare(h, seen) {
			if failed[v.property]++; failed[v.property] == 1 {
				t.Errorf("%s\nto replay only this round, set ZT_SEED=%d ZT_ROUNDS=1", l.counterexample(h, v), seed)
			}
		}
	}
	t.Logf("the rounds covered:\n%s", seen)
	if t.Failed() {
		t.Logf("rounds that violated each property: %v", failed)
	} else if uncovered() {
		t.Errorf("no round covered %q; extend the generator", seen.missing())
	}
}

// A violation is a difference between the two worlds that the rule does not allow.
type violation struct {
	property string
	step     int // the position in the history at which the difference appeared
	text     string
}

// compare runs a history with and without the rival's steps, and returns the first violation of each property.
func (l *lab) compare(h history, seen coverage) (out []violation) {
	alone, shared := l.newWorld(), l.newWorld()
	defer alone.close()
	defer shared.close()
	r, claims := rule{h.rivals, alone, shared, seen}, claimLog{}
	for n, s := range h.steps {
		report := func(property, text string) {
			if !slices.ContainsFunc(out, func(v violation) bool { return v.property == property }) {
				out = append(out, violation{property, n, text})
			}
		}
		switch {
		case s.run == nil:
			r.compareFacts(report)
		case s.rival:
			accepted := s.run(shared).err == nil
			seen.addStep(s, accepted)
			claims.add(s, accepted)
		default:
			accepted := r.compareStep(s, report)
			seen.addStep(s, accepted)
			claims.add(s, accepted)
		}
	}
	seen.addCollisions(claims)
	return out
}

// counterexample describes a violation, after removing the steps and fields that the violation does not need.
func (l *lab) counterexample(h history, v violation) string {
	h.steps = h.steps[:v.step+1]
	// The try function adopts the given steps if they still violate the property.
	try := func(steps []step) bool {
		for _, again := range l.compare(history{h.rivals, steps}, coverage{}) {
			if again.property == v.property {
				h.steps, v = steps[:again.step+1], again
				return true
			}
		}
		return false
	}
	// Remove later steps first, because they depend on earlier ones. The last step shows the violation.
	remove := func(size int) {
		for end := len(h.steps) - 1; end > 0; end = min(end-size, len(h.steps)-1) {
			try(slices.Delete(slices.Clone(h.steps), max(end-size, 0), end))
		}
	}
	for size := len(h.steps) / 2; size > 0; size /= 2 {
		remove(size)
	}
	for i := 0; i < len(h.steps); {
		replace := func(s step) bool { return try(slices.Replace(slices.Clone(h.steps), i, i+1, s)) }
		if h.steps[i].simpler == nil || !slices.ContainsFunc(h.steps[i].simpler(), replace) {
			i++
		}
	}
	remove(1)
	var b strings.Builder
	fmt.Fprintf(&b, "the rival's steps, marked with *, changed %s:\n", v.property)
	for _, s := range h.steps {
		mark := " "
		if s.rival {
			mark = "*"
		}
		fmt.Fprintf(&b, "%s %s\n", mark, s.text)
	}
	return b.String() + v.text
}
