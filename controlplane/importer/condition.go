package importer

import (
	"crypto/sha256"
	"fmt"
	"slices"
	"strings"
)

// cond is an immutable condition on a request and its caller.
type cond struct {
	op   operator
	args []*cond

	caller func(from *pod) *cond // set only for opCaller
	// If limited is true, an opCaller condition is false for every pod that is not in the among field.
	limited bool
	among   []*pod

	// The holds and fails fields are set only in leaf conditions. They contain the requests that definitely
	// satisfy the condition and the requests that definitely fail it, respectively. A request whose result is
	// unknown is in neither set, so it is not granted even if the condition is negated.
	holds, fails requests
	key          string
	http         bool // whether the leaf tests an attribute that only HTTP requests have
}

type operator int

const (
	opAll operator = iota
	opAny
	opNot
	opCaller
	opLeaf
)

var (
	always = &cond{op: opAll}
	never  = &cond{op: opAny}
)

func allOf(args ...*cond) *cond { return combine(always, never, args) }

func anyOf(args ...*cond) *cond { return combine(never, always, args) }

// combine joins conditions with AND or OR, and simplifies the result. For AND, the neutral parameter is the
// constant true and the decisive parameter is the constant false. For OR, the two are swapped. If any operand
// is the decisive constant, that constant is the result.
func combine(neutral, decisive *cond, args []*cond) *cond {
	var kept []*cond
	for _, a := range args {
		switch {
		case a == decisive:
			return decisive
		case a.op == neutral.op:
			kept = append(kept, a.args...)
		default:
			kept = append(kept, a)
		}
	}
	switch len(kept) {
	case 0:
		return neutral
	case 1:
		return kept[0]
	}
	return &cond{op: neutral.op, args: kept}
}

func not(c *cond) *cond {
	if c == always || c == never {
		return constant(c == never)
	}
	return &cond{op: opNot, args: []*cond{c}}
}

func constant(holds bool) *cond {
	if holds {
		return always
	}
	return never
}

// The each function applies f to every item and returns the results.
func each[T any](items []T, f func(T) *cond) []*cond {
	out := make([]*cond, len(items))
	for i, item := range items {
		out[i] = f(item)
	}
	return out
}

// onCaller returns a condition that depends on the calling pod.
func onCaller(f func(from *pod) *cond) *cond { return &cond{op: opCaller, caller: f} }

// limitedTo records that c, which must be a new result of onCaller, is false for all pods except the given ones.
func (c *cond) limitedTo(pods []*pod) *cond {
	c.limited, c.among = true, pods
	return c
}

// possibleCallers returns the only pods for which c can be true, possibly with duplicates. If the second result is
// false, c can be true for any pod.
func (c *cond) possibleCallers() (pods []*pod, limited bool) {
	switch c.op {
	case opAll:
		for _, a := range c.args {
			if some, ok := a.possibleCallers(); ok && (!limited || len(some) < len(pods)) {
				pods, limited = some, true
			}
		}
		return pods, limited
	case opAny:
		for _, a := range c.args {
			some, ok := a.possibleCallers()
			if !ok {
				return nil, false
			}
			pods = append(pods, some...)
		}
		return pods, true
	}
	return c.among, c.limited
}

func leaf(holds, fails requests) *cond {
	key := sha256.Sum256(fmt.Appendf(nil, "%#v%#v", holds, fails))
	return &cond{op: opLeaf, holds: holds, fails: fails, key: "=" + string(key[:])}
}

// overHTTP marks a newly created leaf as requiring HTTP, and returns it.
func overHTTP(c *cond) *cond {
	c.http = true
	return c
}

// origin returns a condition that is always true. Its only purpose is to record the source policy of the
// resulting grants.
func origin(policy string) *cond { return leaf(only(term{origins: []string{policy}}), requests{}) }

// The unknown function returns a placeholder for a condition that a grant cannot express. If any request
// depends on the condition, the import reports a note with the given text.
func unknown(at place, what, why, fix string) *cond {
	lost := requests{notes: []Note{at.note(LeftOut, what, why, fix)}}
	return leaf(lost, lost)
}

// undecided is a placeholder for a condition that a grant cannot express. It is like the result of unknown(),
// but never produces a note.
var undecided = leaf(requests{}, requests{})

// bind returns c with its caller conditions resolved for the given caller.
func (c *cond) bind(from *pod) *cond {
	switch c.op {
	case opLeaf:
		return c
	case opCaller:
		return c.caller(from)
	case opNot:
		return not(c.args[0].bind(from))
	}
	neutral, decisive := constant(c.op == opAll), constant(c.op != opAll)
	var args []*cond
	for _, a := range c.args {
		if a = a.bind(from); a == decisive {
			return decisive
		} else if a != neutral {
			args = append(args, a)
		}
	}
	return combine(neutral, decisive, args)
}

// String returns a key that is equal for bound conditions with the same structure.
func (c *cond) String() string {
	if c.op == opLeaf {
		return c.key
	}
	var b strings.Builder
	b.WriteByte("&|!"[c.op])
	for _, a := range c.args {
		b.WriteString(a.String())
	}
	return b.String() + ")"
}

func (c *cond) readsCaller() bool {
	return c.op == opCaller || slices.ContainsFunc(c.args, (*cond).readsCaller)
}

func (c *cond) needsHTTP() bool { return c.http || slices.ContainsFunc(c.args, (*cond).needsHTTP) }

// solve returns a set of requests for which the condition is certain to evaluate to the given Boolean value.
// The condition must already be bound to a caller.
func (c *cond) solve(want bool) requests {
	switch {
	case c.op == opLeaf && want:
		return c.holds
	case c.op == opLeaf:
		return c.fails
	case c.op == opNot:
		return c.args[0].solve(!want)
	case (c.op == opAll) == want:
		out := only(term{})
		for _, a := range c.args {
			out = out.intersect(a.solve(want))
		}
		return out
	}
	var out requests
	for _, a := range c.args {
		out.add(a.solve(want))
	}
	return out
}
