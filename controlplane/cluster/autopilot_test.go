package cluster

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/identity/atrest"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store"
)

// TestAutopilotRule checks which servers are promoted, demoted and removed.
func TestAutopilotRule(t *testing.T) {
	rule := Autopilot{}.WithDefaults()
	now := time.Date(2026, 3, 1, 12, 0, 0, 0, time.UTC)
	ago := func(d time.Duration) time.Time { return now.Add(-d) }
	leader := memberHealth{id: "a", voter: true, recorded: true, self: true}
	well := func(id string) memberHealth {
		return memberHealth{id: id, voter: true, recorded: true, lastContact: ago(time.Second), healthySince: ago(time.Hour)}
	}
	silent := func(id string, d time.Duration) memberHealth {
		return memberHealth{id: id, voter: true, recorded: true, lastContact: ago(d)}
	}
	with := func(s memberHealth, change func(*memberHealth)) memberHealth { change(&s); return s }
	joined := with(well("n"), func(s *memberHealth) { s.voter = false; s.healthySince = ago(10 * time.Second) })
	longAgo := ago(72 * time.Hour)

	for name, tt := range map[string]struct {
		rule    Autopilot
		servers []memberHealth
		elected time.Time
		want    membershipChange
	}{
		"a stable new server":                     {rule, []memberHealth{leader, joined}, longAgo, membershipChange{promote: "n"}},
		"two stable new servers":                  {rule, []memberHealth{leader, joined, with(joined, func(s *memberHealth) { s.id = "o" })}, longAgo, membershipChange{promote: "n"}},
		"healthy for too short":                   {rule, []memberHealth{leader, with(joined, func(s *memberHealth) { s.healthySince = ago(9 * time.Second) })}, longAgo, membershipChange{}},
		"unhealthy":                               {rule, []memberHealth{leader, with(joined, func(s *memberHealth) { s.healthySince = time.Time{} })}, longAgo, membershipChange{}},
		"its clock is off":                        {rule, []memberHealth{leader, with(joined, func(s *memberHealth) { s.clockOff = true })}, longAgo, membershipChange{}},
		"a replica":                               {rule, []memberHealth{leader, with(joined, func(s *memberHealth) { s.replica = true })}, longAgo, membershipChange{}},
		"about to be removed":                     {rule, []memberHealth{leader, with(joined, func(s *memberHealth) { s.recorded = false })}, longAgo, membershipChange{remove: "n"}},
		"one voter is silent":                     {rule, []memberHealth{leader, silent("b", time.Hour), well("c"), joined}, longAgo, membershipChange{promote: "n"}},
		"its vote makes a healthy majority":       {rule, []memberHealth{leader, silent("b", time.Hour), silent("c", time.Hour), well("d"), joined}, longAgo, membershipChange{promote: "n"}},
		"no healthy majority even with its vote":  {rule, []memberHealth{leader, silent("b", time.Hour), silent("c", time.Hour), silent("d", time.Hour), joined}, longAgo, membershipChange{}},
		"an unfinished demotion":                  {rule, []memberHealth{leader, well("b"), with(well("c"), func(s *memberHealth) { s.replica = true })}, longAgo, membershipChange{demote: "c"}},
		"a demotion that would cost the majority": {rule, []memberHealth{leader, silent("b", time.Hour), with(well("c"), func(s *memberHealth) { s.replica = true })}, longAgo, membershipChange{}},
		"a dead voter, and three are left":        {rule, []memberHealth{leader, silent("b", 24*time.Hour), well("c"), well("d")}, longAgo, membershipChange{remove: "b"}},
		"a voter that was never heard":            {rule, []memberHealth{leader, with(silent("b", 0), func(s *memberHealth) { s.lastContact = time.Time{} }), well("c"), well("d")}, ago(24 * time.Hour), membershipChange{remove: "b"}},
		"a silent voter that may have moved":      {rule, []memberHealth{leader, with(silent("b", 48*time.Hour), func(s *memberHealth) { s.maybeAlive = now }), well("c"), well("d")}, longAgo, membershipChange{}},
		"silent for less than a day":              {rule, []memberHealth{leader, silent("b", 24*time.Hour-1), well("c"), well("d")}, longAgo, membershipChange{}},
		"elected less than a day ago":             {rule, []memberHealth{leader, silent("b", 48*time.Hour), well("c"), well("d")}, ago(23 * time.Hour), membershipChange{}},
		"a dead voter, and two are left":          {rule, []memberHealth{leader, silent("b", 48*time.Hour), well("c")}, longAgo, membershipChange{}},
		"a dead voter, and another is unhealthy":  {rule, []memberHealth{leader, silent("b", 48*time.Hour), silent("c", time.Minute), well("d"), well("e")}, longAgo, membershipChange{}},
		"a dead voter, and another lags":          {rule, []memberHealth{leader, silent("b", 48*time.Hour), well("c"), with(well("d"), func(s *memberHealth) { s.lag = 1001 })}, longAgo, membershipChange{}},
		"a dead replica":                          {rule, []memberHealth{leader, well("b"), well("c"), with(silent("r", 72*time.Hour), func(s *memberHealth) { s.voter, s.replica = false, true })}, longAgo, membershipChange{}},
		"dead before it got a vote":               {rule, []memberHealth{leader, with(silent("n", 48*time.Hour), func(s *memberHealth) { s.voter = false })}, longAgo, membershipChange{remove: "n"}},
		"joined a moment ago":                     {rule, []memberHealth{leader, {id: "n", recorded: true, firstSeen: now}}, longAgo, membershipChange{}},
		"DeadAfter is shorter than Contact":       {Autopilot{DeadAfter: 2 * time.Second}.WithDefaults(), []memberHealth{leader, silent("b", 3*time.Second), silent("c", time.Minute), well("d"), well("e")}, longAgo, membershipChange{remove: "c"}},
		"removal is off":                          {Autopilot{DeadAfter: -1}.WithDefaults(), []memberHealth{leader, silent("b", 48*time.Hour), well("c"), well("d")}, longAgo, membershipChange{}},
		"a smaller minimum":                       {Autopilot{MinVoters: 2}.WithDefaults(), []memberHealth{leader, silent("b", 48*time.Hour), well("c")}, longAgo, membershipChange{remove: "b"}},
		"a single server":                         {rule, []memberHealth{leader}, longAgo, membershipChange{}},
	} {
		for i, m := range tt.servers {
			tt.servers[i].firstSeen = cmp.Or(m.firstSeen, tt.elected)
		}
		if got := tt.rule.decide(tt.servers, now); got != tt.want {
			t.Errorf("%s: %+v, want %+v", name, got, tt.want)
		}
	}
}

