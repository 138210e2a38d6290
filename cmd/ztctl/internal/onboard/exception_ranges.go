package onboard

import (
	"net/netip"
	"slices"
	"strings"
)

var (
	everywhere = []string{"0.0.0.0/0", "::/0"}

	// privateRanges contains the pods, nodes and load balancers of nearly every cluster. A temporary Exception admits
	// all of these ranges, because new nodes and callers elsewhere in the network use addresses that no object shows.
	privateRanges = []string{"10.0.0.0/8", "100.64.0.0/10", "172.16.0.0/12", "192.168.0.0/16"}

	// googleLoadBalancers contains the addresses from which Google Cloud's load balancers connect to pods.
	googleLoadBalancers = []string{"35.191.0.0/16", "130.211.0.0/22"}
)

// googleEndpoints is the annotation of a Service whose pods receive calls directly from a Google Cloud load balancer.
const googleEndpoints = "cloud.google.com/neg"

// maxPeers is the number of ranges that an Exception can list.
const maxPeers = 64

// clients returns the address ranges outside the cluster from which clients can reach the Service's pods. Many load
// balancers and network plugins preserve the client's address regardless of externalTrafficPolicy.
func (s *service) clients() []string {
	switch {
	case s.Spec.Type == "LoadBalancer" && len(s.Spec.LoadBalancerSourceRanges) > 0:
		var out []string
		for _, text := range s.Spec.LoadBalancerSourceRanges {
			if p, err := netip.ParsePrefix(strings.TrimSpace(text)); err == nil && !p.Addr().Is4In6() {
				out = append(out, p.Masked().String())
			}
		}
		return out
	case s.Spec.Type == "LoadBalancer" || s.Spec.Type == "NodePort" || len(s.Spec.ExternalIPs) > 0:
		return everywhere
	case strings.Contains(s.Metadata.Annotations[googleEndpoints], "exposed_ports"):
		return googleLoadBalancers
	}
	return nil
}

// networks returns the ranges around the cluster's pod addresses, and around the node addresses that privateRanges
// lacks. "ztctl suggest" uses the pod network for outside callers whose addresses change.
func (o *Objects) networks() []string {
	var out []string
	add := func(text string, always bool) {
		text, _, _ = strings.Cut(text, "/")
		a, err := netip.ParseAddr(text)
		if a = a.Unmap().WithZone(""); err != nil || !always && covers(privateRanges, a) {
			return
		}
		bits := 16
		if a.Is6() {
			bits = 48
		}
		out = append(out, netip.PrefixFrom(a, bits).Masked().String())
	}
	for _, n := range o.nodes {
		for _, cidr := range n.Spec.PodCIDRs {
			add(cidr, true)
		}
		for _, a := range n.Status.Addresses {
			if a.Type == "InternalIP" {
				add(a.Address, false)
			}
		}
	}
	for _, p := range o.pods {
		add(p.Status.HostIP, false)
		for _, a := range p.Status.PodIPs {
			add(a.IP, !p.Spec.HostNetwork)
		}
	}
	return sortedSet(out)
}

func covers(ranges []string, a netip.Addr) bool {
	return slices.ContainsFunc(ranges, func(text string) bool {
		p, err := netip.ParsePrefix(text)
		return err == nil && p.Contains(a)
	})
}
