package api

import (
	"fmt"

	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The codes of the warnings about the routing mode.
const (
	warnRoutingByName = "routing-by-name"
	warnOldAgents     = "routing-old-agents"
)

// maxOldAgents is the number of instances that a warning names.
const maxOldAgents = 10

// routingWarnings returns a warning if the mesh routes by name although no admin chose that mode, or if the
// mesh routes by address but some agents or sidecars cannot.
func routingWarnings(v *view.View, proxies []*ztv1.Proxy) []*ztv1.Warning {
	var old []string
	for _, p := range proxies {
		if p.Connected && !p.Transparent && !p.Proxyless && (p.Intercepts || p.Pod != "") {
			old = append(old, fmt.Sprintf("%s (%s)", p.Instance, p.Workload))
		}
	}
	switch byAddress := v.Index.RoutesByAddress(); {
	case !byAddress && v.Mesh().GetRouting() == "":
		return []*ztv1.Warning{{
			Code:    warnRoutingByName,
			Message: "the mesh routes calls by their Host header, because the cluster was created by an earlier version",
			Hint: `after upgrading all servers and agents, set "routing: address" in the Mesh (see docs/operations/upgrades.md), ` +
				`or set "routing: name" to keep the current behavior`,
		}}
	case byAddress && old != nil:
		return []*ztv1.Warning{{
			Code:    warnOldAgents,
			Message: phrase.Count(len(old), "agent or sidecar is", "agents or sidecars are") + " too old to route by address: " + phrase.List(old, maxOldAgents),
			Hint:    "upgrade ztagent on these hosts and recreate these pods; until then, their calls are routed by name, and their applications see callers as 127.0.0.1",
		}}
	}
	return nil
}
