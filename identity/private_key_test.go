package identity_test

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"testing"

	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/identity/atrest"
)

func TestKeyPairFile(t *testing.T) {
	c := newCluster(t, trustDomain)
	path := filepath.Join(t.TempDir(), "node.pem")
	for range 2 { // the second file replaces the first
		want := c.server(t, serverA)
		if err := want.Save(path); err != nil {
			t.Fatal(err)
		}
		got, err := identity.LoadKeyPair(path)
		if err != nil {
			t.Fatal(err)
		}
		if len(got.Chain) != 3 || !got.Leaf().Equal(want.Leaf()) || !got.NotAfter().Equal(want.NotAfter()) {
			t.Error("the key pair in the file is not the one that was saved")
		}
	}
	if err := os.Chmod(path, 0o644); err != nil {
		t.Fatal(err)
	}
	_, err := identity.LoadKeyPair(path)
	wantErr(t, err, "must be a regular file with mode 0600")

	a, b := c.admin(t, "ada"), c.admin(t, "bob")
	_, err = identity.NewKeyPair(a.Key, b.Chain)
	wantErr(t, err, "does not match the private key")
	_, err = identity.NewKeyPair(a.Key, nil)
	wantErr(t, err, "chain is empty")
	_, err = identity.ParseKeyPair(identity.EncodePEM(a.Chain))
	wantErr(t, err, "not a private key")
}

func newDataKeys(t *testing.T) *atrest.DataKeys {
	t.Helper()
	d, err := atrest.NewDataKeys("", trustDomain, serverA, atrest.NewKEK())
	if err != nil {
		t.Fatal(err)
	}
	return d
}

func TestSealedKeyPair(t *testing.T) {
	c := newCluster(t, trustDomain)
	d := newDataKeys(t)
	path := filepath.Join(t.TempDir(), "pair")
	want := c.server(t, serverA)
	if err := want.SaveSealed(path, d); err != nil {
		t.Fatal(err)
	}
	got, err := identity.LoadSealedKeyPair(path, d)
	if err != nil || !got.Leaf().Equal(want.Leaf()) {
		t.Fatal(err)
	}
	if _, err := identity.LoadSealedKeyPair(path, newDataKeys(t)); !errors.Is(err, atrest.ErrSealed) {
		t.Errorf("with the data keys of another server: got %v, want ErrSealed", err)
	}
	content, err := os.ReadFile(path)
	if err != nil || bytes.Contains(content, []byte("PRIVATE")) || bytes.Contains(content, scalarOf(t, want.Key)) {
		t.Errorf("the file has the key in plain text, or %v", err)
	}
}

func TestCertificateEncodings(t *testing.T) {
	chain := newCluster(t, trustDomain).server(t, serverA).Chain
	fromDER, err := identity.ParseDER(identity.DER(chain))
	if err != nil || !bytes.Equal(identity.EncodePEM(fromDER), identity.EncodePEM(chain)) {
		t.Errorf("DER: %v", err)
	}
	text := identity.EncodePEM(chain)
	fromPEM, err := identity.ParsePEM(append(text, '\n'))
	if err != nil || len(fromPEM) != 3 {
		t.Errorf("PEM: got %d certificates, %v, want 3", len(fromPEM), err)
	}
	for _, bad := range []string{"", "\n", "x", string(text) + "x", string(text[:len(text)-2]), "-----BEGIN PRIVATE KEY-----\nAA==\n-----END PRIVATE KEY-----\n"} {
		if _, err := identity.ParsePEM([]byte(bad)); err == nil {
			t.Errorf("%.40q is accepted as certificates", bad)
		}
	}
	if _, err := identity.ParseDER([][]byte{{1}}); err == nil {
		t.Error("invalid DER is accepted")
	}
}
