//go:build system

package crash_test

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/fleet"
	"github.com/ztmesh/ztmesh/internal/zttest/ledger"
	"github.com/ztmesh/ztmesh/internal/zttest/poll"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// scenarios maps each failpoint to the scenario in which a process reaches it. The suite fails if a failpoint
// has no scenario.
var scenarios = map[string]func(*run, string){
	"controlplane.init.keys": (*run).crashDuringInit, "controlplane.init.committed": (*run).crashDuringInit,
	"controlplane.join.enrolled": (*run).crashDuringJoin, "controlplane.join.saved": (*run).crashDuringJoin,
	"privatefile.written": (*run).crashWhileStarting, "privatefile.published": (*run).crashWhileStarting,

	"store.open.locked": (*run).crashWhileStarting, "store.open.restored": (*run).crashWhileStarting,
	"controlplane.start.identified": (*run).crashWhileStarting, "controlplane.start.opened": (*run).crashWhileStarting,
	"controlplane.announce.asked": (*run).crashWhileStarting, "controlplane.announce.done": (*run).crashWhileStarting,

	"apply.planned": (*run).crashLeader, "apply.committed": (*run).crashLeader,
	"api.forward.answered": (*run).crashFollower,
	"store.propose.handed": (*run).crashLeader, "store.propose.committed": (*run).crashLeader,
	"store.log.append": (*run).crashAnyServer, "store.log.appended": (*run).crashAnyServer,
	"store.replicate.answered": (*run).crashLeader,
	"store.fsm.apply":          (*run).crashAnyServer, "store.fsm.applied": (*run).crashAnyServer,
	"store.served.raise": (*run).crashAnyServer, "store.served.raised": (*run).crashAnyServer,
	"store.barrier.confirmed": (*run).crashLeader,

	"store.snapshot.begun": (*run).crashAnyServer, "store.snapshot.half": (*run).crashAnyServer,
	"store.snapshot.written": (*run).crashAnyServer, "store.snapshot.placed": (*run).crashAnyServer,
	"store.log.cut": (*run).crashAnyServer, "store.log.uncut": (*run).crashAnyServer,
	"store.snapshot.received": (*run).crashWhileReceivingSnapshot, "store.snapshot.installed": (*run).crashWhileReceivingSnapshot,

	"store.term.keep": (*run).crashWhileElected, "store.term.kept": (*run).crashWhileElected,
	"store.leader.begin": (*run).crashWhileElected, "store.leader.begun": (*run).crashWhileElected,
	"store.leader.ended": (*run).crashWhileDeposed,

	"api.announce.put": (*run).crashLeaderAddingVoter, "store.member.add": (*run).crashLeaderAddingVoter, "store.member.added": (*run).crashLeaderAddingVoter,
	"api.member.forgotten": (*run).crashLeaderRemovingServer, "store.member.remove": (*run).crashLeaderRemovingServer, "store.member.removed": (*run).crashLeaderRemovingServer,

	"identity.journal.write": (*run).crashLeader, "identity.journal.written": (*run).crashLeader, "identity.journal.synced": (*run).crashLeader,
	"identity.sign.signed": (*run).crashLeader,
	"api.token.created":    (*run).crashLeader, "api.enrol.redeemed": (*run).crashLeader, "api.enrol.issued": (*run).crashLeader,
	"api.join.redeemed": (*run).crashLeaderDuringJoin, "api.join.issued": (*run).crashLeaderDuringJoin,
	"api.renew.issued": (*run).crashAnyServer, "api.deregister.done": (*run).crashLeader, "api.admin.added": (*run).crashLeader,
	"agent.enrol.ask": (*run).crashAgentEnrolling, "agent.enrol.answered": (*run).crashAgentEnrolling, "agent.state.half": (*run).crashAgentEnrolling,
	"agent.enrol.saved": (*run).crashAgentEnrolling, "agent.renew.answered": (*run).crashAgentRenewing, "agent.deregister.agreed": (*run).crashAgentDeregistering,

	"recovery.built": (*run).crashDuringRecover, "recovery.decided": (*run).crashDuringRecover,
	"recovery.successor.aside": (*run).crashDuringRecover, "recovery.successor.moved": (*run).crashDuringRecover, "recovery.successor.named": (*run).crashDuringRecover,

	"datadir.key.taken": (*run).crashDuringRotation, "api.key.handed": (*run).crashDuringRotation, "api.key.rotated": (*run).crashDuringRotation,
	"keys.reseal": (*run).crashDuringRotation, "keys.resealed": (*run).crashDuringRotation, "keys.settled": (*run).crashDuringRotation,
	"keys.pruned": (*run).crashDuringRotation, "datadir.key.forgotten": (*run).crashDuringRotation,

	"store.stop.handover": (*run).crashLeaderWhileStopping, "store.stop.shutdown": (*run).crashWhileStopping, "store.stop.released": (*run).crashWhileStopping,
}

