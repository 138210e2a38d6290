//go:build system

package gameday

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"syscall"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/edgefleet"
	"github.com/ztmesh/ztmesh/internal/zttest/poll"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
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

// serveWhileCutOff checks that a machine without servers gets new calls, also after a change that does not concern it.
func (d *day) serveWhileCutOff() {
	repair := d.cutOffVault()
	d.do(d.applying(d.otherGrant(pick(d, grants...))))
	d.checkNewConnections()
	repair()
	d.checkQuiet()
	d.checkNewConnections()
}

func (d *day) clerkWritesToVault() bool { return d.documents[vaultGrant.key] == vaultGrant.variants[0] }

// revokeWhileCutOff removes access that the machine's own proxy still allows, because it cannot receive the change.
func (d *day) revokeWhileCutOff() {
	repair := d.cutOffVault()
	c := d.applying(zttest.Documents{vaultGrant.key: vaultGrant.variants[1]})
	c.repair = func() {
		revoked := filter(d.vaultProbes(), func(p *probe) bool { return !d.promised[p] })
		d.await("the revoked calls to fail", func() error {
			_, err := survey(revoked, d.try)
			return err
		})
		d.checkBystanders()
		repair()
		d.awaitVerdicts()
	}
	d.do(c)
	d.checkNewConnections()
}

func (d *day) vaultProbes() []*probe {
	return filter(d.probes, func(p *probe) bool { return p.callee == d.steady.vault })
}

// withdrawalLimit is how long a new leader waits before it treats an instance as disconnected.
const withdrawalLimit = 2 * time.Minute

// cutOffVault lets the database's machine lose only the servers, and returns when they have acted on that. No call may fail
// meanwhile. The returned function repairs the network, and waits until the machine is back.
func (d *day) cutOffVault() (repair func()) {
	vault := d.steady.vault
	d.journal.note("%s is cut off from the servers", vault.Workload)
	var servers []string
	for _, s := range d.Servers {
		servers = append(servers, s.Host)
	}
	reconnect := d.dropPackets(vault, servers...)
	if err := poll.For(withdrawalLimit+patience, "the servers to withdraw "+vault.Workload, func() error {
		if _, err := survey(d.vaultProbes(), d.try); err != nil {
			d.failf("losing the servers changed a verdict:\n%v", err)
		}
		status, err := d.API(d.LeaderIndex()).GetStatus(d.Context(), &ztv1.GetStatusRequest{})
		if err == nil && !slices.ContainsFunc(status.Proxies, func(p *ztv1.Proxy) bool { return p.Address == vault.Address && p.Withdrawn }) {
			err = errors.New("it is not withdrawn")
		}
		return err
	}); err != nil {
		d.failf("%v", err)
	}
	d.journal.note("the servers have withdrawn it")
	d.Settle() // the callers must have the new endpoints, or else their calls would prove nothing
	d.checkNewConnections()
	d.checkQuiet()
	return func() {
		d.journal.note("the network is repaired")
		reconnect()
		d.AwaitReady(vault)
	}
}

// checkNewConnections queries the database once on a new connection and on each kind of new tunnel.
func (d *day) checkNewConnections() {
	d.T.Helper()
	ctx, cancel := context.WithTimeout(d.T.Context(), patience)
	defer cancel()
	_, err := transaction(d.steady.teller.Egress+":"+postgresPort)(ctx, path{})
	if err != nil {
		err = fmt.Errorf("a connection from %s: %w", d.steady.teller.Workload, err)
	}
	for _, flags := range []string{"", "--instance " + d.steady.vault.Name} {
		_, tunnelErr := d.bea.Try("ztctl connect vault.data.mesh:pg " + flags + " -- psql -X -h {host} -p {port} -U " + postgresUser + " -c 'select 1'")
		err = errors.Join(err, tunnelErr)
	}
	if err != nil {
		d.failf("new connections to %s failed, want them to work:\n%v", d.steady.vault.Workload, err)
	}
}
