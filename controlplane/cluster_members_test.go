package controlplane_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/time/rate"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store"
	"github.com/ztmesh/ztmesh/store/state"
)

// withoutPromotions configures the autopilot so that it promotes no server during a test.
func withoutPromotions(cfg *controlplane.Config) {
	cfg.Autopilot.Stable = time.Hour
	mesh.ExpectJoins(cfg)
}

// member returns the leader's view of a server, or nil if the server is not a member.
func (c *cluster) member(of *mesh.Server) *ztv1.Member {
	c.t.Helper()
	resp := mesh.Retry(c.Mesh, "the members", func() (*ztv1.ListMembersResponse, error) {
		return c.Leader().Admin().ListMembers(c.ctx(), &ztv1.ListMembersRequest{})
	})
	for _, m := range resp.Members {
		if m.Id == of.ID() {
			return m
		}
	}
	return nil
}

func (c *cluster) untilMember(of *mesh.Server, what string, is func(*ztv1.Member) bool) {
	c.t.Helper()
	c.Until(what, func() bool { m := c.member(of); return m != nil && is(m) })
}

func upToDate(m *ztv1.Member) bool { return m.Reachable && m.Lag != nil && *m.Lag == 0 }

// TestMembersByHand checks that a new server does not vote until it is promoted, that a replica serves
// requests but is never promoted automatically, and that a change that would lose the quorum is rejected.
func TestMembersByHand(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, withoutPromotions)
	first := c.Servers[0]
	c.Submit(shop)
	second := c.Add(controlplane.JoinConfig{})
	c.untilMember(second, "it is up to date", upToDate)
	if m := c.member(second); m.Voter || m.Replica || m.Format == 0 || m.Version != controlplane.Version {
		t.Errorf("after it has joined: %v", m)
	}
	replica := c.Add(controlplane.JoinConfig{Replica: true})
	c.untilMember(replica, "the replica is up to date", upToDate)

	promote := func(s *mesh.Server) {
		t.Helper()
		mesh.Retry(c.Mesh, "a promotion", func() (*ztv1.PromoteMemberResponse, error) {
			return c.Leader().Admin().PromoteMember(c.ctx(), &ztv1.PromoteMemberRequest{Id: s.ID()})
		})
	}
	promote(second)
	if m := c.member(second); !m.Voter {
		t.Errorf("after its promotion: %v", m)
	}

	// The replica serves reads and forwards all other requests.
	resp := mesh.Retry(c.Mesh, "an apply by a replica", func() (*ztv1.ApplyResponse, error) {
		return replica.Admin().Apply(c.ctx(), applyRequest(shop+workload("more", "one")))
	})
	read := mesh.Retry(c.Mesh, "a read by a replica", func() (*ztv1.ListDocumentsResponse, error) {
		return replica.Admin().ListDocuments(c.ctx(), &ztv1.ListDocumentsRequest{})
	})
	if read.Revision != resp.Revision || read.Staleness != nil {
		t.Errorf("a read by a replica is of revision %d (%v), want %d", read.Revision, read.Staleness, resp.Revision)
	}
	c.Until("a stale read has the change", func() bool {
		stale, err := replica.Admin().ListDocuments(c.ctx(), &ztv1.ListDocumentsRequest{Stale: true})
		c.check(err)
		if s := stale.Staleness; s.GetServer() != replica.ID() || s.Revision != stale.Revision || s.Age.AsDuration() > mesh.Patience {
			t.Fatalf("a stale read by a replica: %v", s)
		}
		return stale.Revision == resp.Revision
	})

	admin := func() ztv1.AdminServiceClient { return c.Leader().Admin() }
	refused := func(call func() error) {
		t.Helper()
		var err error
		c.Until("an answer", func() bool { err = call(); return !mesh.Retryable(err) })
		c.refused(codes.FailedPrecondition, err)
	}
	refused(func() error {
		_, err := admin().TransferLeadership(c.ctx(), &ztv1.TransferLeadershipRequest{Id: replica.ID()})
		return err
	})
	// On a busy machine, the two voters can hold an election at any time, which may restore the first server
	// as leader.
	demoteUnderSecond := func(s *mesh.Server) error {
		if c.Leader() != second {
			mesh.Retry(c.Mesh, "another leader", func() (*ztv1.TransferLeadershipResponse, error) {
				return admin().TransferLeadership(c.ctx(), &ztv1.TransferLeadershipRequest{Id: second.ID()})
			})
		}
		_, err := admin().DemoteMember(c.ctx(), &ztv1.DemoteMemberRequest{Id: s.ID()})
		return err
	}
	c.Until("the leader refuses to demote itself", func() bool {
		err := demoteUnderSecond(second)
		if status.Code(err) != codes.FailedPrecondition {
			promote(second)
		}
		return status.Code(err) == codes.FailedPrecondition && c.member(second).Voter
	})
	c.Until("the first is demoted", func() bool { return demoteUnderSecond(first) == nil })
	if m := c.member(first); m.Voter || !m.Replica {
		t.Errorf("after its demotion: %v", m)
	}
	refused(func() error { // the last voter
		_, err := admin().RemoveMember(c.ctx(), &ztv1.RemoveMemberRequest{Id: second.ID(), Force: true})
		return err
	})
	promote(first)

	replica.Stop()
	c.untilMember(replica, "the replica is unreachable", func(m *ztv1.Member) bool { return !m.Reachable })
	refused(func() error {
		_, err := admin().PromoteMember(c.ctx(), &ztv1.PromoteMemberRequest{Id: replica.ID()})
		return err
	})
	key := mesh.NewID()
	for range 2 { // after the first attempt, the outcome may be unknown
		mesh.Retry(c.Mesh, "a removal", func() (*ztv1.RemoveMemberResponse, error) {
			return admin().RemoveMember(c.ctx(), &ztv1.RemoveMemberRequest{Id: replica.ID(), IdempotencyKey: key})
		})
	}
	if m := c.member(replica); m != nil {
		t.Errorf("the removed replica is still a member: %v", m)
	}
}

