package instanceca

import (
	"crypto/tls"
	"crypto/x509"
	"os"
	"path/filepath"
	"testing"
	"time"
)

// TestReleasedAuthority checks that the CA of an agent of release c678d4a8 still signs certificates that its applications trust.
func TestReleasedAuthority(t *testing.T) {
	text, err := os.ReadFile("../../testdata/c678d4a8/instance-ca.pem")
	check(t, err)
	file, now := filepath.Join(t.TempDir(), "instance-ca.pem"), time.Date(2027, 1, 4, 11, 36, 0, 0, time.UTC)
	check(t, os.WriteFile(file, text, 0o600))
	ca, err := loadAuthority(file, "shop/orders", now)
	check(t, err)
	certificate, key, err := ca.sign("api.pay.example", now)
	check(t, err)
	pair, err := tls.X509KeyPair(certificate, key)
	check(t, err)
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(text)
	_, err = pair.Leaf.Verify(x509.VerifyOptions{DNSName: "api.pay.example", Roots: roots, CurrentTime: now})
	check(t, err)
}
