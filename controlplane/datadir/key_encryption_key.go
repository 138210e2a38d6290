package datadir

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"sync"

	"github.com/ztmesh/ztmesh/identity/atrest"
	"github.com/ztmesh/ztmesh/internal/failpoint"
	"github.com/ztmesh/ztmesh/store/state"
)

// Keyring holds a server's key-encryption keys and their source.
type Keyring struct {
	Source atrest.KeySource
	// neededIDs returns the IDs of the keys that encrypt data on this server. The field is nil until Open
	// sets it.
	neededIDs func() []string

	sourceMu sync.Mutex // held while the source is read or its file is written

	mu   sync.Mutex // guards keys; not held while the source is read
	keys atrest.KEKs
}

// keySource parses a key source. An empty string selects the default for the data directory.
func keySource(text string, d Dir) (atrest.KeySource, error) {
	if text == "" {
		text = DefaultKEK(string(d))
	}
	source, err := atrest.ParseKeySource(text)
	if err != nil {
		return source, err
	}
	if path, ok := source.File(); ok {
		return source, d.CheckOutside("key file", path)
	}
	return source, nil
}

// OpenKeyring reads the keys from a source. An empty source selects the default for the data directory.
func OpenKeyring(ctx context.Context, text string, d Dir) (*Keyring, error) {
	source, err := keySource(text, d)
	if err != nil {
		return nil, err
	}
	k := &Keyring{Source: source}
	if err := k.Reload(ctx); errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("%w; specify the key source with --kek", err)
	} else if err != nil {
		return nil, err
	}
	return k, nil
}

// NewKeyring returns a keyring that holds keys and has no source.
func NewKeyring(keys atrest.KEKs) *Keyring { return &Keyring{keys: keys} }

// CreateKeyring is like OpenKeyring, but for a new cluster. If the source is a missing file, it creates the
// file with a new key.
func CreateKeyring(ctx context.Context, text string, d Dir) (*Keyring, error) {
	source, err := keySource(text, d)
	if err != nil {
		return nil, err
	}
	if path, ok := source.File(); ok {
		if _, err := os.Lstat(path); errors.Is(err, fs.ErrNotExist) {
			if err := writeKeyFile(path, atrest.NewKEK()); err != nil {
				return nil, err
			}
		}
	}
	return OpenKeyring(ctx, text, d)
}

// OpenKeyringToJoin is like OpenKeyring, but for a joining server. If the key source is a file that does not
// exist, it returns an empty keyring. The server then receives the cluster's key-encryption key when it
// joins, and Adopt creates the file with that key.
func OpenKeyringToJoin(ctx context.Context, text string, d Dir) (*Keyring, error) {
	source, err := keySource(text, d)
	if err != nil {
		return nil, err
	}
	if path, ok := source.File(); ok {
		if _, err := os.Lstat(path); errors.Is(err, fs.ErrNotExist) {
			return &Keyring{Source: source}, nil
		}
	}
	return OpenKeyring(ctx, text, d)
}

// Adopt writes the key received from the cluster to the key file, unless the keyring already has a key.
func (k *Keyring) Adopt(handed []byte) error {
	path, ok := k.Source.File()
	if !ok || !k.Keys().IsZero() {
		return nil
	}
	kek, err := atrest.KEKFromBytes(handed)
	if err != nil {
		return err
	}
	if err := writeKeyFile(path, kek); err != nil {
		return err
	}
	return k.Reload(context.Background())
}

func writeKeyFile(path string, kek atrest.KEK) error {
	keys, err := atrest.NewKEKs(kek)
	if err != nil {
		return err
	}
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return err
	}
	return atrest.CreateKeyFile(path, keys)
}

// Reload reads the key source again. It returns an error if the source is missing a key that this server
// still needs. After any error, the keyring keeps its current keys.
func (k *Keyring) Reload(ctx context.Context) error {
	k.sourceMu.Lock()
	defer k.sourceMu.Unlock()
	return k.readSource(ctx)
}

// readSource implements Reload. The caller must hold k.sourceMu.
func (k *Keyring) readSource(ctx context.Context) error {
	keys, err := k.Source.Read(ctx)
	if err != nil {
		return err
	}
	if k.neededIDs != nil {
		old := k.Keys()
		for _, id := range k.neededIDs() {
			_, isThere := keys.Find(id)
			if _, wasThere := old.Find(id); wasThere && !isThere {
				return fmt.Errorf("key-encryption key source %s no longer contains key %s, which this server needs", k.Source, id)
			}
		}
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	k.keys = keys
	return nil
}

// Take adds a key to the key file.
func (k *Keyring) Take(ctx context.Context, key atrest.KEK) error {
	path, ok := k.Source.File()
	if !ok {
		return fmt.Errorf("%w (its key source has type %s); add key %s to that source", errNotInFile, k.Source.Kind(), key.ID())
	}
	k.sourceMu.Lock()
	defer k.sourceMu.Unlock()
	if err := atrest.AddToKeyFile(path, key); err != nil {
		return err
	}
	failpoint.Hit("datadir.key.taken")
	return k.readSource(ctx)
}

// Forget removes a key from the key file. It returns an error if data on this server is still encrypted with
// the key. If the key source is not a file, Forget checks whether the key is still in use but removes
// nothing.
func (k *Keyring) Forget(ctx context.Context, id string) error {
	k.sourceMu.Lock()
	defer k.sourceMu.Unlock()
	if slices.Contains(k.neededIDs(), id) {
		return fmt.Errorf("%w: %s", errKeyNeeded, id)
	}
	if err := k.readSource(ctx); err != nil {
		return err
	}
	path, ok := k.Source.File()
	if _, has := k.Keys().Find(id); !ok || !has {
		return nil
	}
	if err := atrest.RemoveFromKeyFile(path, id); err != nil {
		return err
	}
	failpoint.Hit("datadir.key.forgotten")
	return k.readSource(ctx)
}

var (
	errNotInFile = errors.New("this server does not read its keys from a file")
	errKeyNeeded = errors.New("data on this server is still encrypted with this key")
)

// Keys returns the most recently read keys.
func (k *Keyring) Keys() atrest.KEKs {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.keys
}

// ClusterKey returns the key-encryption key that encrypts the cluster's root key in st.
func (k *Keyring) ClusterKey(st *state.State) (atrest.KEK, error) {
	id, ok := atrest.SealedBy(st.SealedRootKey())
	if !ok {
		return atrest.KEK{}, errors.New("this server has not received the cluster's root key yet")
	}
	key, ok := k.Keys().Find(id)
	if !ok {
		return atrest.KEK{}, fmt.Errorf("the cluster's key-encryption key is %s, but %s does not contain it", id, k.Source)
	}
	return key, nil
}

// DefaultKEK returns the default source of a server's key-encryption key, which is a file next to the data
// directory.
func DefaultKEK(dataDir string) string { return atrest.KeyFile(beside(dataDir, ".kek")).String() }
