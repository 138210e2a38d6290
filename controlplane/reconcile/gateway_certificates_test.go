package reconcile

import (
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/internal/credentials"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
	"github.com/ztmesh/ztmesh/xds"
)

var publicGateway = spec.Ref{Namespace: "edge", Name: "public"}

// withCertificate returns a state in which the Credential of publicGateway has the given Vault path. Its value was read from
// kv/corp, for the first of two hosts.
func withCertificate(t *testing.T, path string) (*servedState, *xds.Config) {
	docs, problems := spec.Parse([]spec.File{{Content: []byte(`
{apiVersion: ztmesh.dev/v1alpha1, kind: Credential, metadata: {namespace: edge, name: corp},
  spec: {hosts: [a.example, b.example], certificate: {}, source: {vault: {path: ` + path + `}}}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: EdgeGateway, metadata: {namespace: edge, name: public},
  spec: {listeners: [{host: a.example, certificate: corp, port: 8443}, {host: b.example, certificate: corp, port: 8443}]}}
`)}})
	if len(docs) != 2 {
		t.Fatal(problems)
	}
	s := &servedState{state: state.New(), index: policy.New("shop.example", docs)}
	commit := func(e *logv1.Entry) {
		var r state.Result
		e.Format = state.FormatOf(e)
		if s.state, r = state.Apply(s.state, s.state.Index()+1, e); r.Err != nil {
			t.Fatal(r.Err)
		}
	}
	commit(&logv1.Entry{Op: &logv1.Entry_Init{Init: &logv1.Init{TrustDomain: "shop.example", ClusterId: "c", Admin: &logv1.Admin{Name: "root", Role: "admin"}}}})
	lineage := s.state.Lineage()
	commit(&logv1.Entry{Op: &logv1.Entry_Apply{Apply: &logv1.Apply{Lineage: lineage[:], Puts: []*logv1.Put{
		{Key: &logv1.Key{Kind: spec.KindCredential, Namespace: "edge", Name: "corp"}, Document: spec.Canonical(docs[0])},
	}}}})
	bound, _ := s.index.Binding(spec.Ref{Namespace: "edge", Name: "corp"})
	bound.Hosts, bound.Source = []string{"a.example"}, strings.Replace(bound.Source, path, "kv/corp", 1)
	commit(&logv1.Entry{Op: &logv1.Entry_PutCredential{PutCredential: &logv1.PutCredential{
		Value: &logv1.CredentialValue{Credential: "edge/corp", Sealed: []byte("sealed"), Binding: credentials.EncodeBinding(bound)},
		Base:  s.state.NamespaceRevision("edge"), SealedKey: []byte("key"),
	}}})

	c, err := compile.Workload(s.index, nil, publicGateway)
	if err != nil {
		t.Fatal(err)
	}
	s.addCertificates(c, publicGateway)
	return s, c
}

// TestSuspendedCertificate checks that a gateway follows an edit that suspends its certificate, and the undoing of that edit.
func TestSuspendedCertificate(t *testing.T) {
	for _, paths := range [][2]string{{"kv/corp", "kv/typo"}, {"kv/typo", "kv/corp"}, {"kv/corp", "kv/corp"}} {
		old, served := withCertificate(t, paths[0])
		next, c := withCertificate(t, paths[1])
		if got, want := c.Ingress().Certificates[0].Ready, paths[1] == "kv/corp"; got != want {
			t.Errorf("with the source %s, the certificate is ready: %t, want %t", paths[1], got, want)
		}
		r := &Reconciler{configs: map[spec.Ref]*configuration{publicGateway: {Config: served}}}
		affected := r.affectedByCertificates(&update{old: old, next: next, documents: []spec.Key{{Kind: spec.KindCredential, Namespace: "edge", Name: "corp"}}})
		if got, want := affected != nil, paths[0] != paths[1]; got != want {
			t.Errorf("after the sources %v, the gateway is rebuilt: %t, want %t", paths, got, want)
		}
	}
}

// TestCertificateForEarlierHosts checks that a certificate from a source is not presented for a host that was added after
// the servers read it.
func TestCertificateForEarlierHosts(t *testing.T) {
	_, c := withCertificate(t, "kv/corp")
	want := []xds.PublicCertificate{
		{Name: "credential/corp", Port: 8443, Hosts: []string{"a.example"}, Ready: true},
		{Name: "credential/corp/unbound", Port: 8443, Hosts: []string{"b.example"}},
	}
	if diff := cmp.Diff(want, c.Ingress().Certificates); diff != "" {
		t.Errorf("certificates (-want +got):\n%s", diff)
	}
	if err := c.Validate(); err != nil {
		t.Error(err)
	}
}