// TestStableServersVote checks that a cluster grows to three voters automatically, and that a leader
// transfers leadership when it stops.
func TestStableServersVote(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, nil)
	for _, s := range c.Servers {
		if m := c.member(s); !m.Voter || m.Replica {
			t.Errorf("%v", m)
		}
	}
	leader := c.Leader()
	leader.Stop()
	c.Until("another one leads", func() bool { return c.Leader() != leader })
	if log := c.Log.String(); !strings.Contains(log, "starting leadership transfer") || strings.Contains(log, "leadership was not handed over") {
		t.Error("no leadership was handed over")
	}
	c.Submit(shop)
	var err error
	c.Until("an answer", func() bool {
		_, err = c.Leader().Admin().RemoveMember(c.ctx(), &ztv1.RemoveMemberRequest{Id: c.Leader().ID()})
		return !mesh.Retryable(err)
	})
	if got := c.refused(codes.FailedPrecondition, err); !strings.Contains(got, "a majority of the remaining voters must be reachable") {
		t.Errorf("removing one of the two remaining servers: %s", got)
	}
}

// TestLeaderWithAWrongClock checks that a leader whose clock is an hour ahead gives up leadership and stops
// signing until its clock is corrected.
func TestLeaderWithAWrongClock(t *testing.T) {
	t.Parallel()
	var ahead atomic.Int64
	var skewed atomic.Pointer[string] // the data directory of the server with the wrong clock
	c := newCluster(t, 3, func(cfg *controlplane.Config) {
		dir := cfg.DataDir
		cfg.Now = func() time.Time {
			if at := skewed.Load(); at != nil && *at == dir {
				return time.Now().Add(time.Duration(ahead.Load()))
			}
			return time.Now()
		}
	})
	c.Submit(shop)
	_, pair := c.enrol("shop/web")
	wrong := c.Leader()
	skewed.Store(&wrong.Dir)
	ahead.Store(int64(time.Hour))
	c.Until("another one leads", func() bool { return c.Leader() != wrong })
	c.untilMember(wrong, "the skew is seen", func(m *ztv1.Member) bool {
		return (m.ClockSkew.AsDuration() - time.Hour).Abs() < time.Minute
	})
	c.Until("the server reports the skew itself", func() bool {
		skew := wrong.Metric("zt_controlplane_clock_skew_seconds")
		return skew < -3500 && skew > -3700
	})
	_, csr := c.NewCSR()
	renew := func() error {
		_, err := c.node(wrong, pair).Renew(c.ctx(), &ztv1.RenewRequest{NodeCsr: csr})
		return err
	}
	c.refused(codes.Unavailable, renew())
	c.Submit(shop + workload("more", "one")) // the other servers continue

	ahead.Store(0)
	c.Until("it signs again", func() bool { return renew() == nil })
	mesh.Retry(c.Mesh, "it leads again", func() (*ztv1.TransferLeadershipResponse, error) {
		return c.Leader().Admin().TransferLeadership(c.ctx(), &ztv1.TransferLeadershipRequest{Id: wrong.ID()})
	})
	c.Until("it leads again", func() bool { return c.Leader() == wrong })
	c.Submit(shop)
}

