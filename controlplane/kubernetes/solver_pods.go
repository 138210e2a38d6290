package kubernetes

import (
	"encoding/json"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/internal/inject"
	"github.com/ztmesh/ztmesh/internal/net/http01"
)

// solverKey is the argument with which cert-manager tells a solver its response. The servers keep no other argument in memory.
type solverKey string

func (k *solverKey) UnmarshalJSON(data []byte) error {
	var args []string
	err := json.Unmarshal(data, &args)
	for _, arg := range args {
		if key, ok := strings.CutPrefix(arg, "--key="); ok && http01.IsResponse(key) {
			*k = solverKey(key)
		}
	}
	return err
}

// challenge returns the response of a solver pod that has no sidecar, or "".
func (p *podObject) challenge() string {
	if p.Labels[inject.SolverLabel] != "true" || p.hasSidecar() || len(p.Spec.Containers) == 0 {
		return ""
	}
	return string(p.Spec.Containers[0].Key)
}
