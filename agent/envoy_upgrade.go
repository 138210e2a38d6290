package agent

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"time"

	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"

	"github.com/ztmesh/ztmesh/agent/internal/datadir"
	"github.com/ztmesh/ztmesh/agent/internal/envoyproc"
	"github.com/ztmesh/ztmesh/agent/relay"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// DefaultUpgradeTimeout is the default value of Envoy.UpgradeTimeout.
const DefaultUpgradeTimeout = time.Hour

const (
	// credentialPatience is how long an upgrade waits for the value of a credential while a server is reachable.
	credentialPatience = 10 * time.Second
	// oldProcessPatience is how long a confirmation waits for the old process, which receives each change last.
	oldProcessPatience = 200 * time.Millisecond
)

// EnvoyStatus describes the Envoy processes of a running agent. It has the fields PID, Upgrade, Changed, Error and
// Draining.
type EnvoyStatus = envoyproc.Status

// The values of EnvoyStatus.Upgrade.
const (
	UpgradeStarting = envoyproc.UpgradeStarting
	UpgradeWaiting  = envoyproc.UpgradeWaiting
	UpgradeFailed   = envoyproc.UpgradeFailed
)

// upgradesEnvoy reports whether the agent replaces an outdated Envoy with a second process. A sidecar's Envoy changes
// only with its container.
func (c Config) upgradesEnvoy() bool { return c.Envoy.Adopt && !c.inPod() }

// enableUpgrades connects the supervisor to the relay. No upgrade continues after ctx is canceled.
func (a *Agent) enableUpgrades(ctx context.Context, in *datadir.Instance) {
	if !a.cfg.upgradesEnvoy() {
		return
	}
	a.supervisor.EnableUpgrades(envoyproc.Upgrades{
		Files: a.runtime, Instance: in.Instance, DrainTimeout: a.cfg.Envoy.UpgradeTimeout, Until: ctx,
		Bootstrap: func(process string, socketPath func(string) (string, error)) ([]byte, error) {
			return a.bootstrap(in, process, socketPath)
		},
		AddLifeline: a.addLifeline, Assign: a.assignProcesses, Load: a.relay.Load, Missing: a.missingCredential(), Rejection: a.relay.Rejection,
		AwaitBlock: a.relay.AwaitBlock,
		Redirect: func(ctx context.Context) {
			a.removeUnusedRules()
			_ = a.syncInterception(ctx) // the interceptor logs the error
		},
		HandedOver: func(ctx context.Context) {
			if a.isNetworkGateway() {
				a.announceDrain(ctx)
			}
		},
	})
}

// assignProcesses tells the relay which process is the old one.
func (a *Agent) assignProcesses(r envoyproc.Roles) {
	u := relay.Upgrade{Old: r.Old, New: r.New}
	if r.Stopped {
		l, err := xds.ResetListener(filepath.Join(filepath.Dir(a.runtime.Path(datadir.OldAdminSocket)), datadir.OldResetSocket))
		if err != nil {
			a.log.Error("the old Envoy cannot reset connections", "error", err)
		} else {
			u.ResetListener = &discoveryv3.Resource{Name: l.Name, Version: l.Version, Resource: l.Any()}
		}
	}
	a.relay.SetUpgrade(u)
}

// missingCredential returns a function that describes a credential whose value the old Envoy may have, but the agent
// lacks. A restarted agent has no values until it reaches a server.
func (a *Agent) missingCredential() func() string {
	var since time.Time // when a value was first missing although a server was reachable
	return func() string {
		if name := a.secrets.credentials.Inherited(); name != "" {
			return "the credential " + name + ", which only the old Envoy has"
		}
		for _, c := range a.secrets.credentials.Status() {
			if c.Version > 0 {
				continue
			}
			if a.relay.Server() == "" {
				since = time.Time{}
				return "a server to send the credential " + c.Credential
			}
			if since.IsZero() {
				since = time.Now()
			}
			if time.Since(since) < credentialPatience {
				return "the credential " + c.Credential
			}
		}
		return ""
	}
}

// awaitUpgrade waits until the agent knows whether a new Envoy has replaced the one that it has adopted.
func (a *Agent) awaitUpgrade(ctx context.Context) error {
	if !a.cfg.upgradesEnvoy() {
		return nil
	}
	return wait.For(ctx, a.supervisor.Settled())
}

