package certcheck

import (
	"bytes"
	"crypto"
	"crypto/ecdsa"
	"crypto/rsa"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"
)

const (
	maxChain         = 10
	minServerRSABits = 2048 // the smallest key that Envoy serves with
	// clockSkew is how far in the future the validity period of a new certificate may start.
	clockSkew = 5 * time.Minute
	// mustStaple is the TLS feature extension (RFC 7633). Envoy rejects such a certificate without an OCSP response.
	mustStaple = "1.3.6.1.5.5.7.1.24"
)

// KeyPair is the certificate chain and private key of a TLS server or client, in a form that Envoy accepts.
type KeyPair struct {
	Leaf  *x509.Certificate
	Chain []byte // PEM, starting with the leaf
	Key   []byte // PEM, in PKCS #8
}

// ParseKeyPair validates PEM text that contains a certificate chain and its private key. The key may be anywhere in
// the text. No error quotes the key.
func ParseKeyPair(text []byte) (*KeyPair, error) { return parseKeyPair(text, checkServerLeaf) }

// ParseUnnamedKeyPair is like ParseKeyPair, but also accepts a certificate that names only IP addresses or URIs.
func ParseUnnamedKeyPair(text []byte) (*KeyPair, error) { return parseKeyPair(text, checkServerUse) }

// ParseClientKeyPair is like ParseKeyPair for the certificate of a TLS client, which needs no DNS name.
func ParseClientKeyPair(text []byte) (*KeyPair, error) { return parseKeyPair(text, checkClientLeaf) }

func parseKeyPair(text []byte, checkLeaf func(*x509.Certificate) error) (*KeyPair, error) {
	certificates, key, err := decodeKeyPair(text)
	if err != nil {
		return nil, err
	}
	pair := &KeyPair{}
	var chain []*x509.Certificate
	for i, der := range certificates {
		c, err := parse(der)
		if err != nil {
			return nil, fmt.Errorf("certificate %d %w", i+1, err)
		}
		chain = append(chain, c)
		pair.Chain = append(pair.Chain, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})...)
	}
	pair.Leaf = chain[0]
	if err := checkOrder(chain, key); err != nil {
		return nil, err
	}
	if err := checkLeaf(pair.Leaf); err != nil {
		return nil, err
	}
	der, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return nil, errUnreadableKey
	}
	pair.Key = pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der})
	return pair, nil
}

var errUnreadableKey = errors.New("the private key cannot be parsed; provide an RSA or ECDSA key in PKCS #1, PKCS #8 or SEC 1 format")

// decodeKeyPair returns the distinct certificates and the only key in PEM text.
func decodeKeyPair(text []byte) (certificates [][]byte, key crypto.Signer, err error) {
	// Concatenated files may lack a final newline, or start with a byte order mark.
	text = []byte(strings.NewReplacer("\ufeff", "", "----------BEGIN ", "-----\n-----BEGIN ").Replace(string(text)))
	blocks := 0
	for block, rest := pem.Decode(text); block != nil; block, rest = pem.Decode(rest) {
		switch blocks++; {
		case block.Type == "CERTIFICATE":
			if !slices.ContainsFunc(certificates, func(der []byte) bool { return bytes.Equal(der, block.Bytes) }) {
				certificates = append(certificates, block.Bytes)
			}
		case block.Type == "EC PARAMETERS", block.Type == "DH PARAMETERS": // OpenSSL writes them next to keys
		case strings.HasSuffix(block.Type, "CERTIFICATE REQUEST"):
			return nil, nil, errors.New("the value contains a certificate request; provide the certificate that the CA issued for it")
		case !strings.HasSuffix(block.Type, "PRIVATE KEY"):
			return nil, nil, fmt.Errorf("PEM block %d is neither a certificate nor a private key; remove it", blocks)
		default:
			next, err := decodeKey(block)
			if err != nil {
				return nil, nil, err
			}
			if key != nil && !matches(key, next.Public()) {
				return nil, nil, errors.New("the value contains several private keys; provide only the key of the certificate")
			}
			key = next
		}
	}
	switch {
	case bytes.Count(text, []byte("-----BEGIN ")) > blocks: // pem.Decode silently skips damaged blocks
		return nil, nil, errors.New("a PEM block is damaged or incomplete; check that its line breaks and its END line are intact")
	case blocks == 0:
		return nil, nil, errors.New("the value is not PEM text; convert a PKCS #12 file with \"openssl pkcs12 -noenc\", or a DER file with \"openssl x509 -inform der\"")
	case len(certificates) == 0:
		return nil, nil, errors.New("the value contains no certificate; provide both the certificate chain and the private key")
	case key == nil:
		return nil, nil, errors.New("the value contains no private key; provide both the certificate chain and the private key")
	case len(certificates) > maxChain:
		return nil, nil, fmt.Errorf("the value contains more than %d certificates; provide only the server's certificate and its intermediates", maxChain)
	}
	return certificates, key, nil
}

