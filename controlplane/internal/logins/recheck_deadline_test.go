package logins

import (
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// TestOverdueChecks checks that a login whose token expired at the limit still ends, which stops its downloads. That must
// hold even if the server noticed the limit only after the login.
func TestOverdueChecks(t *testing.T) {
	const limit = time.Hour
	st := state.New()
	for _, e := range []*logv1.Entry{
		{Op: &logv1.Entry_Init{Init: &logv1.Init{TrustDomain: "corp.example", ClusterId: "c", Admin: &logv1.Admin{Name: "root", Role: "admin"}}}},
		{Op: &logv1.Entry_PutLoginKeys{PutLoginKeys: &logv1.PutLoginKeys{Keys: []*logv1.LoginKey{{Id: "k", PublicKey: []byte("key"), SignsFrom: timestamppb.Now()}}}}},
	} {
		e.Format, e.When = state.FormatOf(e), timestamppb.Now()
		var r state.Result
		if st, r = state.Apply(st, st.Index()+1, e); r.Err != nil {
			t.Fatal(r.Err)
		}
	}
	loggedIn := time.Unix(2e9, 950e6)
	for name, test := range map[string]struct {
		noticed, expires, lifetime time.Duration // relative to the time of the login
		ends                       bool
	}{
		"an old limit":                  {-time.Minute, limit, 8 * limit, true},
		"a limit noticed one tick late": {scheduleTick, limit, 8 * limit, true},
		"a limit noticed much later":    {30 * time.Second, limit, 8 * limit, true},
		"a token that is still valid":   {time.Minute, 2 * limit, 2 * limit, true},
		"a token that expired earlier":  {scheduleTick, limit - 10*time.Second, limit - 10*time.Second, false},
		"a limit that was raised":       {time.Minute, limit / 2, 8 * limit, true},
		"a limit that was lowered late": {limit, 3 * limit / 2, 8 * limit, true},
	} {
		check := &edgev1.Session{
			Gateway: "edge/public", SessionKey: "s", Sequence: uint64(loggedIn.UnixMilli()), KeyId: "k",
			Checked: timestamppb.New(loggedIn), Expires: timestamppb.New(loggedIn.Add(test.expires).Truncate(time.Second)),
		}
		limits := uncheckedLimits{"edge/public": {duration: limit, since: loggedIn.Add(test.noticed), lifetime: test.lifetime}}
		if late := limits.deadline(check).Sub(check.GetExpires().AsTime()); test.ends && late > 0 {
			t.Errorf("%s: the deadline is %v after the token's expiration, want no later than it", name, late)
		}
		cfg := Config{Dir: t.TempDir(), Now: func() time.Time { return limits.deadline(check).Add(scheduleTick) }}
		m := &Manager{cfg: cfg, checks: newSessionStore(cfg, "checks")}
		m.checks.put(entry{Session: check, id: idOf(check)}, true)
		if ends := len(m.overdueChecks(st, limits)) == 1; ends != test.ends {
			t.Errorf("%s: the login ends: %t, want %t", name, ends, test.ends)
		}
	}
}
