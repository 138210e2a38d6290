package instanceca

import (
	"bytes"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"syscall"

	"software.sslmate.com/src/go-pkcs12"

	"github.com/ztmesh/ztmesh/internal/wire/trustfiles"
)

// collectRoots returns the distinct certificates for the trust bundles as DER. The CA may be nil.
func collectRoots(ca *authority, files []string, additional string) (roots [][]byte, err error) {
	text := []byte(additional)
	for _, file := range files {
		content, err := os.ReadFile(file)
		if err != nil {
			return nil, fmt.Errorf("read the system's roots: %w", err)
		}
		text = append(append(text, '\n'), content...)
	}
	if ca != nil {
		// Bundles with only this CA would break the application's calls to all other servers.
		if block, _ := pem.Decode(text); block == nil {
			return nil, errors.New("the host has no system roots; install the package ca-certificates, or set the agent's public-roots")
		}
		text = append(encodeCertificate(ca.Leaf.Raw), text...)
	}
	seen := map[string]bool{}
	for block, rest := pem.Decode(text); block != nil; block, rest = pem.Decode(rest) {
		if block.Type == "CERTIFICATE" && !seen[string(block.Bytes)] {
			seen[string(block.Bytes)], roots = true, append(roots, block.Bytes)
		}
	}
	return roots, nil
}

// WriteInitialBundles writes bundles with only the system's roots to a pod's volume, unless they exist. The pod's
// application may start before the pod has a configuration.
func WriteInitialBundles(dir string, rootFiles []string) error {
	if isRegular(filepath.Join(dir, trustfiles.Bundle)) {
		return nil
	}
	roots, err := collectRoots(nil, rootFiles, "")
	if err != nil {
		return err
	}
	return writeBundles(dir, roots)
}

// RemoveFromBundles removes the instance CA from the trust bundles in a directory, and reports whether the directory has
// bundles. The other roots stay, because applications may still read the files. It needs neither the CA's key nor the
// system's roots.
func RemoveFromBundles(dir string) (found bool, err error) {
	path := filepath.Join(dir, trustfiles.Bundle)
	if !isRegular(path) {
		return false, nil
	}
	roots, err := collectRoots(nil, []string{path}, "")
	if err != nil {
		return true, err
	}
	others := slices.DeleteFunc(slices.Clone(roots), func(der []byte) bool {
		c, err := x509.ParseCertificate(der)
		return err == nil && c.Subject.CommonName == commonName
	})
	if len(others) == len(roots) {
		return true, nil
	}
	if err := checkDir(dir); err != nil {
		return true, err
	}
	return true, writeBundles(dir, others)
}

// writeBundles makes the trust bundles in a directory contain exactly the given certificates.
func writeBundles(dir string, roots [][]byte) error {
	var text []byte
	for _, der := range roots {
		text = append(text, encodeCertificate(der)...)
	}
	store, err := javaStore(roots)
	if err == nil {
		err = writePublic(filepath.Join(dir, trustfiles.JavaStore), store)
	}
	if err != nil {
		return err
	}
	return writePublic(filepath.Join(dir, trustfiles.Bundle), text) // last, because its presence stands for both files
}

// javaStore returns a PKCS #12 trust store that has no password.
func javaStore(roots [][]byte) ([]byte, error) {
	var entries []pkcs12.TrustStoreEntry
	for i, der := range roots {
		// Java keeps only one entry for each name, and several roots can have the same subject.
		if c, err := x509.ParseCertificate(der); err == nil {
			entries = append(entries, pkcs12.TrustStoreEntry{Cert: c, FriendlyName: fmt.Sprint("root-", i)})
		}
	}
	return pkcs12.Passwordless.EncodeTrustStoreEntries(entries, "")
}

func isRegular(path string) bool {
	info, err := os.Lstat(path)
	return err == nil && info.Mode().IsRegular()
}

// makePublicDir creates a directory that every user can read, regardless of the umask. It leaves an existing directory
// unchanged, but applies checkDir to it.
func makePublicDir(dir string) error {
	err := os.Mkdir(dir, 0o755)
	if errors.Is(err, fs.ErrExist) {
		return checkDir(dir)
	} else if err != nil {
		return err
	}
	return os.Chmod(dir, 0o755)
}

// checkDir returns an error if another user than root controls a directory, or the symbolic link that leads to it. Such a
// user could choose whom the application trusts, and where the agent writes.
func checkDir(dir string) error {
	for _, stat := range []func(string) (fs.FileInfo, error){os.Lstat, os.Stat} {
		info, err := stat(filepath.Clean(dir))
		if err != nil {
			return err
		}
		if owner := int(info.Sys().(*syscall.Stat_t).Uid); owner != 0 && owner != os.Geteuid() {
			return fmt.Errorf("%s belongs to user %d", dir, owner)
		}
		if info.IsDir() && info.Mode()&0o022 != 0 {
			return fmt.Errorf("other users can write to %s", dir)
		}
	}
	return nil
}

// writePublic atomically replaces a file with one that every user can read. It writes nothing if the file has that
// content already.
func writePublic(path string, content []byte) error {
	if isRegular(path) {
		if current, err := os.ReadFile(path); err == nil && bytes.Equal(current, content) {
			return nil
		}
	}
	f, err := os.CreateTemp(filepath.Dir(path), ".new-*")
	if err != nil {
		return err
	}
	defer func() { _ = os.Remove(f.Name()) }() // fails after the rename
	_, err = f.Write(content)
	if err := errors.Join(err, f.Chmod(0o644), f.Sync(), f.Close()); err != nil {
		return err
	}
	return os.Rename(f.Name(), path)
}
