package spec

import (
	"cmp"
	"net/netip"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/identity/names"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const (
	// DefaultNetwork is the network of the instances that belong to no other network.
	DefaultNetwork = "default"
	// NetworkGatewayAccount is both the Kubernetes namespace and the service account of the network gateway that the
	// Helm chart runs.
	NetworkGatewayAccount = "ztmesh-gateway"
)

// NetworkGateways returns a document for the gateway of each network. The documents are not stored. They have the form of
// an EdgeGateway in namespace "mesh", where no stored one can be, so that gateways enroll like any other instance.
func NetworkGateways(m *ztv1.Mesh) (out []*Document) {
	for _, n := range m.GetNetworks() {
		if n.GetGateway() == nil {
			continue
		}
		attest := n.GetGateway().GetAttest()
		if attest.GetKubernetes() != nil || attest == nil && len(n.GetClusters()) > 0 {
			attest = cmp.Or(proto.CloneOf(attest), &ztv1.Attest{})
			k := attest.GetKubernetes()
			attest.Kubernetes = &ztv1.KubernetesEvidence{
				Cluster:   cmp.Or(slices.Concat([]string{k.GetCluster()}, n.GetClusters())...),
				Namespace: cmp.Or(k.GetNamespace(), NetworkGatewayAccount), ServiceAccount: cmp.Or(k.GetServiceAccount(), NetworkGatewayAccount),
			}
		}
		out = append(out, &Document{Document: &ztv1.Document{
			ApiVersion: APIVersion, Kind: KindEdgeGateway, Metadata: &ztv1.Metadata{Namespace: MeshNamespace, Name: n.GetName()},
			Spec: &ztv1.Document_EdgeGateway{EdgeGateway: &ztv1.EdgeGateway{Attest: attest, AddressCidrs: n.GetCidrs()}},
		}})
	}
	return out
}

// networkGatewayOf returns the element of NetworkGateways that selects a service account, or nil.
func networkGatewayOf(m *ztv1.Mesh, account ServiceAccount) *Document {
	for _, d := range NetworkGateways(m) {
		if a, ok := d.ServiceAccount(); ok && a == account {
			return d
		}
	}
	return nil
}

// MaySelect reports whether the pods of a service account can be the instances of a workload that selects the account.
func MaySelect(m *ztv1.Mesh, workload Ref, account ServiceAccount) bool {
	if gateway := networkGatewayOf(m, account); gateway != nil {
		return gateway.Ref() == workload
	}
	return PodsBelongTo(m, account.Cluster, account.Namespace) == workload.Namespace
}

// isNetworkGateway reports whether the Mesh declares a network gateway with the given identity.
func (c *setChecker) isNetworkGateway(ref Ref) bool {
	return slices.ContainsFunc(NetworkGateways(c.mesh.mesh()), func(d *Document) bool { return d.Ref() == ref })
}

// checkNetworks validates the Mesh's networks.
func (r *documentChecker) checkNetworks(list []*ztv1.Network) {
	declared, clusters := map[string]bool{}, map[string]string{}
	for i, n := range list {
		if declared[n.GetName()] {
			r.report(codeNetwork, itemPath("spec.networks", i)+".name", "Merge the two entries.", "network %s is listed twice", quote(n.GetName()))
		}
		if n.GetName() == "bundle" {
			r.report(codeNetwork, itemPath("spec.networks", i)+".name", "Choose another name.", "the identity mesh/bundle belongs to the servers")
		}
		declared[n.GetName()] = true
	}
	declared[DefaultNetwork] = true
	for i, n := range list {
		at := itemPath("spec.networks", i)
		r.checkLabels(at+".clusters", n.GetClusters())
		for j, cluster := range n.GetClusters() {
			if other, taken := clusters[cluster]; taken {
				r.report(codeNetwork, itemPath(at+".clusters", j), "List each cluster in one network.", "cluster %s is already in network %s", quote(cluster), other)
			}
			clusters[cluster] = n.GetName()
		}
		for j, name := range n.GetReachableFrom() {
			if !declared[name] {
				r.report(codeNetwork, itemPath(at+".reachableFrom", j), didYouMean(name, sortedKeys(declared)), "network %s does not exist", quote(name))
			}
		}
		r.checkCIDRs(at+".cidrs", n.GetCidrs())
		r.checkHostPorts(at+".servers", n.GetServers())
		r.checkMembers(at, n, list[:i])
		if g := n.GetGateway(); g != nil {
			r.checkNetworkGateway(at+".gateway", n, g)
		}
	}
}

