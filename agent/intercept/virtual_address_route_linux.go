package intercept

import (
	"errors"
	"fmt"
	"hash/fnv"
	"net"
	"net/netip"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

// setRoute routes the virtual address range to the loopback interface. Without a route, connect(2) fails
// before the interception rules can rewrite the destination. If virtual is the zero prefix, setRoute removes
// the workload's route.
//
// Each workload's route has its own metric, so that one workload cannot remove another's route. The route
// specifies 127.0.0.1 as the source address, so that connections to Envoy do not depend on the host's other
// IP addresses.
func setRoute(workload string, virtual netip.Prefix) error {
	metric := routeMetric(workload)
	wanted := netlink.Route{
		LinkIndex: loopback, Priority: metric, Scope: netlink.SCOPE_LINK, Src: net.IPv4(127, 0, 0, 1),
		Dst: &net.IPNet{IP: virtual.Addr().AsSlice(), Mask: net.CIDRMask(virtual.Bits(), 32)},
	}
	routes, err := netlink.RouteListFiltered(netlink.FAMILY_V4, &wanted, netlink.RT_FILTER_OIF)
	if err != nil {
		return fmt.Errorf("list the routes on lo: %w", err)
	}
	for _, r := range routes {
		if r.Priority != metric || virtual.IsValid() && r.Dst.String() == wanted.Dst.String() {
			continue
		}
		if err := netlink.RouteDel(&r); err != nil && !errors.Is(err, unix.ESRCH) {
			return fmt.Errorf("remove the old virtual address route %s: %w", r.Dst, err)
		}
	}
	if !virtual.IsValid() {
		return nil
	}
	if err := netlink.RouteAdd(&wanted); err != nil && !errors.Is(err, unix.EEXIST) {
		return fmt.Errorf("add a route for virtual addresses (ip route add %s dev lo): %w", virtual, err)
	}
	return nil
}

// routeMetric returns the metric that identifies the routes of one owner.
func routeMetric(owner string) int {
	hash := fnv.New32a()
	hash.Write([]byte(owner))
	return int(hash.Sum32()>>1) + 1
}