// maxHits lists the failpoints that are reached many times per second. The process crashes on a random hit,
// up to the listed number.
var maxHits = map[string]int{
	"apply.planned": 10, "apply.committed": 10, "api.forward.answered": 10, "store.propose.handed": 20,
	"store.propose.committed": 20, "store.log.append": 20, "store.log.appended": 20, "store.replicate.answered": 40,
	"store.fsm.apply": 20, "store.fsm.applied": 20, "store.barrier.confirmed": 20,
	"identity.journal.write": 4, "identity.journal.written": 4, "identity.journal.synced": 4, "identity.sign.signed": 4,
	"privatefile.written": 3, "privatefile.published": 3, "store.term.keep": 3, "store.term.kept": 3,
}

// failpointSpec returns the value that arms a failpoint. For the failpoints in maxHits, it selects a random
// hit.
func (r *run) failpointSpec(point string) string {
	return fmt.Sprintf("%s:%d", point, 1+r.Rand.IntN(max(1, maxHits[point])))
}

// underLoad arms a failpoint in a running server, which then reaches it while handling client requests. In
// one of five cycles, a second server is killed too. In half of those cycles, all three servers are killed,
// so that only the data on disk survives.
func (r *run) underLoad(point string, victim int) {
	r.T.Helper()
	l := r.StartLoad()
	s := r.Servers[victim]
	before := hits(s.Log(), point)
	r.arm(s, r.failpointSpec(point))
	var second <-chan time.Time
	other := r.Servers[(victim+1+r.Rand.IntN(2))%3]
	if r.Rand.IntN(5) == 0 {
		second = time.After(time.Duration(r.Rand.IntN(100)) * time.Millisecond)
	}
	give := time.NewTimer(reachTimeout)
	defer give.Stop()
	for waiting := true; waiting; {
		select {
		case <-second:
			other.Kill()
			second = nil
			switch r.Rand.IntN(4) {
			case 0: // restart the second server immediately; in the other cases, it stays down until the cycle ends
				r.Check(other.Start(r.Site))
			case 1, 2:
				for _, s := range r.Servers {
					s.Kill()
				}
			}
		case <-s.Exited():
			waiting = second != nil
		case <-give.C:
			waiting = false
		}
	}
	r.awaitCrash(s.Process, point, before, 0)
	if r.running() > 1 {
		r.MoreWrites(2) // the remaining servers must keep accepting writes
	}
	r.restartAll()
	r.stopAndCheck(l)
}

func (r *run) running() int {
	n := 0
	for _, s := range r.Servers {
		if s.Running() {
			n++
		}
	}
	return n
}

func (r *run) arm(s *fleet.Server, what string) {
	r.T.Helper()
	point, _, _ := strings.Cut(what, ":")
	before := hits(s.Log(), point)
	// A busy server can reach the failpoint before it has responded.
	if err := s.Post(r.Context(), "/debug/failpoint?arm="+what); hits(s.Log(), point) == before {
		r.Check(err)
	}
}

func (r *run) crashLeader(point string)    { r.underLoad(point, r.LeaderIndex()) }
func (r *run) crashFollower(point string)  { r.underLoad(point, r.follower()) }
func (r *run) crashAnyServer(point string) { r.underLoad(point, r.Rand.IntN(3)) }

