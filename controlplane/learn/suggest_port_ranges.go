package learn

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/identity/names"
)

// RangeProposal describes a server whose ports look dynamic. A Suggestion allows only the recorded ports, so the next
// call is likely to be denied. The records do not show the server's real range, so the proposal needs a review.
type RangeProposal struct {
	Server     string   `json:"server"`  // a host name or an IP address
	Service    string   `json:"service"` // the suggested or existing Service that should get the ranges
	PortRanges []string `json:"portRanges"`
	// Replaces lists the suggested Services that conflict with the ranges, because they have only ports within them.
	Replaces []string `json:"replaces,omitempty"`
}

// String returns the text of a warning.
func (p RangeProposal) String() string {
	text := fmt.Sprintf("the ports of %s look dynamic, and only the recorded ones are allowed, so the next call may fail; "+
		"to allow a range, set \"portRanges: [%s]\" in spec.external of Service %s", p.Server, strings.Join(p.PortRanges, ", "), p.Service)
	if p.Replaces != nil {
		text += fmt.Sprintf(", delete %s, and make the Grants name %s instead", strings.Join(p.Replaces, " and "), p.Service)
	}
	return text + "; ask the server's operator for the real range"
}

// RangeProposals returns a proposal for each server of the suggested Services whose ports look dynamic.
func (s *Suggestion) RangeProposals() (out []RangeProposal) {
	var servers []server
	suggested := map[server][]*policy.External{}
	for _, c := range s.Changes {
		for _, d := range c.Documents {
			if e, ok := s.After.ix.External(d.Ref()); ok && d.GetService() != nil && e.Passthrough {
				at := serverOf(e)
				if suggested[at] == nil {
					servers = append(servers, at)
				}
				suggested[at] = append(suggested[at], e)
			}
		}
	}
	declared := map[string][]*policy.External{} // by namespace
	for _, d := range s.After.docs {
		if e, ok := s.After.ix.External(d.Ref()); ok && d.GetService() != nil {
			declared[e.Service.Namespace] = append(declared[e.Service.Namespace], e)
		}
	}
	for _, at := range servers {
		all := slices.DeleteFunc(slices.Clone(declared[at.namespace]), func(e *policy.External) bool { return !e.Covers(at.dial(use{})) })
		if p, ok := proposeRange(at, suggested[at], all); ok {
			out = append(out, p)
		}
	}
	return out
}

// serverOf returns the server of a suggested Service.
func serverOf(e *policy.External) server {
	if len(e.Hosts) > 0 {
		return server{e.Service.Namespace, e.Hosts[0], netip.Addr{}}
	}
	return server{e.Service.Namespace, "", e.Addresses[0].Addr()}
}

// proposeRange returns the proposal for a server, given its suggested Services and all Services that match it.
func proposeRange(at server, suggested, all []*policy.External) (RangeProposal, bool) {
	var recorded []uint32
	for _, e := range suggested {
		recorded = append(recorded, e.Ports...)
	}
	wanted, dynamic := dynamicRange(recorded, slices.ContainsFunc(all, usesDynamicPorts))
	if !dynamic {
		return RangeProposal{}, false
	}
	isSuggested := func(e *policy.External) bool {
		return slices.ContainsFunc(suggested, func(o *policy.External) bool { return o.Service == e.Service })
	}
	within := func(e *policy.External) bool { return e.AllPorts().Without(names.PortSet{wanted}) == nil }
	// A proxy keeps the connections of one Service on one server, so the range belongs next to the control connection.
	rank := func(e *policy.External) int {
		switch tcp := e.Protocol == policy.TCP && e.ClientCertificate == (spec.Ref{}); {
		case !tcp && !isSuggested(e):
			return 3
		case usesDynamicPorts(e):
			return 0
		case tcp && !within(e):
			return 1
		}
		return 2
	}
	target := slices.MinFunc(all, func(a, b *policy.External) int { return cmp.Or(rank(a)-rank(b), cmp.Compare(a.Port, b.Port)) })
	p, ports := RangeProposal{Server: at.dial(use{}).Server(), Service: target.Service.String()}, names.PortSet{wanted}
	for _, e := range all {
		switch {
		case e == target:
		case isSuggested(e) && within(e):
			p.Replaces = append(p.Replaces, e.Service.String())
		default:
			ports = ports.Without(e.AllPorts())
		}
	}
	ports = slices.DeleteFunc(names.NewPortSet(nil, append(ports, target.PortRanges...)...), func(r names.PortRange) bool { return r.First == r.Last })
	p.PortRanges = ports.Strings()
	return p, p.PortRanges != nil
}

// usesDynamicPorts reports whether a service has port ranges, or a standard port of FTP.
func usesDynamicPorts(e *policy.External) bool {
	const ftp, implicitFTPS = 21, 990
	return e.PortRanges != nil || slices.Contains(e.Ports, ftp) || slices.Contains(e.Ports, implicitFTPS)
}

// dynamicRange returns a round range that contains the recorded ports that look dynamic, and reports whether there are
// such ports. If expected is true, the server is known to choose its ports.
func dynamicRange(recorded []uint32, expected bool) (names.PortRange, bool) {
	const (
		unprivileged, high, ephemeral, last = 1024, 10000, 32768, 65535
		manyPorts, step                     = 8, 1000
	)
	from := func(lowest uint32) []uint32 {
		return slices.DeleteFunc(slices.Sorted(slices.Values(recorded)), func(port uint32) bool { return port < lowest })
	}
	ports := from(high)
	if low := from(unprivileged); len(low)-len(ports) > manyPorts || len(ports) == 0 && expected {
		ports, expected = low, true
	}
	n := len(ports)
	if n == 0 {
		return names.PortRange{}, false
	}
	scattered := int(ports[n-1]-ports[0]) >= n // the members of a cluster often have consecutive ports
	r := names.PortRange{First: uint16(max(unprivileged, ports[0]/step*step)), Last: uint16(min(last, ports[n-1]/step*step+step-1))}
	return r, expected || n > manyPorts || n > 2 && scattered || n > 1 && ports[0] >= ephemeral
}
