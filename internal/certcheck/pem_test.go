package certcheck_test

import (
	"bytes"
	"crypto/ed25519"
	"crypto/sha256"
	"crypto/x509"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/certcheck"
	"github.com/ztmesh/ztmesh/internal/zttest/mangle"
)

func wantProblem(t *testing.T, what string, err error, want string) {
	t.Helper()
	if (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
		t.Errorf("%s: the problem is %v, want %q", what, err, want)
	}
}

// TestCAs checks the reported problem and the re-encoded text for valid and invalid PEM.
func TestCAs(t *testing.T) {
	der := mangle.CA(t, "one", nil)
	one, padded := mangle.PEM(der), mangle.PEM(mangle.Padded(der))
	var all string
	for _, key := range mangle.Keys(t) {
		all += mangle.PEM(mangle.CA(t, "root", key))
	}
	for name, tt := range map[string]struct{ text, safe, problem string }{
		"every key type":   {all, all, ""},
		"comment and CRLF": {"# one\n" + strings.ReplaceAll(one, "\n", "\r\n"), one, ""},
		"PEM header":       {strings.Replace(one, "-\n", "-\nProc-Type: 4,ENCRYPTED\n\n", 1), one, ""},
		"duplicate":        {one + one, one, ""},
		"padded":           {one + padded, one, "certificate 2 is not valid DER (malformed signature)"},
		"only padded":      {padded, certcheck.NoCA, "certificate 1 is not valid DER"},
		"noncharacter":     {mangle.PEM(mangle.CA(t, "\uffff", nil)), certcheck.NoCA, "malformed issuer"},
		"huge":             {mangle.PEM(mangle.CA(t, strings.Repeat("a", 40<<10), nil)), certcheck.NoCA, "the limit is 65536"},
		"trailing text":    {one + "junk", one, "not valid PEM"},
		"damaged block":    {"-----BEGIN CERTIFICATE-----\n!\n-----END CERTIFICATE-----\n" + one, one, "not valid PEM"},
		"other block":      {strings.ReplaceAll(one, "CERTIFICATE", "X509 CRL") + one, one, `has type "X509 CRL"`},
		"too many":         {strings.Repeat(one, 257), one, "more than 256"},
		"blank":            {" \n", certcheck.NoCA, "no certificates"},
	} {
		safe, err := certcheck.CAs(tt.text)
		wantProblem(t, name, err, tt.problem)
		if safe != tt.safe {
			t.Errorf("%s: proxies would receive\n%s", name, safe)
		}
	}
}

// TestNoCA checks that the key of NoCA is a hash, so that nobody can have its private key.
func TestNoCA(t *testing.T) {
	certificates, err := certcheck.DecodePEM(certcheck.NoCA)
	if err != nil {
		t.Fatal(err)
	}
	c, err := x509.ParseCertificate(certificates[0])
	if err != nil {
		t.Fatal(err)
	}
	if hash := sha256.Sum256([]byte("ztmesh: nobody has this key")); !bytes.Equal(c.PublicKey.(ed25519.PublicKey), hash[:]) {
		t.Errorf("the key is %x", c.PublicKey)
	}
}
