package apply

import (
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/internal/networks"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/store/state"
)

// gatewaysOnlyIn returns the network gateways of the first view that the second view lacks.
func gatewaysOnlyIn(v, other *view.View) []*spec.Document {
	return slices.DeleteFunc(spec.NetworkGateways(v.Mesh()), func(d *spec.Document) bool { return other.Index.NetworkOfGateway(d.Ref()) != nil })
}

// tombstonedGateways is like tombstonedName for the network gateways that a document adds.
func tombstonedGateways(st *state.State, old *view.View, d *spec.Document, now time.Time) (out spec.Problems) {
	for _, gateway := range spec.NetworkGateways(d.GetMesh()) {
		if p, closed := tombstonedName(st, old, gateway, now); closed && old.Index.NetworkOfGateway(gateway.Ref()) == nil {
			out = append(out, problemAt(d, "spec.networks", p.Code, p.Message, "give the network another name, or add its gateway after the old certificates expire"))
		}
	}
	return out
}

// newGaps warns about the running callers that have a Grant after a change but cannot reach the service, unless that was
// already so. It omits unconfirmed ports, because proxies confirm their ports only after the change.
func (a *Applier) newGaps(st *state.State, old, next *view.View, f parsedFiles, now time.Time) spec.Problems {
	if a.cfg.Proxy == nil || next.Index.Networks() == nil && old.Index.Networks() == nil {
		return nil
	}
	concerned := func(namespaces ...string) bool {
		return f.namespaces[spec.MeshNamespace] || slices.ContainsFunc(namespaces, func(ns string) bool { return f.namespaces[ns] })
	}
	before := withoutExpired(old, now).Index
	gaps := networks.GapsAfter(st, before, withoutExpired(next, now).Index, a.cfg.Proxy, concerned)
	if len(gaps) == 0 {
		return nil
	}
	type edge struct {
		caller, service spec.Ref
		port            string
	}
	known := map[edge]bool{}
	for _, g := range networks.Gaps(st, before, a.cfg.Proxy, concerned) {
		for _, caller := range g.Callers {
			known[edge{caller, g.Service, g.Port}] = true
		}
	}
	var warnings []policy.Warning
	for _, g := range gaps {
		g.Callers = slices.DeleteFunc(g.Callers, func(caller spec.Ref) bool { return known[edge{caller, g.Service, g.Port}] })
		if len(g.Callers) > 0 && g.Cause != networks.Unconfirmed {
			key := spec.Key{Kind: spec.KindGrant, Namespace: g.Grant.Namespace, Name: g.Grant.Name}
			warnings = append(warnings, policy.Warning{Code: spec.WarnUnreachable, Key: key, Path: "spec.from", Message: g.Message(), Hint: g.Hint})
		}
	}
	return f.locate(next, warnings)
}
