package kubernetes

import (
	"fmt"
	"slices"

	corev1 "k8s.io/api/core/v1"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
)

// withoutGateways removes the pods of gateways from the endpoints of a Service. A gateway's public ports are outside
// the mesh, so pods call its Service like any other server that has no sidecar. The function also returns a message for
// each port of the Service that leads to a port on which the gateway does not listen.
func withoutGateways(v *view.View, s *serviceObject, endpoints []endpoint) (rest []endpoint, problems []string) {
	for _, e := range endpoints {
		ref, _ := spec.ParseRef(e.workload, "")
		g, ok := v.Index.Gateway(ref)
		if e.facts == nil || !ok {
			rest = append(rest, e)
			continue
		}
		for _, p := range s.Spec.Ports {
			target := e.target(p.Name)
			if p.Protocol != corev1.ProtocolTCP || target == 0 || g.ListensOn(target) || slices.Contains(spec.SidecarPorts, target) {
				continue
			}
			message := fmt.Sprintf("port %d of the Service %s/%s targets port %d, on which EdgeGateway %s does not listen; "+
				"set the targetPort to the port of a listener or to the gateway's httpPort", p.Port, s.Namespace, s.Name, target, ref)
			if n := v.Index.NetworkOfGateway(ref); n != nil {
				message = fmt.Sprintf("port %d of the Service %s/%s targets port %d, but the gateway of network %s listens on port %d; "+
					"change the targetPort, or gateway.port in the Mesh", p.Port, s.Namespace, s.Name, target, n.Name, n.Gateway.Port)
			}
			if !slices.Contains(problems, message) {
				problems = append(problems, message)
			}
		}
	}
	return rest, problems
}
