package datadir

import "github.com/ztmesh/ztmesh/identity"

// FirstAdmin is the name of the admin that a new cluster starts with.
const FirstAdmin = "admin"

// placeholderServer is the address in a new credential file. When the server runs, it replaces the
// placeholder with its real address.
const placeholderServer = "127.0.0.1:7400"

// WriteAdminFile issues a certificate for the first admin's key, and writes the credential to a contexts file.
func WriteAdminFile(path string, root *identity.Root, key identity.PrivateKey) error {
	chain, err := root.IssueAdmin(key.Public(), FirstAdmin)
	if err != nil {
		return err
	}
	pem, err := key.PEM()
	if err != nil {
		return err
	}
	contexts := &identity.Contexts{}
	contexts.Put(identity.Context{
		Name: root.TrustDomain(), TrustDomain: root.TrustDomain(),
		Servers:     []string{placeholderServer},
		Roots:       string(identity.EncodeDER([][]byte{root.Certificate().Raw})),
		Certificate: string(identity.EncodePEM(chain)),
		Key:         identity.ContextKey(pem.Reveal()),
	})
	return identity.SaveContexts(path, contexts)
}

// DefaultAdminFile returns the default path for the first admin's credential, which Init writes next to the
// data directory.
func DefaultAdminFile(dataDir string) string { return beside(dataDir, ".admin.yaml") }