// crashWhileStarting kills a server at a random time, and again at the failpoint while it restarts.
func (r *run) crashWhileStarting(point string) {
	r.T.Helper()
	l := r.StartLoad()
	s := r.Servers[r.Rand.IntN(3)]
	s.Kill()
	before := hits(s.Log(), point)
	r.Check(s.Start(r.Site, "ZT_FAILPOINT="+r.failpointSpec(point)))
	r.awaitCrash(s.Process, point, before, reachTimeout)
	r.restartAll()
	r.stopAndCheck(l)
}

// crashWhileElected kills the leader. One of the followers then crashes at the failpoint, while it is
// becoming the next leader or voting for the next leader.
func (r *run) crashWhileElected(point string) {
	r.T.Helper()
	l := r.StartLoad()
	leader := r.LeaderIndex()
	followers := []*fleet.Server{r.Servers[(leader+1)%3], r.Servers[(leader+2)%3]}
	before := hits(followers[0].Log(), point) + hits(followers[1].Log(), point)
	for _, s := range followers {
		r.arm(s, r.failpointSpec(point))
	}
	r.Servers[leader].Kill()
	give := time.NewTimer(reachTimeout)
	defer give.Stop()
	select {
	case <-followers[0].Exited():
	case <-followers[1].Exited():
	case <-give.C:
	}
	if n := hits(followers[0].Log(), point) + hits(followers[1].Log(), point) - before; n > 0 {
		r.reached[point] += n
	} else {
		r.missed[point]++
	}
	r.restartAll()
	r.stopAndCheck(l)
}

// crashWhileDeposed kills a leader just as it detects that it has lost leadership. The leader either
// transfers leadership or is suspended for longer than the election timeout.
func (r *run) crashWhileDeposed(point string) {
	r.T.Helper()
	l := r.StartLoad()
	s := r.Servers[r.LeaderIndex()]
	before := hits(s.Log(), point)
	r.arm(s, point)
	if r.Rand.IntN(2) == 0 {
		r.Check(syscall.Kill(s.PID(), syscall.SIGTERM))
	} else {
		r.Check(syscall.Kill(s.PID(), syscall.SIGSTOP))
		r.MoreWrites(2) // wait until another server is the leader
		r.Check(syscall.Kill(s.PID(), syscall.SIGCONT))
	}
	r.awaitCrash(s.Process, point, before, reachTimeout)
	r.restartAll()
	r.stopAndCheck(l)
}

// crashWhileReceivingSnapshot keeps a follower down until its peers have compacted the log entries that it
// needs. The follower then crashes while it installs the snapshot that it receives.
func (r *run) crashWhileReceivingSnapshot(point string) {
	r.T.Helper()
	l := r.StartLoad()
	at := r.LeaderIndex() // read once, because an election could make the same server the leader and the follower
	leader, away := r.Servers[at], r.Servers[r.other(at)]
	away.Kill()
	r.awaitCut(leader)
	before := hits(away.Log(), point)
	r.Check(away.Start(r.Site, "ZT_FAILPOINT="+point))
	r.awaitCrash(away.Process, point, before, reachTimeout)
	r.restartAll()
	r.stopAndCheck(l)
}

// awaitCut waits until a server has compacted its log past entries that the log currently contains.
func (r *run) awaitCut(s *fleet.Server) {
	r.T.Helper()
	ctx := r.Context()
	cuts := func() int {
		var passed map[string]int
		body, err := s.Get(ctx, "/debug/failpoint")
		r.Check(err)
		r.Check(json.Unmarshal([]byte(body), &passed))
		return passed["store.log.uncut"]
	}
	// Wait for two compactions, because the first might remove only entries that the stopped follower already
	// has.
	before := cuts()
	r.Until("a cut", func(ctx context.Context) error {
		if n := cuts(); n < before+2 {
			return fmt.Errorf("the log was cut %d times, want 2", n-before)
		}
		return nil
	})
}

