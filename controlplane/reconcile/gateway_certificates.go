package reconcile

import (
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/internal/credentials"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
	"github.com/ztmesh/ztmesh/xds/serve"
)

// publicSecrets holds the decrypted certificates of a gateway's configuration.
type publicSecrets struct {
	secrets []*xds.Resource
	opened  bool // secrets has every certificate that is ready
	failed  bool // the last attempt to decrypt a certificate failed
}

// addCertificates marks the certificates of a gateway that the servers have, and adds the gateway's ACME account.
func (s *servedState) addCertificates(c *xds.Config, gateway spec.Ref) {
	in := c.Ingress()
	if in == nil {
		return
	}
	in.ACMEThumbprint = s.thumbprint(gateway)
	for i := range in.Certificates {
		cert := &in.Certificates[i]
		id := credentials.CertificateOf(gateway, cert.Name)
		bound, unbound := id.Split(s.state, s.index, cert.Hosts)
		if cert.Ready = id.Stored(s.state, s.index) && (bound != nil || unbound == nil); cert.Ready && unbound != nil {
			// The other hosts get a certificate that is never ready, so that they do not fall back to another one.
			cert.Hosts = bound
			in.Certificates = append(in.Certificates, xds.PublicCertificate{Name: cert.Name + "/unbound", Port: cert.Port, Hosts: unbound})
		}
	}
}

// thumbprint identifies a gateway's account at its current CA. It is empty if there is no such account.
func (s *servedState) thumbprint(gateway spec.Ref) string {
	ca, _ := s.index.ACME(gateway)
	return s.state.ACMEAccount(gateway.String(), ca.Directory).GetThumbprint()
}

// affectedByCertificates returns the connected gateways whose certificates or ACME account an update changes.
func (r *Reconciler) affectedByCertificates(u *update) (out []spec.Ref) {
	u.next.index.Gateways(func(g *policy.Gateway) bool {
		c := r.configs[g.Ref]
		if c == nil || c.Ingress() == nil {
			return true
		}
		changed := func(cert xds.PublicCertificate) bool {
			id := credentials.CertificateOf(g.Ref, cert.Name)
			return id.Changed(u.old.state, u.next.state) || len(u.documents) > 0 && u.changesFit(id.Credential)
		}
		if in := c.Ingress(); in.ACMEThumbprint != u.next.thumbprint(g.Ref) || slices.ContainsFunc(in.Certificates, changed) {
			out = append(out, g.Ref)
		}
		return true
	})
	return out
}

// changesFit reports whether an update suspends or restores the value of a Credential for any host. That can happen
// without any change to the stored value or the gateway's listeners.
func (u *update) changesFit(credential spec.Ref) bool {
	old, next := credentials.FitOf(u.old.state, u.old.index, credential), credentials.FitOf(u.next.state, u.next.index, credential)
	return old.Suspended != next.Suspended || !slices.Equal(old.Unbound, next.Unbound)
}

// certificateSecrets returns the public certificates of a gateway, or nil for a workload.
//
// If this server cannot decrypt a certificate, the certificate stays ready without a secret. A proxy keeps using a
// secret that it already has, whereas removing the filter chain would close the host's connections.
func (r *Reconciler) certificateSecrets(gateway spec.Ref, c *configuration) []*xds.Resource {
	if c.Ingress() == nil || c.public.opened {
		return c.public.secrets
	}
	next, seen := publicSecrets{}, map[string]bool{}
	for _, cert := range c.Ingress().Certificates {
		if !cert.Ready || seen[cert.Name] {
			continue
		}
		seen[cert.Name] = true
		chain, key, err := r.cfg.Credentials.OpenCertificate(r.served.state, r.served.index, credentials.CertificateOf(gateway, cert.Name))
		if err == nil {
			next.secrets = append(next.secrets, xds.PublicSecret(cert.Name, chain, key))
		} else if !next.failed && !c.public.failed {
			r.cfg.Logger.Error("public certificate is not delivered", "gateway", gateway.String(), "certificate", cert.Name, "error", err)
		}
		next.failed = next.failed || err != nil
	}
	next.opened = !next.failed
	c.public = next
	return next.secrets
}

// retryCertificates sends the certificates that this server could not decrypt before, such as while it was waiting for
// a new key-encryption key.
func (r *Reconciler) retryCertificates() {
	r.served.index.Gateways(func(g *policy.Gateway) bool {
		if c := r.configs[g.Ref]; c != nil && c.public.failed {
			for i := range r.served.state.InstancesOf(g.Ref.String()) {
				if p := r.connected[i.Id]; p != nil {
					r.pushSecrets(i.Id, p)
				}
			}
		}
		return true
	})
}

// certificateHolders returns a holder for each certificate Credential and ACME account of each connected gateway
// instance. A holder's version is 0 until the agent has confirmed the proxy's newest configuration. The version for
// an account is the log index up to which the instance has the gateway's ACME certificates.
func (r *Reconciler) certificateHolders() (out []*ztv1.CredentialHolder) {
	for id, p := range r.connected {
		c := r.configs[p.workload]
		if c == nil || c.Ingress() == nil {
			continue
		}
		status, _ := r.cfg.Fleet.StatusOf(id)
		active := status.Enforced.Current || status.Rest != nil && status.Rest.Enforced.Current
		add := func(name string, version uint64, problem string) {
			if !active || problem != "" {
				version = 0
			}
			out = append(out, &ztv1.CredentialHolder{
				Credential: name, Workload: p.workload.String(), Instance: id, Version: version, Problem: problem, Unconfirmed: !active,
			})
		}
		if thumbprint := c.Ingress().ACMEThumbprint; thumbprint != "" {
			index := r.served.state.Index()
			if c.public.failed { // the proxy answers challenges, but keeps an older certificate
				index = 1
			}
			add(credentials.ChallengeHolder(thumbprint), index, "")
		}
		for _, cert := range c.Ingress().Certificates {
			if id := credentials.CertificateOf(p.workload, cert.Name); id.Host == "" {
				add(id.Credential.String(), credentials.Usable(r.served.state, r.served.index, id.Credential).GetVersion(), certificateProblem(c, status, cert.Name))
			}
		}
	}
	return out
}

// certificateProblem returns the reason why a proxy cannot present a certificate, or "" if none is known.
func certificateProblem(c *configuration, status serve.ProxyStatus, certificate string) string {
	if c.public.failed {
		return "the proxy's server cannot decrypt the certificate; run \"ztctl key status\""
	}
	for _, n := range status.Nacks {
		if n.Resource == xds.PublicSecretName(certificate) || n.TypeURL == xds.ListenerType && xds.IsPublicListener(n.Resource) {
			return "Envoy rejects " + n.Resource + "; run \"ztctl status\" for the cause"
		}
	}
	return ""
}
