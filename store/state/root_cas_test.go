package state_test

import (
	"errors"
	"testing"

	"google.golang.org/protobuf/types/known/timestamppb"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// changeRoots returns an entry that replaces the roots. The first root is the signing root.
func (c *cluster) changeRoots(change func(*logv1.Root), names ...string) *logv1.Entry {
	op := &logv1.ChangeRoots{Replaces: c.s.RootsHash()}
	for _, n := range names {
		r := &logv1.Root{Certificate: []byte(n), SealedKey: []byte("sealed " + n), Since: timestamppb.New(c.now)}
		change(r)
		op.Roots = append(op.Roots, r)
	}
	return &logv1.Entry{Op: &logv1.Entry_ChangeRoots{ChangeRoots: op}}
}

// TestRoots checks that a change of the roots applies only to the list that it was computed from, and that
// all sealed keys switch to a new key-encryption key together.
func TestRoots(t *testing.T) {
	c := newCluster(t)
	stale := c.changeRoots(nothing, "other")
	c.must(c.changeRoots(nothing, "root", "new"))
	if r := c.apply(stale); !errors.Is(r.Err, state.ErrRootsChanged) {
		t.Errorf("a change of an older list: got %v, want ErrRootsChanged", r.Err)
	}
	for name, e := range map[string]*logv1.Entry{
		"none":       c.changeRoots(nothing),
		"twice":      c.changeRoots(nothing, "root", "root"),
		"unprepared": c.changeRoots(func(r *logv1.Root) { r.Prepared = true }, "root"),
		"no key":     c.changeRoots(func(r *logv1.Root) { r.SealedKey = nil }, "root"),
	} {
		if r := c.apply(e); !errors.Is(r.Err, state.ErrInvalid) {
			t.Errorf("%s: got %v, want ErrInvalid", name, r.Err)
		}
	}
	reseal := func(others ...[]byte) *logv1.Entry {
		return &logv1.Entry{Op: &logv1.Entry_ReplaceRootKey{ReplaceRootKey: &logv1.ReplaceRootKey{
			SealedRootKey: []byte("1"), Replaces: hashOf("sealed root"), Others: others,
		}}}
	}
	for _, others := range [][][]byte{nil, {[]byte("2"), []byte("3")}} {
		if r := c.apply(reseal(others...)); !errors.Is(r.Err, state.ErrRootKeyReplaced) {
			t.Errorf("%d other keys: got %v, want ErrRootKeyReplaced", len(others), r.Err)
		}
	}
	c.must(reseal([]byte("2")))
	if roots := c.s.RootList(); string(roots[0].SealedKey) != "1" || string(roots[1].SealedKey) != "2" || string(roots[1].Certificate) != "new" {
		t.Errorf("the roots are %v", roots)
	}
}
