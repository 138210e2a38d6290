package policy

import (
	"net/netip"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// Touched returns the workloads whose proxy configuration differs between old and ix, sorted. The changed
// parameter lists the keys of the documents that differ. The result includes added and removed workloads.
//
// Touched derives candidates from the changed documents (see delta), and keeps the workloads for which any of
// the following differ:
//
//	Inbound              the policy for incoming calls, except for the instance addresses whose
//	                     plaintext calls are denied (see PlaintextRefusals)
//	gates                who may connect to the workload, compared for each caller
//	Calls                the workload's TCP calls
//	SPIRE                the issuer of the workload's certificates
//	Interception         which connections agents redirect through the workload's proxies
//	destinations         the services that the workload may call and their further addresses, compared for each callee
//	UngrantedExternals   the external services that the workload's proxies recognize in order to deny them
//	trust domains        the accepted trust domains, which affect all workloads
//	routing              the routing mode, which affects all workloads
//	ForwardProxy         the forward proxy and its Credential, which affect all workloads
//	BasicEnvoyStats      the selection of Envoy's statistics, which affects all workloads
//	Networks             the networks' gateways, which affect all workloads
//	Tracing              the collector and the sampling rate, which affect all workloads
//
// The result is empty for an edit that alters nothing in this list, such as changing a grant's owner.
func (ix *Index) Touched(old *Index, changed []spec.Key) []spec.Ref {
	return ix.TouchedUnless(old, changed, nil)
}

// TouchedUnless is like Touched, but returns early if it is stopped.
func (ix *Index) TouchedUnless(old *Index, changed []spec.Key, stop Stop) []spec.Ref {
	return ix.touched(old, changed, true, stop)
}

// TouchedBeyondGates is like TouchedUnless, but omits a workload if only its gates differ. Adding or removing a
// workload changes the gates of all services that any workload may call.
func (ix *Index) TouchedBeyondGates(old *Index, changed []spec.Key, stop Stop) []spec.Ref {
	return ix.touched(old, changed, false, stop)
}

func (ix *Index) touched(old *Index, changed []spec.Key, gates bool, stop Stop) []spec.Ref {
	if !sameTrust(old, ix) || old.VirtualRange() != ix.VirtualRange() || old.RoutesByAddress() != ix.RoutesByAddress() || !equal(old.Tracing(), ix.Tracing()) ||
		!sameForwardProxy(old, ix) || old.BasicEnvoyStats() != ix.BasicEnvoyStats() || !sameNetworkGateways(old, ix) {
		return ix.AllWorkloads(old)
	}
	touched, renamed := map[spec.Ref]bool{}, map[spec.Ref]bool{}
	d := newConfigDelta(old, ix, changed, stop)
	for ref := range d.callees {
		if stop.Stopped() {
			return nil
		}
		if !sameInbound(old, ix, ref) || old.Settings(ref).SPIRE != ix.Settings(ref).SPIRE {
			touched[ref] = true
		}
	}
	for ref := range d.callers {
		if stop.Stopped() {
			return nil
		}
		if !touched[ref] && (!equal(old.Calls(ref), ix.Calls(ref)) || !sameInterception(old, ix, ref) || !sameUngranted(old, ix, ref)) {
			touched[ref] = true
		}
	}
	openCaller := func(p principal) bool { return p.isWorkload() && !touched[p.workload] }
	openCallee := func(ref spec.Ref) bool { return gates && !touched[ref] }
	d.eachEdge(openCaller, openCallee, func(e edge) {
		if openCallee(e.callee) && !sameGate(old, ix, e) {
			touched[e.callee] = true
		}
		if openCaller(e.caller) {
			same, sameNames := sameOutbound(old, ix, e)
			touched[e.caller.workload] = !same
			renamed[e.caller.workload] = renamed[e.caller.workload] || !sameNames || d.isExternal(e.callee)
		}
	})
	for ref := range renamed { // a changed name has no effect if another destination takes precedence
		if !touched[ref] && renamed[ref] && !stop.Stopped() {
			touched[ref] = !equal(old.otherNamesFor(ref), ix.otherNamesFor(ref)) || !sameUngranted(old, ix, ref)
		}
	}
	// Remove the workloads that did not change. Also remove the workloads that a grant lists but that neither
	// index declares, because they have no proxies.
	for ref, is := range touched {
		_, before := old.Workload(ref)
		_, after := ix.Workload(ref)
		if !is || !before && !after {
			delete(touched, ref)
		}
	}
	return sortedKeys(touched)
}

// TouchedByBlocks returns the workloads whose compiled configuration differs between old and ix, sorted. The
// changed parameter lists the documents that differ, all of which must be Blocks. The result omits any workload
// for which the "ask" callback returns false.
//
// Unlike Touched, TouchedByBlocks never returns a workload whose compiled configuration stays the same, so the
// caller does not have to compile the workloads to find out.
func (ix *Index) TouchedByBlocks(old *Index, changed []spec.Key, ask func(spec.Ref) bool) []spec.Ref {
	d := newConfigDelta(old, ix, changed, nil)
	touched, callers := map[spec.Ref]bool{}, map[spec.Ref]bool{}
	for ref := range d.callees {
		if ask(ref) && !equal(old.compiledInbound(ref), ix.compiledInbound(ref)) {
			touched[ref] = true
		}
	}
	for _, set := range d.edges {
		for _, p := range set.callers {
			if p.isWorkload() {
				callers[p.workload] = true
			}
		}
	}
	for ref := range callers {
		if !touched[ref] && ask(ref) && !equal(old.Externals(ref), ix.Externals(ref)) {
			touched[ref] = true
		}
	}
	return sortedKeys(touched)
}

// compiledInbound returns a workload's inbound policy without the Blocks on plaintext callers, which take
// effect only together with the addresses of instances.
func (ix *Index) compiledInbound(ref spec.Ref) *Inbound {
	in := ix.Inbound(ref)
	if in != nil {
		for i := range in.Ports {
			in.Ports[i].PlaintextBlocks = nil
		}
	}
	return in
}

// sameTrust reports whether both indexes accept certificates from the same trust domains. It does not compare
// CA certificates, because they are not part of a workload's configuration.
func sameTrust(old, now *Index) bool {
	before, after := old.Trust(), now.Trust()
	before.Bundles, after.Bundles = nil, nil
	return equal(before, after)
}

// sameInbound reports whether a workload has the same inbound policy in both indexes, ignoring gates.
func sameInbound(old, now *Index, ref spec.Ref) bool {
	if w, ok := now.Workload(ref); ok {
		for i := range w.Ports { // compare the rules first, because they differ most often and are cheap to compare
			if port := w.Ports[i].Name; !equal(old.Rules(ref, port), now.Rules(ref, port)) {
				return false
			}
		}
	}
	return equal(withoutAffinity(old.Inbound(ref)), withoutAffinity(now.Inbound(ref)))
}

// withoutAffinity clears the affinity of each port, which only the proxies of callers receive. The policy may be nil.
func withoutAffinity(in *Inbound) *Inbound {
	for i := 0; in != nil && i < len(in.Ports); i++ {
		in.Ports[i].Affinity = Affinity{}
	}
	return in
}

// sameInterception reports whether agents intercept a workload's connections, TLS and DNS queries the same way in
// both indexes.
func sameInterception(old, now *Index, ref spec.Ref) bool {
	before, was := old.Workload(ref)
	after, is := now.Workload(ref)
	if !was || !is {
		return old.interception(ref) == now.interception(ref)
	}
	return before.Intercept == after.Intercept && slices.Equal(before.DNSServers, after.DNSServers) &&
		old.RefusesUDP(before) == now.RefusesUDP(after) && slices.Equal(before.UDPDestinations, after.UDPDestinations) &&
		equal(before.InstanceCA, after.InstanceCA) &&
		before.ListsFamilyOf(netip.IPv4Unspecified()) == after.ListsFamilyOf(netip.IPv4Unspecified()) &&
		before.ListsFamilyOf(netip.IPv6Unspecified()) == after.ListsFamilyOf(netip.IPv6Unspecified())
}

// sameGate reports whether the callee's gates treat the caller the same way in both indexes.
func sameGate(old, now *Index, e edge) bool {
	before, was := old.callee(e.callee)
	after, is := now.callee(e.callee)
	if !was || !is {
		return true // sameInbound detects a callee that exists in only one index
	}
	for i := range after.workload.Ports {
		own := &after.workload.Ports[i]
		p := before.workload.port(own.Name)
		if p != nil && old.gateAdmits(before, p, e.caller) != now.gateAdmits(after, own, e.caller) {
			return false
		}
	}
	return true
}

// AllWorkloads returns the workloads and gateways that are in either index, sorted.
func (ix *Index) AllWorkloads(old *Index) []spec.Ref {
	all := map[spec.Ref]bool{}
	for _, side := range []*Index{old, ix} {
		side.WorkloadsAndGateways(func(w *Workload) bool {
			all[w.Ref] = true
			return true
		})
	}
	return sortedKeys(all)
}

// otherNamesFor returns the OtherNames of a caller's destinations.
func (ix *Index) otherNamesFor(caller spec.Ref) [][]string {
	return OtherNames(ix.Destinations(caller), ix.Externals(caller))
}

// sameOutbound reports whether a caller's proxy configuration for one callee is the same in the old and new
// indexes. The first result ignores the callee's short names and aliases. The second result reports whether
// the caller's destinations for that callee are identical, including their short names and aliases.
func sameOutbound(old, now *Index, e edge) (same, sameNames bool) {
	if !old.declared(e.caller) || !now.declared(e.caller) {
		return false, true
	}
	before, _ := old.externalFor(e.caller, e.callee, false)
	after, _ := now.externalFor(e.caller, e.callee, false)
	was, is := old.destinationsOf(e), now.destinationsOf(e)
	if sameNames = equal(was, is); !sameNames {
		for _, list := range [][]Destination{was, is} {
			for i := range list {
				list[i].shortNames, list[i].aliases = nil, nil
			}
		}
	}
	if len(is) > 0 && !slices.Equal(old.AcceptedAddresses(e.caller.workload, e.callee), now.AcceptedAddresses(e.caller.workload, e.callee)) {
		return false, sameNames
	}
	if before.Credentials() != nil && before.Via == (spec.Ref{}) && !sameCredential(old, now, e.callee) {
		return false, sameNames
	}
	return equal(before, after) && (sameNames || equal(was, is)), sameNames
}

// destinationsOf returns the callee's ports as they appear in the caller's configuration.
func (ix *Index) destinationsOf(e edge) []Destination {
	var reached []grantedName
	note := func(g *grant) bool {
		reached = append(reached, grantedName{e.callee, g})
		return true
	}
	if s, ok := ix.serviceOf(e.callee); ok {
		walk(ix.byService, key(s.ref), note)
		walk(ix.wide, nil, note)
	} else if s, ok := ix.callee(e.callee); ok {
		ix.grantsTo(s, note)
	}
	if reached == nil {
		return nil
	}
	return ix.destinations(nil, e.caller, &callee{}, reached)
}
