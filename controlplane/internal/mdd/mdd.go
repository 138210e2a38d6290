// Package mdd implements operations on sets of tuples, stored as reduced multi-valued decision diagrams. Each
// position in a tuple is a variable with a fixed number of values. Equal sets have the same Set value, so
// they can be compared with ==.
//
// A Space is not safe for concurrent use.
package mdd

import (
	"encoding/binary"
	"errors"
	"math"
	"slices"
)

// Set identifies a set of tuples within one Space.
type Set int32

// None is the empty set and All is the set of all tuples. Both exist in every Space.
const (
	None Set = iota
	All
)

// ErrTooLarge is returned when a Budget is exhausted.
var ErrTooLarge = errors.New("the sets are too large to compare")

// Budget is the number of computation steps that remain. Several Spaces and their user can share one Budget.
type Budget int

// Spend consumes n steps and reports whether the work is still within the budget.
func (b *Budget) Spend(n int) bool {
	*b -= Budget(n)
	return *b >= 0
}

// Err returns ErrTooLarge if the budget is exhausted. All results of the Spaces that use it are then meaningless.
func (b *Budget) Err() error {
	if *b < 0 {
		return ErrTooLarge
	}
	return nil
}

// Space stores sets of tuples over a fixed list of variables.
type Space struct {
	*Budget
	sizes  []int
	nodes  []node // indexed by Set
	unique map[string]Set
	memo   map[operation]Set
}

// node selects a Set based on the value of one variable.
type node struct {
	variable int
	runs     []run
}

// A run maps a range of consecutive values of one variable to a Set. The range starts where the previous run
// in the list ends, and stops just before the value in the end field.
type run struct {
	end int32
	set Set
}

// New returns a Space in which variable i has sizes[i] values. Its operations spend steps from the budget.
func New(sizes []int, budget *Budget) *Space {
	leaf := node{variable: math.MaxInt}
	return &Space{Budget: budget, sizes: sizes, nodes: []node{leaf, leaf}, unique: map[string]Set{}, memo: map[operation]Set{}}
}

// Where returns the set of tuples that satisfy a predicate. The predicate receives the values of the listed
// variables. The variables must be listed in ascending order.
func (s *Space) Where(variables []int, holds func(values []int) bool) Set {
	values := make([]int, len(variables))
	var from func(i int) Set
	from = func(i int) Set {
		if !s.Spend(1) || i == len(variables) && !holds(values) {
			return None
		}
		if i == len(variables) {
			return All
		}
		var runs []run
		for v := range s.sizes[variables[i]] {
			values[i] = v
			runs = extend(runs, run{int32(v + 1), from(i + 1)})
		}
		return s.node(variables[i], runs)
	}
	return from(0)
}

// The extend function appends r to a list of runs. If the last run has the same Set as r, the function merges
// the two runs instead.
func extend(runs []run, r run) []run {
	if n := len(runs); n > 0 && runs[n-1].set == r.set {
		runs[n-1].end = r.end
		return runs
	}
	return append(runs, r)
}

func (s *Space) node(variable int, runs []run) Set {
	if len(runs) == 1 {
		return runs[0].set
	}
	key := binary.AppendUvarint(make([]byte, 0, 4*len(runs)+2), uint64(variable))
	for _, r := range runs {
		key = binary.AppendUvarint(binary.AppendUvarint(key, uint64(r.end)), uint64(r.set))
	}
	set, known := s.unique[string(key)]
	if !known {
		set = Set(len(s.nodes))
		s.nodes, s.unique[string(key)] = append(s.nodes, node{variable, runs}), set
	}
	return set
}

// Intersect returns the tuples that are in both sets.
func (s *Space) Intersect(a, b Set) Set { return s.apply(operation{intersect, a, b}) }

// Union returns the tuples that are in either set.
func (s *Space) Union(a, b Set) Set { return s.apply(operation{union, a, b}) }

// Minus returns the tuples that are in the first set but not in the second.
func (s *Space) Minus(a, b Set) Set { return s.apply(operation{minus, a, b}) }

type operator uint8

const (
	intersect operator = iota
	union
	minus
)

type operation struct {
	operator operator
	a, b     Set
}

// The obvious method returns the result of an operation if the result can be determined without inspecting
// any nodes.
func (o operation) obvious() (Set, bool) {
	switch a, b := o.a, o.b; {
	case o.operator == minus && (a == b || b == All):
		return None, true
	case o.operator == minus:
		return a, a == None || b == None
	case o.operator == intersect && (a == None || b == All), o.operator == union && (a == All || b == None):
		return a, true
	default:
		return b, a == b || a <= All || b <= All
	}
}

// stepsOfNode is the fixed cost of creating a node, in steps. A Space limits the total number of steps that
// it performs. Combining two sets also costs one step for each run (range of values) that is read.
const stepsOfNode = 16

func (s *Space) apply(o operation) Set {
	if set, ok := o.obvious(); ok {
		return set
	}
	if set, ok := s.memo[o]; ok || !s.Spend(1) {
		return set
	}
	variable := min(s.nodes[o.a].variable, s.nodes[o.b].variable)
	a, b := s.runs(o.a, variable), s.runs(o.b, variable)
	s.Spend(len(a) + len(b) + stepsOfNode)
	var runs []run
	for len(a) > 0 {
		end := min(a[0].end, b[0].end)
		runs = extend(runs, run{end, s.apply(operation{o.operator, a[0].set, b[0].set})})
		if a[0].end == end {
			a = a[1:]
		}
		if b[0].end == end {
			b = b[1:]
		}
	}
	set := s.node(variable, runs)
	s.memo[o] = set
	return set
}

// The runs method splits a set by the values of one variable, and returns the subset for each range of
// values. The set must not depend on any variable with a lower index.
func (s *Space) runs(set Set, variable int) []run {
	if n := s.nodes[set]; n.variable == variable {
		return n.runs
	}
	return []run{{int32(s.sizes[variable]), set}}
}

// First returns the lexicographically first tuple in set, which must not be None.
func (s *Space) First(set Set) []int {
	values := make([]int, len(s.sizes))
	for set > All {
		n := s.nodes[set]
		i := slices.IndexFunc(n.runs, func(r run) bool { return r.set != None })
		if i > 0 {
			values[n.variable] = int(n.runs[i-1].end)
		}
		set = n.runs[i].set
	}
	return values
}