// crashWhileStopping sends SIGTERM to a server, which then crashes at the failpoint during shutdown.
func (r *run) crashWhileStopping(point string) { r.crashAfterSIGTERM(point, r.Rand.IntN(3)) }

// crashLeaderWhileStopping is like crashWhileStopping, but always stops the leader.
func (r *run) crashLeaderWhileStopping(point string) { r.crashAfterSIGTERM(point, r.LeaderIndex()) }

func (r *run) crashAfterSIGTERM(point string, victim int) {
	r.T.Helper()
	l := r.StartLoad()
	s := r.Servers[victim]
	before := hits(s.Log(), point)
	r.arm(s, point)
	r.Check(syscall.Kill(s.PID(), syscall.SIGTERM))
	r.awaitCrash(s.Process, point, before, reachTimeout)
	r.MoreWrites(2)
	r.restartAll()
	r.stopAndCheck(l)
}

// crashDuringInit interrupts ztd init. Both ztd init and ztd run must then reject the incomplete data
// directory with an error that explains the fix. After the directory is deleted, ztd init must succeed.
func (r *run) crashDuringInit(point string) {
	r.T.Helper()
	ctx := r.Context()
	r.created++
	name := fmt.Sprintf("init-%d", r.created)
	args := []string{"init", "--trust-domain", "other.example", "--data-dir", name}
	p := r.startArmed("ztd", name, point, args...)
	r.awaitCrash(p, point, 0, patience)
	if out, err := r.Command(ctx, "ztd", args...); err == nil || !strings.Contains(err.Error(), "interrupted") {
		r.T.Errorf("ztd init after an init that died at %s: got %q and the error %v, want an error with %q", point, out, err, "interrupted")
	}
	if out, err := r.Command(ctx, "ztd", "run", "--data-dir", name); err == nil || !strings.Contains(err.Error(), "is not a server's data directory") {
		r.T.Errorf("ztd run after an init that died at %s: got %q and the error %v, want that the directory is not a data directory", point, out, err)
	}
	r.Check(os.RemoveAll(filepath.Join(r.Dir, name)))
	_, err := r.Command(ctx, "ztd", args...)
	r.Check(err)
	r.Check(os.RemoveAll(filepath.Join(r.Dir, name)))
}

// crashDuringRecover creates a separate two-server cluster, permanently stops one server, and kills ztd
// recover on the other. If the crash comes before the commit point, nothing must have changed. If it comes
// after, no server may start from the data directory until ztd recover has been rerun. The recovered cluster
// must then work.
func (r *run) crashDuringRecover(point string) {
	r.T.Helper()
	ctx := r.Context()
	r.created++
	c := &fleet.Cluster{Site: r.Site}
	at := func(n int) *fleet.Server {
		s := r.newServer(fmt.Sprintf("recover-%d-%d", r.created, n), 10+n)
		s.Flags = []string{"--election-timeout", "200ms"}
		return s
	}
	r.Check(c.Begin(ctx, "other.example", []*fleet.Server{at(0), at(1)}))
	defer func() {
		for _, s := range c.Servers {
			if s.Running() {
				s.Kill()
			}
		}
	}()
	survivor, lost := c.Servers[0], c.Servers[1]
	r.Until("the apply to succeed", func(ctx context.Context) error {
		_, err := c.API(0).Apply(ctx, fleet.Documents(
			"apiVersion: ztmesh.dev/v1alpha1\nkind: Workload\nmetadata: {namespace: load, name: agent}\nspec: {}\n"))
		return err
	})
	lost.Kill()
	survivor.Kill()
	args := []string{"recover", "--yes", "--lost", c.IDs[1], "--data-dir", survivor.Name}
	p := r.startArmed("ztd", survivor.Name, point, args...)
	r.awaitCrash(p, point, 0, patience)
	id, err := c.ID(survivor)
	r.Check(err)
	if point == "recovery.built" {
		if id != c.IDs[0] {
			r.T.Errorf("ztd recover died at %s, before the decision, but server.json already has the new ID %s", point, id)
		}
	} else if out, err := r.Command(ctx, "ztd", "run", "--data-dir", survivor.Name); err == nil || !strings.Contains(err.Error(), "ztd recover was interrupted in "+survivor.Name) {
		r.T.Errorf("ztd run after a recover that died at %s: got %q and the error %v, want that the recover was interrupted", point, out, err)
	}
	_, err = r.Command(ctx, "ztd", args...)
	r.Check(err)
	if c.IDs[0], err = c.ID(survivor); err != nil || c.IDs[0] == id && id != "" && point == "recovery.built" {
		r.T.Errorf("after the repeated recover (died at %s) the server still has its old ID %s (%v)", point, id, err)
	}
	r.Check(survivor.Start(r.Site))
	r.Check(survivor.Ready(ctx))
	c.Servers, c.IDs, c.Ports = c.Servers[:1], c.IDs[:1], c.Ports[:1]
	r.Check(c.WaitVoters(ctx))
	_, err = c.Token(ctx, "load/agent")
	r.Check(err)
}

