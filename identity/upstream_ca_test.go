package identity_test

import (
	"crypto"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"math/big"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/identity/atrest"
)

// TestCheckCertified checks that a certificate from an upstream CA is accepted only if the cluster's own root
// would have issued the same certificate.
func TestCheckCertified(t *testing.T) {
	caKey, key := newKey(t), newKey(t)
	sign := func(template, parent *x509.Certificate, pub crypto.PublicKey) *x509.Certificate {
		t.Helper()
		template.SerialNumber, template.BasicConstraintsValid = big.NewInt(7), true
		if template.NotAfter.IsZero() {
			template.NotAfter = start.Add(24 * time.Hour)
		}
		template.NotBefore = start.Add(-time.Minute)
		der, err := x509.CreateCertificate(rand.Reader, template, parent, pub, caKey)
		if err != nil {
			t.Fatal(err)
		}
		c, err := x509.ParseCertificate(der)
		if err != nil {
			t.Fatal(err)
		}
		return c
	}
	uri := func(text string) []*url.URL {
		t.Helper()
		u, err := url.Parse(text)
		if err != nil {
			t.Fatal(err)
		}
		return []*url.URL{u}
	}
	template := &x509.Certificate{Subject: pkix.Name{CommonName: "ca"}, URIs: uri("spiffe://" + trustDomain), IsCA: true, KeyUsage: x509.KeyUsageCertSign}
	root := sign(template, template, caKey.Public())

	node, server := identity.Principal{Role: identity.Node, Name: instance}, identity.Principal{Role: identity.Server, Name: serverA}
	for name, test := range map[string]struct {
		who    identity.Principal
		change func(*x509.Certificate)
		want   string // substring of the error, or "" for no error
	}{
		"a node":                       {node, func(*x509.Certificate) {}, ""},
		"a node, for another":          {node, func(c *x509.Certificate) { c.URIs = uri(identity.NodeID(trustDomain, serverB)) }, "must identify only spiffe"},
		"a node, an admin":             {node, func(c *x509.Certificate) { c.URIs = uri(adminID(trustDomain, instance)) }, "must identify only spiffe"},
		"a node, a workload":           {node, func(c *x509.Certificate) { c.URIs = uri(web) }, "must identify only spiffe"},
		"a node, with a DNS name":      {node, func(c *x509.Certificate) { c.DNSNames = []string{"web.example"} }, "must identify only spiffe"},
		"a node, for servers, too":     {node, func(c *x509.Certificate) { c.ExtKeyUsage = append(c.ExtKeyUsage, x509.ExtKeyUsageServerAuth) }, "client authentication only"},
		"a node, an authority":         {node, func(c *x509.Certificate) { c.IsCA, c.KeyUsage = true, c.KeyUsage|x509.KeyUsageCertSign }, "must not be a CA certificate"},
		"a node, for a year":           {node, func(c *x509.Certificate) { c.NotAfter = start.Add(identity.AdminLife) }, "exceeds the maximum lifetime"},
		"a node, ended":                {node, func(c *x509.Certificate) { c.NotAfter = start.Add(-time.Second) }, "does not verify against the root"},
		"a server":                     {server, func(*x509.Certificate) {}, ""},
		"a server, with a longer path": {server, func(c *x509.Certificate) { c.MaxPathLen, c.MaxPathLenZero = 1, false }, "path length"},
		"a server, without a limit":    {server, func(c *x509.Certificate) { c.MaxPathLen, c.MaxPathLenZero = -1, false }, "path length"},
		"a server, another":            {server, func(c *x509.Certificate) { c.Subject.CommonName = serverB }, "common name"},
		"a server, a leaf": {server, func(c *x509.Certificate) {
			c.IsCA, c.MaxPathLenZero, c.KeyUsage = false, false, x509.KeyUsageDigitalSignature
		}, "not allowed to sign"},
		"a server, with the trust domain": {server, func(c *x509.Certificate) { c.URIs = uri("spiffe://" + trustDomain) }, "alternative names"},
		"a server, for clients only":      {server, func(c *x509.Certificate) { c.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth} }, "both client and server"},
	} {
		c := &x509.Certificate{URIs: uri(identity.NodeID(trustDomain, instance)), KeyUsage: x509.KeyUsageDigitalSignature, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}}
		if test.who == server {
			c = &x509.Certificate{Subject: pkix.Name{CommonName: serverA}, IsCA: true, MaxPathLenZero: true, KeyUsage: x509.KeyUsageCertSign}
		}
		test.change(c)
		err := identity.CheckCertified(sign(c, root, key.Public()), root, key.Public(), test.who, start)
		if (err == nil) != (test.want == "") || err != nil && !strings.Contains(err.Error(), test.want) {
			t.Errorf("%s: got %v, want %q", name, err, test.want)
		}
	}
	own := newCluster(t, trustDomain)
	c := own.node(t, instance).Leaf()
	if err := identity.CheckCertified(c, own.root.Certificate(), newKey(t).Public(), node, start); err == nil {
		t.Error("a certificate for another key was accepted")
	}
	if err := identity.CheckCertified(c, root, c.PublicKey, node, start); err == nil {
		t.Error("a certificate of another root was accepted")
	}
	if err := identity.CheckCertified(c, own.root.Certificate(), c.PublicKey, node, start); err != nil {
		t.Errorf("what the cluster's own root signs: %v", err)
	}
}

// TestKeyElsewhere checks that OpenRoot recognizes a root whose key is held by an upstream CA, and that the
// key's placeholder can be re-encrypted with another key-encryption key.
func TestKeyElsewhere(t *testing.T) {
	c := newCluster(t, trustDomain)
	old, next := atrest.NewKEK(), atrest.NewKEK()
	sealed, err := identity.SealKeyElsewhere(trustDomain, old)
	if err != nil {
		t.Fatal(err)
	}
	if sealed, err = identity.ResealRootKey(trustDomain, sealed, keys(t, old), next); err != nil {
		t.Fatal(err)
	}
	if _, err := identity.OpenRoot(c.root.Certificate(), sealed, keys(t, next), c.signing()); !errors.Is(err, identity.ErrKeyElsewhere) {
		t.Errorf("got %v", err)
	}
}
