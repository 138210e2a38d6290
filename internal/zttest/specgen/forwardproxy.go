package specgen

import (
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// forwardProxy returns a random forward proxy, or nil.
func (m *maker) forwardProxy() *ztv1.ForwardProxy {
	if !m.oneIn(5) {
		return nil
	}
	p := &ztv1.ForwardProxy{Url: m.pick([]string{"http://proxy.example:3128", "https://192.0.2.9"})}
	if m.oneIn(2) {
		p.NoProxy = []string{m.pick([]string{"example", "api.example", "10.0.0.0/8"})}
	}
	if p.Url == "https://192.0.2.9" {
		p.Ca, _, _ = ForeignCA()
	}
	return p
}

// vaultPaths returns random Vault paths, or nil.
func (m *maker) vaultPaths() []*ztv1.VaultPath {
	if !m.oneIn(5) {
		return nil
	}
	v := &ztv1.VaultPath{
		Path: m.pick([]string{"secret/pay", "secret/*"}), Namespace: m.pick(namespaces), Hosts: []string{m.pick([]string{"api.example", "api.example:8443"})},
		Via: m.pick([]string{"", "edge/out"}), CustomTls: m.oneIn(2),
	}
	switch m.pick([]string{"", spec.CredentialHeader, spec.CredentialOAuth, spec.CredentialAWS}) {
	case spec.CredentialHeader:
		v.Header = &ztv1.HeaderCredential{Name: "authorization", Prefix: m.pick([]string{"", "Bearer "})}
	case spec.CredentialOAuth:
		v.Oauth = m.oauthClient()
	case spec.CredentialAWS:
		v.Aws = &ztv1.AWSCredential{Service: "s3", Region: "us-east-1"}
	}
	return []*ztv1.VaultPath{v}
}
