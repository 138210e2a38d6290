package identity_test

import (
	"testing"

	"github.com/ztmesh/ztmesh/identity"
)

// TestStatements checks that a signature is valid only for its digest and purpose, and only if the signer had
// a valid server intermediate from this root at the time.
func TestStatements(t *testing.T) {
	c, other := newCluster(t, trustDomain), newCluster(t, trustDomain)
	a := c.authority(t, serverA)
	digest := [32]byte{1, 2, 3}
	sig, by, err := a.SignStatement("backup", digest)
	if err != nil {
		t.Fatal(err)
	}
	root, now := c.root.Certificate(), by.NotBefore.Add(1)
	if server, err := identity.VerifyStatement("backup", digest, sig, by, root, now); err != nil || server != serverA {
		t.Errorf("a valid signature: got the server %q, %v", server, err)
	}
	for name, try := range map[string]func() (string, error){
		"another purpose": func() (string, error) { return identity.VerifyStatement("other", digest, sig, by, root, now) },
		"another digest":  func() (string, error) { return identity.VerifyStatement("backup", [32]byte{1, 2}, sig, by, root, now) },
		"changed":         func() (string, error) { return identity.VerifyStatement("backup", digest, flip(sig, 9), by, root, now) },
		"another root": func() (string, error) {
			return identity.VerifyStatement("backup", digest, sig, by, other.root.Certificate(), now)
		},
		"too late": func() (string, error) {
			return identity.VerifyStatement("backup", digest, sig, by, root, by.NotAfter.Add(1))
		},
		"by an admin": func() (string, error) {
			return identity.VerifyStatement("backup", digest, sig, c.admin(t, "ada").Leaf(), root, now)
		},
	} {
		if _, err := try(); err == nil {
			t.Errorf("%s: the signature is accepted", name)
		}
	}
}
