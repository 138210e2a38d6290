//go:build system

package gameday

import (
	"fmt"
	"syscall"
	"time"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/internal/zttest/edgefleet"
)

// crashAgent kills only the agent, which the parent process then starts again.
func (d *day) crashAgent(i *edgefleet.Instance) {
	d.journal.note("the agent of %s crashes", i.Workload)
	d.replaceAgent(i, func() { d.Check(syscall.Kill(d.AgentPID(i), syscall.SIGKILL)) })
}

// upgradeAgent replaces the executable and reloads, as the package does.
func (d *day) upgradeAgent(i *edgefleet.Instance) {
	d.journal.note("the agent of %s is upgraded", i.Workload)
	d.replaceAgent(i, func() {
		d.ReinstallAgent()
		_, err := d.Command(d.Context(), "ztagent", "reload", "--data-dir", d.Path(i.Name))
		d.Check(err)
	})
}

// replaceAgent checks that no bystander notices the replacement of an agent, apart from the continuously verified streams
// of a gateway. It then changes a Grant, which the new agent must enforce and confirm.
func (d *day) replaceAgent(i *edgefleet.Instance, replace func()) {
	reconnect := d.excuse(func(b *bystander) bool { return b.verified && i == d.gateway })
	previous := d.AgentPID(i)
	replace()
	d.checkVerdicts(nil)
	d.await("the new agent", func() error {
		s, err := agent.ReadStatus(d.Path(i.Name), time.Now())
		if err == nil && (s.Parent == nil || s.Parent.AgentPID == previous || s.Parent.State != "ready") {
			err = fmt.Errorf("the parent process has the status %+v", s.Parent)
		}
		return err
	})
	reconnect()
	d.checkQuiet()
	d.do(d.applying(d.otherGrant(pick(d, grants...))))
}

// blockAcrossCrash opens long responses, lets the gateway's agent crash, and then blocks their user. The responses may end
// with the agent, and must end with the Block at the latest.
func (d *day) blockAcrossCrash() {
	p := pick(d, d.freePeople()...)
	checkEnded := d.openLongResponses(func(probe *probe) bool { return probe.user == p })
	reconnect := d.excuse(func(b *bystander) bool { return b.verified })
	d.journal.note("the agent of %s crashes", d.gateway.Workload)
	d.Check(syscall.Kill(d.AgentPID(d.gateway), syscall.SIGKILL))
	d.blockPerson(p, "corp:"+p.Subject, nil)
	checkEnded()
	reconnect()
}
