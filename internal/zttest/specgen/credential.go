package specgen

import (
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// credentialName is the name of each namespace's Credential. An external service has the same name, so that tests
// notice code that confuses the two kinds.
const credentialName = "ext"

// addCredential adds the Credential of a namespace. Most of the previously generated services that can use the
// Credential do so.
func (m *maker) addCredential(ns string) {
	c := &ztv1.Credential{Hosts: []string{hosts[slices.Index(namespaces, ns)]}, Source: m.credentialSource()}
	switch m.pick([]string{spec.CredentialHeader, spec.CredentialOAuth, spec.CredentialAWS}) {
	case spec.CredentialHeader:
		c.Header = &ztv1.HeaderCredential{Name: m.pick([]string{"authorization", "X-Api-Key", headers[0]}), Prefix: m.pick([]string{"", "Bearer "})}
	case spec.CredentialOAuth:
		c.Oauth = m.oauthClient()
	case spec.CredentialAWS:
		c.Aws = &ztv1.AWSCredential{Service: m.pick([]string{"s3", "sqs"}), Region: m.pick([]string{"eu-central-1", "us-east-1"})}
	}
	if m.oneIn(4) {
		c.RotateAfter = m.ttl()
	}
	for _, d := range m.docs {
		if e := d.GetService().GetExternal(); e != nil && d.Ref().Namespace == ns && canUse(e, c) && !m.oneIn(4) {
			e.Credential, c.Hosts = credentialName, append(c.Hosts, e.Hosts...)
		}
	}
	c.Hosts = slices.Compact(slices.Sorted(slices.Values(c.Hosts)))
	m.add(spec.KindCredential, spec.Ref{Namespace: ns, Name: credentialName}, &ztv1.Document{Spec: &ztv1.Document_Credential{Credential: c}})
}

// addClientCertificate adds the clientCertificate Credential of a namespace. Most of the previously generated services
// to which proxies add TLS use it.
func (m *maker) addClientCertificate(ns string) {
	const name = "client-certificate"
	c := &ztv1.Credential{Hosts: []string{hosts[slices.Index(namespaces, ns)]}, ClientCertificate: &ztv1.ClientCertificateCredential{}}
	for _, d := range m.docs {
		if e := d.GetService().GetExternal(); e != nil && d.Ref().Namespace == ns && !e.GetTls().GetPassthrough() && !e.GetTls().GetDisabled() && !m.oneIn(4) {
			e.Tls = &ztv1.ExternalTLS{Ca: e.GetTls().GetCa(), ClientCertificate: name}
			c.Hosts = append(c.Hosts, e.Hosts...)
		}
	}
	c.Hosts = slices.Compact(slices.Sorted(slices.Values(c.Hosts)))
	m.add(spec.KindCredential, spec.Ref{Namespace: ns, Name: name}, &ztv1.Document{Spec: &ztv1.Document_Credential{Credential: c}})
}

// canUse reports whether an external service may name a Credential, provided that the Credential lists its hosts.
func canUse(e *ztv1.External, c *ztv1.Credential) bool {
	return spec.ExternalProtocol(e) != policy.TCP && !e.GetTls().GetPassthrough() && (c.Aws != nil || !slices.ContainsFunc(e.Hosts, spec.IsWildcard))
}

func (m *maker) oauthClient() *ztv1.OAuthCredential {
	o := &ztv1.OAuthCredential{TokenUrl: m.pick([]string{"https://login.ext.test/token", "https://login.ext.test:8443/v2/token"}), ClientId: m.pick(names)}
	if m.oneIn(2) {
		o.Scopes = m.some([]string{"read", "write", "admin"})
	}
	if m.oneIn(2) {
		o.Parameters = map[string]string{"audience": m.pick(hosts)}
	}
	if m.oneIn(2) {
		o.Ca, _, _ = ForeignCA()
	}
	return o
}

// credentialSource returns a random source for a Credential's value, or nil.
func (m *maker) credentialSource() *ztv1.CredentialSource {
	key := m.pick([]string{"", "key"})
	switch m.pick([]string{spec.SourceSet, spec.SourceVault, spec.SourceKubernetes}) {
	case spec.SourceVault:
		return &ztv1.CredentialSource{Vault: &ztv1.VaultSecret{Path: "secret/pay", Key: key}}
	case spec.SourceKubernetes:
		return &ztv1.CredentialSource{Kubernetes: &ztv1.KubernetesSecret{Cluster: "east", Secret: "pay", Key: key}}
	}
	return nil
}
