package hostnet

import (
	"net/netip"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/agent/intercept"
	"github.com/ztmesh/ztmesh/xds"
)

// Envoy listens in both IP families, but it can deny a call only after it has accepted the connection. Clients try a host's
// next address only if the connect fails. The rules therefore reject connections outside the instance's own IP family until
// the Workload lists an address of that family, except from the callers that an Exception admits.
//
// Exceptions do not count on a host that joined with a release whose proxies listened in one family. An Exception for ::/0 had
// no effect there, so upgrading the agent would admit blocked hosts at addresses that the servers do not know.

// addClosedFamily sets the ClosedFamily and DualStack fields of the rules. It must be called after exceptedPorts.
func (i *Interceptor) addClosedFamily(r *intercept.Rules, to *xds.Intercepted) {
	own, _ := netip.ParseAddr(i.further.own()[0]) // the instance's listening address is always valid
	admitted := map[uint16]intercept.Admitted{}
	if i.dualStack = i.dualStack || listsOtherFamily(to, own); i.dualStack && !listsOtherFamily(to, own) {
		for _, p := range *i.excepted.Load() {
			admitted[p.number], _ = i.admitted(p)
		}
	}
	r.ClosedFamily, r.DualStack = closedFamily(to, own, admitted), i.dualStack
}

// admitted returns the callers that the Exceptions of a port admit, and whether the rules may refuse them while the application
// is not listening.
func (i *Interceptor) admitted(p exceptedPort) (a intercept.Admitted, refusable bool) {
	a.Ranges, a.Denied, refusable = xds.ReadAdmitted(i.accepted.Resource(xds.ExtensionType, xds.MarksName(i.base.Workload, p.name)).GetResource(), time.Now())
	return a, refusable
}

func listsOtherFamily(to *xds.Intercepted, own netip.Addr) bool {
	if own.Is6() {
		return to.ListsIPv4
	}
	return to.ListsIPv6
}

// closedFamily returns the IP family to close at an instance with the given address, or nil if both families are open.
func closedFamily(to *xds.Intercepted, own netip.Addr, admitted map[uint16]intercept.Admitted) *intercept.ClosedFamily {
	if listsOtherFamily(to, own) {
		return nil
	}
	out := &intercept.ClosedFamily{IPv6: !own.Is6(), Admitted: map[uint16]intercept.Admitted{}}
	for port, a := range admitted {
		a.Ranges = slices.DeleteFunc(a.Ranges, func(p netip.Prefix) bool { return p.Addr().Is6() != out.IPv6 })
		a.Denied = slices.DeleteFunc(a.Denied, func(a netip.Addr) bool { return a.Is6() != out.IPv6 })
		if len(a.Ranges) > 0 {
			out.Admitted[port] = a
		}
	}
	return out
}

// closesToAll reports whether a closed IP family rejects every connection to a port at an address. The family may be nil.
func closesToAll(f *intercept.ClosedFamily, at netip.AddrPort) bool {
	return f != nil && f.IPv6 == at.Addr().Is6() && len(f.Admitted[at.Port()].Ranges) == 0
}