// newOlderCluster starts one server that supports log entries only up to the given format. Servers that join
// have the same limit until upgrade is called for them.
func newOlderCluster(t *testing.T, format uint32) (c *cluster, upgrade func(*mesh.Server)) {
	var upgraded sync.Map // by data directory
	c = &cluster{mesh.New(t, mesh.Config{TrustDomain: trustDomain, Format: format, LogLevel: slog.LevelDebug, Tune: func(cfg *controlplane.Config) {
		mesh.ExpectJoins(cfg)
		if _, is := upgraded.Load(cfg.DataDir); !is {
			cfg.Format = format
		}
	}}), t}
	return c, func(s *mesh.Server) {
		s.Stop()
		upgraded.Store(s.Dir, true)
		s.Start()
		c.untilMember(s, "the server reports its new format", func(m *ztv1.Member) bool { return m.Format == state.Format })
	}
}

// TestOlderMembers checks a mixed-version cluster. Changes that the older server cannot read are rejected
// with an error that names that server, while all other operations keep working. After all servers are
// upgraded, every change is accepted and older servers cannot join.
func TestOlderMembers(t *testing.T) {
	t.Parallel()
	c, upgrade := newOlderCluster(t, 2)
	first, second := c.Servers[0], c.Add(controlplane.JoinConfig{Format: 2})
	c.WaitJoined()
	c.Submit(shop)
	upgrade(first)
	join := func(req *ztv1.EnrolServerRequest) error {
		_, req.IntermediateCsr = c.NewCSR()
		req.Token, req.Server = c.Token(""), mesh.NewID()
		_, err := c.node(first, nil).EnrolServer(c.ctx(), req)
		for ; mesh.Retryable(err); _, err = c.node(first, nil).EnrolServer(c.ctx(), req) {
			req.Token = c.Token("")
		}
		return err
	}
	for what, err := range map[string]error{
		"a replica joins": join(&ztv1.EnrolServerRequest{Replica: true, Format: state.Format}),
		"a server is demoted": func() error {
			_, err := c.Leader().Admin().DemoteMember(c.ctx(), &ztv1.DemoteMemberRequest{Id: c.Others(c.Leader())[0].ID()})
			return err
		}(),
	} {
		if got := c.refused(codes.FailedPrecondition, err); !strings.Contains(got, second.ID()) || !strings.Contains(got, controlplane.Version) {
			t.Errorf("%s: %s", what, got)
		}
	}
	c.Submit(shop + workload("more", "one"))
	if m := c.member(second); m.Format != 2 {
		t.Errorf("the older server: %v", m)
	}

	upgrade(second)
	c.Until("replicas may join", func() bool {
		return join(&ztv1.EnrolServerRequest{Replica: true, Format: state.Format}) == nil
	})
	err := join(&ztv1.EnrolServerRequest{Format: 2, Version: "0.0.9"})
	if got := c.refused(codes.FailedPrecondition, err); !strings.Contains(got, "0.0.9") || !strings.Contains(got, controlplane.Version) {
		t.Errorf("an older server joins: %s", got)
	}
}

