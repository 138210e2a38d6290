//go:build system

package gameday

import (
	"fmt"
	"syscall"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/edgefleet"
)

// vmPause is the longest pause of a machine that open connections must survive with the default settings.
const vmPause = 45 * time.Second

// pauseVM stops an instance's programs and applications, as a hypervisor does. Their kernel acknowledges nothing meanwhile.
func (d *day) pauseVM(i *edgefleet.Instance, applications ...*zttest.Process) {
	d.journal.note("the VM of %s is paused for %s", i.Workload, vmPause)
	var pids []int
	for _, p := range append(applications, i.Agent) {
		pids = append(append(pids, p.PID()), zttest.Descendants(p.PID())...)
	}
	signal := func(s syscall.Signal) {
		for _, pid := range pids {
			_ = syscall.Kill(pid, s) // PostgreSQL has short-lived processes
		}
	}
	repair := d.dropPackets(i, "127.0.0.0/8")
	signal(syscall.SIGSTOP)
	time.Sleep(vmPause)
	signal(syscall.SIGCONT)
	repair()
	d.journal.note("the VM resumes")
	d.checkBystanders()
	d.AwaitReady(i)
	d.awaitVerdicts()
	d.checkQuiet()
}
