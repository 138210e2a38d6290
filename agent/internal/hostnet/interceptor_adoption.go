package hostnet

import (
	"github.com/ztmesh/ztmesh/agent/intercept"
	"github.com/ztmesh/ztmesh/agent/internal/envoyproc"
)

// runningLifelines returns the lifelines of the Envoy processes that can outlive the data directory's agent, by process ID.
func runningLifelines(dataDir string) map[int]intercept.LeasePorts {
	all := map[int]intercept.LeasePorts{}
	for _, p := range envoyproc.Find(dataDir) {
		if p.Lifeline != [2]uint16{} {
			all[p.PID()] = intercept.LeasePorts{Client: p.Lifeline[0], Server: p.Lifeline[1]}
		}
		p.Release()
	}
	return all
}

// withRunningEnvoy returns saved rules unchanged if the Envoy that they were made for is still running. Otherwise, it
// withdraws their redirects, because other programs may have taken the ports.
func withRunningEnvoy(dataDir string, saved intercept.Rules) intercept.Rules {
	for _, lifeline := range runningLifelines(dataDir) {
		if lifeline == saved.EnvoyLifeline {
			return saved
		}
	}
	return saved.WithoutEnvoy()
}

// envoyLifeline returns the lifeline of the supervisor's Envoy, or the zero value if it has none. The caller must hold
// i.updating.
func (i *Interceptor) envoyLifeline() intercept.LeasePorts {
	if !i.supervised {
		return intercept.LeasePorts{}
	}
	if pid := i.envoyPID(); pid != i.lifelinePID {
		i.lifelinePID, i.lifeline = pid, runningLifelines(i.dir.String())[pid]
	}
	return i.lifeline
}
