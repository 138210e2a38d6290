package splits

import (
	"slices"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Readiness ranks the backends of a rule by their best instance. Among the backends with a positive weight, those with the
// highest rank receive all of the requests that the rule forwards.
type Readiness int

// The ranks, from lowest to highest.
const (
	Down     Readiness = iota
	Doubtful           // the instance is starting, stopping or on standby, or its pod is not ready, but it may respond
	Ready
)

// UnreadyPorts returns the ports whose application is not listening or fails the check of its healthPath, as the instance's
// agent has reported them. The status may be nil.
func UnreadyPorts(status *ztv1.HeldProxy) []string {
	ports := slices.Clip(status.GetProxy().GetNotListening())
	for _, a := range status.GetApplications() {
		if a.NotReady {
			ports = append(ports, a.Port)
		}
	}
	return ports
}
