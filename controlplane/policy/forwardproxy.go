package policy

import (
	"net/url"
	"strconv"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/net/egressaddr"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// ForwardProxy is the HTTP proxy through which connections leave for hosts outside the mesh.
type ForwardProxy struct {
	URL        string
	Host       string
	Port       uint32
	TLS        bool
	CA         string   // PEM; empty means the public root CAs
	NoProxy    []string // DNS names and CIDR ranges; sorted
	Credential spec.Ref // zero if connections to the proxy are anonymous
	Holders    *Callers // the workloads and gateways that may receive the Credential's value; nil if all may
}

func newForwardProxy(d *ztv1.ForwardProxy) *ForwardProxy {
	if d == nil {
		return nil
	}
	p := &ForwardProxy{URL: d.GetUrl(), Host: "invalid", Port: 80, CA: d.GetCa(), NoProxy: sortedSet(d.GetNoProxy())}
	if u, err := url.Parse(p.URL); err == nil && u.Hostname() != "" { // otherwise, connections fail instead of being direct
		if p.Host, p.TLS = u.Hostname(), u.Scheme == "https"; p.TLS {
			p.Port = 443
		}
		if n, err := strconv.ParseUint(u.Port(), 10, 16); err == nil {
			p.Port = uint32(n)
		}
	}
	if name := d.GetCredential(); name != "" {
		p.Credential = spec.Ref{Namespace: spec.MeshNamespace, Name: name}
		if h := d.GetHolders(); h != nil {
			p.Holders = &Callers{Namespaces: sortedSet(h.GetNamespaces()), Workloads: references(h.GetWorkloads(), spec.MeshNamespace)}
		}
	}
	return p
}

// ForwardProxy returns the mesh's forward proxy, or nil if there is none. The caller must not modify the result.
func (ix *Index) ForwardProxy() *ForwardProxy { return ix.mesh.forwardProxy }

// Covers reports whether connections to a host use the proxy. The receiver may be nil.
func (p *ForwardProxy) Covers(host string) bool {
	return p != nil && !egressaddr.Bypasses(p.NoProxy, host)
}

// Equal reports whether two proxies have the same settings. Either may be nil.
func (p *ForwardProxy) Equal(o *ForwardProxy) bool { return equal(p, o) }

// ForwardProxyHost returns the host of the forward proxy, or false if there is none. The host needs no Exception for
// a reserved address, because only an admin can set it, and a forward proxy often runs on each machine.
func (ix *Index) ForwardProxyHost() (ExternalHost, bool) {
	p, ref := ix.ForwardProxy(), ix.mesh.ref
	if p == nil {
		return ExternalHost{}, false
	}
	return ExternalHost{
		Subject: spec.Key{Kind: spec.KindMesh, Namespace: ref.Namespace, Name: ref.Name}, Host: p.Host, Port: p.Port,
		Allowed: egressaddr.Parse([]string{"0.0.0.0/0", "::/0"}),
	}, true
}

// HasDynamicHosts reports whether an external service has a wildcard or addresses. The proxies choose the addresses
// of such a service themselves.
func (ix *Index) HasDynamicHosts() (found bool) {
	walk(ix.services, nil, func(s *service) bool {
		found = s.external != nil && s.external.HasPatterns()
		return !found
	})
	return found
}
