package findings

import (
	"fmt"
	"slices"
	"strings"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// directConnections reports the open connections that bypass a proxy. All instances of a workload share one finding for
// each port, and one for their outbound connections.
func (a *auditor) directConnections() {
	type place struct{ workload, port string }
	evidence := map[place][]string{}
	for _, c := range a.Cluster.Direct {
		k := place{workload: c.Workload}
		if !c.Outbound {
			k.port = c.Port
		}
		evidence[k] = append(evidence[k], describeDirect(c))
	}
	for k, lines := range evidence {
		d := a.workloadOnHost(k.workload)
		if d == nil {
			continue
		}
		if slices.Sort(lines); len(lines) > maxListed {
			lines = append(lines[:maxListed], fmt.Sprintf("and %d more", len(lines)-maxListed))
		}
		path, message := "metadata.name", "the application has open outbound connections that bypass its proxy"
		if k.port != "" {
			path, message = a.portPath(d, k.port), fmt.Sprintf("port %s has open connections that bypass the proxy", k.port)
		}
		a.addAt(directConnection, d, path, Finding{
			Message: message, Evidence: lines,
			Fix: Fix{"reopen the connections, for example by restarting the calling application; then check that none remains", "ztctl plaintext -n " + d.Ref().Namespace},
		}, k.port)
	}
}

func describeDirect(c *ztv1.DirectConnection) string {
	peer := "from " + c.Peer
	if c.Outbound {
		peer = "to " + c.Peer
	} else if len(c.Callers) > 0 {
		peer += " (" + strings.Join(c.Callers, ", ") + ")"
	}
	return fmt.Sprintf("instance %s has %d %s, with the reason %s", c.Instance, c.Count, peer, c.Reason)
}
