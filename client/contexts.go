package client

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/ztmesh/ztmesh/identity"
)

// DefaultContextsFile returns the path of the contexts file that ztctl uses by default. On Linux,
// the path is ~/.config/ztmesh/contexts.yaml unless XDG_CONFIG_HOME is set.
// Unlike ztctl, the function ignores ZTCTL_CONFIG.
func DefaultContextsFile() (string, error) {
	dir, err := os.UserConfigDir()
	if err != nil {
		return "", err
	}
	return filepath.Join(dir, "ztmesh", "contexts.yaml"), nil
}

// LoadContext returns the named context in a contexts file. If the name is empty, it returns the file's
// current context. It returns a [NoContextError] if the file or the context does not exist. Other errors come
// from [identity.LoadContexts].
func LoadContext(contextsFile, name string) (identity.Context, error) {
	all, err := identity.LoadContexts(contextsFile)
	if errors.Is(err, fs.ErrNotExist) {
		return identity.Context{}, &NoContextError{File: contextsFile, Name: name, FileMissing: true}
	}
	if err != nil {
		return identity.Context{}, err
	}
	x, ok := all.Find(name)
	if !ok {
		return x, &NoContextError{File: contextsFile, Name: name, FileEmpty: len(all.Contexts) == 0}
	}
	return x, nil
}

// NoContextError reports that a contexts file does not contain the requested context.
type NoContextError struct {
	File        string // path of the contexts file
	Name        string // requested context; empty for the current context
	FileMissing bool   // the file does not exist
	FileEmpty   bool   // the file exists but contains no contexts
}

func (e *NoContextError) Error() string {
	switch {
	case e.FileMissing:
		return fmt.Sprintf("no context: %s does not exist", e.File)
	case e.FileEmpty:
		return fmt.Sprintf("no context: %s is empty", e.File)
	case e.Name != "":
		return fmt.Sprintf("no context %q in %s", e.Name, e.File)
	}
	return fmt.Sprintf("%s contains contexts, but no current context is selected", e.File)
}

// NewContext returns an unnamed context for a private key and the certificate that the cluster issued for
// that key. The chain and roots parameters are DER certificates, as returned by AddAdmin.
func NewContext(trustDomain string, servers []string, key identity.PrivateKey, chain, roots [][]byte) (identity.Context, error) {
	var x identity.Context
	certs, err := identity.ParseDER(chain)
	if err != nil {
		return x, err
	}
	anchors, err := identity.ParseDER(roots)
	if err != nil {
		return x, err
	}
	if _, err := identity.NewKeyPair(key, certs); err != nil {
		return x, err
	}
	secret, err := key.PEM()
	if err != nil {
		return x, err
	}
	return identity.Context{
		TrustDomain: trustDomain, Servers: servers,
		Roots: string(identity.EncodePEM(anchors)), Certificate: string(identity.EncodePEM(certs)), Key: identity.ContextKey(secret.Reveal()),
	}, nil
}
