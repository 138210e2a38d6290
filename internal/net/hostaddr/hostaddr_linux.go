package hostaddr

import (
	"encoding/binary"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"syscall"
)

// List returns the host's addresses, sorted. It omits loopback, link-local and temporary IPv6 addresses, and the addresses
// of container networks.
func List() ([]Address, error) {
	links := map[uint32]link{}
	if err := dump(syscall.RTM_GETLINK, syscall.RTM_NEWLINK, func(header []byte, attributes map[uint16][]byte) {
		l := link{name: text(attributes[syscall.IFLA_IFNAME]), kind: kindOf(attributes[syscall.IFLA_LINKINFO])}
		if master := attributes[syscall.IFLA_MASTER]; len(master) == 4 {
			l.master = binary.NativeEndian.Uint32(master)
		}
		links[binary.NativeEndian.Uint32(header[4:])] = l
	}); err != nil {
		return nil, fmt.Errorf("list the network interfaces: %w", err)
	}
	var out []Address
	if err := dump(syscall.RTM_GETADDR, syscall.RTM_NEWADDR, func(header []byte, attributes map[uint16][]byte) {
		bits, flags, index := int(header[1]), header[2], binary.NativeEndian.Uint32(header[4:])
		a, ok := netip.AddrFromSlice(attributes[syscall.IFA_LOCAL])
		if !ok { // IFA_ADDRESS is the peer's address only if IFA_LOCAL is present
			a, _ = netip.AddrFromSlice(attributes[syscall.IFA_ADDRESS])
		}
		secondary := flags&syscall.IFA_F_SECONDARY != 0 // for IPv6, the same flag marks a temporary address
		if !Callable(a) || a.Is6() && secondary || flags&syscall.IFA_F_DADFAILED != 0 || forContainers(links, index) {
			return
		}
		l := links[index]
		out = append(out, Address{
			Prefix: netip.PrefixFrom(a, bits), Interface: l.name, Dynamic: flags&syscall.IFA_F_PERMANENT == 0, Secondary: secondary,
			Virtual: l.name == "lo" || l.kind == "dummy",
		})
	}); err != nil {
		return nil, fmt.Errorf("list the host's addresses: %w", err)
	}
	slices.SortStableFunc(out, func(a, b Address) int { return a.Prefix.Addr().Compare(b.Prefix.Addr()) })
	return slices.CompactFunc(out, func(a, b Address) bool { return a.Prefix.Addr() == b.Prefix.Addr() }), nil
}

// dump sends an rtnetlink request, and calls f with the header and the attributes of each response of the given type.
func dump(request int, response uint16, f func(header []byte, attributes map[uint16][]byte)) error {
	raw, err := syscall.NetlinkRIB(request, syscall.AF_UNSPEC)
	if err != nil {
		return err
	}
	messages, err := syscall.ParseNetlinkMessage(raw)
	if err != nil {
		return err
	}
	for _, m := range messages {
		if m.Header.Type != response {
			continue
		}
		list, err := syscall.ParseNetlinkRouteAttr(&m)
		if err != nil {
			return err
		}
		attributes := map[uint16][]byte{}
		for _, a := range list {
			attributes[a.Attr.Type&^syscall.NLA_F_NESTED] = a.Value
		}
		f(m.Data, attributes)
	}
	return nil
}

// kindOf returns the driver's name from IFLA_LINKINFO, where the kernel puts it first. A physical interface has none.
func kindOf(info []byte) string {
	const header, infoKind = 4, 1
	if len(info) < header || binary.NativeEndian.Uint16(info[2:]) != infoKind {
		return ""
	}
	return text(info[header:])
}

// text returns a string that ends at the first zero byte.
func text(b []byte) string {
	s, _, _ := strings.Cut(string(b), "\x00")
	return s
}
