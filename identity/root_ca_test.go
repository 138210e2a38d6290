package identity_test

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"testing"

	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/identity/atrest"
)

// TestRootSealing checks that an encrypted root key can be decrypted and used.
func TestRootSealing(t *testing.T) {
	c := newCluster(t, trustDomain)
	kek := atrest.NewKEK()
	sealed, err := c.root.Seal(kek)
	if err != nil {
		t.Fatal(err)
	}
	again, err := c.root.Seal(kek)
	if err != nil || bytes.Equal(sealed, again) {
		t.Errorf("encrypting twice gives the same bytes, or %v", err)
	}
	if bytes.Contains(sealed, scalarOfRoot(t, c.root, kek)) {
		t.Error("the encrypted bytes contain the key")
	}
	root, err := identity.OpenRoot(c.root.Certificate(), sealed, keys(t, kek), c.signing())
	if err != nil {
		t.Fatal(err)
	}
	chain, err := root.IssueAdmin(newKey(t).Public(), "ada")
	if err != nil {
		t.Fatal(err)
	}
	if err := chain[0].CheckSignatureFrom(c.root.Certificate()); err != nil {
		t.Errorf("the decrypted root has another key: %v", err)
	}
}

// keys returns a set of key-encryption keys.
func keys(t testing.TB, list ...atrest.KEK) atrest.KEKs {
	t.Helper()
	k, err := atrest.NewKEKs(list...)
	if err != nil {
		t.Fatal(err)
	}
	return k
}

// scalarOfRoot returns the decrypted private key of a root.
func scalarOfRoot(t *testing.T, root *identity.Root, kek atrest.KEK) []byte {
	t.Helper()
	sealed, err := root.Seal(kek)
	if err != nil {
		t.Fatal(err)
	}
	der, err := keys(t, kek).Open("root-key", root.TrustDomain(), sealed)
	if err != nil {
		t.Fatal(err)
	}
	return der.Reveal()
}

// TestSealedStaysSealed checks that an encrypted root key can be decrypted only with the right key-encryption
// key, and for the right root.
func TestSealedStaysSealed(t *testing.T) {
	c, other := newCluster(t, trustDomain), newCluster(t, "other.example")
	same := newCluster(t, trustDomain)
	kek := atrest.NewKEK()
	sealed, err := c.root.Seal(kek)
	if err != nil {
		t.Fatal(err)
	}
	cert := c.root.Certificate()
	_, err = identity.OpenRoot(cert, sealed, keys(t, atrest.NewKEK()), c.signing())
	if !errors.Is(err, atrest.ErrSealed) {
		t.Errorf("decrypted with another key: got %v, want ErrSealed", err)
	}
	_, err = identity.OpenRoot(other.root.Certificate(), sealed, keys(t, kek), c.signing())
	if !errors.Is(err, atrest.ErrSealed) {
		t.Errorf("decrypted for another trust domain: got %v, want ErrSealed", err)
	}
	_, err = identity.OpenRoot(same.root.Certificate(), sealed, keys(t, kek), c.signing())
	wantErr(t, err, "does not match the private key")
	_, err = identity.OpenRoot(c.admin(t, "ada").Leaf(), sealed, keys(t, kek), c.signing())
	wantErr(t, err, "not a certificate authority")
	_, err = identity.OpenRoot(cert, sealed, atrest.KEKs{}, c.signing())
	wantErr(t, err, "key "+kek.ID()+" is required")
	_, err = c.root.Seal(atrest.KEK{})
	wantErr(t, err, "no key-encryption key")
	if _, err = keys(t, kek).Open("secret", trustDomain, sealed); !errors.Is(err, atrest.ErrSealed) {
		t.Errorf("decrypted for another purpose: got %v, want ErrSealed", err)
	}
	for i := range sealed {
		for _, damaged := range [][]byte{flip(sealed, i), sealed[:i]} {
			if _, err := keys(t, kek).Open("root-key", trustDomain, damaged); !errors.Is(err, atrest.ErrSealed) {
				t.Fatalf("damaged at byte %d: got %v, want ErrSealed", i, err)
			}
		}
	}
}

// flip returns b with one bit changed in byte i.
func flip(b []byte, i int) []byte {
	c := bytes.Clone(b)
	c[i] ^= 1
	return c
}

// TestTwoRoots checks that during a root rotation, servers are accepted by clients that trust or pin only one
// of the two roots.
func TestTwoRoots(t *testing.T) {
	old, next := newCluster(t, trustDomain), newCluster(t, trustDomain)
	key := newKey(t)
	var chain []*x509.Certificate
	for _, c := range []*cluster{next, old} {
		cert, err := c.root.SignIntermediate(key.Public(), serverA)
		wantErr(t, err, "")
		chain = append(chain, cert)
	}
	a, err := identity.NewAuthority(next.root.Certificate(), newPair(t, key, chain...), serverA, next.signing(), old.root.Certificate())
	wantErr(t, err, "")
	own, err := a.MakeServer()
	wantErr(t, err, "")
	server := must(t)(identity.ServerConfig(identity.Trust{
		TrustDomain: trustDomain, Now: next.clock, Certificate: func() (*tls.Certificate, error) { return own.TLS(), nil },
		Roots: func() []*x509.Certificate { return append(next.roots(), old.roots()...) },
	}))
	for name, c := range map[string]*cluster{"old": old, "new": next} {
		if err := connect(t, server, must(t)(identity.ClientConfig(c.trust(c.node(t, instance))))).err(); err != nil {
			t.Errorf("a client that knows the %s root: %v", name, err)
		}
		pinned := must(t)(identity.PinnedClientConfig(identity.PinOf(c.root.Certificate()), c.clock))
		released := pinned.Clone()
		released.NextProtos = []string{identity.ALPNHTTP2} // this client does not announce its pin
		accepted := 0
		for range 2 {
			if err := connect(t, server, pinned).err(); err != nil {
				t.Errorf("a client that pins the %s root: %v", name, err)
			}
		}
		for range 2 {
			if connect(t, server, released).err() == nil {
				accepted++
			}
		}
		if accepted != 1 {
			t.Errorf("a released client that pins the %s root succeeds %d times of 2, want once", name, accepted)
		}
	}
	if err := own.Chain[1].CheckSignatureFrom(old.root.Certificate()); err != nil {
		t.Errorf("an Envoy that knows only the old root cannot verify the server: %v", err)
	}
	svid, err := a.MakeSVID(identity.WorkloadID(trustDomain, "shop", "web"), identity.MaxWorkloadLife)
	wantErr(t, err, "")
	if err := svid.Chain[1].CheckSignatureFrom(next.root.Certificate()); err != nil || len(svid.Chain) != 2 {
		t.Errorf("a workload has a chain of %d, by the new root: %v", len(svid.Chain), err)
	}
	wantErr(t, a.Replace(next.root.Certificate(), a.Intermediate()), "")
	if own, err = a.MakeServer(); err != nil || len(own.Chain) != 3 {
		t.Errorf("after the old root is revoked, a server shows %d certificates: %v", len(own.Chain), err)
	}
}