// decodeKey parses a private key. It tries every format, because some programs write the wrong block type.
func decodeKey(block *pem.Block) (crypto.Signer, error) {
	if block.Type == "ENCRYPTED PRIVATE KEY" || strings.Contains(block.Headers["Proc-Type"], "ENCRYPTED") {
		return nil, errors.New("the private key is encrypted; decrypt it with \"openssl pkey -in FILE\"")
	}
	parsed, err := x509.ParsePKCS8PrivateKey(block.Bytes)
	if err != nil {
		parsed, err = x509.ParsePKCS1PrivateKey(block.Bytes)
	}
	if err != nil {
		parsed, err = x509.ParseECPrivateKey(block.Bytes)
	}
	if err != nil {
		return nil, errUnreadableKey
	}
	switch key := parsed.(type) {
	case *rsa.PrivateKey:
		if bits := key.N.BitLen(); bits < minServerRSABits {
			return nil, fmt.Errorf("the RSA key has %d bits; use a key with at least %d bits", bits, minServerRSABits)
		}
		if len(key.Primes) > 2 {
			return nil, errors.New("the RSA key has more than two primes, which Envoy does not support; generate a regular key")
		}
		return key, nil
	case *ecdsa.PrivateKey:
		if key.Params().BitSize < 256 {
			return nil, fmt.Errorf("the ECDSA key uses the curve %s; use P-256, P-384 or P-521", key.Params().Name)
		}
		return key, nil
	}
	return nil, errors.New("the private key has a type that Envoy does not support, such as Ed25519; use an RSA or ECDSA key")
}

// matches reports whether a public key belongs to a result of decodeKey.
func matches(key crypto.Signer, public crypto.PublicKey) bool {
	return key.Public().(interface{ Equal(crypto.PublicKey) bool }).Equal(public)
}

// checkOrder returns an error unless the chain starts with the key's certificate, and every other certificate is the
// issuer of an earlier one. A chain may branch, because of cross-signed certificates.
func checkOrder(chain []*x509.Certificate, key crypto.Signer) error {
	const order = "put the server's certificate first, followed by each certificate's issuer"
	switch at := slices.IndexFunc(chain, func(c *x509.Certificate) bool { return matches(key, c.PublicKey) }); {
	case at < 0:
		return errors.New("the private key does not match the certificate; provide the key for which the certificate was issued")
	case at > 0:
		return fmt.Errorf("the certificates are in the wrong order, because the private key belongs to certificate %d; %s", at+1, order)
	}
	for i := 1; i < len(chain); i++ {
		if !slices.ContainsFunc(chain[:i], func(c *x509.Certificate) bool { return c.Issuer.String() == chain[i].Subject.String() }) {
			return fmt.Errorf("the certificates are in the wrong order or unrelated, because certificate %d issued none of those before it; %s", i+1, order)
		}
	}
	return nil
}

// checkServerLeaf returns an error for a certificate that Envoy or its clients would reject for any host.
func checkServerLeaf(c *x509.Certificate) error {
	if len(c.DNSNames) == 0 {
		return errNoDNSName
	}
	return checkServerUse(c)
}

var errNoDNSName = errors.New("the certificate has no DNS name in its subjectAltName extension, and clients ignore the common name; request a certificate that lists the hosts")

