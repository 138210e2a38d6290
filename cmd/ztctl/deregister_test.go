package main

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/internal/zttest/edgetest"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// fleetWorld is a mesh whose test chooses the name, address and directory of each agent.
type fleetWorld struct {
	*edgetest.World
	t    *testing.T
	next agent.Config
}

func (w *fleetWorld) configure(c *agent.Config) {
	if c.Name = "machine"; w.next.Address != "" {
		c.Name, c.Address = w.next.Name, w.next.Address
	}
	if w.next.DataDir != "" {
		c.DataDir = w.next.DataDir
	}
}

// newFleetWorld returns a mesh in which wiki/caller may call wiki/wiki, and nothing runs.
func newFleetWorld(t *testing.T, c mesh.Config) *fleetWorld {
	w := &fleetWorld{t: t}
	w.World = edgetest.New(t, edgetest.Config{Mesh: c, Agent: w.configure, Documents: map[string]string{
		"Workload wiki/caller": "{}", "Workload wiki/job": "{}", "Workload other/job": "{}",
		"Grant wiki/caller": "{from: {workloads: [caller]}, to: {services: [wiki], ports: [http]}}",
	}})
	return w
}

// boot runs an agent with an empty directory, and returns it with the ID of its instance.
func (w *fleetWorld) boot(workload, name, address string) (a *edgetest.Agent, id string) {
	w.next = agent.Config{Name: name, Address: address}
	a = w.Run(workload)
	w.Until("the agent is connected", func() bool {
		s, err := agent.ReadStatus(a.Config.DataDir, time.Now())
		if err == nil {
			id = s.Instance
		}
		return w.Proxy(id).GetAgent()
	})
	return a, id
}

// named enrolls an instance without an agent, and does not start it.
func (w *fleetWorld) named(workload, name, address string) *mesh.Instance {
	in := w.EnrolAt(workload, address)
	node := ztv1.NewNodeServiceClient(w.Leader().Dial(address, in.Node))
	mesh.Retry(w.Mesh, "the name", func() (*ztv1.PlaceResponse, error) { return node.Place(w.t.Context(), &ztv1.PlaceRequest{Name: &name}) })
	return in
}

func (w *fleetWorld) ztctl(line string, want int, texts ...string) string {
	w.t.Helper()
	out := runZtctl(w.t, want, append(strings.Fields(line), "--config", w.Contexts(w.Leader()))...)
	if slices.ContainsFunc(texts, func(text string) bool { return !strings.Contains(out, text) }) {
		w.t.Fatalf("ztctl %s: want %q, got:\n%s", line, texts, out)
	}
	return out
}

func (w *fleetWorld) awaitRemoval(id string) {
	w.t.Helper()
	w.Until("instance "+id+" is retired", func() bool { return w.Proxy(id) == nil })
}

func (w *fleetWorld) wantRegistered(instances map[string]string) {
	w.t.Helper()
	for what, id := range instances {
		if w.Proxy(id) == nil {
			w.t.Errorf("%s was removed", what)
		}
	}
}

