package edgefleet

import (
	"cmp"
	"context"
	"crypto/rand"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"sync"
	"syscall"

	"github.com/ztmesh/ztmesh/internal/zttest"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Instance is an agent with its proxy. It keeps its directory and addresses across restarts.
type Instance struct {
	Name, Workload string
	HostName       string // the name by which people select the instance; defaults to Name
	Subset         string // may be empty
	Address        string // where peers and clients connect
	Egress         string // where the application connects
	// If OwnEnvoy is true, the test runs Envoy instead of the agent, so Envoy outlives the agent.
	OwnEnvoy bool
	// If FullDrain is true, the instance ignores Config.FastDrain.
	FullDrain bool
	Under     []string        // a command prefix for running the agent; may be nil
	Agent     *zttest.Process // the most recent process; nil before the first start

	envoy *zttest.Process
	first int // the index of the server that the agent tries first
}

// NewInstance returns an instance of a workload or a gateway, without starting it. Consecutive instances prefer
// different servers.
func (w *World) NewInstance(name, workload string) *Instance {
	return &Instance{Name: name, Workload: workload, Address: w.NewAddress(), Egress: w.NewAddress(), first: w.addresses / 2 % len(w.Servers)}
}

// Run starts instances, and waits until the servers consider them ready.
func (w *World) Run(instances ...*Instance) {
	w.T.Helper()
	for _, i := range instances {
		w.StartAgent(i)
	}
	w.AwaitReady(instances...)
}

// StartAgent starts or restarts the agent of an instance, which then runs until the top-level test ends. It does not
// wait for the proxy.
func (w *World) StartAgent(i *Instance) {
	w.T.Helper()
	args := []string{"run", "--data-dir", w.Path(i.Name), "--workload", i.Workload, "--address", i.Address, "--egress-address", i.Egress, "--drain-timeout", "0"}
	args = append(args, "--name", cmp.Or(i.HostName, i.Name))
	for _, s := range slices.Concat(w.Servers[i.first:], w.Servers[:i.first]) {
		args = append(args, "--server", s.Node())
	}
	if i.Subset != "" {
		args = append(args, "--subset", i.Subset)
	}
	if i.Agent == nil {
		args = append(args, "--token-file", w.WorkloadToken(i.Name, i.Workload))
	}
	if i.OwnEnvoy {
		args = append(args, "--no-envoy")
	} else {
		args = append(args, "--envoy", w.envoyProgram(i), "--envoy-concurrency", "1")
	}
	args = slices.Concat(i.Under, []string{w.agentProgram()}, args)
	i.Agent = w.Daemon(i.Name, args[0], args[1:]...)
	if i.OwnEnvoy && i.envoy == nil {
		bootstrap := w.Path(i.Name, "bootstrap.json")
		w.Check(i.Agent.Await(w.Context(), "the bootstrap file", func(context.Context) error {
			_, err := os.Stat(bootstrap)
			return err
		}))
		i.envoy = w.Daemon(i.Name+"-envoy", w.envoyProgram(i), "-c", bootstrap, "--concurrency", "1", "--disable-hot-restart", "--log-level", "warning")
	}
}

// agentProgram returns the path from which the agents start. It is a link to the shared program until ReinstallAgent.
func (w *World) agentProgram() string {
	w.T.Helper()
	if err := os.Symlink(w.Program("ztagent"), w.Path("ztagent")); !os.IsExist(err) {
		w.Check(err)
	}
	return w.Path("ztagent")
}

// ReinstallAgent replaces the agents' executable with a new copy. Running agents are not affected until they reload.
func (w *World) ReinstallAgent() {
	w.T.Helper()
	w.Check(exec.Command("cp", w.Program("ztagent"), w.Path("ztagent.new")).Run()) // see zttest.CopyPrograms
	w.Check(os.Rename(w.Path("ztagent.new"), w.agentProgram()))
}

// envoyProgram returns the path from which an instance starts Envoy. Without a fast drain, it is a link until ReinstallEnvoy.
func (w *World) envoyProgram(i *Instance) string {
	w.T.Helper()
	path := w.Path(i.Name + ".envoy")
	switch _, err := os.Lstat(path); {
	case err == nil:
	case w.fastDrain && !i.FullDrain:
		w.Check(os.WriteFile(path, w.envoyScript(i), 0o700))
	default:
		w.Check(os.Symlink(w.envoy, path))
	}
	return path
}

// envoyScript returns a unique script that runs an instance's Envoy.
func (w *World) envoyScript(i *Instance) []byte {
	flags := ""
	if w.fastDrain && !i.FullDrain {
		flags = "--drain-time-s 1"
	}
	return fmt.Appendf(nil, "#!/bin/sh\n# %s\nexec %q %s \"$@\"\n", rand.Text(), w.envoy, flags)
}

// ReinstallEnvoy replaces an instance's Envoy executable with a unique script that runs the same program.
func (w *World) ReinstallEnvoy(i *Instance) {
	w.T.Helper()
	w.Check(os.WriteFile(w.Path("envoy.new"), w.envoyScript(i), 0o700))
	w.Check(os.Rename(w.Path("envoy.new"), w.envoyProgram(i)))
}

// AgentPID returns the ID of an instance's agent, which is a child of Instance.Agent.
func (w *World) AgentPID(i *Instance) int {
	w.T.Helper()
	pid := i.Agent.AgentPID()
	if pid == 0 {
		w.T.Fatalf("the parent process of %s has no agent", i.Name)
	}
	return pid
}

// Pause stops the agent of an instance with SIGSTOP, until the returned function is called or the test ends. The
// agent's connections stay open, and its Envoy keeps running.
func (w *World) Pause(i *Instance) (resume func()) {
	w.T.Helper()
	pid := w.AgentPID(i)
	w.Check(syscall.Kill(pid, syscall.SIGSTOP))
	resume = sync.OnceFunc(func() { _ = syscall.Kill(pid, syscall.SIGCONT) }) // the agent may have been killed
	w.T.Cleanup(resume)
	return resume
}

// AwaitReady waits until the status shows that instances enforce their configuration and receive calls.
func (w *World) AwaitReady(instances ...*Instance) {
	w.T.Helper()
	for _, i := range instances {
		w.Check(i.Agent.Await(w.Context(), "its proxy to be ready", func(ctx context.Context) error {
			status, err := w.API(w.LeaderIndex()).GetStatus(ctx, &ztv1.GetStatusRequest{})
			if err == nil && !slices.ContainsFunc(status.Proxies, func(p *ztv1.Proxy) bool {
				return p.Address == i.Address && p.EnforcedRevision > 0 && p.EnforcedRevision == p.AckedRevision && !p.Withdrawn
			}) {
				err = fmt.Errorf("the proxies are %v", status.Proxies)
			}
			return err
		}))
	}
}

// DaemonAs is like Daemon, for a shell script that runs as a Unix user in a new directory. It requires root.
func (w *World) DaemonAs(user, name, script string) (p *zttest.Process, dir string) {
	w.T.Helper()
	dir, err := os.MkdirTemp("", name)
	w.Check(err)
	w.root.Cleanup(func() { os.RemoveAll(dir) })
	if out, err := exec.Command("chown", user, dir).CombinedOutput(); err != nil {
		w.T.Fatalf("the test requires root and the Unix user %s; install the package that creates it: %v\n%s", user, err, out)
	}
	return w.Daemon(name, "setpriv", "--reuid", user, "--regid", user, "--clear-groups", "--pdeathsig", "KILL", "bash", "-euc", `cd "$0"; `+script, dir), dir
}

// Daemon runs a program until the top-level test ends. If that test fails, it prints the end of the program's log.
func (w *World) Daemon(name, path string, args ...string) *zttest.Process {
	w.T.Helper()
	p, err := zttest.Start(zttest.Command{Name: name, Path: path, Args: args, Dir: w.Dir, Env: w.Env, Log: w.Log(name)})
	w.Check(err)
	restarted := w.daemons[name] // the log is shared, so the first process prints it
	w.daemons[name] = true
	w.root.Cleanup(func() {
		if p.Stop(patience); w.root.Failed() && !restarted {
			w.root.Logf("--- the last lines of %s\n%s", p.Log(), zttest.Tail(p.Log(), 15))
		}
	})
	return p
}
