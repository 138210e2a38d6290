package controlplane

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/datadir"
	"github.com/ztmesh/ztmesh/controlplane/internal/ca"
	"github.com/ztmesh/ztmesh/controlplane/internal/marks"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/identity/atrest"
	"github.com/ztmesh/ztmesh/internal/failpoint"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// FirstAdmin is the name of the admin that Init creates.
const FirstAdmin = datadir.FirstAdmin

// InitConfig describes a new cluster.
type InitConfig struct {
	DataDir     string
	TrustDomain string // the workloads' trust domain, such as "shop.example"; it cannot be changed later
	// KEK is the source of the key-encryption key, in the syntax of atrest.KeySource. The default is
	// DefaultKEK. If KEK names a file that does not exist, Init creates the file.
	KEK string
	// AdminFile is the path to which Init writes the first admin's credential. The default is
	// DefaultAdminFile.
	AdminFile string
	Logger    *slog.Logger
	Now       func() time.Time // defaults to time.Now
	// Format is the cluster's initial log entry format. The default is state.Format. Tests set it to simulate
	// an older version.
	Format uint32
}

// Init creates a single-server cluster, including its root CA, its first log entries and the first admin's
// credential. The data directory must not already belong to a server. After Init, use New and Run to start
// the server.
//
// Init returns the path of the credential, which is a contexts file with mode 0600. The server writes its
// addresses to that file when it first runs.
func Init(ctx context.Context, cfg InitConfig) (adminFile string, err error) {
	if cfg.Now == nil {
		cfg.Now = time.Now
	}
	cfg.AdminFile = cmp.Or(cfg.AdminFile, DefaultAdminFile(cfg.DataDir))
	if err := identity.ValidTrustDomain(cfg.TrustDomain); err != nil {
		return "", fmt.Errorf("trust domain: %w", err)
	}
	d := datadir.Dir(cfg.DataDir)
	if err := d.CheckOutside("admin file", cfg.AdminFile); err != nil {
		return "", err
	}
	keys, err := datadir.CreateKeyring(ctx, cfg.KEK, d)
	if err != nil {
		return "", err
	}
	lock, err := d.Create()
	if err != nil {
		return "", err
	}
	defer lock.Close()
	if err := checkUnused(d, cfg.AdminFile); err != nil {
		return "", err
	}
	journal, err := identity.OpenJournal(d.Journal())
	if err != nil {
		return "", err
	}
	defer func() { err = errors.Join(err, journal.Close()) }()

	id, clusterID := identity.NewID(), identity.NewID()
	kek := keys.Keys().First()
	data, err := atrest.NewDataKeys(d.DataKeys(), cfg.TrustDomain, id, kek)
	if err != nil {
		return "", err
	}
	root, err := identity.NewRoot(cfg.TrustDomain, identity.Signing{Now: cfg.Now, Log: journal.Append})
	if err != nil {
		return "", err
	}
	sealed, err := root.Seal(kek)
	if err != nil {
		return "", err
	}
	roots := []*logv1.Root{{Certificate: root.Certificate().Raw, SealedKey: sealed}}
	if err := d.SaveCertificates(ctx, root, roots, id, data); err != nil {
		return "", err
	}
	failpoint.Hit("controlplane.init.keys")
	adminKey, err := identity.NewKey()
	if err != nil {
		return "", err
	}
	entries, err := firstEntries(cfg, clusterID, id, root, sealed, adminKey)
	if err != nil {
		return "", err
	}
	if err := d.Bootstrap(ctx, cfg.Now, id, data, nil, entries...); err != nil {
		return "", err
	}
	failpoint.Hit("controlplane.init.committed")
	if err := marks.Always(d.Marks()); err != nil { // the server clears this if the cluster uses an older log format
		return "", err
	}
	if err := datadir.WriteAdminFile(cfg.AdminFile, root, adminKey); err != nil {
		return "", err
	}
	return cfg.AdminFile, datadir.WriteJSON(d.IdentityFile(), datadir.ServerFile{ID: id, TrustDomain: cfg.TrustDomain, Epoch: clusterID, Opened: true})
}

// checkUnused returns an error if any file that Init would create already exists. Such files come from an
// interrupted Init or from another cluster.
func checkUnused(d datadir.Dir, adminFile string) error {
	for _, left := range []string{d.DataKeys(), d.Log()} {
		if _, err := os.Stat(left); err == nil {
			return fmt.Errorf("%s already exists: either an earlier init was interrupted, or this server has lost "+
				"its %s. If \"ztd init\" was interrupted, remove %s and try again",
				left, filepath.Base(d.IdentityFile()), string(d))
		}
	}
	if _, err := os.Lstat(adminFile); !errors.Is(err, fs.ErrNotExist) {
		return errors.Join(err, fmt.Errorf("%s already exists and may be another cluster's credential; move it, or choose a different path with --admin-file", adminFile))
	}
	return nil
}

// firstEntries returns the initial log entries of a cluster, which record its root, its first admin and its
// first server.
func firstEntries(cfg InitConfig, clusterID, server string, root *identity.Root, sealedRoot []byte, adminKey identity.PrivateKey) ([]*logv1.Entry, error) {
	admin := &logv1.Admin{Name: FirstAdmin, Role: "admin"}
	if cfg.Format == 0 || cfg.Format >= state.AdminKeys.Format() {
		hash, err := ca.KeyHash(adminKey.Public())
		if err != nil {
			return nil, err
		}
		admin.Bound, admin.KeyHashes = true, [][]byte{hash}
	}
	method, self := "init", &logv1.Server{Id: server, Format: cmp.Or(cfg.Format, state.Format)}
	if self.Format < state.AuditChain.Format() { // older log formats support neither the method field nor the format field
		method, self.Format = "", 0
	}
	routing := ""
	if self.Format >= state.DefaultRouting.Format() {
		routing = spec.RoutingAddress
	}
	return []*logv1.Entry{
		{Who: "init", Method: method, Op: &logv1.Entry_Init{Init: &logv1.Init{
			TrustDomain: cfg.TrustDomain, ClusterId: clusterID, Roots: [][]byte{root.Certificate().Raw}, SealedRootKey: sealedRoot, Admin: admin,
			DefaultRouting: routing,
		}}},
		{Who: "init", Method: method, Op: &logv1.Entry_PutServer{PutServer: &logv1.PutServer{Server: self}}},
	}, nil
}
