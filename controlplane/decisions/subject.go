package decisions

import (
	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"

	"github.com/ztmesh/ztmesh/xds"
)

// identifyUser records the user of a request that had a JWT from the given provider. See xds.Logged.
func (p report) identifyUser(e *accesslogv3.HTTPAccessLogEntry, provider string) {
	if provider != "" {
		p.Provider, p.Subject = provider, xds.LoggedClaim(e, provider, p.index.SubjectClaim(provider))
	}
}
