//go:build system

package gameday

import (
	"errors"

	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/edgefleet"
	"github.com/ztmesh/ztmesh/internal/zttest/fleet"
)

// pauseRequired covers each reason for which a proxy is required.
func (d *day) pauseRequired() {
	const callerGrant = "Grant shop/ledger"
	switch pick(d, "its namespace", "the mesh", "its access") {
	case "its namespace":
		d.do(d.applying(d.otherGrant(grantNamed("Grant shop/staff"))).pausing(d.orders))
	case "the mesh":
		p := pick(d, d.freePeople()...)
		d.blockPerson(p, "corp:"+p.Subject, d.ledger)
	case "its access":
		c := d.applying(zttest.Documents{callerGrant: ""})
		if d.documents[callerGrant] == "" {
			c = d.applying(d.otherGrant(grantNamed(callerGrant)))
		}
		d.do(c.pausing(d.ledger))
	}
}

func grantNamed(key string) changingGrant {
	return filter(grants, func(g changingGrant) bool { return g.key == key })[0]
}

// pauseHolder replaces the gateway's certificate while its agent cannot confirm that. The exit code must not depend on
// whether the servers have noticed the pause, so the step sometimes waits until they have.
func (d *day) pauseHolder() {
	d.undoable(nil)
	resume := d.pause(d.gateway)
	if pick(d, true, false) {
		d.awaitDisconnection(mainCertificate)
	}
	d.ztctl(exitUnconfirmed, nil, append(d.settingSecret(mainCertificate, d.newSecret(mainCertificate)), "--timeout", "1s")...)
	d.checkBystanders()
	resume()
	d.awaitVerdicts()
	d.checkQuiet()
}

// awaitDisconnection waits until the servers report that a proxy which needs a Credential is disconnected.
func (d *day) awaitDisconnection(credential string) {
	d.journal.note("the servers notice the pause")
	d.await("a holder of "+credential+" to be disconnected", func() error {
		var list struct {
			Credentials []struct{ Disconnected []proxy }
		}
		if d.ztctl(0, &list, "credential", "list", credential); len(list.Credentials[0].Disconnected) == 0 {
			return errors.New("all holders are connected")
		}
		return nil
	})
}

// restartServer stops or kills the server that is the given number of places after the leader. It changes a Grant while
// that server is down.
func (d *day) restartServer(offset int) {
	s := d.Servers[(d.LeaderIndex()+offset)%len(d.Servers)]
	d.stop(s.Process)
	d.checkVerdicts(nil)
	d.LeaderIndex() // commands fail during a long election
	d.do(d.applying(d.otherGrant(pick(d, grants...))))
	d.startServer(s)
	d.checkQuiet()
}

// startServer starts a stopped server, and waits until the server and the proxies are ready.
func (d *day) startServer(s *fleet.Server) {
	d.journal.note("%s starts", s.Name)
	d.Check(s.Start(d.Site))
	d.Check(s.Ready(d.Context()))
	d.AwaitReady(d.instances()...)
	d.AwaitReady(d.steady.instances()...)
}

func (d *day) restartAgent(i *edgefleet.Instance) {
	reconnect := d.excuseBystanders(i)
	d.stop(i.Agent)
	d.Run(i)
	d.awaitVerdicts()
	reconnect()
	d.checkQuiet()
}

func (d *day) stop(p *zttest.Process) {
	if pick(d, true, false) {
		d.journal.note("%s is killed", p.Name())
		p.Kill()
	} else {
		d.journal.note("%s is stopped", p.Name())
		p.Stop(patience)
	}
}

func (d *day) pause(i *edgefleet.Instance) (resume func()) {
	d.journal.note("the agent of %s is paused", i.Workload)
	return d.Pause(i)
}
