package datadir

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"time"

	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/identity/atrest"
	"github.com/ztmesh/ztmesh/internal/disk/privatefile"
)

// jwtKeysPurpose is the additional authenticated data for the JWT-SVID key file.
const jwtKeysPurpose = "ztmesh keys of JWT-SVIDs"

// JWTKey is a key that a server uses to sign JWT-SVIDs.
type JWTKey struct {
	ID   string // `kid`
	Made time.Time
	Key  identity.PrivateKey
}

type jwtKeyFile struct {
	ID   string    `json:"id"`
	Made time.Time `json:"made"`
	Key  string    `json:"key"` // PEM
}

// LoadJWTKeys returns the keys saved by SaveJWTKeys, or nil if none were saved.
func (m *Member) LoadJWTKeys() ([]JWTKey, error) {
	sealed, err := privatefile.Read(m.Dir.JWTKeys())
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	raw, err := m.DataKeys.Open(sealed, []byte(jwtKeysPurpose))
	if err != nil {
		return nil, fmt.Errorf("%s: %w; remove the file so that this server generates new keys", m.Dir.JWTKeys(), err)
	}
	var stored []jwtKeyFile
	if err := json.Unmarshal(raw, &stored); err != nil { // err is dropped because it may quote a key
		return nil, fmt.Errorf("%s is damaged; remove the file so that this server generates new keys", m.Dir.JWTKeys())
	}
	var out []JWTKey
	for _, k := range stored {
		key, err := identity.ParseKey([]byte(k.Key))
		if err != nil {
			return nil, fmt.Errorf("%s: %w", m.Dir.JWTKeys(), err)
		}
		out = append(out, JWTKey{ID: k.ID, Made: k.Made, Key: key})
	}
	return out, nil
}

// SaveJWTKeys replaces the JWT-SVID signing keys in the data directory.
func (m *Member) SaveJWTKeys(keys []JWTKey) error {
	var stored []jwtKeyFile
	for _, k := range keys {
		pem, err := k.Key.PEM()
		if err != nil {
			return err
		}
		stored = append(stored, jwtKeyFile{ID: k.ID, Made: k.Made, Key: string(pem.Reveal())})
	}
	raw, err := json.Marshal(stored)
	if err != nil {
		return errors.New("cannot encode the JWT-SVID signing keys") // err is dropped because it may quote a key
	}
	m.saving.Lock()
	defer m.saving.Unlock()
	return privatefile.Write(m.Dir.JWTKeys(), m.DataKeys.Seal(nil, raw, []byte(jwtKeysPurpose)))
}

// ResealJWTKeys re-encrypts the stored JWT-SVID signing keys with the newest data key, if necessary.
func (m *Member) ResealJWTKeys() error {
	m.saving.Lock()
	defer m.saving.Unlock()
	sealed, err := privatefile.Read(m.Dir.JWTKeys())
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	if n, ok := atrest.DataKeyNumber(sealed); ok && n >= m.DataKeys.Newest() {
		return nil
	}
	raw, err := m.DataKeys.Open(sealed, []byte(jwtKeysPurpose))
	if err != nil {
		return fmt.Errorf("%s: %w", m.Dir.JWTKeys(), err)
	}
	return privatefile.Write(m.Dir.JWTKeys(), m.DataKeys.Seal(nil, raw, []byte(jwtKeysPurpose)))
}