// TestDeadServerIsRemoved checks that the autopilot deletes the record and the vote of a server that has been
// unreachable for too long, and keeps the other three servers. When the removed server restarts, it exits
// with ErrRemoved.
func TestDeadServerIsRemoved(t *testing.T) {
	t.Parallel()
	// DeadAfter exceeds every wait in this test, so a slow server is never mistaken for a dead one. The test advances
	// the servers' clocks instead of waiting.
	const deadAfter = 2 * patience
	var ahead atomic.Int64
	c := newCluster(t, 4, func(cfg *controlplane.Config) {
		cfg.Autopilot.DeadAfter = deadAfter
		cfg.Now = func() time.Time { return time.Now().Add(time.Duration(ahead.Load())) }
	})
	c.Submit(shop)
	dead := c.Others(c.Leader())[0]
	dead.Stop()
	c.untilMember(dead, "it is unreachable, but still a member", func(m *ztv1.Member) bool { return !m.Reachable })
	advance := rate.Sometimes{Interval: 5 * time.Second} // repeated, because an election restarts the timer
	c.Until("it is removed", func() bool {
		advance.Do(func() { ahead.Add(int64(deadAfter)) })
		return c.member(dead) == nil
	})
	c.Until("three voters are left", func() bool { return len(c.voters()) == 3 })
	for _, m := range c.Servers {
		if m != dead && c.member(m) == nil {
			t.Errorf("%s was removed as well", m)
		}
	}
	if err := run(t, dead.Dir); !errors.Is(err, store.ErrRemoved) {
		t.Errorf("the removed server came back and ended with %v, want ErrRemoved", err)
	}
}

// TestRemovedWhileAway checks that a server that was removed while it was down learns of its removal when it
// restarts, and stops. Otherwise it would serve its old state forever. A server that is still a member
// restarts normally.
func TestRemovedWhileAway(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, nil)
	c.Submit(shop)
	away := c.Others(c.Leader())[0]
	away.Stop()
	away.Start()
	away.Stop()
	c.remove(away)
	cfg := controlplane.Default()
	const port = "127.0.0.1:0"
	cfg.DataDir, cfg.AdminListen, cfg.NodeListen, cfg.ClusterListen, cfg.LocalListen = away.Dir, port, port, port, port
	cfg.Logger = slog.New(slog.NewTextHandler(c.Log, nil))
	server, err := controlplane.New(cfg)
	c.check(err)
	ctx, cancel := context.WithTimeout(c.ctx(), patience)
	defer cancel()
	if err := server.Run(ctx); !errors.Is(err, store.ErrRemoved) {
		t.Errorf("a removed server ends with %v", err)
	}
}

// placed is a server that runs at a chosen host, on the default ports. Unlike a mesh.Server, it may never
// become ready.
type placed struct {
	*controlplane.Server
	host string
	stop func()
}

func (p *placed) port(number string) string { return net.JoinHostPort(p.host, number) }

// place starts a server from a data directory without waiting for it. tune may be nil.
func (c *cluster) place(dir, host string, tune func(*controlplane.Config)) *placed {
	c.t.Helper()
	p := &placed{host: host}
	cfg := reseedConfig(dir)
	cfg.AdminListen, cfg.NodeListen, cfg.ClusterListen, cfg.LocalListen = p.port("7400"), p.port("7401"), p.port("7402"), p.port("7403")
	cfg.Logger = slog.New(slog.NewTextHandler(c.Log, nil)).With("host", host)
	cfg.Timing, cfg.Autopilot = mesh.ClusterTiming, controlplane.Autopilot{Stable: 50 * time.Millisecond}
	if tune != nil {
		tune(&cfg)
	}
	var err error
	p.Server, err = controlplane.New(cfg)
	c.check(err)
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- p.Run(ctx) }()
	p.stop = sync.OnceFunc(func() {
		cancel()
		if err := <-done; err != nil {
			c.t.Errorf("the server at %s: %v", host, err)
		}
	})
	c.t.Cleanup(p.stop)
	return p
}

