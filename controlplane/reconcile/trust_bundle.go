package reconcile

import (
	"bytes"
	"maps"

	"github.com/ztmesh/ztmesh/store/state"
	"github.com/ztmesh/ztmesh/xds"
)

// trustSecret builds a secret that contains the trusted roots. If the mesh trusts other trust domains, the secret
// gets a fallback that contains only the mesh's own trust domain. Calls within the mesh then keep working even if
// Envoy rejects a foreign certificate that passed validation.
//
// Each proxy falls back separately, so a proxy that sends a false NACK affects only itself.
// After Envoy has rejected a bundle, it also rejects valid updates of the secrets that are used with that bundle.
func (r *Reconciler) trustSecret(build func(domains map[string][]byte) *xds.Resource) *xds.Resource {
	secret, own := build(r.trust), r.served.state.TrustDomain()
	if len(r.trust) == 1 || r.trust[own] == nil {
		return secret
	}
	return secret.WithFallback(build(map[string][]byte{own: r.trust[own]}))
}

// peersSecret builds the secret that lists the allowed callers of a server-first port.
func (r *Reconciler) peersSecret(c *xds.Config, port string) *xds.Resource {
	return r.trustSecret(func(domains map[string][]byte) *xds.Resource { return xds.Peers(c, port, domains) })
}

// Trust returns the version of the trust bundle that contains the given state's roots. It returns "" if this
// server does not serve those roots yet.
func (r *Reconciler) Trust(st *state.State) string {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.served == nil || r.bundle == nil || !bytes.Equal(r.served.state.RootsHash(), st.RootsHash()) {
		return ""
	}
	return r.bundle.Version
}

// pushTrust sends proxies the secrets that an update may have changed. If the trusted roots changed, every
// proxy receives its secrets. Otherwise, only the proxies with new xDS resources do.
func (r *Reconciler) pushTrust(u *update) {
	trust := u.next.trust()
	if !maps.EqualFunc(trust, r.trust, bytes.Equal) {
		r.trust = trust
		r.bundle = r.trustSecret(xds.Bundle)
		for id, p := range r.connected {
			r.pushSecrets(id, p)
		}
		return
	}
	for id := range u.resources {
		if p := r.connected[id]; p != nil {
			r.pushSecrets(id, p)
		}
	}
}
