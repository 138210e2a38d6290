// Package fetch downloads trust bundles and key sets from the hosts named in a spec.
//
// Third parties control those host names and can point them at any address. The package therefore checks the
// address of each connection instead of relying on an earlier DNS lookup.
package fetch

import (
	"crypto/tls"
	"net/http"
	"net/netip"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/internal/net/webclient"
)

// ErrReserved is returned when a host resolves to a reserved address that no Exception allows.
var ErrReserved = webclient.ErrReserved

// ErrProxy is returned when the forward proxy is unreachable or does not open a tunnel.
var ErrProxy = webclient.ErrProxy

// Client returns an HTTP client that blocks connections to reserved addresses, except within the allowed
// prefixes. The client connects directly, and ignores the proxy settings in the environment.
//
// The client follows redirects only on the same host. A response may be at most 1 MiB and must arrive within
// 10 seconds. If the TLS configuration is nil, servers are verified against the public roots.
//
// Deprecated: Use [Through] with a nil proxy.
func Client(config *tls.Config, allowed []netip.Prefix) *http.Client {
	return webclient.New(webclient.Options{TLS: config, Allowed: allowed})
}

// Authorization returns the value of the Proxy-Authorization header for a forward proxy, or "" if there is none.
type Authorization func(*policy.ForwardProxy) (string, error)

// Through is like Client, but connects through the Mesh's forward proxy, unless the proxy is nil or its noProxy list
// matches the host. The authorization function is called only if the proxy has a Credential.
func Through(proxy *policy.ForwardProxy, authorization Authorization, config *tls.Config, allowed []netip.Prefix) *http.Client {
	return Restricted(proxy, authorization, config, nil, allowed)
}

// Restricted is like Through, but also treats the forbidden prefixes as reserved.
func Restricted(proxy *policy.ForwardProxy, authorization Authorization, config *tls.Config, forbidden, allowed []netip.Prefix) *http.Client {
	o := webclient.Options{TLS: config, Forbidden: forbidden, Allowed: allowed}
	if proxy != nil {
		o.Proxy = &webclient.Proxy{URL: proxy.URL, CA: proxy.CA, NoProxy: proxy.NoProxy}
		if proxy.Credential.Name != "" && authorization != nil {
			o.Proxy.Authorization = func() (string, error) { return authorization(proxy) }
		}
	}
	return webclient.New(o)
}