// TestSkewRule checks that a clock counts as skewed if it is far from the median of the voters' clocks, and
// that a result requires a majority of the voters.
func TestSkewRule(t *testing.T) {
	const hour, ok = time.Hour, 59 * time.Second
	for name, tt := range map[string]struct {
		ahead      []time.Duration
		voters     int
		off, known bool
	}{
		"a single voter":                          {[]time.Duration{0}, 1, false, true},
		"all agree":                               {[]time.Duration{0, ok, -ok}, 3, false, true},
		"this one is behind":                      {[]time.Duration{0, hour, hour}, 3, true, true},
		"this one is ahead":                       {[]time.Duration{0, -hour, -hour + ok}, 3, true, true},
		"another one is off":                      {[]time.Duration{0, hour, ok}, 3, false, true},
		"two that disagree":                       {[]time.Duration{0, hour}, 2, false, true},
		"no majority has answered":                {[]time.Duration{0}, 3, false, false},
		"two of five are off":                     {[]time.Duration{0, hour, -hour, ok, 0}, 5, false, true},
		"the three others of four agree":          {[]time.Duration{0, hour, hour, hour}, 4, true, true},
		"two against two":                         {[]time.Duration{0, 0, hour, hour}, 4, false, true},
		"a replica that is behind":                {[]time.Duration{hour, hour, 0}, 3, true, true},
		"no voters":                               {nil, 0, false, false},
		"exactly maxSkew":                         {[]time.Duration{0, maxSkew, maxSkew}, 3, false, true},
		"a nanosecond more than maxSkew":          {[]time.Duration{0, maxSkew + 1, maxSkew + 1}, 3, true, true},
		"one voter has not answered":              {[]time.Duration{0, hour}, 3, false, true},
		"a replica, and no majority has answered": {[]time.Duration{hour}, 3, false, false},
	} {
		if off, known := isSkewed(tt.ahead, tt.voters); off != tt.off || known != tt.known {
			t.Errorf("%s: %v, %v, want %v, %v", name, off, known, tt.off, tt.known)
		}
	}
}

