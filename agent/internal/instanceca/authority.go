// Package instanceca is the CA with which an instance's proxy terminates the TLS of its own application. It signs the
// certificates of external hosts for Envoy, and writes the trust bundles for the application.
//
// Invariants:
//   - The CA's key is generated here, and is stored only in a file that no other user can read. Envoy receives the
//     keys of the hosts' certificates, but not the CA's.
//   - The CA signs a name only while the accepted configuration lists it.
//   - The CA's certificate is in a trust bundle only after its key has been saved.
//
// The CA's certificate has no name constraints. They would change with the list of hosts, and each change would require
// a restart of the application.
package instanceca

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"time"

	"github.com/ztmesh/ztmesh/internal/disk/privatefile"
)

const (
	// commonName identifies an instance CA in the trust bundles.
	commonName = "ztmesh instance CA"
	// caLifetime exceeds the life of any instance, because replacing the CA requires a restart of the application.
	caLifetime = 20 * 365 * 24 * time.Hour
	// A host's certificate is replaced long before it expires, so that Envoy can do without its agent for weeks.
	hostLifetime = 30 * 24 * time.Hour
	hostRenewal  = 24 * time.Hour
	// backdating lets certificates stay valid if the clock is set back.
	backdating = 24 * time.Hour
)

// authority is the CA's certificate and key.
type authority struct{ tls.Certificate }

// loadAuthority returns the CA in a file. It creates the CA if the file does not exist.
func loadAuthority(path, workload string, now time.Time) (*authority, error) {
	text, err := privatefile.Read(path)
	if errors.Is(err, fs.ErrNotExist) {
		text, err = createAuthority(path, workload, now)
	}
	if err != nil {
		return nil, err
	}
	pair, err := tls.X509KeyPair(text, text)
	if err != nil {
		return nil, fmt.Errorf("%s is damaged: %w; delete the file to get a new CA, and then restart the application", path, err)
	}
	return &authority{pair}, nil
}

func createAuthority(path, workload string, now time.Time) ([]byte, error) {
	certificate, key, err := issue(&x509.Certificate{
		Subject:   pkix.Name{CommonName: commonName, OrganizationalUnit: []string{workload}, SerialNumber: rand.Text()},
		NotBefore: now.Add(-backdating), NotAfter: now.Add(caLifetime),
		IsCA: true, BasicConstraintsValid: true, MaxPathLenZero: true,
		KeyUsage: x509.KeyUsageCertSign, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth},
	}, nil)
	if err != nil {
		return nil, err
	}
	text := append(certificate, key...)
	return text, privatefile.Write(path, text)
}

// sign returns a certificate for one host name, and the certificate's key. Both are PEM-encoded.
func (a *authority) sign(host string, now time.Time) (certificate, key []byte, err error) {
	return issue(&x509.Certificate{
		Subject: pkix.Name{Organization: []string{"ztmesh"}}, DNSNames: []string{host},
		NotBefore: now.Add(-backdating), NotAfter: now.Add(hostLifetime), BasicConstraintsValid: true,
		KeyUsage: x509.KeyUsageDigitalSignature, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth},
	}, a)
}

// issue returns a certificate for a new key, and that key. The certificate is self-signed if the issuer is nil.
func issue(template *x509.Certificate, issuer *authority) (certificate, key []byte, err error) {
	private, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, nil, err
	}
	if issuer == nil {
		issuer = &authority{tls.Certificate{Leaf: template, PrivateKey: private}}
	}
	if certificate, err = x509.CreateCertificate(rand.Reader, template, issuer.Leaf, private.Public(), issuer.PrivateKey); err != nil {
		return nil, nil, err
	}
	if key, err = x509.MarshalPKCS8PrivateKey(private); err != nil {
		return nil, nil, err
	}
	return encodeCertificate(certificate), pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key}), nil
}

func encodeCertificate(der []byte) []byte {
	return pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})
}
