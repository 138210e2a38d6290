package agent

import (
	"fmt"
	"time"

	"github.com/ztmesh/ztmesh/agent/internal/datadir"
)

// explainExpiredRoot adds instructions to the error of a failed re-enrollment if the signing root that the
// instance last saw has expired. It returns other errors, and nil, unchanged.
func (a *Agent) explainExpiredRoot(in *datadir.Instance, err error) error {
	end := in.Roots[0].NotAfter
	if err == nil || a.now().Before(end) {
		return err
	}
	fix := "put a new join token in the agent's token file"
	switch {
	case a.cfg.inPod():
		fix = "delete this pod, so that its replacement receives the new root's ID"
	case a.cfg.Attest.Method != "":
		fix = "set \"cluster\" to the new root's ID and restart the agent"
	}
	return fmt.Errorf("the cluster's root certificate expired at %s; if the cluster has no new root yet, replace the root with \"ztd recover\" "+
		"(docs/operations/ca.md), and then %s: %w", end.UTC().Format(time.RFC3339), fix, err)
}
