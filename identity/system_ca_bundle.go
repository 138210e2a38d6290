package identity

import (
	"os"
	"slices"
)

// publicRoots lists the files in which Linux distributions store public CA certificates. crypto/x509 uses the
// same list.
var publicRoots = []string{
	"/etc/ssl/certs/ca-certificates.crt",                // Debian, Ubuntu, Alpine
	"/etc/pki/tls/certs/ca-bundle.crt",                  // Fedora, RHEL 6
	"/etc/ssl/ca-bundle.pem",                            // openSUSE
	"/etc/pki/tls/cacert.pem",                           // OpenELEC
	"/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem", // RHEL 7
	"/etc/ssl/cert.pem",                                 // Alpine
}

// PublicRoots returns the path of this host's PEM bundle of public CA certificates, or "" if there is none.
// Proxies use the bundle to verify servers outside the mesh.
func PublicRoots() string {
	i := slices.IndexFunc(publicRoots, func(name string) bool {
		info, err := os.Stat(name)
		return err == nil && info.Mode().IsRegular() && info.Size() > 0
	})
	if i < 0 {
		return ""
	}
	return publicRoots[i]
}