// checkServerUse is like checkServerLeaf, but accepts other names in place of a DNS name.
func checkServerUse(c *x509.Certificate) error {
	usable := func(u x509.ExtKeyUsage) bool { return u == x509.ExtKeyUsageServerAuth || u == x509.ExtKeyUsageAny }
	switch part := malformedLeafPart(c); {
	case len(c.DNSNames)+len(c.IPAddresses)+len(c.URIs) == 0:
		return errNoDNSName
	case part != "":
		return fmt.Errorf("the certificate's %s extension is invalid for a TLS server; request a server certificate", part)
	case len(c.ExtKeyUsage)+len(c.UnknownExtKeyUsage) > 0 && !slices.ContainsFunc(c.ExtKeyUsage, usable):
		return errors.New("the certificate's extended key usage lacks serverAuth; request a server certificate")
	case slices.ContainsFunc(c.Extensions, func(e pkix.Extension) bool { return e.Id.String() == mustStaple }):
		return errors.New("the certificate requires OCSP stapling, which gateways do not provide; request a certificate without must-staple")
	}
	return nil
}

// checkClientLeaf returns an error for a client certificate that Envoy or servers would reject.
func checkClientLeaf(c *x509.Certificate) error {
	usable := func(u x509.ExtKeyUsage) bool { return u == x509.ExtKeyUsageClientAuth || u == x509.ExtKeyUsageAny }
	switch {
	case malformedLeafPart(c) == "keyUsage":
		return errors.New("the certificate's keyUsage extension does not allow signatures; request a client certificate")
	case len(c.ExtKeyUsage)+len(c.UnknownExtKeyUsage) > 0 && !slices.ContainsFunc(c.ExtKeyUsage, usable):
		return errors.New("the certificate's extended key usage lacks clientAuth; request a client certificate")
	case slices.ContainsFunc(c.Extensions, func(e pkix.Extension) bool { return e.Id.String() == mustStaple }):
		return errors.New("the certificate requires OCSP stapling, which proxies do not provide; request a certificate without must-staple")
	}
	return nil
}

// ValidFor returns an error unless clients accept the certificate for all of the hosts at the given time. It does not
// check who issued the certificate.
func (p *KeyPair) ValidFor(hosts []string, now time.Time) error {
	switch missing := Uncovered(p.Leaf, hosts); {
	case now.After(p.Leaf.NotAfter):
		return fmt.Errorf("the certificate expired at %s; provide a current certificate", p.Leaf.NotAfter.UTC().Format(time.RFC3339))
	case now.Add(clockSkew).Before(p.Leaf.NotBefore):
		return fmt.Errorf("the certificate is not valid before %s; provide it after that time", p.Leaf.NotBefore.UTC().Format(time.RFC3339))
	case len(missing) > 0:
		return fmt.Errorf("the certificate does not cover the host %s, because it is valid only for %.200q; a wildcard matches exactly one label",
			missing[0], strings.Join(p.Leaf.DNSNames, ", "))
	}
	return nil
}

// Uncovered returns the hosts for which a certificate has no DNS name. Only the same wildcard covers a wildcard.
func Uncovered(c *x509.Certificate, hosts []string) []string {
	return slices.DeleteFunc(slices.Clone(hosts), func(host string) bool {
		_, parent, _ := strings.Cut(host, ".")
		return slices.ContainsFunc(c.DNSNames, func(name string) bool {
			return strings.EqualFold(name, host) || strings.EqualFold(name, "*."+parent)
		})
	})
}

// PEM returns the chain followed by the key.
func (p *KeyPair) PEM() []byte { return slices.Concat(p.Chain, p.Key) }

// SplitKeyPair returns the two parts of a result of KeyPair.PEM, without validating them again.
func SplitKeyPair(text []byte) (chain, key []byte) {
	at := max(0, bytes.LastIndex(text, []byte("-----BEGIN ")))
	return text[:at:at], text[at:]
}

// Leaf parses the first certificate of a KeyPair.Chain.
func Leaf(chain []byte) (*x509.Certificate, error) {
	block, _ := pem.Decode(chain)
	if block == nil {
		return nil, errors.New("the chain is not PEM text")
	}
	return x509.ParseCertificate(block.Bytes)
}
