package connections

import (
	"encoding/json"
	"sync"

	"github.com/ztmesh/ztmesh/internal/wire/opencalls"
	"github.com/ztmesh/ztmesh/xds"
)

// externalAccess compares the open calls to external services with the configuration that Envoy has accepted.
type externalAccess struct {
	options Options

	mu      sync.Mutex
	decoded map[string]decodedServices // by the name of the routes
}

type decodedServices struct {
	version  string
	services opencalls.Services // nil if the routes have no list, for example because an older server sent them
}

// services returns the list that applies to a workload's own calls, or to those that an egress gateway forwards.
func (x *externalAccess) services(forwarded bool) opencalls.Services {
	name := xds.OutboundHTTP
	if forwarded {
		name = xds.InboundListener(xds.EgressGatewayPort)
	}
	routes := x.options.Resource(xds.RouteType, name)
	x.mu.Lock()
	defer x.mu.Unlock()
	d := x.decoded[name]
	if d.version != routes.GetVersion() {
		d = decodedServices{version: routes.GetVersion()}
		if json.Unmarshal([]byte(xds.ReadOpenDestinations(routes.GetResource())), &d.services) != nil {
			d.services = nil
		}
		x.decoded[name] = d
	}
	return d.services
}

// check returns why a call must end, or "".
func (x *externalAccess) check(c *opencalls.Call) string {
	services := x.services(c.Forwarded)
	if x.options.ExternalWithdrawn != nil && x.options.ExternalWithdrawn() {
		services = opencalls.Services{}
	}
	if services == nil {
		return ""
	}
	return services.Check(c, x.options.Erased)
}

// CheckExternal returns why an open call to an external service must end, or "" if Envoy's configuration still covers it.
// Envoy can use a new configuration before the agent has seen it accept it, so act only on two consecutive results.
func (m *Monitor) CheckExternal(c *opencalls.Call) string { return m.external.check(c) }