// untilReadyz waits until a server's readiness endpoint returns all of the given texts.
func (c *cluster) untilReadyz(p *placed, texts ...string) {
	c.t.Helper()
	c.Until("/readyz of "+p.host+" to contain "+strings.Join(texts, " and "), func() bool {
		resp, err := http.Get("http://" + p.port("7403") + "/readyz")
		if err != nil {
			return false
		}
		defer resp.Body.Close()
		body, _ := io.ReadAll(resp.Body)
		return !slices.ContainsFunc(texts, func(text string) bool { return !strings.Contains(string(body), text) })
	})
}

// untilPlaced waits until the given servers are ready, and are the only reachable members. Their records must
// have their current addresses. untilPlaced returns the admin API of the first server.
func (c *cluster) untilPlaced(servers ...*placed) ztv1.AdminServiceClient {
	c.t.Helper()
	for _, p := range servers {
		c.untilReadyz(p, "ok revision=")
	}
	admin := ztv1.NewAdminServiceClient(c.Dial(servers[0].port("7400"), c.AdminPair()))
	c.Until("the new addresses to be recorded", func() bool {
		resp, err := admin.ListMembers(c.ctx(), &ztv1.ListMembersRequest{})
		return err == nil && !slices.ContainsFunc(resp.Members, func(m *ztv1.Member) bool {
			i := slices.IndexFunc(servers, func(p *placed) bool { return p.ID() == m.Id })
			if i < 0 {
				return m.Reachable
			}
			return !m.Reachable || m.ClusterAddress != servers[i].port("7402") || m.NodeAddress != servers[i].port("7401")
		})
	})
	return admin
}

// TestServersMove moves three voters and a read replica to new hosts and ports, and then lets them take over
// each other's addresses. The cluster must form again each time, with the same members and the same data.
func TestServersMove(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, nil)
	c.Add(controlplane.JoinConfig{Replica: true})
	c.WaitJoined()
	revision := c.Submit(shop).Revision
	var dirs, hosts []string
	for _, s := range c.Servers {
		dirs, hosts = append(dirs, s.Dir), append(hosts, c.Loopback())
	}
	for _, s := range slices.Backward(c.Servers) {
		s.Stop()
	}
	write := func(admin ztv1.AdminServiceClient, namespace string) {
		t.Helper()
		resp := mesh.Retry(c.Mesh, "a change", func() (*ztv1.ApplyResponse, error) {
			return admin.Apply(c.ctx(), applyRequest(workload(namespace, "one")))
		})
		if resp.Revision <= revision || resp.Revision > revision+1000 { // a new epoch would skip far ahead
			t.Errorf("revision %d follows revision %d", resp.Revision, revision)
		}
		revision = resp.Revision
	}
	const deadAfter = 2 * patience
	var ahead atomic.Int64
	with := func(peers ...string) func(*controlplane.Config) {
		return func(cfg *controlplane.Config) {
			cfg.Peers, cfg.Autopilot.DeadAfter, cfg.Autopilot.MinVoters = peers, deadAfter, 2
			cfg.Now = func() time.Time { return time.Now().Add(time.Duration(ahead.Load())) }
		}
	}

	// Without a peer, the servers and the recovery explain what to do.
	second, third := c.place(dirs[1], hosts[1], with()), c.place(dirs[2], hosts[2], with(hosts[1]+":7401"))
	c.untilReadyz(second, "no leader", "cannot reach server "+third.ID(), "--peer "+second.port("7402"))
	c.untilReadyz(third, "cannot reach the configured peer "+second.port("7401")+": this is not")
	c.Until("the advice in the log", func() bool { return strings.Contains(c.Log.String(), "--peer "+second.port("7402")) })
	_, err := controlplane.Recover(c.ctx(), reseedConfig(dirs[0]), controlplane.RecoverConfig{Peers: []string{second.port("7402")}, DryRun: true})
	if !errors.Is(err, controlplane.ErrRecover) || !strings.Contains(err.Error(), "--peer "+second.port("7402")) {
		t.Errorf("recovery while the servers are running: %v", err)
	}

	// One address connects a majority. The third voter is not removed, however long it stays lost.
	first := c.place(dirs[0], hosts[0], with(second.port("7402")))
	admin := c.untilPlaced(first, second)
	ahead.Store(int64(2 * deadAfter))
	third.stop()
	write(admin, "majority")
	c.Until("a warning about the lost voter", func() bool { return strings.Contains(c.Log.String(), "not removed automatically") })
	ahead.Store(0)

	// A server can reach the leader through any other member, even through a read replica.
	replica := c.place(dirs[3], hosts[3], with(second.port("7402")))
	third = c.place(dirs[2], hosts[2], with(replica.port("7402")))
	all := []*placed{first, second, third, replica}
	write(c.untilPlaced(all...), "all")

	// A server at another voter's address must not count its own vote as that voter's.
	for _, p := range slices.Backward(all) {
		p.stop()
	}
	var alone mesh.Log
	all[0] = c.place(dirs[0], hosts[1], func(cfg *controlplane.Config) {
		cfg.Logger = slog.New(slog.NewTextHandler(&alone, &slog.HandlerOptions{Level: slog.LevelDebug}))
	})
	c.Until("an election to fail", func() bool {
		if strings.Contains(alone.String(), "election won") {
			t.Fatalf("one of three voters won an election:\n%s", &alone)
		}
		return strings.Contains(alone.String(), "Election timeout reached")
	})
	// Servers that take over each other's addresses need no peer. The absent members must not appear reachable.
	all[1] = c.place(dirs[1], hosts[2], nil)
	write(c.untilPlaced(all[:2]...), "swapped")
	all[2], all[3] = c.place(dirs[2], hosts[3], nil), c.place(dirs[3], hosts[0], nil)
	admin = c.untilPlaced(all...)

	documents := mesh.Retry(c.Mesh, "the documents", func() (*ztv1.ListDocumentsResponse, error) {
		return admin.ListDocuments(c.ctx(), &ztv1.ListDocumentsRequest{})
	})
	for _, want := range []string{"web-reads-orders", "majority", "swapped"} {
		if !strings.Contains(documents.String(), want) {
			t.Errorf("%s is missing from %v", want, documents)
		}
	}
}