// TestReplacedMachine rebuilds a machine at once, next to instances that resemble the old one.
func TestReplacedMachine(t *testing.T) {
	t.Parallel()
	f := &fleetWorld{t: t}
	w := newEdgeWorld(t, edgetest.Config{Agent: f.configure, Documents: map[string]string{
		"Grant wiki/db": gatewayGrant("claims: {groups: [staff]}", "db", ""), "Workload wiki/job": "{}", "Workload other/job": "{}",
	}})
	f.World = w.World
	address, workload := w.Callee.Config.Address, w.Callee.Config.Workload
	old := w.instanceAt(address)
	_, running := f.boot("wiki/job", "machine", w.Loopback())
	bystanders := map[string]string{
		"an instance of another workload":  f.named("wiki/job", "machine", address).ID,
		"an instance of another namespace": f.named("other/job", "machine", address).ID,
		"a newer instance":                 f.named("wiki/job", "machine", w.Proxy(running).Address).ID,
		"an older instance that runs":      running,
		"a blocked instance":               f.named(workload, "machine", address).ID,
	}
	f.ztctl("block --reason r --no-wait --instance "+bystanders["a blocked instance"], app.ExitOK)
	stopped := time.Now()
	w.Callee.Stop()
	_, rebuilt := f.boot(workload, "machine", address)

	f.awaitRemoval(old)
	if away := time.Since(stopped); away < 30*time.Second {
		t.Errorf("the old instance was retired after %v, want at least 30s", away)
	}
	f.ztctl("log --method replacement", app.ExitOK, old, rebuilt)
	f.wantRegistered(bystanders)
	f.ztctl("unblock --instance "+bystanders["a blocked instance"], app.ExitOK) // the receipt waits for its retirement
	f.awaitRemoval(bystanders["a blocked instance"])

	laptop := w.laptop("anna")
	w.Until("the name selects the rebuilt machine", func() bool {
		p := laptop.start(strings.NewReader("hello"), strings.Fields("connect --stdio wiki.wiki.mesh --instance machine"+w.firstFlags())...)
		code := p.wait()
		t.Log(&p.log)
		return code == app.ExitOK && p.out.String() == "hello"
	})

	f.next = w.Callee.Config
	returned := w.Run(workload)
	w.Until("the old machine says why it is rejected", func() bool { return strings.Contains(returned.Log.String(), "a rebuilt machine has replaced it") })
	returned.Stop()
	f.ztctl("token delete "+must(w.Admin().ListTokens(t.Context(), &ztv1.ListTokensRequest{})).Tokens[0].Id, app.ExitOK) // Run has created one

	f.ztctl("deregister --away 20s", app.ExitOK, bystanders["a newer instance"])
	f.ztctl("ca rotate --timeout 50s", app.ExitOK)
}

// TestReplacementWithLostLeader rebuilds a machine that was connected to a read replica, and then loses the leader. An older
// instance of that machine was connected to that leader, and may therefore still be.
func TestReplacementWithLostLeader(t *testing.T) {
	t.Parallel()
	w := newFleetWorld(t, mesh.Config{Servers: 3})
	leader, replica := w.Leader(), w.Add(controlplane.JoinConfig{Replica: true})
	w.Until("the replica is reachable", func() bool {
		st, err := w.Admin().GetStatus(t.Context(), &ztv1.GetStatusRequest{})
		return err == nil && len(st.Servers) == 4 && !slices.ContainsFunc(st.Servers, func(m *ztv1.Member) bool { return !m.Reachable })
	})
	address := w.Loopback()
	hidden := w.named("wiki/job", "machine", address).UseServers(leader).Start()
	twin := w.named("wiki/caller", "machine", w.Loopback()).UseServers(replica).Start()
	old := w.named("other/job", "machine", w.Loopback()).UseServers(replica).Start()
	w.boot("wiki/job", "machine", address)
	w.boot("wiki/caller", "machine", twin.Address)
	if err := old.Stop(mesh.Patience); err != nil {
		t.Fatal(err)
	}
	w.boot("other/job", "machine", old.Address)
	leader.Stop()
	stopped := time.Now()

	w.awaitRemoval(old.ID)
	w.Until("the other instance could have been retired too", func() bool { return time.Since(stopped) > 36*time.Second })
	w.ztctl("deregister --name machine --workload wiki/job", app.ExitOK, "it may be connected")
	w.wantRegistered(map[string]string{"an instance of an unreachable server": hidden.ID, "an instance of a read replica": twin.ID})
}

