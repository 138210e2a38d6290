package atrest

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/internal/disk/privatefile"
)

// CreateKeyFile writes keys to a new key file. It never replaces an existing file, because data encrypted
// with that file's keys would be lost.
func CreateKeyFile(path string, keys KEKs) error {
	if keys.IsZero() {
		return errors.New("save key-encryption key: no key was provided")
	}
	if err := privatefile.Create(path, keys.Text().Reveal()); err != nil {
		return fmt.Errorf("save key-encryption key: %w", err)
	}
	return nil
}

// AddToKeyFile adds a key to the beginning of the key file at path, creating the file if necessary. It does
// nothing if the file already contains the key.
func AddToKeyFile(path string, key KEK) error {
	keys, err := KeyFile(path).Read(context.Background())
	if errors.Is(err, fs.ErrNotExist) {
		keys, err = KEKs{}, nil
	}
	if err != nil {
		return err
	}
	if _, ok := keys.Find(key.ID()); ok {
		return nil
	}
	if keys, err = NewKEKs(append([]KEK{key}, keys.list...)...); err != nil {
		return fmt.Errorf("key file %s: %w", path, err)
	}
	return privatefile.Write(path, keys.Text().Reveal())
}

// RemoveFromKeyFile removes the key with the given ID from the key file at path. It returns an error instead
// of removing the last key.
func RemoveFromKeyFile(path, id string) error {
	keys, err := KeyFile(path).Read(context.Background())
	if err != nil {
		return err
	}
	if _, ok := keys.Find(id); !ok {
		return fmt.Errorf("key file %s does not contain key %q; it contains %s", path, id, strings.Join(keys.IDs(), ", "))
	}
	if len(keys.list) == 1 {
		return fmt.Errorf("cannot remove the only key from key file %s", path)
	}
	rest := slices.DeleteFunc(keys.list, func(k KEK) bool { return k.ID() == id })
	return privatefile.Write(path, KEKs{rest}.Text().Reveal())
}
