package datadir

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/upstream"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/identity/atrest"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store"
)

// Config specifies where a server stores its identity and keys.
type Config struct {
	Dir Dir
	KEK string // source of the key-encryption key; default: DefaultKEK
	// Upstream is this server's configured upstream CA, or nil.
	Upstream upstream.CA
	// JournalSegment is the size at which a new segment of the issuance journal begins.
	JournalSegment int64
	// SealedRootKey returns the sealed root key from the Raft log. It returns nil if the log is not open yet.
	SealedRootKey func() []byte
	Now           func() time.Time
}

// Member holds a server's identity, keys and certificates, as loaded from its data directory. After Open, a
// Member can decrypt the server's data. After Start, it can also sign.
type Member struct {
	Config
	ServerFile
	Keyring  *Keyring
	DataKeys *atrest.DataKeys

	Journal   *identity.Journal      // records issued certificates; nil before Start
	Authority *identity.Authority    // nil before Start
	Current   identity.ActiveKeyPair // the certificate that this server presents

	roots        atomic.Pointer[clusterRoots]
	intermediate *identity.KeyPair // as loaded from the data directory
	saving       sync.Mutex        // held while the intermediate is saved and replaced
}

// Open reads a data directory without modifying it. It requires the key-encryption key.
func Open(cfg Config) (*Member, error) {
	d := cfg.Dir
	if err := errors.Join(d.CheckReseed(), d.CheckRecover()); err != nil {
		return nil, err
	}
	m := &Member{Config: cfg}
	var err error
	if m.ServerFile, err = d.loadServerFile(); err != nil {
		return nil, err
	}
	roots, err := d.loadRoots()
	if err != nil {
		return nil, err
	}
	m.roots.Store(roots)
	if m.Keyring, err = OpenKeyring(context.Background(), cfg.KEK, d); err != nil {
		return nil, fmt.Errorf("this server cannot decrypt its data: %w", err)
	}
	if m.DataKeys, err = atrest.OpenDataKeys(d.DataKeys(), m.TrustDomain, m.ID, m.Keyring.Keys()); err != nil {
		return nil, fmt.Errorf("this server cannot decrypt its data: %w (keys were read from %s)", err, m.Keyring.Source)
	}
	m.Keyring.neededIDs = m.neededKeys
	m.intermediate, err = identity.LoadSealedKeyPair(d.Intermediate(), m.DataKeys)
	return m, err
}

// OpenJournal opens the issuance journal. Start calls it, so call it only for a Member that is not started.
func (m *Member) OpenJournal() (err error) {
	m.Journal, err = identity.OpenJournalIn(m.Dir.Journal(), m.JournalSegment)
	return err
}

// Start opens the issuance journal and issues the certificate that this server presents. It returns
// ErrRootExpired if the cluster's signing root has expired.
func (m *Member) Start() error {
	err := m.CheckRoot()
	if err != nil {
		return err
	}
	if err := m.OpenJournal(); err != nil {
		return err
	}
	pair := m.intermediate
	root := signedBy(m.Roots(), pair.Leaf())
	if root == nil || !m.Now().Before(pair.NotAfter()) {
		if pair, err = m.renewExpired(); err != nil {
			return fmt.Errorf("the intermediate certificate expired while this server was down (it was valid until %v) and could not be renewed: %w", m.intermediate.NotAfter(), err)
		}
		root = m.Roots()[0]
	}
	if m.Authority, err = identity.NewAuthority(root, pair, m.ID, m.Signing(), m.Roots()...); err != nil {
		return err
	}
	return m.renewCertificate()
}

func (m *Member) renewCertificate() error {
	own, err := m.Authority.MakeServer()
	if err != nil {
		return fmt.Errorf("issue this server's certificate: %w", err)
	}
	m.Current.Set(own)
	return nil
}

