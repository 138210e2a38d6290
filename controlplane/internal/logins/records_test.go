package logins

import (
	"fmt"
	"slices"
	"testing"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/view"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// TestRecordedClaims checks that a user with very many groups keeps the group that a Grant names.
func TestRecordedClaims(t *testing.T) {
	named := claimValue{"groups", "zebra"}
	values := map[claimValue]bool{named: true}
	for i := range 1000 {
		values[claimValue{"groups", fmt.Sprintf("%036d", i)}] = true
	}
	got, truncated := recordedClaims(values, func() func(claimValue) bool { return func(v claimValue) bool { return v == named } })
	if len(got) != 1 || !truncated || len(got[0].Values) > maxRecordedClaims/36 || !slices.Contains(got[0].Values, named.value) {
		t.Errorf("got %v, truncated %t, want at most %d bytes of groups, including %s", got, truncated, maxRecordedClaims, named.value)
	}
}

func TestKnownClaimsOfALogin(t *testing.T) {
	p := &policy.Provider{Claims: map[string]policy.Claim{
		"groups": {Path: []string{"groups"}, Kind: policy.ListClaim}, "roles": {Path: []string{"roles"}, Kind: policy.ListClaim},
	}}
	many := []any{}
	for i := range 1000 {
		many = append(many, fmt.Sprintf("%036d", i))
	}
	for name, c := range map[string]struct {
		claims map[string]any
		want   string // the known claims and the overage
	}{
		"no roles":        {map[string]any{"groups": []any{"a", "a"}}, "[groups roles] []"},
		"overage":         {map[string]any{"hasgroups": true}, "[roles] [groups]"},
		"failed userinfo": {map[string]any{"groups": []any{"a"}, partialClaim: true}, "[groups] []"},
		"truncated":       {map[string]any{"groups": many}, "[roles] []"},
	} {
		d := &ztv1.LoginDetails{}
		d.Claims, _ = recordedClaims(valuesOf(p, c.claims), func() func(claimValue) bool { return func(claimValue) bool { return false } })
		if noteKnownClaims(d, p, c.claims); fmt.Sprint(d.KnownClaims, d.OverageClaims) != c.want {
			t.Errorf("%s: got the known claims %v and the overage %v, want %s", name, d.KnownClaims, d.OverageClaims, c.want)
		}
	}
}

// TestLogoutAfterEarlierEnd checks that the end of a session has exactly one record if a server still keeps a copy of the
// session from before an earlier end, and the user has since logged in again through other servers.
func TestLogoutAfterEarlierEnd(t *testing.T) {
	const gateway, ended, current = "edge/public", 3, 7
	copyAt := func(sequence uint64) *edgev1.Session {
		return &edgev1.Session{Gateway: gateway, Provider: "corp", Subject: "anna", SessionKey: "session", Sequence: sequence}
	}
	key := userKeyOf(copyAt(0))
	endAt := func(sequence uint64) *logv1.LoginEnd {
		return &logv1.LoginEnd{Login: &logv1.EndedLogin{Gateway: gateway, Key: key, Sequence: sequence, Until: timestamppb.Now()}}
	}
	st := state.New()
	for _, e := range []*logv1.Entry{
		{Op: &logv1.Entry_Init{Init: &logv1.Init{TrustDomain: "shop.example", ClusterId: "c", Admin: &logv1.Admin{Name: "root", Role: "admin"}}}},
		{Op: &logv1.Entry_EndLogins{EndLogins: &logv1.EndLogins{Cause: logv1.EndCause_END_CAUSE_ADMIN, Ends: []*logv1.LoginEnd{endAt(ended)}}}},
	} {
		e.Format, e.When = state.FormatOf(e), timestamppb.Now()
		var result state.Result
		if st, result = state.Apply(st, st.Index()+1, e); result.Err != nil {
			t.Fatal(result.Err)
		}
	}
	for name, c := range map[string]struct {
		copies []uint64 // the sequence number on each server
		want   int
	}{
		"ended copy first":   {[]uint64{ended, current}, 1},
		"ended copy last":    {[]uint64{current, ended}, 1},
		"two current copies": {[]uint64{ended, current, current}, 1},
		"only ended copies":  {[]uint64{ended, ended}, 0},
	} {
		got := 0
		m := &Manager{cfg: Config{State: func() *state.State { return st }, Views: view.NewCache(), Record: func(*ztv1.DecisionRecord) { got++ }}}
		l := &logouts{Manager: m, gateway: gateway, before: st, ends: map[string]*logv1.LoginEnd{key: endAt(current)}, seen: map[string]bool{}}
		for _, sequence := range c.copies {
			l.record([]*edgev1.Session{copyAt(sequence)})
		}
		if got != c.want {
			t.Errorf("%s: got %d logouts, want %d", name, got, c.want)
		}
	}
}