// envoyStatus returns the state of the agent's Envoy processes, or nil if the agent is not running any.
func (a *Agent) envoyStatus() *EnvoyStatus {
	if !a.prepared.Load() || a.supervisor == nil {
		return nil
	}
	return new(a.supervisor.Status())
}

// upgradeFailure describes a failed upgrade of Envoy, or returns "".
func (a *Agent) upgradeFailure() string {
	s := a.envoyStatus()
	if s == nil || s.Error == "" {
		return ""
	}
	return "the upgrade of Envoy failed, so the previous Envoy keeps serving: " + s.Error +
		"\nfix the cause or restore the previous executable and settings, and reload again"
}

// isDraining is like hasOldEnvoy, for a process that does not supervise Envoy.
func isDraining(files *datadir.RuntimeFiles) bool {
	old, err := os.Stat(files.Path(datadir.OldAdminSocket))
	serving, _ := os.Stat(files.Path(datadir.AdminSocket))
	return err == nil && !os.SameFile(old, serving)
}

// hasOldEnvoy reports whether the old process of an upgrade is draining.
func (a *Agent) hasOldEnvoy() bool {
	if a.cfg.Envoy.Path == "" { // the parent process drains without a supervisor
		return isDraining(a.runtime)
	}
	return a.prepared.Load() && a.supervisor.DrainingPID() != 0
}

// oldEnvoy returns the admin interface of the draining process, or nil if there is none.
func (a *Agent) oldEnvoy() *envoyproc.Admin {
	if !a.hasOldEnvoy() {
		return nil
	}
	return envoyproc.NewAdmin(a.runtime, datadir.OldAdminSocket)
}

// eachEnvoy calls f for the draining process, if there is one, and returns the result of calling f for the serving
// process. An error of the draining process is ignored, because that process may end at any time.
func (a *Agent) eachEnvoy(f func(*envoyproc.Admin) error) error {
	err := f(a.envoy)
	if old := a.oldEnvoy(); old != nil {
		_ = f(old)
	}
	return err
}

// activity returns the requests and connections of all processes.
func (a *Agent) activity(ctx context.Context) (sum envoyproc.Activity, err error) {
	err = a.eachEnvoy(func(envoy *envoyproc.Admin) error {
		now, err := envoy.Activity(ctx)
		sum.Requests, sum.Connections, sum.Open = sum.Requests+now.Requests, sum.Connections+now.Connections, sum.Open+now.Open
		return err
	})
	return sum, err
}

// closedGates returns the closed gates of the serving process, or those of the draining process while the other is down.
func (a *Agent) closedGates(ctx context.Context) (map[string]bool, error) {
	closed, err := a.envoy.ClosedGates(ctx)
	if old := a.oldEnvoy(); err != nil && old != nil {
		return old.ClosedGates(ctx)
	}
	return closed, err
}

// resetInOld is like envoyproc.Resetter.Reset for the draining process. It resets nothing if there is no such process.
func (a *Agent) resetInOld(ctx context.Context, lines string) (string, error) {
	if !a.hasOldEnvoy() {
		return "", nil
	}
	return envoyproc.NewOldResetter(a.runtime).Reset(ctx, lines)
}

// errNoOldEnvoy is returned for a request to the draining process if there is none.
var errNoOldEnvoy = errors.New("no old Envoy is draining")

// getFromOld is like envoyproc.Admin.Get for the draining process.
func (a *Agent) getFromOld(ctx context.Context, path string) ([]byte, error) {
	if old := a.oldEnvoy(); old != nil {
		return old.Get(ctx, path)
	}
	return nil, errNoOldEnvoy
}

// confirmOldEnvoy keeps the servers from counting a configuration as enforced until the old process has it too.
func (a *Agent) confirmOldEnvoy(ctx context.Context, reply *ztv1.ConfirmRequest) {
	ctx, cancel := context.WithTimeout(ctx, oldProcessPatience)
	defer cancel()
	for a.relay.OldIsBehind() {
		if wait.Sleep(ctx, oldProcessPatience/20) != nil {
			reply.Warming = append([]string{"the old Envoy process"}, reply.Warming...)
			return
		}
	}
}
