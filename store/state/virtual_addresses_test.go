package state_test

import (
	"bytes"
	"errors"
	"maps"
	"testing"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/types/known/timestamppb"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// TestReleasedAddresses checks that only a released address can be reused, and only in its own namespace, and
// that release times survive a snapshot.
func TestReleasedAddresses(t *testing.T) {
	c := newCluster(t)
	assign := func(a ...*logv1.VirtualAddress) *logv1.Entry {
		return applyEntry(&logv1.Apply{ValidatedAt: c.s.Revision(), VirtualAddresses: a})
	}
	release := func(services ...string) *logv1.Entry {
		return applyEntry(&logv1.Apply{ValidatedAt: c.s.Revision(), ReleasedAddresses: services})
	}
	address := func(service string, number uint32, replaces string) *logv1.VirtualAddress {
		return &logv1.VirtualAddress{Service: service, Number: number, Replaces: replaces}
	}
	c.must(assign(address("shop/a", 1, ""), address("shop/b", 2, ""), address("shop/c", 3, "")))
	before := c.s
	if r := c.must(release("shop/a", "shop/b")); !r.Changed.VirtualAddresses || !state.Diff(before, c.s).VirtualAddresses {
		t.Error("the release is not reported as a change")
	}
	read, err := state.Read(bytes.NewReader(snapshotOf(t, c.s)))
	if err != nil {
		t.Fatal(err)
	}
	if a, _ := read.AddressOf("shop/a"); !a.GetReleased().AsTime().Equal(c.now) || read.Hash() != c.s.Hash() {
		t.Errorf("after a snapshot, the address is %v and the hash is %x; want the time %v and the hash %x", a, read.Hash(), c.now, c.s.Hash())
	}

	for name, bad := range map[string]struct {
		entry *logv1.Entry
		want  error
	}{
		"another namespace":       {assign(address("bank/x", 1, "shop/a")), state.ErrInvalid},
		"a release time":          {assign(&logv1.VirtualAddress{Service: "shop/x", Number: 4, Released: timestamppb.New(epoch)}), state.ErrInvalid},
		"an address in use":       {assign(address("shop/x", 3, "shop/c")), state.ErrRevalidate},
		"the wrong number":        {assign(address("shop/x", 2, "shop/a")), state.ErrRevalidate},
		"an unknown service":      {assign(address("shop/x", 0, "shop/y")), state.ErrRevalidate},
		"one address twice":       {assign(address("shop/x", 1, "shop/a"), address("shop/y", 1, "shop/a")), state.ErrRevalidate},
		"a second address":        {assign(address("shop/c", 1, "shop/a")), state.ErrRevalidate},
		"a release of no address": {release("shop/x"), state.ErrRevalidate},
	} {
		if r := c.apply(bad.entry); !errors.Is(r.Err, bad.want) {
			t.Errorf("%s: got %v, want %v", name, r.Err, bad.want)
		}
	}

	c.must(assign(address("shop/b", 2, "shop/b"), address("shop/x", 1, "shop/a"), address("shop/y", 4, "")))
	if diff := cmp.Diff(map[string]uint32{"shop/x": 1, "shop/b": 2, "shop/c": 3, "shop/y": 4}, maps.Collect(c.s.VirtualAddresses())); diff != "" {
		t.Errorf("the addresses (-want +got):\n%s", diff)
	}
	for a := range c.s.AddressesIn("shop") {
		if a.Released != nil {
			t.Errorf("%v is still released", a)
		}
	}
	if err := c.s.Check(); err != nil {
		t.Error(err)
	}
}
