package onboard

import (
	"fmt"
	"net/netip"
	"slices"
	"strconv"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/net/hostaddr"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
)

// HostAddresses describes the addresses at which other hosts may call a host.
type HostAddresses struct {
	Assigned []hostaddr.Address
	// Declared lists the addresses and ranges that the user or keepalived's configuration names. The host need not
	// hold them at the moment.
	Declared []netip.Prefix
	// Unsupported is true if the servers are too old for further addresses.
	Unsupported bool
}

// maxAddresses is the number of entries that a Workload's addresses can have.
const maxAddresses = 64

// mayMove reports whether an address looks as if a failover tool has added it. Such tools add either a second address in
// an interface's network, or an address without a network.
func mayMove(a hostaddr.Address) bool {
	return !a.Dynamic && (a.Secondary || a.Virtual || a.Prefix.IsSingleIP())
}

// entries returns the entries for a Workload's addresses. A floating address is listed by itself, so that it applies
// even while the servers are down. Any other address is listed by its network, so that neither a new instance nor a new
// lease needs a change to the spec.
//
// Only the agent can tell which address leads to the servers, so the result includes that address's network too, unless
// it is the host's only one.
func (h HostAddresses) entries(virtual netip.Prefix) (out []netip.Prefix) {
	usable := func(p netip.Prefix) bool {
		_, err := spec.ParseHostAddresses(spec.FormatHostAddresses(p))
		return err == nil && !p.Overlaps(virtual)
	}
	var networks []netip.Prefix
	for _, a := range h.Assigned {
		ip := a.Prefix.Addr()
		single, network := netip.PrefixFrom(ip, ip.BitLen()), a.Prefix.Masked()
		if ip.Is6() && network.IsSingleIP() { // DHCPv6 assigns addresses without their prefix
			network = netip.PrefixFrom(ip, 64).Masked()
		}
		switch {
		case !usable(single), slices.Contains(h.Declared, single):
		case mayMove(a) && len(h.Assigned) > 1:
			out = append(out, single)
		case usable(network):
			networks = append(networks, network)
		default:
			networks = append(networks, single)
		}
	}
	if len(networks) > 1 {
		out = append(out, networks...)
	}
	out = append(out, h.Declared...)
	slices.SortFunc(out, func(a, b netip.Prefix) int { return a.Addr().Compare(b.Addr()) })
	return slices.Compact(out)
}

// addAddresses adds a host's further addresses to the output's Workload. It never removes an entry, because the entry may
// come from another instance, or may be a floating address that another instance holds at the moment.
func (g *generator) addAddresses(ref spec.Ref, h HostAddresses) {
	virtual, err := spec.ParseCIDR(g.mesh.GetVirtualCidr())
	if err != nil {
		virtual = spec.DefaultVirtualRange
	}
	d := g.out[workloadKey(ref)]
	if d == nil {
		return
	}
	w := d.GetWorkload()
	var added, omitted []string
	for _, p := range h.entries(virtual) {
		text := spec.FormatHostAddresses(p)
		covered := slices.ContainsFunc(w.Addresses, func(s string) bool {
			have, _ := spec.ParseHostAddresses(s)
			return have == p || !p.IsSingleIP() && have.Overlaps(p) && have.Bits() < p.Bits()
		})
		switch {
		case covered:
		case h.Unsupported || len(w.Addresses) >= maxAddresses:
			omitted = append(omitted, text)
		default:
			w.Addresses, added = append(w.Addresses, text), append(added, text)
		}
	}
	if omitted != nil {
		hint := fmt.Sprintf("a Workload can have %d entries in addresses, so replace single addresses with their networks", maxAddresses)
		if h.Unsupported {
			hint = "upgrade the servers, and run the command again"
		}
		g.notes.add(Warning, hint, "Workload %s does not get the addresses %s, so callers in the mesh cannot use them", ref, phrase.List(omitted, maxListed))
	}
	if added != nil {
		g.notes.add(Info, "add a floating address that this host does not hold at the moment with --address",
			"Workload %s gets the further addresses %s", ref, phrase.List(added, maxListed))
	}
	if len(w.Addresses) == 0 || len(w.Serves) == 0 {
		return
	}
	for _, a := range h.Assigned {
		if text := a.Prefix.Addr().String(); a.Virtual && slices.Contains(added, text) {
			g.notes.add(Warning, "start the agents on all hosts that have the address before its callers join the mesh",
				"%s is on the interface %s, so a load balancer may send its calls to hosts that cannot accept mutual TLS yet", text, a.Interface)
		}
	}
	if ref.Namespace != spec.MeshNamespace {
		quoted := make([]string, len(w.Addresses))
		for i, a := range w.Addresses {
			quoted[i] = strconv.Quote(a)
		}
		g.notes.add(Info, fmt.Sprintf("for callers in other namespaces, add this to their Workloads or to the Mesh: acceptAddresses: [{workload: %s, addresses: [%s]}]", ref, strings.Join(quoted, ", ")),
			"the further addresses of %s apply only in namespace %s", ref, ref.Namespace)
	}
}