// startArmed starts a program that will crash at a failpoint.
func (r *run) startArmed(program, name, point string, args ...string) *zttest.Process {
	r.T.Helper()
	p, err := zttest.Start(zttest.Command{
		Name: name, Path: r.Program(program), Args: args, Dir: r.Dir,
		Env: append(r.Env[:len(r.Env):len(r.Env)], "ZT_FAILPOINT="+point), Log: r.Log(name),
	})
	r.Check(err)
	return p
}

// newcomer returns a fourth server, which has not joined the cluster yet.
func (r *run) newcomer() *fleet.Server {
	r.created++
	return r.newServer(fmt.Sprintf("new-%d", r.created), 4)
}

// crashDuringJoin kills a server while it is joining, which consumes its join token and leaves its data
// directory incomplete. The server must be able to join with a new token.
func (r *run) crashDuringJoin(point string) {
	r.T.Helper()
	l := r.StartLoad()
	s := r.newcomer()
	args := r.joinArgs(s, r.token(""))
	p := r.startArmed("ztd", s.Name, point, args...)
	r.awaitCrash(p, point, 0, reachTimeout)
	r.joinAndRemove(s, args)
	r.stopAndCheck(l)
}

func (r *run) joinArgs(s *fleet.Server, token string) []string {
	r.T.Helper()
	args, err := r.JoinArgs(s, token, r.Rand.IntN(3))
	r.Check(err)
	return args
}

func (r *run) idOf(s *fleet.Server) string {
	r.T.Helper()
	id, err := r.ID(s)
	r.Check(err)
	return id
}

// crashLeaderDuringJoin kills the leader while a server is joining.
func (r *run) crashLeaderDuringJoin(point string) {
	r.T.Helper()
	l := r.StartLoad()
	leader := r.Servers[r.LeaderIndex()]
	s := r.newcomer()
	args := r.joinArgs(s, r.token(""))
	before := hits(leader.Log(), point)
	r.arm(leader, point)
	ctx := r.Context()
	_, err := r.Command(ctx, "ztd", args...)
	r.awaitCrash(leader.Process, point, before, reachTimeout)
	if err == nil && hits(leader.Log(), point) > before {
		r.T.Errorf("the join succeeded although the leader died at %s before it responded", point)
	}
	r.restartAll()
	r.joinAndRemove(s, args)
	r.stopAndCheck(l)
}

// joinAndRemove repeats an interrupted "ztd join" with the same arguments, and thus the same token. It then
// waits until the server is a voter, and removes the server.
func (r *run) joinAndRemove(s *fleet.Server, args []string) {
	r.T.Helper()
	ctx := r.Context()
	r.Until("the join is resumed", func(ctx context.Context) error {
		_, err := r.Command(ctx, "ztd", args...)
		return err
	})
	r.Check(s.Start(r.Site))
	defer s.Kill()
	r.Check(s.Ready(ctx))
	id := r.idOf(s)
	r.Until("the newcomer votes", func(ctx context.Context) error { return r.checkMember(ctx, s, id, true) })
	r.remove(id)
	r.checkRemoved(s, id)
}

