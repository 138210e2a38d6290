package hostnet

import (
	"errors"
	"net"
	"net/netip"
	"slices"
	"syscall"

	clusterservicev3 "github.com/envoyproxy/go-control-plane/envoy/service/cluster/v3"
	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"

	"github.com/ztmesh/ztmesh/xds"
)

// sources returns the addresses that an application can choose as the source of a call. If an IP family has only one
// address, Envoy uses that address anyway.
func (f *furtherAddresses) sources() []netip.Addr {
	f.mu.Lock()
	defer f.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(f.host), func(a netip.Addr) bool {
		return !slices.ContainsFunc(f.host, func(other netip.Addr) bool { return other != a && other.Is4() == a.Is4() })
	})
}

// ChoseSource reports whether a passed call keeps a source address that the host's routes do not select for its
// destination.
func (e *ExternalHosts) ChoseSource(source netip.Addr, destination netip.AddrPort) bool {
	e.dialed.mu.Lock()
	kept := slices.Contains(e.dialed.sources, source)
	e.dialed.mu.Unlock()
	if !kept {
		return false
	}
	conn, err := net.DialUDP("udp", nil, net.UDPAddrFromAddrPort(destination)) // selects a route, but sends nothing
	if err != nil {
		return errors.Is(err, syscall.ENETUNREACH) // only a rule for the source address has a route
	}
	defer conn.Close()
	return conn.LocalAddr().(*net.UDPAddr).AddrPort().Addr().Unmap() != source
}

// sourceClusters serves the results of xds.SourceCluster. A cluster depends only on its name, so it never changes.
type sourceClusters struct {
	clusterservicev3.UnimplementedClusterDiscoveryServiceServer
}

// DeltaClusters responds to each subscription.
func (sourceClusters) DeltaClusters(stream clusterservicev3.ClusterDiscoveryService_DeltaClustersServer) error {
	for {
		req, err := stream.Recv()
		if err != nil {
			return err
		}
		for _, name := range req.GetResourceNamesSubscribe() {
			response := &discoveryv3.DeltaDiscoveryResponse{TypeUrl: xds.ClusterType, Nonce: name}
			if r := xds.SourceCluster(name); r != nil {
				response.Resources = []*discoveryv3.Resource{{Name: name, Version: r.Version, Resource: r.Any()}}
			} else {
				response.RemovedResources = []string{name}
			}
			if err := stream.Send(response); err != nil {
				return err
			}
		}
	}
}
