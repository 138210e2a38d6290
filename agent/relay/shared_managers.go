package relay

import (
	"slices"

	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/xds"
)

// keepSharedManagers returns a response without the removals that xds.IsSharedManager forbids. The raw parameter is the
// encoded response, which is returned if it is still valid.
func keepSharedManagers(m *discoveryv3.DeltaDiscoveryResponse, raw []byte) (*discoveryv3.DeltaDiscoveryResponse, []byte) {
	if m.TypeUrl != xds.ExtensionType || !slices.ContainsFunc(m.RemovedResources, xds.IsSharedManager) {
		return m, raw
	}
	m = proto.CloneOf(m)
	m.RemovedResources = slices.DeleteFunc(m.RemovedResources, xds.IsSharedManager)
	return m, nil
}

// sendSharedManagers sends the connection managers of the listeners that Envoy has just received (see xds.SharedManagerOf). The
// responses have no nonce, so a server takes Envoy's replies for requests that change nothing.
func (c *envoyCall) sendSharedManagers(listeners []*discoveryv3.Resource) error {
	for _, l := range listeners {
		r := xds.SharedManagerOf(l)
		if r == nil {
			continue
		}
		m := &discoveryv3.DeltaDiscoveryResponse{TypeUrl: xds.ExtensionType, SystemVersionInfo: r.Version, Resources: []*discoveryv3.Resource{r}}
		if err := c.deliver(m, nil); err != nil {
			return err
		}
	}
	return nil
}
