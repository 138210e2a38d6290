package agent

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"

	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"

	"github.com/ztmesh/ztmesh/agent/internal/datadir"
	"github.com/ztmesh/ztmesh/agent/internal/instanceca"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/xds"
)

// InstanceCAStatus describes the CA with which the proxy terminates the application's TLS.
type InstanceCAStatus struct {
	Dir     string   `json:"trustDir"`          // the directory with the application's trust bundles
	Hosts   []string `json:"hosts,omitempty"`   // the hosts and wildcards for which the CA signs certificates
	Problem string   `json:"problem,omitempty"` // why the bundles are missing or outdated
}

// newInstanceCA returns the component that manages the instance's CA. It requires a.relay.
func (a *Agent) newInstanceCA(in *datadir.Instance) *instanceca.Manager {
	return instanceca.New(instanceca.Config{
		Workload: in.Workload, KeyFile: a.dir.InstanceCAFile(), Dir: a.cfg.TrustDir, Pod: a.cfg.inPod(), RootFiles: a.rootFiles,
		Routes:  func() *discoveryv3.Resource { return a.relay.Resource(xds.RouteType, xds.OutboundHTTP) },
		Changed: a.relay.Changed, Logger: a.log, Now: a.now,
	})
}

// rootFiles returns the files with the roots for the application's trust bundles. PublicRoots alone would not do, because
// it may list only the CAs that Envoy needs.
func (a *Agent) rootFiles() []string {
	return slices.Compact(slices.DeleteFunc([]string{identity.PublicRoots(), a.cfg.PublicRoots}, func(file string) bool { return file == "" }))
}

// forgetInstanceCA deletes a CA that an earlier instance has left in the data directory, as in a machine image. A pod keeps
// its CA, because its volume cannot come from another machine.
func (a *Agent) forgetInstanceCA() error {
	if a.cfg.inPod() {
		return nil
	}
	if err := os.Remove(a.dir.InstanceCAFile()); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}

// distrustInstanceCA removes the CA from the application's trust bundles, because a copy of its key may outlive the instance.
// A pod's bundles are deleted with the pod.
// A running application trusts the CA until it reads the bundles again.
func (a *Agent) distrustInstanceCA() error {
	if a.cfg.inPod() {
		return nil
	}
	found, err := instanceca.RemoveFromBundles(a.cfg.TrustDir)
	if err != nil {
		return fmt.Errorf("remove the instance CA from the trust bundles: %w; delete the files in %s, and restart the application", err, a.cfg.TrustDir)
	}
	if _, err := os.Stat(a.dir.InstanceCAFile()); err == nil && !found {
		a.log.Warn("the instance had a CA, but trust-dir has no trust bundles; if the agent ran with another trust-dir, delete the files there", "trust_dir", a.cfg.TrustDir)
	}
	return nil
}

// instanceCAProblem returns the reason why the application's trust bundles are missing or outdated, or "".
func (a *Agent) instanceCAProblem() string {
	if s := a.secrets.instanceCA.Status(); s != nil {
		return s.Problem
	}
	return ""
}