// TestStatesAreComparedAtEachChange checks that servers compare their states after each change, even if they
// request reports from each other only once an hour.
func TestStatesAreComparedAtEachChange(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, func(cfg *controlplane.Config) {
		mesh.ExpectJoins(cfg)
		cfg.Autopilot.Check = time.Hour
	})
	c.Add(controlplane.JoinConfig{Replica: true})
	c.WaitJoined()
	first := c.Submit(shop).Revision
	calls := 0
	c.Until("both have compared", func() bool {
		if calls++; calls%50 == 0 { // another entry may have followed too soon for the first one to be compared
			c.Submit(workload("shop", fmt.Sprint("v", calls)))
		}
		return !slices.ContainsFunc(c.Servers, func(s *mesh.Server) bool {
			return s.Metric("zt_controlplane_state_agreed_index") < float64(first)
		})
	})
}

// TestRestartedServerIsReachableAtOnce checks that the other servers reach a restarted server as soon as it is ready,
// although they failed to connect to it just before.
func TestRestartedServerIsReachableAtOnce(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, nil)
	restarted := c.Others(c.Leader())[0]
	check := func(unreachable ...string) {
		t.Helper()
		for _, s := range c.Others(restarted) {
			resp, err := s.Admin().ListDenied(c.ctx(), &ztv1.ListDeniedRequest{Stale: true})
			c.check(err)
			if !slices.Equal(resp.Unreachable, unreachable) {
				t.Errorf("%s cannot call the servers %v, want %v", s, resp.Unreachable, unreachable)
			}
		}
	}
	for range 3 {
		restarted.Stop()
		check(restarted.ID())
		restarted.Start()
		check()
		for _, s := range c.Others(restarted) {
			resp, err := s.Admin().ListMembers(c.ctx(), &ztv1.ListMembersRequest{Stale: true})
			c.check(err)
			if slices.ContainsFunc(resp.Members, func(m *ztv1.Member) bool { return !m.Reachable }) {
				t.Errorf("%s lists an unreachable member: %v", s, resp.Members)
			}
		}
	}
}