// renewExpired replaces an expired intermediate certificate at startup, before the Raft log is available. The
// renewal cannot wait for Raft, because servers need a valid intermediate to connect to each other. Without
// it, a cluster could never restart after an outage that outlasts the intermediates (one week).
func (m *Member) renewExpired() (*identity.KeyPair, error) {
	root, err := m.OpenRoot()
	if err != nil {
		return nil, err
	}
	pair, err := NewIntermediate(context.Background(), root, m.ID)
	if err != nil {
		return nil, err
	}
	return pair, pair.SaveSealed(m.Dir.Intermediate(), m.DataKeys)
}

// RenewIntermediate creates a new intermediate with NewIntermediate, saves it, and uses it to reissue this
// server's certificate.
func (m *Member) RenewIntermediate(ctx context.Context, root identity.RootCA, others ...identity.RootCA) (*x509.Certificate, error) {
	pair, err := NewIntermediate(ctx, root, m.ID, others...)
	if err != nil {
		return nil, err
	}
	var old []*x509.Certificate
	for _, r := range others {
		old = append(old, r.Certificate())
	}
	if err := m.saveIntermediate(pair, root.Certificate(), old); err != nil {
		return nil, err
	}
	return pair.Leaf(), m.renewCertificate()
}

// SaveCertificates creates an intermediate for a new server, signed by the cluster's first root, and saves
// the intermediate and the roots.
func (d Dir) SaveCertificates(ctx context.Context, first identity.RootCA, roots []*logv1.Root, server string, data *atrest.DataKeys) error {
	intermediate, err := NewIntermediate(ctx, first, server)
	if err != nil {
		return err
	}
	return errors.Join(intermediate.SaveSealed(d.Intermediate(), data), d.SaveRoots(roots))
}

func (m *Member) saveIntermediate(pair *identity.KeyPair, root *x509.Certificate, others []*x509.Certificate) error {
	m.saving.Lock()
	defer m.saving.Unlock()
	return errors.Join(pair.SaveSealed(m.Dir.Intermediate(), m.DataKeys), m.Authority.Replace(root, pair, others...))
}

// ResealIntermediate encrypts the stored intermediate with the newest data key.
func (m *Member) ResealIntermediate() error {
	m.saving.Lock()
	defer m.saving.Unlock()
	return m.Authority.Intermediate().SaveSealed(m.Dir.Intermediate(), m.DataKeys)
}

// Signing returns the clock and the issuance journal that every signing operation needs.
func (m *Member) Signing() identity.Signing {
	return identity.Signing{Now: m.Now, Log: m.Journal.Append}
}

// Trust returns the trusted roots and the certificate that this server uses for all TLS connections.
func (m *Member) Trust() identity.Trust {
	return identity.Trust{
		TrustDomain: m.TrustDomain, Epoch: m.Epoch, Roots: m.Roots,
		Certificate: m.Current.Certificate, Now: m.Now,
	}
}

// neededKeys returns the IDs of the key-encryption keys that encrypt data on this server.
func (m *Member) neededKeys() []string {
	ids := []string{m.DataKeys.KEKID()}
	if sealed, err := os.ReadFile(m.Dir.SealedRoot()); err == nil {
		if id, ok := atrest.SealedBy(sealed); ok {
			ids = append(ids, id)
		}
	}
	if id, ok := atrest.SealedBy(m.SealedRootKey()); ok {
		ids = append(ids, id)
	}
	return ids
}

// MarkOpened records that this server has created its Raft log, so that CheckLog can later detect a missing
// log. It must be called before the server can vote, because a server that has voted must not restart with an
// empty log.
func (m *Member) MarkOpened() error {
	if m.Opened {
		return nil
	}
	m.Opened = true
	return WriteJSON(m.Dir.IdentityFile(), m.ServerFile)
}

// CheckLog returns store.ErrUnreadable if this server once had a Raft log that is now missing.
func (m *Member) CheckLog() error {
	if _, err := os.Stat(m.Dir.LogOwner()); err == nil || !errors.Is(err, fs.ErrNotExist) || !m.Opened {
		return nil // the store reports any other problem
	}
	return fmt.Errorf("%w: %s is missing", store.ErrUnreadable, m.Dir.Log())
}
