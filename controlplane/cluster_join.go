package controlplane

import (
	"cmp"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/ztmesh/ztmesh/controlplane/api"
	"github.com/ztmesh/ztmesh/controlplane/datadir"
	"github.com/ztmesh/ztmesh/controlplane/internal/ca"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/identity/atrest"
	"github.com/ztmesh/ztmesh/internal/failpoint"
	"github.com/ztmesh/ztmesh/internal/net/reach"
	"github.com/ztmesh/ztmesh/internal/version"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// JoinConfig configures a new server of an existing cluster.
type JoinConfig struct {
	DataDir string
	Server  string // host:port of the node port of any server in the cluster
	Token   string // a join token for servers
	Replica bool   // join as a read replica, which never votes
	Format  uint32 // see Config.Format
	// KEK is the source of the key-encryption key, in the syntax of atrest.KeySource. The default is
	// DefaultKEK. If KEK names a file that does not exist, Join creates the file with the key that it
	// receives from the cluster.
	KEK string
	// Replace allows Join to reuse the data directory of a previous server. Join then moves the previous
	// server's files into a subdirectory. Without Replace, Join rejects such a data directory.
	Replace bool
	Logger  *slog.Logger
	Now     func() time.Time // defaults to time.Now
}

// Join creates the data directory for a new server in an existing cluster. It requires a single-use server
// join token. The token pins the cluster's root certificate, so Join never sends the token to a server of
// another cluster. After Join, use New and Run to start the server.
//
// Join checks the data directory and the key source before it sends the token. If Join fails or is interrupted
// after that, calling it again with the same data directory and token completes the join.
func Join(ctx context.Context, cfg JoinConfig) (failed error) {
	if cfg.Now == nil {
		cfg.Now = time.Now
	}
	d := datadir.Dir(cfg.DataDir)
	keys, err := datadir.OpenKeyringToJoin(ctx, cfg.KEK, d)
	if err != nil {
		return err
	}
	token, err := identity.ParseToken(cfg.Token)
	if err != nil {
		return err
	}
	if err := reach.Node.Check(cfg.Server); err != nil {
		return fmt.Errorf("server %w", err)
	}
	if d.JoinedWith(token) {
		return forgetJoin(d)
	}
	if cfg.Replace {
		moved, err := d.SetAside(cfg.Now())
		if err != nil {
			return errors.Join(err, moved.Restore())
		}
		defer func() { failed = moved.RestoreOnError(failed) }()
	}
	lock, err := d.Create()
	if err != nil {
		return err
	}
	defer lock.Close()
	if err := errors.Join(d.CheckNoRemains(), keys.CheckAdopt()); err != nil {
		return err
	}
	tlsConfig, err := identity.PinnedClientConfig(token.Pin, cfg.Now)
	if err != nil {
		return err
	}
	conn, err := grpc.NewClient("passthrough:///"+cfg.Server, grpc.WithTransportCredentials(credentials.NewTLS(tlsConfig)))
	if err != nil {
		return err
	}
	defer conn.Close()

	key, err := d.JoinKey(token)
	if err != nil {
		return fmt.Errorf("cannot write to the data directory: %w", err)
	}
	keyHash, err := ca.KeyHash(key.Public())
	if err != nil {
		return err
	}
	id := api.JoiningServerID(token.Hash(), keyHash)
	csr, err := identity.NewCSR(key)
	if err != nil {
		return err
	}
	resp, err := ztv1.NewNodeServiceClient(conn).EnrolServer(ctx, &ztv1.EnrolServerRequest{
		Token: token.Reveal(), Server: id, IntermediateCsr: csr, KeyIds: keys.Keys().IDs(),
		Replica: cfg.Replica, Format: cmp.Or(cfg.Format, state.Format), Version: version.Of(Version),
	})
	if err != nil {
		return fmt.Errorf("cannot join through %w", reach.Node.Explain(cfg.Server, err))
	}
	failpoint.Hit("controlplane.join.enrolled")
	if err := saveJoined(d, id, key, token, keys, resp); err != nil {
		return err
	}
	return forgetJoin(d)
}

// forgetJoin removes the file from which the join token could derive the server's key again.
func forgetJoin(d datadir.Dir) error {
	if err := os.Remove(d.Joining()); !errors.Is(err, os.ErrNotExist) {
		return err
	}
	return nil
}

// saveJoined saves the cluster's enrollment response. It first verifies two conditions. The response must
// contain the root that the join token pins, and the joining server must have the cluster's key-encryption
// key.
func saveJoined(d datadir.Dir, id string, key identity.PrivateKey, token identity.Token, keys *datadir.Keyring, resp *ztv1.EnrolServerResponse) error {
	roots, err := identity.ParseDER(resp.Roots)
	if err != nil {
		return err
	}
	if !slices.ContainsFunc(roots, func(r *x509.Certificate) bool { return identity.PinOf(r) == token.Pin }) {
		return errors.New("the server's response does not contain the root certificate that the join token pins")
	}
	certs, err := identity.ParseDER([][]byte{resp.Intermediate})
	if err != nil {
		return err
	}
	intermediate, err := identity.NewKeyPair(key, certs)
	if err != nil {
		return err
	}
	if err := keys.Adopt(resp.KeyEncryptionKey); err != nil {
		return err
	}
	kek, ok := keys.Keys().Find(resp.KeyId)
	if !ok {
		return fmt.Errorf("the cluster uses key-encryption key %q, but %s does not provide that key", resp.KeyId, keys.Source)
	}
	// Remove files left by an earlier attempt, because they belong to a different enrollment.
	for _, f := range []string{d.DataKeys(), d.Intermediate(), d.RootsFile(), d.SealedRoot()} {
		if err := os.Remove(f); err != nil && !errors.Is(err, os.ErrNotExist) {
			return err
		}
	}
	data, err := atrest.NewDataKeys(d.DataKeys(), resp.TrustDomain, id, kek)
	if err != nil {
		return err
	}
	var list []*logv1.Root
	for _, r := range resp.Roots {
		list = append(list, &logv1.Root{Certificate: r})
	}
	if err := errors.Join(intermediate.SaveSealed(d.Intermediate(), data), d.SaveRoots(list)); err != nil {
		return err
	}
	failpoint.Hit("controlplane.join.saved")
	return datadir.WriteJSON(d.IdentityFile(), datadir.ServerFile{
		ID: id, TrustDomain: resp.TrustDomain, Epoch: resp.Epoch, Peers: resp.Peers, JoinToken: token.ID,
	})
}
