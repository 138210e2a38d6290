package api

import (
	"fmt"
	"net/netip"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// explainFurther completes a port's plaintext callers with the workloads that call from a further address, and with
// the fix for the calls to a further address that a caller's proxy passes through.
func explainFurther(st *state.State, ix *policy.Index, callee spec.Ref, callers []*ztv1.PlaintextCaller, sources view.Sources) {
	w, ok := ix.Workload(callee)
	if !ok || len(callers) == 0 {
		return
	}
	known := view.KnownAddresses(st, w)
	for _, c := range callers {
		source, _ := netip.ParseAddr(c.Address)
		for _, i := range sources(callee, source.Unmap()) {
			if !ix.Attributes(i, callee) {
				continue
			}
			if name := i.Workload.String(); !slices.Contains(c.Workloads, name) {
				c.Workloads = slices.Sorted(slices.Values(append(slices.Clone(c.Workloads), name)))
			}
			for _, text := range c.Dialed {
				if dialed, _ := netip.ParseAddr(text); i.Intercepts && c.AddressHint == "" && slices.Contains(known, dialed) {
					c.AddressHint = ix.AddressHint(i.Workload, callee, dialed)
				}
			}
		}
	}
}

// furtherHints returns a hint if a denied plaintext call comes from a host that has joined the mesh, and the callee has
// a further address that does not apply to that host. A denial does not record which address the caller dialed.
func furtherHints(st *state.State, ix *policy.Index, r policy.Request) []string {
	w, ok := ix.Workload(r.Service)
	if !ok {
		return nil
	}
	for _, caller := range ix.JoinedAt(r.Service, r.Source, r.Instances) {
		for _, a := range view.KnownAddresses(st, w) {
			if hint := ix.AddressHint(caller, r.Service, a); hint != "" && a.Is4() == r.Source.Is4() {
				return []string{fmt.Sprintf("if %s dials %s, its proxy passes the call through without TLS; %s", caller, a, hint)}
			}
		}
	}
	return nil
}
