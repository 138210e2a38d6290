package agent

import (
	"context"
	"encoding/json"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/agent/internal/connections"
	"github.com/ztmesh/ztmesh/agent/internal/datadir"
	"github.com/ztmesh/ztmesh/internal/wire/opencalls"
	"github.com/ztmesh/ztmesh/xds"
)

// lateEntry is how long after its interval a periodic log entry may take to arrive and take effect.
const lateEntry = 2 * time.Second

// An inheritedPolicy describes the configuration with which the agent adopted Envoy.
//
// The previous agent has saved the open connections, but it may have missed some, for example if it hung or if the disk
// was full. The agent learns of those only from their periodic log entries, and cannot terminate them until then.
type inheritedPolicy struct {
	since    time.Time
	callers  string   // see callersVersion
	services []string // the external services to which connections could stay open
	known    bool     // the services field is valid
	servers  opencalls.Services
}

// restoreConnections starts to save the monitor's connections for the next agent, and restores those of the previous one.
// Envoy cannot supply them: it drops access log entries while no agent runs, and its admin interface lists no connections.
func (a *Agent) restoreConnections() {
	if !a.cfg.Envoy.Adopt {
		return
	}
	a.savedConnections = datadir.NewCheckpoint(a.dir.ConnectionsFile(), func() any { return append(a.monitor.Save(), a.savePassed()...) })
	if a.adopted {
		var saved []connections.SavedConnection
		if a.savedConnections.Load(&saved) {
			a.monitor.Restore(a.restorePassed(saved))
		}
		a.inherited = inheritedPolicy{since: time.Now(), callers: a.callersVersion(), servers: a.openServers()}
		a.inherited.services, a.inherited.known = a.openServices()
	}
	a.savedConnections.Save()
}

// callersVersion changes whenever a caller may have lost its access to a port.
func (a *Agent) callersVersion() string {
	versions := []string{a.relay.Resource(xds.RuntimeType, xds.GatesName).GetVersion(), a.openDestinations(xds.InboundListener(xds.EgressGatewayPort))}
	for _, r := range a.relay.Resources(xds.ExtensionType) {
		if xds.IsMarksName(r.Name) {
			versions = append(versions, r.Version)
		}
	}
	slices.Sort(versions)
	return strings.Join(versions, " ")
}

func (a *Agent) openServices() ([]string, bool) {
	return xds.ReadOpenServices(a.relay.Resource(xds.RouteType, xds.OutboundHTTP).GetResource())
}

func (a *Agent) openDestinations(routes string) string {
	return xds.ReadOpenDestinations(a.relay.Resource(xds.RouteType, routes).GetResource())
}

func (a *Agent) openServers() (out opencalls.Services) {
	_ = json.Unmarshal([]byte(a.openDestinations(xds.OutboundHTTP)), &out) // an older server sends no list
	return out
}

// changedServers reports whether an external service that allows raw connections has changed since the agent adopted Envoy.
// HTTP requests need no such check, because Envoy retries their lease calls until the new agent answers.
func (a *Agent) changedServers() bool {
	current := a.openServers()
	for name, s := range a.inherited.servers {
		if s.Connections && !reflect.DeepEqual(s, current[name]) {
			return true
		}
	}
	return false
}

// mayMissRevocation reports whether access has been revoked since the agent adopted Envoy, while Envoy has a connection
// that the agent does not know yet and that the revocation may cover. The agent must not confirm that configuration.
func (a *Agent) mayMissRevocation(ctx context.Context) bool {
	age := time.Since(a.inherited.since) - lateEntry
	if !a.adopted || age > max(xds.ConnectionLogInterval, xds.OpenCallInterval) {
		return false
	}
	services, listed := a.openServices()
	inbound := a.callersVersion() != a.inherited.callers
	egress := listed && (!a.inherited.known || slices.ContainsFunc(a.inherited.services, func(s string) bool { return !slices.Contains(services, s) }))
	if egress = egress || a.changedServers(); !inbound && !egress {
		return false
	}
	listeners, err := a.envoy.ListenersByName(ctx)
	if err != nil {
		return true
	}
	for name, addresses := range listeners {
		isInbound, interval := xds.ConnectionReports(name, a.relay.Resource(xds.ListenerType, name).GetResource())
		if age > interval || interval == 0 || isInbound && !inbound || !isInbound && !egress {
			continue
		}
		for _, at := range addresses {
			if !a.monitor.KnowsAll(at) {
				a.log.Debug("the configuration is not confirmed until Envoy has reported its open connections", "listener", name)
				return true
			}
		}
	}
	return false
}