// checkMembers checks that instances can belong to a network, and that no address selects two networks.
func (r *documentChecker) checkMembers(at string, n *ztv1.Network, earlier []*ztv1.Network) {
	switch hasRanges := len(n.GetCidrs()) > 0; {
	case !hasRanges && (n.GetRouted() || len(n.GetClusters()) == 0 && (n.GetName() != DefaultNetwork || n.GetGateway() != nil)):
		r.report(codeMissing, at+".cidrs", "List the ranges of the network's machines in cidrs, or its Kubernetes clusters in clusters.",
			"network %s has no address ranges", quote(n.GetName()))
	case hasRanges && !n.GetRouted() && n.GetGateway() == nil && len(n.GetClusters()) == 0 && n.GetName() != DefaultNetwork:
		r.report(codeNetwork, at, "Add a gateway through which the machines enroll. If the servers see their real addresses, set \"routed: true\".",
			"no instance can join network %s", quote(n.GetName()))
	}
	for j, text := range n.GetCidrs() {
		own, err := ParseCIDR(text)
		for _, other := range earlier {
			if err == nil && n.GetRouted() && other.GetRouted() && slices.ContainsFunc(other.GetCidrs(), func(s string) bool {
				p, err := ParseCIDR(s)
				return err == nil && p.Overlaps(own)
			}) {
				r.report(codeNetwork, itemPath(at+".cidrs", j), "Remove \"routed\" from the network that is behind a NAT, and enroll its machines through its gateway.",
					"%s overlaps with a range of network %s, so the servers could not tell the machines of the two routed networks apart", text, other.GetName())
			}
		}
	}
}

func (r *documentChecker) checkNetworkGateway(at string, n *ztv1.Network, g *ztv1.NetworkGateway) {
	r.checkHostPorts(at+".addresses", g.GetAddresses())
	r.checkGatewayPort(at+".port", g.GetPort())
	r.checkAttest(at+".attest", g.GetAttest())
	if g.GetAttest().GetSpire() != nil {
		r.report(codeNoUse, at+".attest.spire", "Use another attestation method, or join tokens.", "a network gateway cannot have a SPIRE registration entry")
	}
	if k := g.GetAttest().GetKubernetes(); k != nil && !slices.Contains(n.GetClusters(), k.GetCluster()) {
		r.report(codeNetwork, at+".attest.kubernetes.cluster", "Add the cluster to the network's clusters.",
			"the gateway would run in cluster %s, which is not in network %s", quote(k.GetCluster()), n.GetName())
	}
}

// checkHostPorts checks a list of addresses that other machines dial.
func (r *documentChecker) checkHostPorts(path string, list []string) {
	for i, s := range list {
		host, port, _ := strings.Cut(s, ":")
		number, portErr := strconv.ParseUint(port, 10, 16)
		address, ipErr := netip.ParseAddrPort(s)
		ip, isName := address.Addr(), portErr == nil && number != 0 && names.Host(host) && strings.Trim(host, "0123456789.") != ""
		switch at := itemPath(path, i); {
		case address.Port() == 0 && !isName:
			r.report(codeBadValue, at, "Use a lowercase DNS name or an IP address with a port, such as gateway.example.com:15443 or [2001:db8::1]:15443.",
				"%s is not a valid host:port address", quote(s))
		case ipErr == nil && (ip.Zone() != "" || !ip.IsLoopback() && Reserved(ip)):
			r.report(codeBadValue, at, "Use an address that other machines can dial.", "%s is a reserved address", ip)
		case slices.Contains(list[:i], s):
			r.report(codeNoUse, at, "Remove one of the entries.", "%s is listed twice", quote(s))
		}
	}
}
