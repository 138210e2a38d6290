//go:build system

package gameday

import (
	"fmt"
	"net/http"
	"regexp"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/edgefleet"
	"github.com/ztmesh/ztmesh/internal/zttest/fleet"
)

// block commits a Block that must deny exactly the probes in the change's scope. The document is its equivalent, and
// the change's arguments are its target.
func (d *day) block(key, document string, c change) {
	d.T.Helper()
	unblock := change{args: append([]string{"unblock"}, c.args...), documents: d.documents, blocks: d.blocks, scope: c.scope}
	d.undoable(func() { d.commit(unblock) })
	c.args = slices.Concat([]string{"block"}, c.args, []string{"--reason", "gameday"})
	c.documents, c.blocks, c.denies = d.documents, with(d.blocks, zttest.Documents{key: "{reason: gameday, " + document + "}"}), true
	d.commit(c)
}

func (d *day) freeWorkloads() []*edgefleet.Instance {
	return filter([]*edgefleet.Instance{d.web, d.ledger}, func(i *edgefleet.Instance) bool { return d.blocks["Block "+i.Workload] == "" })
}

// blockWorkload pauses the agent of an optional proxy meanwhile, unless that is nil.
func (d *day) blockWorkload(i, optional *edgefleet.Instance) {
	d.block("Block "+i.Workload, "workloads: ["+i.Workload+"]", change{
		args: []string{i.Workload}, scope: func(p *probe) bool { return p.caller == i }, paused: optional, optional: optional != nil,
	})
}

// webCalls returns the allowed calls from shop/web to shop/orders.
func (d *day) webCalls() []*probe {
	return filter(d.probes, func(p *probe) bool {
		return p.caller == d.web && p.callee == d.orders && p.port == "http" && d.promised[p]
	})
}

// blockInstance adds a second instance of shop/web and blocks it by name, which must change no verdict of the first one.
func (d *day) blockInstance() {
	i := &edgefleet.Instance{Name: d.unique("stolen"), Workload: d.web.Workload, Address: d.guest.Address, Egress: d.guest.Egress}
	call := *pick(d, d.webCalls()...)
	call.caller = i
	d.journal.note("the instance %s of %s enrolls", i.Name, i.Workload)
	d.Run(i)
	defer i.Agent.Stop(patience)
	d.probes, d.promised[&call] = append(d.probes, &call), true
	defer func() { d.probes = d.probes[:len(d.probes)-1] }()
	d.awaitVerdicts()
	run := func(allowed bool, args ...string) {
		d.journal.note("ztctl %s", strings.Join(args, " "))
		d.ztctl(0, nil, append(args, "--timeout", patience.String())...)
		d.promised[&call] = allowed
		d.checkVerdicts(verdicts{&call: allowed})
		d.checkBystanders()
	}
	run(false, "block", "--instance", i.Name, "--reason", "gameday")
	run(true, "unblock", "--instance", i.Name)
	run(false, "block", "--instance", i.Name, "--reason", "gameday")

	var status struct {
		Proxies []struct{ Instance, Name string }
	}
	d.ztctl(0, &status, "status")
	id := status.Proxies[slices.IndexFunc(status.Proxies, func(p struct{ Instance, Name string }) bool { return p.Name == i.Name })].Instance
	d.journal.note("ztctl deregister %s", id)
	d.ztctl(0, nil, "deregister", id)
	d.checkVerdicts(nil)
	i.Agent.Stop(patience)
	d.journal.note("ztctl unblock --instance %s", id)
	d.ztctl(0, nil, "unblock", "--instance", id, "--timeout", patience.String())
	d.checkQuiet()
}

// webCallsLedger reports whether a Block in shop would affect bank/ledger, only because of a Grant in bank.
func (d *day) webCallsLedger() bool {
	return d.documents["Grant bank/web"] != "" && slices.Contains(d.freeWorkloads(), d.web)
}

func (d *day) isBlocked(p *person) bool { return d.blocks["Block mesh/"+p.User] != "" }

func (d *day) loggedIn() []*person {
	return filter(d.people, func(p *person) bool { return !d.loggedOut[p] })
}

// freePeople returns the people who are logged in and not blocked.
func (d *day) freePeople() []*person {
	return filter(d.loggedIn(), func(p *person) bool { return !d.isBlocked(p) })
}

func hasFreePeople(d *day) bool { return d.freePeople() != nil }

func blockBy(name func(*person) string) func(*day) {
	return func(d *day) {
		p := pick(d, d.freePeople()...)
		d.blockPerson(p, name(p), nil)
	}
}

// blockPerson pauses the agent of a required proxy meanwhile, unless that is nil.
func (d *day) blockPerson(who *person, name string, required *edgefleet.Instance) {
	d.block("Block mesh/"+who.User, "users: {provider: corp, subjects: ["+who.Subject+"]}", change{
		args: []string{"--user", name}, scope: func(p *probe) bool { return p.hasUser() && p.user == who }, paused: required,
	})
}

func (d *day) logIn(p *person) {
	d.journal.note("%s logs in", p.User)
	p.cookie = p.Visit("https://" + ordersHost + "/home/")
	delete(d.loggedOut, p)
	p.logins++
	d.checkLoginRecords(p)
}

