package mdd_test

import (
	"errors"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/controlplane/internal/mdd"
	"github.com/ztmesh/ztmesh/internal/zttest/rapidtest"
)

// TestAgreesWithBits compares operations on random subsets of 24 tuples with the same operations on bit
// masks.
func TestAgreesWithBits(t *testing.T) {
	rapidtest.Check(t, func(t *rapid.T) {
		s := mdd.New([]int{2, 3, 4}, new(mdd.Budget(1<<20)))
		of := func(bits uint32) mdd.Set {
			return s.Where([]int{0, 1, 2}, func(v []int) bool { return bits>>(v[0]*12+v[1]*4+v[2])&1 == 1 })
		}
		sets := rapid.OneOf(rapid.Uint32Range(0, 1<<24-1), rapid.SampledFrom([]uint32{0, 0xffffff, 0xfff, 0x111111, 0x0f00f0}))
		a, b := sets.Draw(t, "a"), sets.Draw(t, "b")
		if s.Intersect(of(a), of(b)) != of(a&b) || s.Union(of(a), of(b)) != of(a|b) || s.Minus(of(a), of(b)) != of(a&^b) {
			t.Error("an operation differs")
		}
		if (of(a) == of(b)) != (a == b) {
			t.Error("== differs")
		}
		for i := range 24 {
			if a>>i&1 == 1 {
				if got, want := s.First(of(a)), []int{i / 12, i / 4 % 3, i % 4}; !slices.Equal(got, want) {
					t.Errorf("First is %v, want %v", got, want)
				}
				break
			}
		}
		if err := s.Err(); err != nil {
			t.Error(err)
		}
	})
}

func TestLimit(t *testing.T) {
	s := mdd.New([]int{100}, new(mdd.Budget(50)))
	s.Where([]int{0}, func([]int) bool { return true })
	if err := s.Err(); !errors.Is(err, mdd.ErrTooLarge) {
		t.Errorf("got %v, want ErrTooLarge", err)
	}
}
