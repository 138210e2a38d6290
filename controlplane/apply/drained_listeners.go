package apply

import (
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/internal/drains"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/capability"
	"github.com/ztmesh/ztmesh/internal/wire/listenerdrain"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// drainWarnings describes the open connections that a plan ends by replacing listeners.
func (a *Applier) drainWarnings(stop policy.Stop, p *plan) []*ztv1.Problem {
	if len(p.reconfigured) == 0 {
		return nil
	}
	proxies := func(ref spec.Ref) (out []drains.Proxy) {
		for i := range p.on.InstancesOf(ref.String()) {
			if proxy := a.proxyOf(i); !i.Proxyless && !slices.Contains(out, proxy) {
				out = append(out, proxy)
			}
		}
		return out
	}
	return apierr.Problems(drains.Find(withoutExpired(p.old, p.at).Index, withoutExpired(p.next, p.at).Index, p.reconfigured, proxies, stop))
}

// proxyOf describes an instance's proxy. It assumes the defaults of this release if no server has reported the proxy's capabilities.
func (a *Applier) proxyOf(i *logv1.Instance) drains.Proxy {
	host := capability.Explicit
	switch {
	case !i.Agent:
		host = capability.Agentless
	case i.Pod != nil:
		host = capability.Sidecar
	case i.Intercepts:
		host = capability.Intercepting
	}
	p := drains.Default(host)
	if a.cfg.Held == nil {
		return p
	}
	h := a.cfg.Held(i.Id)
	if h.GetCapabilities() != 0 {
		p.Host.Features = xds.Features(capability.FromBits(h.GetCapabilities()))
	}
	if t := h.GetDrains().GetDrainTime(); t != nil {
		p.DrainTime = t.AsDuration()
	} else if !p.Host.OutlastsPauses { // the agents that lack this capability leave the drain time to Envoy
		p.DrainTime = listenerdrain.EnvoyDefault
	}
	return p
}
