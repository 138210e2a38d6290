package compile

import (
	"net/netip"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/internal/net/egressaddr"
	"github.com/ztmesh/ztmesh/xds"
)

// addEgressSettings adds the settings with which proxies reach hosts outside the mesh. It requires out.Egress and out.Gateway.
func (c *compiler) addEgressSettings(out *xds.Config) {
	if out.ForwardProxy = ForwardProxy(c.ix); !c.ix.ForwardProxy().MayHold(c.w.Ref) {
		out.ForwardProxy.Credential = nil
	}
	if ca := c.w.InstanceCA; ca != nil {
		out.InstanceCA = &xds.InstanceCA{AdditionalRoots: ca.AdditionalRoots}
	}
	if out.HasDynamicHosts() {
		out.ForbiddenAddresses = ForbiddenAddresses(c.ix, nil)
	}
}

// ForwardProxy returns the mesh's forward proxy, or nil if there is none.
func ForwardProxy(ix *policy.Index) *xds.ForwardProxy {
	p := ix.ForwardProxy()
	if p == nil {
		return nil
	}
	out := &xds.ForwardProxy{Host: p.Host, Port: p.Port, TLS: p.TLS, CA: p.CA, NoProxy: p.NoProxy}
	if use, ok := ix.ForwardProxyCredential(); ok {
		out.Credential = &xds.Credential{Name: use.Credential.String(), Type: xds.HeaderCredential, Header: use.Header, Binding: use.Token}
	}
	return out
}

// ForbiddenAddresses returns the value of xds.Config.ForbiddenAddresses, given the addresses of the servers.
func ForbiddenAddresses(ix *policy.Index, servers []netip.Addr) []string {
	own := []netip.Prefix{ix.VirtualRange()}
	for _, a := range servers {
		own = append(own, netip.PrefixFrom(a, a.BitLen()))
	}
	// Leave out what is reserved anyway. A server's own name often resolves to a loopback address only on that
	// server, and the result should be the same on every server.
	reserved := egressaddr.ReservedRanges()
	return egressaddr.Format(append(reserved, egressaddr.WithEmbeddings(egressaddr.Subtract(own, reserved)...)...))
}

// credential returns the Credential that the proxy adds to the requests for an external service. It returns nil if
// the service has none, or if a gateway other than the workload being compiled adds it.
func (c *compiler) credential(e policy.External) *xds.Credential {
	use, ok := c.ix.CredentialUse(e.Service)
	if !ok || e.Via.Name != "" && e.Via != c.w.Ref {
		return nil
	}
	if use.Type == "" {
		// The Credential does not exist, so no value arrives and requests fail instead of leaving without it.
		return &xds.Credential{Name: use.Credential.String(), Type: xds.HeaderCredential, Header: "authorization", Binding: use.Token}
	}
	return &xds.Credential{
		Name: use.Credential.String(), Type: xds.CredentialType(use.Type), Header: use.Header, Binding: use.Token,
		AWSService: use.AWSService, AWSRegion: use.AWSRegion,
	}
}

// clientCertificate is like credential for the certificate that the proxy presents to an external service.
func (c *compiler) clientCertificate(e policy.External) *xds.Credential {
	use, ok := c.ix.ClientCertificateUse(e.Service)
	if !ok || e.Via.Name != "" && e.Via != c.w.Ref {
		return nil
	}
	return &xds.Credential{Name: use.Credential.String(), Type: xds.ClientCertificateCredential, Binding: use.Token}
}
