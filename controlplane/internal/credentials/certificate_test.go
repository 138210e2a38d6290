package credentials_test

import (
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"encoding/pem"
	"net/url"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/internal/credentials"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

func TestDerivedCertificate(t *testing.T) {
	key, err := rsa.GenerateKey(rand.Reader, 2048)
	if err != nil {
		t.Fatal(err)
	}
	now, star := time.Now(), []*url.URL{{Path: "*"}}
	for name, c := range map[string]*x509.Certificate{"other hosts": {DNSNames: []string{"*.org"}, URIs: star}, "only a URI": {URIs: star}, "no names": {}} {
		c.NotBefore, c.NotAfter, c.Subject.CommonName, c.BasicConstraintsValid = now, now.Add(time.Hour), "test", true
		der, err := x509.CreateCertificate(rand.Reader, c, c, key.Public(), key)
		if err != nil {
			t.Fatal(err)
		}
		value := append(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}),
			pem.EncodeToMemory(&pem.Block{Type: "RSA PRIVATE KEY", Bytes: x509.MarshalPKCS1PrivateKey(key)})...)
		for _, derived := range []bool{false, true} {
			_, err := credentials.Parse(&policy.Credential{Type: spec.CredentialCertificate, Hosts: []string{"*"}, Derived: derived}, value, now)
			if want := derived && name != "no names"; (err == nil) != want {
				t.Errorf("%s, derived %t: got the error %v, want success: %t", name, derived, err, want)
			}
		}
	}
}

func TestDerivedBinding(t *testing.T) {
	bind := func(host, source string) policy.Binding {
		return policy.Binding{Type: spec.CredentialCertificate, Hosts: []string{host}, Source: source}
	}
	const first, second = "kubernetes main/a", "kubernetes main/certs/b"
	for _, c := range []struct {
		before, after policy.Binding
		erased        bool
	}{
		{bind("*", first), bind("*", second), false},
		{bind("*", first), bind("*", spec.SourceSet), true},
		{bind("*", first), bind("a.example", first), true},
		{bind("a.example", spec.SourceSet), bind("*", spec.SourceSet), true},
		{bind("a.example", first), bind("a.example", second), true},
	} {
		if why := c.before.ExceededBy(c.after); (why != "") != c.erased {
			t.Errorf("from %v to %v: got %q, want an erasure: %t", c.before, c.after, why, c.erased)
		}
	}
}
