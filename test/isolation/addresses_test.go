package isolation

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// floatingAddress is an address that all namespaces claim, and from which no machine connects.
const floatingAddress = "10.0.0.100"

func (g *generator) furtherAddress() string {
	return g.pick(floatingAddress, floatingAddress, g.pick(sharedAddresses...))
}

// addresses returns a Workload's addresses field, or "".
func (g *generator) addresses() string {
	if !g.chance(60) {
		return ""
	}
	return fmt.Sprintf("addresses: [%s]", g.claim(claimFurther, g.pick(g.furtherAddress(), "10.0.0.0/24")))
}

// acceptAddresses returns an acceptAddresses field with the given probability, and "" otherwise.
func (g *generator) acceptAddresses(percent int) string {
	return g.maybe(percent, "acceptAddresses: [{workload: %q, addresses: [%s]}]",
		g.pick(pay+"/*", g.rivals[0]+"/*", g.rivals[0]+"/db"), g.pick(floatingAddress, "10.0.0.0/24", "10.0.0.0/31"))
}

// report returns the further addresses that a machine reports.
func (p placement) report() *ztv1.FurtherAddresses {
	return &ztv1.FurtherAddresses{Addresses: []*ztv1.FurtherAddress{{Address: p.further}}}
}

// claimsTo returns the claims of all workloads, by address.
func (o *observer) claimsTo() map[netip.Addr][]view.Claim {
	out := map[netip.Addr][]view.Claim{}
	for d := range o.view.OfKind(spec.KindWorkload) {
		for _, c := range view.Claims(o.log.State(), o.view.Index, d.Ref()) {
			out[c.Address] = append(out[c.Address], c)
		}
	}
	return out
}

// acceptsAddress reports whether a workload or the Mesh lists an address in acceptAddresses, for a selected workload or
// "namespace/*".
func acceptsAddress(v *view.View, workload, address string, selected func(string) bool) bool {
	namespace, name, _ := strings.Cut(workload, "/")
	d, _ := v.Document(spec.Key{Kind: spec.KindWorkload, Namespace: namespace, Name: name})
	return slices.ContainsFunc(slices.Concat(d.GetWorkload().GetAcceptAddresses(), v.Mesh().GetAcceptAddresses()), func(a *ztv1.AcceptedAddresses) bool {
		return selected(a.Workload) && slices.ContainsFunc(a.Addresses, func(s string) bool {
			p, err := netip.ParsePrefix(s)
			return s == address || err == nil && p.Contains(netip.MustParseAddr(address))
		})
	})
}

// rivalReports reports whether an instance of the rival reports a further address.
func (r rule) rivalReports(address string) bool {
	for i := range r.shared.log.State().Instances() {
		if r.isRival(i.Workload) && slices.Contains(view.ReportedAddresses(i), netip.MustParseAddr(address)) {
			return true
		}
	}
	return false
}

// mayChangeFurther reports whether further addresses explain a change of what an address selects, or of whether the
// address may call without TLS.
func (r rule) mayChangeFurther(s subject, without, with fact) bool {
	v, address := r.shared.view(), addressIn(s.key)
	holder, _ := r.shared.cluster.holder(address)
	proven := r.isRival(holder.namespace) || slices.ContainsFunc(r.shared.namespacesAt(address), r.isRival)
	if s.property == plaintext {
		return r.allow("the callee accepted the rival's further address", without.text == "" && acceptsAddress(v, s.workload, address, r.isRival)) ||
			r.allow("a Block of the callee or the mesh covers the rival's further address", without.text == "" && with.cause != "" && r.rivalReports(address)) ||
			r.allow("the rival's proven address beats a blocked further address", proven && without.cause != "" && !slices.ContainsFunc(r.shared.namespacesAt(address), isShop)) ||
			r.allow("the rival's proven address beats a third namespace's further address",
				proven && acceptsAddress(v, s.workload, address, func(w string) bool { return namespaceOf(w) == pay }))
	}
	if proven && without.further && !isShop(namespaceOf(without.cause)) && with.text == "" {
		return r.allow("the rival's proven address beats a further address", true)
	}
	if !r.isRival(with.cause) {
		return false
	}
	if !with.further {
		return r.allow("the rival's proven address beats a further address", proven && without.further)
	}
	accepted := acceptsAddress(v, s.workload, address, func(w string) bool { return w == with.cause || w == namespaceOf(with.cause)+"/*" })
	return r.allow("the caller accepted the rival's further address",
		accepted && (without.text == "" || without.further && !isShop(namespaceOf(without.cause))))
}
