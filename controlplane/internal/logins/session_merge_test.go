package logins

import (
	"slices"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/testing/protocmp"
	"google.golang.org/protobuf/types/known/timestamppb"

	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
)

// TestMergedCopies changes two copies of a session concurrently. Both servers must arrive at the same result, and stay there.
func TestMergedCopies(t *testing.T) {
	t.Parallel()
	at := func(second int64) *timestamppb.Timestamp { return timestamppb.New(time.Unix(second, 0)) }
	none := func(*entry) {}
	recheck := func(e *entry) {
		e.RefreshToken, e.Rotations, e.Checked, e.Claims = "rotated", 1, at(30), []byte("checked")
	}
	login := func(e *entry) {
		e.RefreshToken, e.Redeemed, e.Rotations, e.Sequence, e.Expires = "second", at(20), 0, 20, at(200)
		e.Hosts, e.Held = append(e.Hosts, "b"), append(e.Held, &edgev1.ClaimValue{Claim: "groups", Value: "sre"})
	}
	rejectRotation := func(e *entry) { recheck(e); e.reject() }
	afterEnd := func(e *entry) { login(e); e.EndedSequence, e.Hosts, e.Held = 15, []string{"b"}, nil }
	fail := func(e *entry) { e.Problem, e.ProblemChanged = "timeout", at(25) }
	for name, c := range map[string]struct{ one, other, want func(*entry) }{
		"a recheck reaches an idle copy":           {recheck, none, recheck},
		"a new token beats a later rotation":       {recheck, login, func(e *entry) { recheck(e); login(e) }},
		"a rotation survives an earlier rejection": {(*entry).reject, recheck, func(e *entry) { recheck(e); e.Rejected = at(10) }},
		"a rejected rotation does not return":      {rejectRotation, recheck, rejectRotation},
		"a rejected token does not return":         {(*entry).reject, none, (*entry).reject},
		"a new token survives a rejection":         {(*entry).reject, login, func(e *entry) { login(e); e.Rejected = at(10) }},
		"the values of ended tokens do not return": {recheck, afterEnd, afterEnd},
		"a problem reaches an idle copy":           {fail, none, fail},
		"a later confirmation removes a problem":   {fail, recheck, recheck},
	} {
		changed := func(change func(*entry)) *edgev1.Session {
			e := entry{Session: &edgev1.Session{
				Sequence: 10, RefreshToken: "first", Redeemed: at(10), Started: at(10), Checked: at(10), Expires: at(100),
				Hosts: []string{"a"}, Held: []*edgev1.ClaimValue{{Claim: "groups", Value: "staff"}},
			}}
			change(&e)
			return e.Session
		}
		one, other := changed(c.one), changed(c.other)
		for _, got := range []*edgev1.Session{merged(one, other), merged(other, one)} {
			if again := merged(merged(got, one), other); !proto.Equal(again, got) {
				t.Errorf("%s: a repeated merge changes %v to %v", name, got, again)
			}
			slices.Sort(got.Hosts)
			if diff := cmp.Diff(changed(c.want), got, protocmp.Transform()); diff != "" {
				t.Errorf("%s (-want +got):\n%s", name, diff)
			}
		}
	}
}

// TestChangedAfter reads more changes than fit in a response.
func TestChangedAfter(t *testing.T) {
	t.Parallel()
	s := newSessionStore(Config{}, "")
	put := func(id string, changed bool) { s.put(entry{Session: &edgev1.Session{}, id: id}, changed) }
	read := func(position *edgev1.SessionPosition) (ids []string, _ *edgev1.SessionPosition) {
		for more := true; more; {
			var changed []entry
			changed, position, more = s.changedAfter(position, 2)
			for _, e := range changed {
				ids = append(ids, e.id)
			}
		}
		slices.Sort(ids)
		return ids, position
	}
	all := []string{"a", "b", "c", "d", "e"}
	for _, id := range all {
		put(id, true)
	}
	first, position := read(nil)
	put("b", true)
	second, position := read(position)
	third, _ := read(position)
	restarted, _ := read(&edgev1.SessionPosition{Run: "another", Change: position.Change})
	if diff := cmp.Diff([][]string{all, {"b"}, nil, all}, [][]string{first, second, third, restarted}); diff != "" {
		t.Error(diff)
	}
}
