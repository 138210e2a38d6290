package policy

import (
	"cmp"
	"net/netip"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/net/egressaddr"
)

// ReservedUse returns the reserved addresses that a gateway's stream to a server of an external service may be using, and
// the time at which the Exceptions stop allowing them. That time is zero if the stream needs no Exception, and is not after
// now if one is missing. Pass the addresses from the previous call for the same stream, because the servers do not know to
// which address the gateway has resolved a name.
func (ix *Index) ReservedUse(gateway, service spec.Ref, server string, previous []netip.Prefix, now time.Time) (used []netip.Prefix, until time.Time) {
	s, external := ix.externalService(service)
	if !external {
		return nil, time.Time{}
	}
	active := ix.exceptions(spec.FindingReservedAddress, service, "", now)
	slices.SortFunc(active, func(a, b *exception) int { return b.until.Compare(a.until) })
	of := func(namespace string) []*exception {
		return slices.DeleteFunc(slices.Clone(active), func(e *exception) bool { return e.ref.Namespace != namespace && e.ref.Namespace != spec.MeshNamespace })
	}
	own := of(cmp.Or(s.external.Via.Namespace, service.Namespace)) // see serviceAddresses
	for _, e := range own {
		used = append(used, e.peers...)
	}
	used = append(used, egressaddr.Subtract(previous, used)...)
	if a, err := netip.ParseAddr(server); err == nil {
		if !egressaddr.Reserved(a) && !egressaddr.Contains(used, a) {
			return nil, time.Time{}
		}
		used = []netip.Prefix{netip.PrefixFrom(a, a.BitLen())}
	}
	if len(used) == 0 {
		return nil, time.Time{}
	}
	return used, slices.MinFunc([]time.Time{coveredUntil(used, own, now), coveredUntil(used, of(gateway.Namespace), now)}, time.Time.Compare)
}

// coveredUntil returns how long some Exceptions, of which the first ends last, allow all the addresses. It returns now if
// they do not.
func coveredUntil(addresses []netip.Prefix, exceptions []*exception, now time.Time) time.Time {
	for _, e := range exceptions {
		if addresses = egressaddr.Subtract(addresses, e.peers); len(addresses) == 0 {
			return e.until
		}
	}
	return now
}