func (d *day) endLogins() {
	p := pick(d, d.loggedIn()...)
	args := []string{"session", "end", pick(d, p.Subject, p.Email, p.User)}
	d.journal.note("ztctl %s", strings.Join(args, " "))
	d.undoable(nil)
	var dry struct {
		Sessions    []struct{ Subject string }
		Unreachable []string
	}
	d.ztctl(0, &dry, append(args, "--dry-run")...)
	if len(dry.Sessions) != 1 || dry.Sessions[0].Subject != p.Subject {
		d.failf("the dry run ends the logins of %v, want one login of %s; unreachable servers: %v", dry.Sessions, p.Subject, dry.Unreachable)
	}
	d.checkVerdicts(nil)
	checkEnded := d.openLongResponses(func(call *probe) bool { return call.login && call.user == p })
	d.ztctl(0, nil, append(args, "--timeout", patience.String())...)
	d.loggedOut[p] = true
	checkEnded()
	p.logouts++
	d.checkLoginRecords(p)
	d.awaitVerdicts()
	d.checkQuiet()
}

// loseServerOfLogin kills the server that has just issued a login, and ends the login by its email address.
func (d *day) loseServerOfLogin() {
	completed := func() (lines []string) {
		for _, s := range d.Servers {
			metrics, err := s.Get(d.Context(), "/metrics")
			d.Check(err)
			lines = append(lines, completedLogins.FindString(metrics))
		}
		return lines
	}
	p, before := d.newPerson(d.unique("visitor"), "staff"), completed()
	d.logIn(p)
	var issuer *fleet.Server
	for i, line := range completed() {
		if line != before[i] {
			issuer = d.Servers[i]
		}
	}
	if issuer == nil {
		d.failf("no server has counted the login of %s", p.User)
	}
	d.journal.note("%s is killed", issuer.Name)
	issuer.Kill()
	d.LeaderIndex() // commands fail during a long election
	visit := func() int {
		req, err := http.NewRequestWithContext(d.Context(), http.MethodGet, "https://"+ordersHost+"/home/", nil)
		d.Check(err)
		req.Header.Set("Cookie", p.cookie)
		resp, err := d.Network.Client().Transport.RoundTrip(req)
		d.Check(err)
		resp.Body.Close()
		return resp.StatusCode
	}
	if got := visit(); got != http.StatusOK {
		d.failf("after the loss of %s, %s got status %d, want 200", issuer.Name, p.User, got)
	}
	d.journal.note("ztctl session end %s", p.Email)
	var ended struct{ Sessions []struct{ Subject string } }
	d.ztctl(0, &ended, "session", "end", p.Email, "--timeout", patience.String())
	if got := visit(); len(ended.Sessions) != 1 || ended.Sessions[0].Subject != p.Subject || got == http.StatusOK {
		d.failf("the logins of %v have ended and %s got status %d, want one ended login of %s", ended.Sessions, p.User, got, p.Subject)
	}
	d.startServer(issuer)
	d.checkQuiet()
}

var completedLogins = regexp.MustCompile(`(?m)^zt_logins_completed_total .*`)

// retireWorkload adds a workload and enrolls an instance. Its first removal can be undone. The second one follows a
// Block or a deregistration, and leaves a tombstone. None of these revisions becomes a target for other rollbacks.
func (d *day) retireWorkload() {
	name := d.unique("guest")
	i := &edgefleet.Instance{Name: name, Workload: "shop/" + name, Address: d.guest.Address, Egress: d.guest.Egress}
	without := d.documents
	added := revision{documents: with(without, zttest.Documents{
		"Workload " + i.Workload: "{}", "Grant " + i.Workload: grant("workloads: ["+name+"]", toOrders, "paths: [/items/**]"),
	})}
	added.number = d.commit(d.replacing(added.documents))

	d.journal.note("an instance of %s enrolls", i.Workload)
	d.Run(i)
	defer i.Agent.Stop(patience)
	call := &probe{path: d.viaSidecar(i, d.orders), method: "GET", target: "/items/1"}
	d.probes, d.promised[call] = append(d.probes, call), true
	defer func() { d.probes = d.probes[:len(d.probes)-1] }()
	d.awaitVerdicts()
	d.commit(d.replacing(without))
	d.commit(d.rollingBack(added))

	blocked := pick(d, true, false)
	if blocked {
		d.blockWorkload(i, nil)
	} else {
		d.deregister(i)
	}
	d.commit(d.replacing(without))
	if blocked {
		d.dropBlock(i)
	}
	d.journal.note("ztctl rollback %d  # must be rejected", added.number)
	if out, err := d.TryZtctl("rollback", fmt.Sprint(added.number)); exitCode(err) != exitError || !strings.Contains(out+err.Error(), spec.CodeNameReserved) {
		d.failf("restoring the tombstoned workload %s: got %v, want problem %s\n%s", i.Workload, err, spec.CodeNameReserved, out)
	}
	d.checkQuiet()
}

// dropBlock removes the Block of a workload that no longer exists, which must change no verdict.
func (d *day) dropBlock(i *edgefleet.Instance) {
	d.journal.note("ztctl unblock %s", i.Workload)
	d.pending, d.blocks = d.pending[:len(d.pending)-1], with(d.blocks, zttest.Documents{"Block " + i.Workload: ""})
	d.ztctl(0, nil, "unblock", i.Workload, "--timeout", patience.String())
}

func (d *day) deregister(i *edgefleet.Instance) {
	type instance struct{ Instance, Workload string }
	var status struct{ Proxies []instance }
	d.ztctl(0, &status, "status")
	for _, p := range filter(status.Proxies, func(p instance) bool { return p.Workload == i.Workload }) {
		d.journal.note("ztctl deregister %s", p.Instance)
		d.ztctl(0, nil, "deregister", p.Instance, "--timeout", patience.String())
	}
}
