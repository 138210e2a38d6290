package policy

import (
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/internal/mdd"
)

// search looks for a request that is in one set but in none of many others.
type search struct {
	scope
	budget *mdd.Budget
	atOnce int     // up to this many other sets are subtracted in the first round
	ignore []Match // requests that are never an answer
}

// plainRounds is the number of rounds after which a search doubles the number of subtracted sets in each round.
const plainRounds = 8

// outside returns a request that is in r but in none of the others, if one exists.
//
// A space for all the sets can be exponentially large, but a few of them usually decide the question. Each round
// therefore subtracts only the sets that contained an earlier answer. The search ends when nothing is left of r, or when
// no other set contains the answer.
func (s search) outside(r Requests, others []Requests) (request Request, found bool, err error) {
	var subtracted []Requests
	if len(others) <= s.atOnce {
		subtracted, others = others, nil
	}
	for round := 0; ; round++ {
		if request, found, err = s.first(r, subtracted); !found {
			return request, false, err
		}
		p := &probe{Request: request}
		p.path, p.decoded, _ = readPath(request.Path)
		var left []Requests
		for _, o := range others {
			if s.budget.Spend(stepsOfClause); o.mayHold(p) {
				subtracted = append(subtracted, o)
			} else {
				left = append(left, o)
			}
		}
		if len(left) == len(others) {
			return request, true, nil
		}
		if others = left; round >= plainRounds {
			others = slices.DeleteFunc(others, func(o Requests) bool { return !mayOverlap(r.Where, o.Where, s.budget) })
			n := min(len(others), len(subtracted))
			subtracted, others = append(subtracted, others[:n]...), others[n:]
		}
	}
}

// first is like outside, but subtracts all the other sets in one space.
func (s search) first(r Requests, others []Requests) (Request, bool, error) {
	in, err := newSpace(append(matchesOf(r, others), s.ignore...), s.focusedOn(r.Where), s.budget)
	if err != nil {
		return Request{}, false, err
	}
	set := in.Minus(in.requests(r), in.anyOf(s.ignore))
	for _, o := range slices.Backward(others) { // later sets have later variables, so this order keeps each step small
		set = in.Minus(set, in.requests(o))
	}
	if set == mdd.None || in.Err() != nil {
		return Request{}, false, in.Err()
	}
	return in.example(piece{r, set}), true, nil
}

// matchesOf returns the matches of all the given sets.
func matchesOf(r Requests, others []Requests) []Match {
	matches := r.matches()
	for _, o := range others {
		matches = append(matches, o.matches()...)
	}
	return matches
}