// TestDeregisterSelection selects instances by name and disconnection time, among others that still serve.
func TestDeregisterSelection(t *testing.T) {
	t.Parallel()
	w := newFleetWorld(t, mesh.Config{Tune: func(c *controlplane.Config) {
		mesh.ExpectJoins(c)
		c.Liveness = controlplane.Liveness{Withdraw: time.Second, Grace: time.Second, Check: 50 * time.Millisecond}
	}})
	const workload = "wiki/wiki"
	_, caller := w.boot("wiki/caller", "host", w.Loopback())
	dead, job := w.named(workload, "host", w.Loopback()), w.named("wiki/job", "host", w.Loopback())
	blocked := w.named("wiki/job", "host", w.Loopback())
	w.ztctl("block --reason r --no-wait --instance "+blocked.ID, app.ExitOK)
	replica := w.Add(controlplane.JoinConfig{Replica: true})
	cut := w.named(workload, "host", w.Loopback()).UseServers(replica).Launch().WaitAcked()
	w.Until("the leader hears from the replica", func() bool { return w.Proxy(cut.ID).Connected })
	replica.Stop()
	w.Until("the replica is unreachable", func() bool {
		st, err := w.Admin().GetStatus(t.Context(), &ztv1.GetStatusRequest{})
		return err == nil && slices.ContainsFunc(st.Servers, func(m *ztv1.Member) bool { return !m.Reachable })
	})
	// The leader withdraws this instance while it cannot tell whether the instance is connected to the replica.
	foreign := w.named("other/job", "host", w.Loopback())
	w.Until("the instance is withdrawn", func() bool { return w.Proxy(foreign.ID).Withdrawn })
	w.Until("the replica is removed", func() bool {
		_, err := w.Admin().RemoveMember(t.Context(), &ztv1.RemoveMemberRequest{Id: replica.ID()})
		return err == nil
	})

	type result struct {
		Changed            bool
		Instances, Skipped []struct{ Instance, Reason string }
	}
	summary := func(line string, code int) (changed bool, actions map[string]string) {
		r, actions := decodeOutput[result](t, w.ztctl("deregister -o json "+line, code)), map[string]string{}
		for _, i := range slices.Concat(r.Instances, r.Skipped) {
			actions[i.Instance] = i.Reason
		}
		return r.Changed, actions
	}
	w.Until("the caller tells the two disconnected instances apart", func() bool {
		_, actions := summary("--name host --dry-run", app.ExitOK)
		return actions[dead.ID] == "" && strings.Contains(actions[cut.ID], "passes") && w.Proxy(cut.ID).AwaySince != nil
	})
	for _, line := range []string{"", "--workload wiki/job", job.ID + " --name host", "--name host --workload wiki/job -n other", "--away 0s"} {
		if out := w.ztctl("deregister -o json "+line, app.ExitError); out != "" {
			t.Errorf("deregister %s failed, but printed a result: %s", line, out)
		}
	}
	w.ztctl("deregister --dry-run "+job.ID, app.ExitOK)
	w.ztctl("deregister --dry-run --name host", app.ExitOK, job.ID, "skip, because it is connected", "would no longer cover")
	if changed, actions := summary("--away 1h", app.ExitOK); changed || len(actions) > 0 {
		t.Errorf("--away 1h selected %v, want nothing", actions)
	}

	if changed, actions := summary("--name host -n wiki", app.ExitOK); !changed || len(actions) != 5 || actions[dead.ID]+actions[job.ID] != "" {
		t.Errorf("--name host: changed is %t with %v, want two removed and three skipped instances", changed, actions)
	}
	w.wantRegistered(map[string]string{"the caller": caller, "the serving instance": cut.ID, "the blocked instance": blocked.ID, "the other namespace's instance": foreign.ID})
	if changed, _ := summary("--name host -n wiki", app.ExitOK); changed || w.Proxy(dead.ID) != nil || w.Proxy(job.ID) != nil {
		t.Errorf("after a repeat, changed is %t and the instances are %v", changed, w.Status())
	}
	if changed, actions := summary(cut.ID, app.ExitOK); !changed || len(actions) != 1 {
		t.Errorf("by ID: changed is %t with %v, want one removed instance", changed, actions)
	}
	if changed, actions := summary(cut.ID, app.ExitError); changed || len(actions) != 0 {
		t.Errorf("a repeat by ID: changed is %t with %v", changed, actions)
	}

	// The disconnection time survives a restart.
	w.Until("the leader has stored the disconnection time", func() bool {
		return strings.Contains(w.ztctl("log --method liveness -n other -o json", app.ExitOK), "still away")
	})
	restarted := time.Now()
	w.Servers[0].Stop()
	w.Servers[0].Start()
	w.Until("the server knows the earlier time", func() bool {
		since := w.Proxy(foreign.ID).AwaySince
		return since != nil && since.AsTime().Before(restarted)
	})
	w.ztctl("block other/job --reason r --no-wait", app.ExitOK)
	w.ztctl("deregister --away 15s --workload other/job", app.ExitOK, "would no longer cover")
	w.ztctl("unblock other/job --no-wait", app.ExitOK)
	if changed, _ := summary("--away 15s --workload other/job", app.ExitOK); !changed || w.Proxy(foreign.ID) != nil {
		t.Error("--away 15s has not removed an instance that was away for longer")
	}
}
