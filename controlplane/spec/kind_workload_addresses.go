package spec

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// This file validates the further addresses of a Workload, and the consent to those of other namespaces.

// notForHosts lists the ranges whose addresses cannot identify a host of a workload.
var notForHosts = []struct {
	addresses netip.Prefix
	kind      string
}{
	{netip.MustParsePrefix("0.0.0.0/8"), "unspecified"},
	{netip.MustParsePrefix("::/128"), "unspecified"},
	{netip.MustParsePrefix("127.0.0.0/8"), "loopback"},
	{netip.MustParsePrefix("::1/128"), "loopback"},
	{netip.MustParsePrefix("169.254.0.0/16"), "link-local"},
	{netip.MustParsePrefix("fe80::/10"), "link-local"},
	{netip.MustParsePrefix("224.0.0.0/4"), "multicast"},
	{netip.MustParsePrefix("ff00::/8"), "multicast"},
	{netip.MustParsePrefix("255.255.255.255/32"), "broadcast"},
}

// ParseHostAddresses parses an entry of a Workload's addresses, which is an IP address or a CIDR range in canonical form.
// The result for an IP address is a range with only that address.
func ParseHostAddresses(s string) (netip.Prefix, error) {
	a, err := netip.ParseAddr(s)
	p := netip.PrefixFrom(a.Unmap(), a.Unmap().BitLen())
	if strings.Contains(s, "/") {
		if p, err = ParseCIDR(s); err != nil {
			return netip.Prefix{}, err
		}
	} else if err != nil {
		return netip.Prefix{}, fmt.Errorf("%s is not an IP address or a CIDR range, such as 10.0.0.100 or fd00::/64", quote(s))
	}
	for _, bad := range notForHosts {
		if bad.addresses.Overlaps(p) {
			return netip.Prefix{}, fmt.Errorf("%s covers %s addresses, which cannot identify a host", quote(s), bad.kind)
		}
	}
	if canonical := FormatHostAddresses(p); canonical != s {
		return netip.Prefix{}, fmt.Errorf("%s is not in canonical form; use %s", quote(s), canonical)
	}
	return p, nil
}

// FormatHostAddresses is the inverse of ParseHostAddresses.
func FormatHostAddresses(p netip.Prefix) string {
	if p.IsSingleIP() {
		return p.Addr().String()
	}
	return p.String()
}

func (r *documentChecker) checkHostAddresses(path string, list []string) {
	for i, s := range list {
		if _, err := ParseHostAddresses(s); err != nil {
			r.report(codeHostAddress, itemPath(path, i), "", "%v", err)
		} else if first := slices.Index(list, s); first < i {
			r.report(codeHostAddress, itemPath(path, i), "Remove one of the entries.", "%s is already listed in entry %d", s, first+1)
		}
	}
}

// checkAcceptAddresses checks the acceptAddresses field of a Workload or the Mesh. The workloads do not have to exist,
// because deleting a workload must not invalidate the documents of another namespace.
func (r *documentChecker) checkAcceptAddresses(list []*ztv1.AcceptedAddresses) {
	for i, a := range list {
		path := itemPath("spec.acceptAddresses", i)
		if ns, name, _ := strings.Cut(a.GetWorkload(), "/"); a.GetWorkload() != "" && (!isLabel(ns) || name != "*" && !isLabel(name)) {
			r.report(codeReference, path+".workload", "Use the form namespace/name or namespace/*.", "%s does not name a workload", quote(a.GetWorkload()))
		}
		r.checkHostAddresses(path+".addresses", a.GetAddresses())
	}
}

// checkNotVirtual rejects a Workload's addresses that overlap the virtual address range. If the range changes later, the
// overlapping addresses of a stored Workload have no effect.
func (c *setChecker) checkNotVirtual(d *Document) {
	if len(d.GetWorkload().GetAddresses()) == 0 {
		return
	}
	virtual := DefaultVirtualRange
	if c.mesh != nil {
		if p, err := ParseCIDR(c.mesh.GetMesh().GetVirtualCidr()); err == nil {
			virtual = p
		}
	}
	for i, s := range d.GetWorkload().GetAddresses() {
		if p, err := ParseHostAddresses(s); err == nil && p.Overlaps(virtual) {
			c.report(d, codeHostAddress, itemPath("spec.addresses", i), "List only addresses that the workload's hosts have.",
				"%s overlaps %s, which is the range of the services' virtual addresses", s, virtual)
		}
	}
}