// checkMember returns an error unless the server by agrees with want about whether id is a member.
func (r *run) checkMember(ctx context.Context, by *fleet.Server, id string, want bool) error {
	of, err := by.RaftMembers(ctx)
	if err != nil {
		return err
	}
	if _, is := of[id]; is != want {
		return fmt.Errorf("according to %s, %s is a member: %v, want %v", by.Name, id, is, want)
	}
	return nil
}

// remove removes a server from the cluster, retrying until the outcome is known.
func (r *run) remove(id string) {
	r.T.Helper()
	r.Until("a removal", func(ctx context.Context) error {
		_, err := r.API(r.Rand.IntN(3)).RemoveMember(ctx, &ztv1.RemoveMemberRequest{Id: id})
		if status.Code(err) == codes.NotFound {
			return nil
		}
		return err
	})
}

// checkRemoved checks that a removed server is not a member and has exited on its own. It then removes the
// member records left by failed joins.
func (r *run) checkRemoved(s *fleet.Server, id string) {
	r.T.Helper()
	for _, by := range r.Servers {
		r.Until("the vote is gone", func(ctx context.Context) error { return r.checkMember(ctx, by, id, false) })
	}
	give := time.NewTimer(patience)
	defer give.Stop()
	select {
	case <-s.Exited():
	case <-give.C:
		r.T.Errorf("%s was removed from the cluster, but its process still runs after %s", s.Name, patience)
		s.Kill()
	}
	// Keep the server's issuance journal, because the server may have issued certificates while it was the
	// leader.
	journal := filepath.Join(r.Dir, "log", s.Name+".issuance")
	r.Check(os.Rename(filepath.Join(s.Dir(r.Site), "issuance.log"), journal))
	r.removedJournals = append(r.removedJournals, journal)
	r.Check(os.RemoveAll(s.Dir(r.Site)))
	var all *ztv1.ListMembersResponse
	r.Until("the members", func(ctx context.Context) (err error) {
		all, err = r.API(r.LeaderIndex()).ListMembers(ctx, &ztv1.ListMembersRequest{})
		return err
	})
	for _, m := range all.Members {
		if m.ClusterAddress == "" {
			r.remove(m.Id) // this server joined but never started
		}
	}
}

// crashLeaderAddingVoter kills the leader while it is promoting a new server to voter. The next leader must
// complete the promotion.
func (r *run) crashLeaderAddingVoter(point string) {
	r.T.Helper()
	l := r.StartLoad()
	s := r.newcomer()
	ctx := r.Context()
	r.Check(r.Join(ctx, s))
	leader := r.Servers[r.LeaderIndex()]
	before := hits(leader.Log(), point)
	r.arm(leader, point)
	r.Check(s.Start(r.Site))
	defer s.Kill()
	r.awaitCrash(leader.Process, point, before, reachTimeout)
	r.restartAll()
	r.Check(s.Ready(ctx))
	id := r.idOf(s)
	r.Until("the newcomer votes", func(ctx context.Context) error { return r.checkMember(ctx, s, id, true) })
	r.remove(id)
	r.checkRemoved(s, id)
	r.stopAndCheck(l)
}

// crashLeaderRemovingServer kills the leader while it is removing a server. When the call is retried, the
// next leader must complete the removal.
func (r *run) crashLeaderRemovingServer(point string) {
	r.T.Helper()
	l := r.StartLoad()
	s := r.newcomer()
	ctx := r.Context()
	r.Check(r.Join(ctx, s))
	r.Check(s.Start(r.Site))
	defer s.Kill()
	r.Check(s.Ready(ctx))
	id := r.idOf(s)
	r.Until("the newcomer votes", func(ctx context.Context) error { return r.checkMember(ctx, s, id, true) })
	leader := r.Servers[r.LeaderIndex()]
	before := hits(leader.Log(), point)
	r.arm(leader, point)
	call, stop := context.WithTimeout(ctx, reachTimeout)
	defer stop()
	_, err := r.API(r.LeaderIndex()).RemoveMember(call, &ztv1.RemoveMemberRequest{Id: id})
	r.awaitCrash(leader.Process, point, before, reachTimeout)
	if err == nil && hits(leader.Log(), point) > before {
		r.T.Errorf("the removal succeeded although the leader died at %s before it responded", point)
	}
	r.restartAll()
	r.remove(id)
	r.checkRemoved(s, id)
	r.stopAndCheck(l)
}

