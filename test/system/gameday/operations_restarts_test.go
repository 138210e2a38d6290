//go:build system

package gameday

import (
	"fmt"
	"strings"
	"syscall"
	"time"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/internal/zttest/edgefleet"
	"github.com/ztmesh/ztmesh/internal/zttest/poll"
)

// crashAgent kills only the agent, which the parent process then starts again.
func (d *day) crashAgent(i *edgefleet.Instance) {
	d.journal.note("the agent of %s crashes", i.Workload)
	d.replaceAgent(i, func() { d.Check(syscall.Kill(d.AgentPID(i), syscall.SIGKILL)) })
}

// upgradeAgent replaces the executable and reloads, as the package does.
func (d *day) upgradeAgent(i *edgefleet.Instance) {
	d.journal.note("the agent of %s is upgraded", i.Workload)
	announced, err := d.Command(d.Context(), "ztagent", "reload", "--dry-run", "--data-dir", d.Path(i.Name))
	if d.Check(err); strings.Contains(announced, "a reload ends no connection") == (i == d.gateway) {
		d.failf("the reload announces %q, want it to end connections only at the gateway", announced)
	}
	d.replaceAgent(i, func() {
		d.ReinstallAgent()
		d.reload(i)
	})
}

func (d *day) reload(i *edgefleet.Instance) {
	_, err := d.Command(d.Context(), "ztagent", "reload", "--data-dir", d.Path(i.Name))
	d.Check(err)
}

// upgradeEnvoy replaces Envoy while the bystanders' connections stay with the old process, also through a crash of the
// agent. It then stops the old process, as the deadline would.
func (d *day) upgradeEnvoy(i *edgefleet.Instance) {
	d.journal.note("the Envoy of %s is upgraded", i.Workload)
	before := d.envoyStatus(i)
	d.replaceAgent(i, func() {
		d.ReinstallEnvoy(i)
		d.reload(i)
	})
	d.crashAgent(i)
	now := d.envoyStatus(i)
	if now.PID == before.PID || now.Upgrade != "" {
		d.failf("got the Envoy status %+v, want a process other than %d", now, before.PID)
	}
	if now.Draining == nil { // the instance had no lasting connection
		return
	}
	d.journal.note("  the old Envoy is stopped")
	reconnect := d.excuseBystanders(i)
	_ = syscall.Kill(now.Draining.PID, syscall.SIGTERM) // it may have just finished
	d.await("the end of the old Envoy", func() error {
		if s := d.envoyStatus(i); s.Draining != nil {
			return fmt.Errorf("process %d is draining", s.Draining.PID)
		}
		return nil
	})
	d.awaitVerdicts()
	reconnect()
	d.checkQuiet()
}

func (d *day) envoyStatus(i *edgefleet.Instance) *agent.EnvoyStatus {
	envoy, err := readEnvoyStatus(d.Path(i.Name))
	if err != nil {
		d.failf("%v", err)
	}
	return envoy
}

// readEnvoyStatus waits until the agent that uses a data directory describes its Envoy.
func readEnvoyStatus(dataDir string) (envoy *agent.EnvoyStatus, err error) {
	err = poll.For(patience, "the status of Envoy", func() error {
		s, err := agent.ReadStatus(dataDir, time.Now())
		if err != nil || s.Envoy == nil {
			return fmt.Errorf("status %+v, error %w", s, err)
		}
		envoy = s.Envoy
		return nil
	})
	return envoy, err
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
	checkEnded := d.openLongResponses(func(probe *probe) bool { return probe.hasUser() && probe.user == p })
	reconnect := d.excuse(func(b *bystander) bool { return b.verified })
	d.journal.note("the agent of %s crashes", d.gateway.Workload)
	d.Check(syscall.Kill(d.AgentPID(d.gateway), syscall.SIGKILL))
	d.blockPerson(p, "corp:"+p.Subject, nil)
	checkEnded()
	reconnect()
}
