package agent

import (
	"context"
	"errors"
	"io/fs"
	"os"

	"github.com/ztmesh/ztmesh/agent/internal/datadir"
	"github.com/ztmesh/ztmesh/agent/internal/envoyproc"
	"github.com/ztmesh/ztmesh/agent/pod"
	"github.com/ztmesh/ztmesh/internal/util/wait"
)

// LeavePod takes a pod's proxy out of load balancing, without contacting the control plane. The proxy,
// identified by dataDir, starts to fail its health checks but keeps serving. LeavePod then waits for callers
// to switch to other instances. It does nothing in a pod that has not enrolled.
func LeavePod(ctx context.Context, dataDir string) error {
	envoy := envoyproc.NewAdmin(datadir.FindRuntimeFiles(datadir.Dir(dataDir)), datadir.AdminSocket)
	if _, err := os.Stat(datadir.Dir(dataDir).RecordFile()); errors.Is(err, fs.ErrNotExist) && !envoy.Serves(ctx) {
		return nil
	}
	if err := envoy.Post(ctx, "/healthcheck/fail"); err != nil {
		return err
	}
	return wait.Sleep(ctx, pod.Notice)
}
