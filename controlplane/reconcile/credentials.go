package reconcile

import (
	"maps"
	"slices"
	"strconv"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/internal/credentials"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/valuebinding"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
	"github.com/ztmesh/ztmesh/xds"
)

// credentialsOf returns the Credentials that a configuration refers to, with one element for each token.
func credentialsOf(c *xds.Config) (out []*xds.Credential) {
	for i := range c.Egress {
		for _, credential := range []*xds.Credential{c.Egress[i].Credential, c.Egress[i].ClientCertificate} {
			if credential == nil {
				continue
			}
			for _, token := range valuebinding.Tokens(credential.Binding) {
				one := *credential
				one.Binding = token
				out = append(out, &one)
			}
		}
	}
	if c.UsesForwardProxy() && c.ForwardProxy.Credential != nil {
		out = append(out, c.ForwardProxy.Credential)
	}
	return out
}

// splitsTokens reports whether each host of a service gets its own token, which is necessary once the log can keep a value
// for only some hosts. The switch waits until then, because at the upgrade itself an agent could get the new tokens before it
// has reconnected for their values, and would fail calls meanwhile.
func (s *servedState) splitsTokens() bool {
	return s.state.SnapshotFormat() >= credentials.KeptValues.Format()
}

// chooseTokens removes the tokens of single hosts from a configuration, unless splitsTokens is true.
func (s *servedState) chooseTokens(c *xds.Config) {
	if s.splitsTokens() {
		return
	}
	choose := func(e *xds.Egress) {
		for _, credential := range []*xds.Credential{e.Credential, e.ClientCertificate} {
			if credential != nil {
				credential.Binding = valuebinding.Whole(credential.Binding)
			}
		}
	}
	for i := range c.Egress {
		choose(&c.Egress[i])
	}
	for i := range c.Forwarded() {
		choose(&c.Forwarded()[i].Egress)
	}
	for i := range c.Targets() {
		choose(&c.Targets()[i].Egress)
	}
}

// affectedByTokens returns all connected workloads if an update changes the result of splitsTokens.
func (r *Reconciler) affectedByTokens(u *update) []spec.Ref {
	if u.old.splitsTokens() == u.next.splitsTokens() {
		return nil
	}
	return slices.Collect(maps.Keys(r.configs))
}

// credentialSecrets returns the secrets that hold the headers and client certificates of an agentless proxy. A secret is empty if the
// value is missing or the workload may not have it now. A proxy with an agent gets no values here, because the agent
// writes this stream to disk.
func (r *Reconciler) credentialSecrets(id string, p *proxy, c *xds.Config) (out []*xds.Resource) {
	configured := slices.DeleteFunc(credentialsOf(c), func(credential *xds.Credential) bool { return p.hasAgent && p.features.Holds(credential.Type) })
	if len(configured) == 0 {
		delete(r.direct, id)
		return nil
	}
	held := map[string]*ztv1.CredentialHolder{}
	r.direct[id] = held
	var needs []policy.CredentialUse
	if !r.served.isBlocked(id) {
		needs = r.served.index.CredentialNeeds(p.workload, r.served.at)
	}
	for _, credential := range configured {
		h := &ztv1.CredentialHolder{Credential: credential.Name, Workload: p.workload.String(), Instance: id}
		earlier := held[credential.Name]
		held[credential.Name] = h
		switch {
		case p.hasAgent:
			h.Problem = "the agent is too old to add this type of credential; upgrade ztagent and restart the proxy"
			continue
		case credential.Type != xds.HeaderCredential && credential.Type != xds.ClientCertificateCredential:
			h.Problem = "a proxy without an agent can add only headers and client certificates; run the proxy with ztagent, or use an egress gateway"
			continue
		}
		var value []byte
		if i := slices.IndexFunc(needs, func(n policy.CredentialUse) bool {
			return n.Credential.String() == credential.Name && n.Token == credential.Binding
		}); i >= 0 && credentials.Sends(r.served.state, r.served.index, needs[i]) {
			value = r.credentialValue(needs[i], h)
		}
		if earlier.GetVersion() > h.Version { // the value is bound to another host
			held[credential.Name] = earlier
		}
		// The prefix is part of the value, and changes with the document.
		ref, _ := spec.ParseRef(credential.Name, "")
		d, _ := r.served.state.Document(state.Key{Kind: spec.KindCredential, Namespace: ref.Namespace, Name: ref.Name})
		revision := strconv.FormatUint(h.Version, 10) + "/" + strconv.FormatUint(d.Revision, 10)
		name := xds.CredentialSecretName(credential.Name, credential.Binding)
		if credential.Type == xds.ClientCertificateCredential {
			certificate, presence := xds.ClientCertificateSecrets(name, revision, value)
			out = append(out, certificate, presence)
		} else {
			out = append(out, xds.CredentialSecret(name, revision, value))
		}
	}
	return out
}

// credentialValue returns the header or the client certificate of a Credential, or nil if there is no usable value. It
// sets the holder's version.
func (r *Reconciler) credentialValue(use policy.CredentialUse, h *ztv1.CredentialHolder) []byte {
	open := r.cfg.Credentials.Header
	if use.Type == spec.CredentialClientCertificate {
		open = r.cfg.Credentials.ClientCertificate
	}
	value, version, err := open(r.served.state, r.served.index, use.Credential)
	if err != nil {
		r.cfg.Logger.Error("credential value is not delivered", "instance", h.Instance, "credential", h.Credential, "error", err)
		h.Problem = "the proxy's server cannot decrypt the value; run \"ztctl key status\""
	}
	h.Version = version
	return value
}

// pushCredentials updates the values of the agentless proxies, unless only instances or servers have changed.
func (r *Reconciler) pushCredentials(u *update) {
	if len(r.direct) == 0 || u.old.state != u.next.state && len(u.documents)+len(state.DiffCredentials(u.old.state, u.next.state)) == 0 {
		return
	}
	for id := range r.direct {
		r.pushSecrets(id, r.connected[id])
	}
}

// CredentialHolders returns the connected proxies that need a credential and have no agent that supplies it. A
// holder's version is 0 until the proxy has accepted its newest configuration. The result includes the gateway
// instances that present a certificate.
func (r *Reconciler) CredentialHolders() (out []*ztv1.CredentialHolder) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for id, held := range r.direct {
		status, _ := r.cfg.Fleet.StatusOf(id)
		acked := status.Acked.Current || status.Rest != nil && status.Rest.Acked.Current && status.Trust != ""
		for _, h := range held {
			holder := &ztv1.CredentialHolder{Credential: h.Credential, Workload: h.Workload, Instance: id, Problem: h.Problem, Unconfirmed: !acked}
			if acked {
				holder.Version = h.Version
			}
			out = append(out, holder)
		}
	}
	return append(out, r.certificateHolders()...)
}

// ForbiddenAddresses returns the CIDR ranges that an agent must not dial as a token endpoint, unless an Exception
// allows them.
func (r *Reconciler) ForbiddenAddresses(st *state.State, ix *policy.Index) []string {
	return compile.ForbiddenAddresses(ix, r.cfg.Hosts.Servers(serverHosts(st)))
}
