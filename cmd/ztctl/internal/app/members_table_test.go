package app

import (
	"slices"
	"testing"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestMemberNames checks that each server gets a name that matches no other server.
func TestMemberNames(t *testing.T) {
	member := func(id, address string) *ztv1.Member { return &ztv1.Member{Id: id, AdminAddress: address} }
	members := []*ztv1.Member{
		member("aaaa0000111122223333444455556666", "ztd-1.shop.example:7400"),
		member("bbbb0000111122223333444455556666", "ztd-2.east.example:7400"),
		member("cccc0000111122223333444455556666", "ztd-2.west.example:7400"),
		member("dddd0000111122223333444455556666", "10.0.0.4:7400"),
		member("eeee0000111122223333444455556666", "10.0.0.5:7400"),
		member("ffff0000111122223333444455556666", "10.0.0.5:8400"),
		member("abcd0000111122223333444455556666", ""),
	}
	want := []string{"ztd-1", "ztd-2.east.example", "ztd-2.west.example", "10.0.0.4", "eeee0000", "ffff0000", "abcd0000"}
	if got := MemberNames(members); !slices.Equal(got, want) {
		t.Errorf("%q, want %q", got, want)
	}
	for name, count := range map[string]int{
		"ztd-1": 1, "ztd-2": 2, "10.0.0.5": 2, "10.0.0.5:8400": 1, "aaaa": 1, "aaa": 0, "": 0,
		"cccc0000111122223333444455556666": 1, "ztd": 0,
	} {
		if got := len(matchMembers(members, name)); got != count {
			t.Errorf("%q means %d servers, want %d", name, got, count)
		}
	}
}
