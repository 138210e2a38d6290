package plan

import (
	"github.com/ztmesh/ztmesh/controlplane/internal/drains"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/capability"
)

// EndedConnections describes the open connections that a valid change ends by replacing listeners. It assumes that every
// workload has instances with a current agent. A server's dry run knows the real ones.
func EndedConnections(c Change, stop policy.Stop) (out []Warning) {
	_, puts, changed := compare(c.Stored, c.Result())
	before := policy.New(c.TrustDomain, c.Stored).WithDefaultRouting(c.DefaultRouting)
	after := before.With(puts, changed)
	for _, d := range puts {
		changed = append(changed, d.Key())
	}
	before, _ = before.WithoutExpired(c.from())
	after, _ = after.WithoutExpired(c.from())
	proxies := []drains.Proxy{drains.Default(capability.Intercepting), drains.Default(capability.Sidecar)}
	for _, w := range drains.Find(before, after, after.Touched(before, changed), func(spec.Ref) []drains.Proxy { return proxies }, stop) {
		out = append(out, Warning{Code: w.Code, Message: w.Message, Hint: w.Hint})
	}
	return out
}