// agentFlags returns the flags for an agent that runs without a proxy.
func (r *run) agentFlags(name, token string) []string {
	r.T.Helper()
	file, err := r.TokenFile(name, token)
	r.Check(err)
	return append(r.ServerFlags(), "--no-envoy", "--workload", ledger.Workload, "--token-file", file)
}

// crashAgentEnrolling kills an agent while it is enrolling. When it is restarted with the same join token, it
// must enroll as the same instance.
func (r *run) crashAgentEnrolling(point string) {
	r.T.Helper()
	l := r.StartLoad()
	name := r.nextAgent()
	token := r.token(ledger.Workload)
	p := r.startArmedAgent(name, token, point)
	r.awaitAgentCrash(p, point, reachTimeout)
	r.Agent(name, r.agentFlags(name, token)...).Stop(patience)
	r.deregister(name)
	r.stopAndCheck(l)
}

func (r *run) nextAgent() string {
	r.created++
	return fmt.Sprintf("agent-%d", r.created)
}

// startArmedAgent starts an agent that will crash at a failpoint.
func (r *run) startArmedAgent(name, token, point string) *zttest.Process {
	r.T.Helper()
	return r.startArmed("ztagent", name, point, append([]string{"run", "--data-dir", name}, r.agentFlags(name, token)...)...)
}

// awaitAgentCrash is like awaitCrash, for "ztagent run". That process outlives its agent, so it is killed after the crash.
func (r *run) awaitAgentCrash(p *zttest.Process, point string, within time.Duration) {
	r.T.Helper()
	if poll.For(within, "the crash", poll.Equal(true, func() bool { return hits(p.Log(), point) > 0 })) == nil {
		p.Kill()
	}
	r.awaitCrash(p, point, 0, time.Second)
}

func (r *run) deregister(name string) {
	r.T.Helper()
	r.Until("an agent deregisters", func(ctx context.Context) error {
		_, err := r.Command(ctx, "ztagent", "deregister", "--data-dir", name)
		return err
	})
	r.Check(os.RemoveAll(filepath.Join(r.Dir, name)))
}

// crashAgentDeregistering kills "ztagent deregister" after the cluster has deregistered the instance.
// Rerunning the command must still delete the agent's files.
func (r *run) crashAgentDeregistering(point string) {
	r.T.Helper()
	l := r.StartLoad()
	name := r.nextAgent()
	r.Agent(name, r.agentFlags(name, r.token(ledger.Workload))...).Stop(patience)
	p := r.startArmed("ztagent", name, point, "deregister", "--data-dir", name)
	r.awaitCrash(p, point, 0, reachTimeout)
	r.deregister(name)
	r.stopAndCheck(l)
}

// renewal is an agent that crashes when it renews its certificate, 30 seconds after it enrolls. The other
// cycles continue in the meantime.
type renewal struct {
	*zttest.Process
	name, token string
}

// crashAgentRenewing starts an agent that will crash when it renews its certificate, unless such an agent is
// already running.
func (r *run) crashAgentRenewing(point string) {
	r.T.Helper()
	if r.renewal != nil {
		return
	}
	a := &renewal{name: r.nextAgent(), token: r.token(ledger.Workload)}
	a.Process = r.startArmedAgent(a.name, a.token, point)
	r.renewal = a
}

// checkRenewal waits until the agent from crashAgentRenewing has crashed, and checks that it can restart from
// its data directory.
func (r *run) checkRenewal() {
	r.T.Helper()
	const point = "agent.renew.answered"
	a := r.renewal
	if a == nil {
		return
	}
	r.renewal = nil
	r.awaitAgentCrash(a.Process, point, 90*time.Second)
	r.Agent(a.name, r.agentFlags(a.name, a.token)...).Stop(patience)
	r.deregister(a.name)
}