// TestJoiningServerIsNotDead checks that a new member has the full DeadAfter period to send its first
// response, even if the leader was elected more than DeadAfter ago.
func TestJoiningServerIsNotDead(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	s := openLeader(ctx, t, "leader")
	var (
		ahead   atomic.Int64
		removed atomic.Bool
		wg      sync.WaitGroup
	)
	defer wg.Wait()
	defer cancel()
	clockReads := make(chan struct{})
	c := New(Config{Self: "leader", Store: s, Logger: slog.New(slog.DiscardHandler), Now: func() time.Time {
		select {
		case clockReads <- struct{}{}:
		default:
		}
		return time.Now().Add(time.Duration(ahead.Load()))
	}})
	wg.Go(func() {
		_ = c.RunAutopilot(ctx, Autopilot{Check: time.Millisecond}, func(context.Context, string) error { // returns ctx.Err()
			removed.Store(true)
			return nil
		})
	})
	// advance moves the clock forward and waits for a complete check, which reads the clock at most three times.
	advance := func(d time.Duration) {
		t.Helper()
		ahead.Add(int64(d))
		for range 7 {
			select {
			case <-clockReads:
			case <-ctx.Done():
				t.Fatal("timed out waiting for an autopilot check")
			}
		}
	}
	advance(0)
	advance(48 * time.Hour)

	propose(ctx, t, s, putServer("new"))
	if err := c.Add(ctx, "new", "127.0.0.1:1"); err != nil {
		t.Fatal(err)
	}
	if advance(0); removed.Load() {
		t.Fatal("the server was removed as soon as it joined")
	}
	if advance(23 * time.Hour); removed.Load() {
		t.Fatal("the server was removed 23 hours after it joined")
	}
	if advance(time.Hour); !removed.Load() {
		t.Error("the server was not removed, although it has not responded in the 24 hours since it joined")
	}
}

// openLeader returns the store of a new single-server cluster. The store cannot connect to any other server.
func openLeader(ctx context.Context, t *testing.T, id string) *store.Store {
	t.Helper()
	keys, err := atrest.NewDataKeys("", "shop.example", id, atrest.NewKEK())
	if err != nil {
		t.Fatal(err)
	}
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	s, err := store.Open(store.Config{
		ID: id, Dir: t.TempDir(), Cipher: keys, Bootstrap: true, Address: l.Addr().String(), Listener: l,
		Dial:   func(context.Context, string) (net.Conn, error) { return nil, errors.New("the peer is still starting") },
		Logger: slog.New(slog.DiscardHandler), Now: time.Now,
		// A single voter cannot lose an election, so short timeouts are safe even on a busy machine.
		Timing: store.Timing{Heartbeat: 50 * time.Millisecond, Election: 50 * time.Millisecond, Lease: 50 * time.Millisecond},
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := s.Close(); err != nil {
			t.Error(err)
		}
	})
	errElected := errors.New("elected")
	if err := s.WatchLeader(ctx, func(leads bool, _ uint64) error {
		if leads {
			return errElected
		}
		return nil
	}); !errors.Is(err, errElected) {
		t.Fatal(err)
	}
	propose(ctx, t, s, &logv1.Entry{Op: &logv1.Entry_Init{Init: &logv1.Init{
		TrustDomain: "shop.example", ClusterId: "cluster", Admin: &logv1.Admin{Name: "admin", Role: "admin"},
	}}})
	propose(ctx, t, s, putServer(id))
	return s
}

func putServer(id string) *logv1.Entry {
	return &logv1.Entry{Op: &logv1.Entry_PutServer{PutServer: &logv1.PutServer{Server: &logv1.Server{Id: id}}}}
}

func propose(ctx context.Context, t *testing.T, s *store.Store, e *logv1.Entry) {
	t.Helper()
	result, err := s.Propose(ctx, e)
	if err = errors.Join(err, result.Err); err != nil {
		t.Fatal(err)
	}
}
