package datadir

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/hkdf"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/disk/privatefile"
)

// Joining returns the path of the file that lets an unfinished join be resumed. See JoinKey.
func (d Dir) Joining() string { return d.Path("joining") }

// JoinKey returns the key with which a server joins a cluster. Each attempt with the same directory and the
// same join token gets the same key, so the cluster can recognize a repeated attempt.
//
// The key is derived from the join token and a random salt, and only the salt is stored. The key itself cannot
// be stored, because the server may not have a key-encryption key yet.
func (d Dir) JoinKey(token identity.Token) (identity.PrivateKey, error) {
	salt, err := os.ReadFile(d.Joining())
	if errors.Is(err, fs.ErrNotExist) {
		salt = []byte(rand.Text())
		err = privatefile.Write(d.Joining(), salt)
	}
	if err != nil {
		return identity.PrivateKey{}, err
	}
	scalar, err := hkdf.Key(sha256.New, []byte(token.Reveal()), salt, "ztmesh joining server key", 32)
	if err != nil {
		return identity.PrivateKey{}, err
	}
	key, err := ecdsa.ParseRawPrivateKey(elliptic.P256(), scalar)
	if err != nil {
		return identity.PrivateKey{}, err
	}
	der, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return identity.PrivateKey{}, err
	}
	return identity.ParseKey(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der}))
}

// JoinedWith reports whether the directory holds a server that joined with the given token and has not been
// started yet.
func (d Dir) JoinedWith(token identity.Token) bool {
	s, err := d.loadServerFile()
	return err == nil && s.JoinToken == token.ID && !s.Opened
}

// CheckNoRemains returns an error if the directory contains files of an earlier server that would keep a new
// server from starting.
func (d Dir) CheckNoRemains() error {
	for _, path := range []string{d.Log(), d.JWTKeys(), d.Acked(), d.Marks(), d.Diverged(), d.Reseed(), d.Recovery()} {
		if _, err := os.Lstat(path); err == nil {
			return fmt.Errorf("%s belongs to an earlier server; choose another data directory, or pass --replace to move that server's files aside", path)
		}
	}
	return nil
}

// CheckAdopt returns an error if Adopt would be unable to create the key file.
func (k *Keyring) CheckAdopt() error {
	path, ok := k.Source.File()
	if !ok || !k.Keys().IsZero() {
		return nil
	}
	probe := path + ".probe-" + rand.Text()
	err := os.MkdirAll(filepath.Dir(path), 0o700)
	if err == nil {
		err = privatefile.Create(probe, []byte("probe"))
	}
	if err == nil {
		return os.Remove(probe)
	}
	if pathErr, ok := errors.AsType[*fs.PathError](err); ok { // omit the name of the temporary file
		err = pathErr.Err
	}
	return fmt.Errorf("cannot create the key-encryption key file %s: %w; check the directory's permissions and free space, "+
		"or choose another file with --kek file:PATH", path, err)
}
