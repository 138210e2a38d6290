package state_test

import (
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/testing/protocmp"
	"google.golang.org/protobuf/types/known/timestamppb"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// TestRedeem checks who can enroll with which join token, and which attempts use up the token.
func TestRedeem(t *testing.T) {
	serverRedeem := func(token, id string) *logv1.Entry {
		return &logv1.Entry{Op: &logv1.Entry_Redeem{Redeem: &logv1.Redeem{Id: token, SecretHash: hashOf(token), Server: &logv1.Server{Id: id}}}}
	}
	start := func(t *testing.T) *cluster {
		c := newCluster(t)
		c.must(c.put(doc("Workload", "shop", "web", "w"), doc("Workload", "shop", "db", "d")))
		c.must(c.token("web", "shop/web"))
		c.must(c.token("later", "shop/later"))
		c.must(c.token("server", ""))
		c.must(redeemUsed(c))
		return c
	}
	tests := map[string]struct {
		entry  func() *logv1.Entry
		want   error
		keeps  string // a token that must still exist
		enrols string // the new instance
	}{
		"valid":                  {entry: func() *logv1.Entry { return redeem("web", "i1", "shop/web") }, enrols: "i1"},
		"other workload":         {entry: func() *logv1.Entry { return redeem("web", "i1", "shop/db") }, want: state.ErrTokenInvalid, keeps: "web"},
		"unknown":                {entry: func() *logv1.Entry { return redeem("none", "i1", "shop/web") }, want: state.ErrTokenInvalid},
		"used, other instance":   {entry: func() *logv1.Entry { return redeem("used", "i1", "shop/web") }, want: state.ErrTokenInvalid},
		"used, retry":            {entry: func() *logv1.Entry { return redeem("used", "i0", "shop/web") }},
		"used, retry, workload":  {entry: func() *logv1.Entry { return redeem("used", "i0", "shop/db") }, want: state.ErrTokenInvalid},
		"no such workload yet":   {entry: func() *logv1.Entry { return redeem("later", "i1", "shop/later") }, want: state.ErrNotFound, keeps: "later"},
		"server token, instance": {entry: func() *logv1.Entry { return redeem("server", "i1", "shop/web") }, want: state.ErrTokenInvalid, keeps: "server"},
		"workload token, server": {entry: func() *logv1.Entry { return serverRedeem("web", "s9") }, want: state.ErrTokenInvalid, keeps: "web"},
		"server token":           {entry: func() *logv1.Entry { return serverRedeem("server", "s9") }},
		"used, other key": {entry: func() *logv1.Entry {
			e := redeem("used", "i0", "shop/web")
			e.GetRedeem().Instance.KeyHash = hashOf("another")
			return e
		}, want: state.ErrTokenInvalid},
		"used, retry, wrong secret": {entry: func() *logv1.Entry {
			e := redeem("used", "i0", "shop/web")
			e.GetRedeem().SecretHash = hashOf("guess")
			return e
		}, want: state.ErrTokenInvalid},
		"unknown, by the key of an instance": {entry: func() *logv1.Entry { return redeem("none", "i0", "shop/web") }, want: state.ErrTokenInvalid},
		"used, retry, token has expired": {entry: func() *logv1.Entry {
			e := redeem("used", "i0", "shop/web")
			e.When = timestamppb.New(time.Unix(1<<33, 0))
			return e
		}, want: state.ErrTokenInvalid},
		"instance id taken": {entry: func() *logv1.Entry {
			e := redeem("web", "i0", "shop/web")
			e.GetRedeem().Instance.KeyHash = hashOf("another")
			return e
		}, want: state.ErrTokenInvalid, keeps: "web"},
		"wrong secret": {entry: func() *logv1.Entry {
			e := redeem("web", "i1", "shop/web")
			e.GetRedeem().SecretHash = hashOf("guess")
			return e
		}, want: state.ErrTokenInvalid, keeps: "web"},
		"no secret": {entry: func() *logv1.Entry {
			e := redeem("web", "i1", "shop/web")
			e.GetRedeem().SecretHash = nil
			return e
		}, want: state.ErrTokenInvalid, keeps: "web"},
		"no key": {entry: func() *logv1.Entry {
			e := redeem("web", "i1", "shop/web")
			e.GetRedeem().Instance.KeyHash = nil
			return e
		}, want: state.ErrInvalid, keeps: "web"},
		"instance and server": {entry: func() *logv1.Entry {
			e := redeem("web", "i1", "shop/web")
			e.GetRedeem().Server = &logv1.Server{Id: "s"}
			return e
		}, want: state.ErrInvalid, keeps: "web"},
		"no instance, no server": {entry: func() *logv1.Entry {
			e := redeem("web", "i1", "shop/web")
			e.GetRedeem().Instance = nil
			return e
		}, want: state.ErrInvalid, keeps: "web"},
		"expired": {entry: func() *logv1.Entry {
			e := redeem("web", "i1", "shop/web")
			e.When = timestamppb.New(epoch.Add(2 * time.Hour))
			return e
		}, want: state.ErrTokenInvalid},
	}
	for name, tt := range tests {
		t.Run(name, func(t *testing.T) {
			c := start(t)
			instances := len(slices.Collect(c.s.Instances()))
			e := tt.entry()
			r := c.apply(e)
			if !errors.Is(r.Err, tt.want) || tt.want == nil && r.Err != nil {
				t.Fatalf("got %v, want %v", r.Err, tt.want)
			}
			if errors.Is(r.Err, state.ErrTokenInvalid) && r.Err.Error() != state.ErrTokenInvalid.Error() {
				t.Errorf("the error tells the caller what is wrong with the token: %v", r.Err)
			}
			if tt.keeps != "" {
				if _, ok := c.s.Token(tt.keeps); !ok {
					t.Errorf("token %s was removed", tt.keeps)
				}
			}
			if got := len(slices.Collect(c.s.Instances())); tt.enrols == "" && got != instances {
				t.Errorf("%d instances are enrolled, want %d", got, instances)
			}
			if r.Err == nil {
				if _, ok := c.s.Token(e.GetRedeem().GetId()); ok {
					t.Error("the token can be used again")
				}
			}
			if tt.enrols != "" {
				in, ok := c.s.Instance(tt.enrols)
				if !ok || in.GetWithdrawn() || !in.GetEnrolled().AsTime().Equal(c.s.When()) {
					t.Errorf("the new instance is %v", in)
				}
			}
		})
	}
}

// redeemUsed creates the token "used", and returns an entry that enrolls instance i0 with it.
func redeemUsed(c *cluster) *logv1.Entry {
	c.must(c.token("used", "shop/web"))
	return redeem("used", "i0", "shop/web")
}

// TestRetriedEnrolment checks that an instance can retry its enrollment until it is deregistered.
func TestRetriedEnrolment(t *testing.T) {
	c := newCluster(t)
	c.must(c.put(doc("Workload", "shop", "web", "w")))
	c.must(redeemUsed(c))
	if r := c.must(redeem("used", "i0", "shop/web")); !r.Replayed || !r.Changed.Empty() {
		t.Errorf("a retry: got %+v", r)
	}
	c.must(&logv1.Entry{Op: &logv1.Entry_Deregister{Deregister: &logv1.Deregister{Instance: "i0"}}})
	if r := c.apply(redeem("used", "i0", "shop/web")); !errors.Is(r.Err, state.ErrTokenInvalid) {
		t.Errorf("a retry after deregistration: got %v, want ErrTokenInvalid", r.Err)
	}
}

// TestTokens checks that invalid tokens are rejected, and that expired ones are removed.
func TestTokens(t *testing.T) {
	c := newCluster(t)
	c.must(c.token("a", "shop/web"))
	if r := c.apply(c.token("a", "shop/db")); !errors.Is(r.Err, state.ErrExists) {
		t.Errorf("an id that is in use: got %v, want ErrExists", r.Err)
	}
	for name, change := range map[string]func(*logv1.Token){
		"no id":                       func(t *logv1.Token) { t.Id = "" },
		"short hash":                  func(t *logv1.Token) { t.SecretHash = t.SecretHash[:31] },
		"for a workload and a server": func(t *logv1.Token) { t.Server = true },
		"for nothing":                 func(t *logv1.Token) { t.Workload = "" },
		"never expires":               func(t *logv1.Token) { t.Expires = nil },
		"has expired":                 func(t *logv1.Token) { t.Expires = timestamppb.New(epoch) },
		"expiry invalid":              func(t *logv1.Token) { t.Expires = &timestamppb.Timestamp{Seconds: 1 << 62} },
	} {
		e := c.token("b", "shop/web")
		change(e.GetPutToken().GetToken())
		if r := c.apply(e); !errors.Is(r.Err, state.ErrInvalid) {
			t.Errorf("%s: got %v, want ErrInvalid", name, r.Err)
		}
	}
	c.now = c.now.Add(2 * time.Hour)
	c.must(c.put())
	if got := slices.Collect(c.s.Tokens()); len(got) != 0 {
		t.Errorf("expired tokens are still listed: %v", got)
	}
	c.must(c.token("a", "shop/web")) // The id of an expired token can be used again.
	c.must(&logv1.Entry{Op: &logv1.Entry_DeleteToken{DeleteToken: &logv1.DeleteToken{Id: "a"}}})
	if r := c.apply(&logv1.Entry{Op: &logv1.Entry_DeleteToken{DeleteToken: &logv1.DeleteToken{Id: "a"}}}); !errors.Is(r.Err, state.ErrNotFound) {
		t.Errorf("deleted twice: got %v, want ErrNotFound", r.Err)
	}
}

// TestDeletedWorkload checks that the instances and join tokens of a workload are removed together with it.
func TestDeletedWorkload(t *testing.T) {
	c := newCluster(t)
	c.must(c.put(doc("Workload", "shop", "web", "w"), doc("Workload", "shop", "web2", "w"), doc("Grant", "shop", "web", "g")))
	for _, id := range []string{"b", "a"} {
		c.must(c.token(id, "shop/web"))
		c.must(redeem(id, "i"+id, "shop/web"))
	}
	c.must(c.token("c", "shop/web2"))
	c.must(redeem("c", "ic", "shop/web2"))
	c.must(c.token("open", "shop/web"))
	c.must(c.token("other", "shop/web2"))

	// Deleting a grant of the same name must not affect the workload.
	c.must(applyEntry(&logv1.Apply{ValidatedAt: c.s.Revision(), Deletes: []*logv1.Key{{Kind: "Grant", Namespace: "shop", Name: "web"}}}))
	if n := len(slices.Collect(c.s.InstancesOf("shop/web"))); n != 2 {
		t.Fatalf("the workload has %d instances, want 2", n)
	}
	r := c.must(applyEntry(&logv1.Apply{ValidatedAt: c.s.Revision(), Deletes: []*logv1.Key{{Kind: "Workload", Namespace: "shop", Name: "web"}}}))
	want := state.Changes{Keys: []state.Key{{Kind: "Workload", Namespace: "shop", Name: "web"}}, InstanceIDs: []string{"ia", "ib"}, Tokens: true}
	if !cmp.Equal(r.Changed, want) {
		t.Error(cmp.Diff(want, r.Changed))
	}
	var left []string
	for in := range c.s.Instances() {
		left = append(left, in.GetId())
	}
	for tok := range c.s.Tokens() {
		left = append(left, tok.GetId())
	}
	if !slices.Equal(left, []string{"ic", "other"}) || len(slices.Collect(c.s.InstancesOf("shop/web"))) != 0 {
		t.Errorf("the instances and tokens %v are left, want ic and other", left)
	}
}

// TestEndpoints checks that endpoints can be removed from load balancing and restored, and that unknown
// instances are ignored.
func TestEndpoints(t *testing.T) {
	c := newCluster(t)
	c.must(c.put(doc("Workload", "shop", "web", "w")))
	for _, id := range []string{"a", "b"} {
		c.must(c.token(id, "shop/web"))
		c.must(redeem(id, id, "shop/web"))
	}
	before := c.s
	endpoints := func(withdraw, restore []string) state.Result {
		return c.must(&logv1.Entry{Op: &logv1.Entry_Endpoints{Endpoints: &logv1.Endpoints{Withdraw: withdraw, Restore: restore}}})
	}
	if r := endpoints([]string{"b", "gone", "a", "b"}, []string{"gone"}); !slices.Equal(r.Changed.InstanceIDs, []string{"a", "b"}) {
		t.Errorf("the result reports %v, want a and b", r.Changed.InstanceIDs)
	}
	if r := endpoints([]string{"a"}, []string{"b"}); !slices.Equal(r.Changed.InstanceIDs, []string{"b"}) {
		t.Errorf("the result reports %v, want b", r.Changed.InstanceIDs)
	}
	a, _ := c.s.Instance("a")
	b, _ := c.s.Instance("b")
	if !a.GetWithdrawn() || b.GetWithdrawn() {
		t.Errorf("want only a to be withdrawn, got a %v and b %v", a, b)
	}
	if was, _ := before.Instance("a"); was.GetWithdrawn() {
		t.Error("the old state has changed")
	}
	// An instance that was removed from load balancing receives traffic again after it re-enrolls with its
	// key.
	c.must(c.token("again", "shop/web"))
	c.must(redeem("again", "a", "shop/web"))
	if a, _ := c.s.Instance("a"); a.GetWithdrawn() {
		t.Error("the instance is still withdrawn after its enrolment")
	}
	if r := c.apply(&logv1.Entry{Op: &logv1.Entry_Deregister{Deregister: &logv1.Deregister{Instance: "none"}}}); !errors.Is(r.Err, state.ErrNotFound) {
		t.Errorf("deregistered an unknown instance: got %v, want ErrNotFound", r.Err)
	}
}

// TestPlace checks that an instance can change its zone, weight and addresses.
func TestPlace(t *testing.T) {
	c := newCluster(t)
	c.must(c.put(doc("Workload", "shop", "web", "w")))
	c.must(c.token("a", "shop/web"))
	c.must(redeem("a", "a", "shop/web"))
	place := func(id, zone string, weight uint32) state.Result {
		return c.apply(&logv1.Entry{Op: &logv1.Entry_Place{Place: &logv1.Place{Instance: id, Zone: zone, Weight: weight}}})
	}
	before := c.s
	if r := place("a", "north", 7); r.Err != nil || !slices.Equal(r.Changed.InstanceIDs, []string{"a"}) {
		t.Errorf("new zone and weight: got %v", r)
	}
	if r := place("a", "north", 7); r.Err != nil || len(r.Changed.InstanceIDs) > 0 {
		t.Errorf("the same zone and weight: got %v", r)
	}
	if r := place("b", "north", 7); !errors.Is(r.Err, state.ErrNotFound) {
		t.Errorf("an unknown instance: got %v, want ErrNotFound", r.Err)
	}
	if in, _ := c.s.Instance("a"); in.Zone != "north" || in.Weight != 7 || in.Workload != "shop/web" {
		t.Errorf("the instance is %v", in)
	}
	if was, _ := before.Instance("a"); was.Zone != "" {
		t.Error("the old state has changed")
	}
	if got := c.s.SnapshotFormat(); got != 3 {
		t.Errorf("the snapshot has format %d, want 3", got)
	}
	for _, tt := range []struct{ address, dial, listens, dialled string }{
		{"10.0.0.7", "", "10.0.0.7", "10.0.0.7"},
		{"172.17.0.2", "10.0.0.7", "172.17.0.2", "10.0.0.7"},
		{"", "", "172.17.0.2", "10.0.0.7"}, // does not change the addresses
		{"10.0.0.8", "", "10.0.0.8", "10.0.0.8"},
	} {
		c.must(move("a", tt.address, tt.dial))
		if in, _ := c.s.Instance("a"); in.Address != tt.listens || state.DialAddress(in) != tt.dialled {
			t.Errorf("%+v: the instance is %v", tt, in)
		}
	}
	c.must(intercepts("a", true))
	c.must(move("a", "10.0.0.9", "")) // leaves Intercepts unset
	if in, _ := c.s.Instance("a"); !in.Intercepts || in.Address != "10.0.0.9" {
		t.Errorf("an instance that intercepts has moved: %v", in)
	}
	c.must(intercepts("a", false))
	if in, _ := c.s.Instance("a"); in.Intercepts || in.Address != "10.0.0.9" {
		t.Errorf("an instance has stopped to intercept: %v", in)
	}
}

// move returns an entry that changes the addresses of an instance.
func move(id, address, dial string) *logv1.Entry {
	return &logv1.Entry{Op: &logv1.Entry_Place{Place: &logv1.Place{Instance: id, Address: address, DialAddress: dial}}}
}

func TestServers(t *testing.T) {
	c := newCluster(t)
	v := &logv1.Server{Id: "s1", AdminAddress: "127.0.0.1:1"}
	put := func() state.Result {
		return c.must(&logv1.Entry{Op: &logv1.Entry_PutServer{PutServer: &logv1.PutServer{Server: v}}})
	}
	if r := put(); !r.Changed.Servers {
		t.Errorf("a new server: got %+v", r)
	}
	if r := put(); !r.Changed.Empty() {
		t.Errorf("the same server again: got %+v", r)
	}
	if got, ok := c.s.Server("s1"); !ok || !cmp.Equal(got, v, protocmp.Transform()) {
		t.Errorf("got the server %v", got)
	}
	remove := &logv1.Entry{Op: &logv1.Entry_DeleteServer{DeleteServer: &logv1.DeleteServer{Id: "s1"}}}
	c.must(remove)
	if r := c.apply(remove); !errors.Is(r.Err, state.ErrNotFound) {
		t.Errorf("removed twice: got %v, want ErrNotFound", r.Err)
	}
}
