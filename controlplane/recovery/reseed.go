package recovery

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/controlplane/datadir"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/identity/atrest"
	"github.com/ztmesh/ztmesh/internal/manual"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// ErrNoPeer is returned by Reseed when no other server accepted the new member. This server is left
// unchanged.
var ErrNoPeer = errors.New("no other server in the cluster accepted the new member")

// Reseeded is the result of Reseed.
type Reseeded struct {
	Lost   string // this server's old ID
	Server string // this server's new ID
	Kept   string // where the old data was moved; empty if there was none
}

// Reseed replaces a server with a new member after the server's Raft log has been lost or damaged. The server
// must not be running.
//
// The server cannot keep its old ID, because it has forgotten its votes and the entries that it acknowledged.
// It does not need a join token, because it still has its identity, the sealed root key and the
// key-encryption key. Reseed issues an identity with a new ID. Reseed then authenticates with the old
// identity and asks the other servers to replace the old member with the new member. Afterward, the server
// can be started normally, and receives the replicated state from the cluster.
//
// The peers parameter lists cluster addresses to try in addition to those saved in the directory. The
// patience parameter limits how long Reseed retries while the other servers are unreachable or have no
// leader.
//
// Reseed does not delete the damaged data. If a reseed is interrupted at any point, calling Reseed again
// completes it.
func Reseed(ctx context.Context, cfg Stopped, peers []string, patience time.Duration) (Reseeded, error) {
	d := cfg.Member.Dir
	lock, err := d.Lock()
	if err != nil {
		return Reseeded{}, err
	}
	defer lock.Close()
	r := reseedRun{successor{dir: d, prepared: datadir.Dir(d.Reseed())}}
	if err := d.CheckRecover(); err != nil {
		return Reseeded{}, err
	}
	if agreed, err := r.load(); err != nil {
		return Reseeded{}, err
	} else if agreed {
		return r.finish()
	}
	m, err := datadir.Open(cfg.Member)
	if err != nil {
		return Reseeded{}, err
	}
	if err := m.Start(); err != nil {
		return Reseeded{}, err
	}
	defer m.Journal.Close()
	if err := r.resume(ctx, m); err != nil {
		return Reseeded{}, err
	}
	if err := r.askUntilAgreed(ctx, m, cfg.Logger, slices.Concat(peers, d.LoadPeers(), m.Peers), patience); err != nil {
		return Reseeded{}, err
	}
	return r.finish()
}

// finish replaces the old member's files with the new member's files.
func (r *reseedRun) finish() (Reseeded, error) {
	kept, err := r.install()
	return Reseeded{Lost: r.file.Lost, Server: r.file.New.ID, Kept: kept}, err
}

// reseedRun is a reseed in progress.
type reseedRun struct{ successor }

// resume creates the new member's identity, or loads the identity that an interrupted attempt created.
func (r *reseedRun) resume(ctx context.Context, m *datadir.Member) (err error) {
	if r.file.Lost == m.ID {
		if r.intermediate, err = identity.LoadSealedKeyPair(r.prepared.Intermediate(), m.DataKeys); err != nil {
			data, err := atrest.OpenDataKeys(r.prepared.DataKeys(), m.TrustDomain, r.file.New.ID, m.Keyring.Keys())
			if err != nil {
				return err
			}
			if r.intermediate, err = identity.LoadSealedKeyPair(r.prepared.Intermediate(), data); err != nil {
				return err
			}
		}
		return r.inheritKeys(m) // the server may have run and rotated its keys since the earlier attempt
	}
	root, err := m.OpenRoot()
	if errors.Is(err, datadir.ErrNoRootKey) {
		return fmt.Errorf("%w; to replace the server, get a token with \"ztctl token create "+
			"--server\", then run \"ztd join\" with a new data directory", err)
	}
	if err != nil {
		return err
	}
	return r.prepare(ctx, m, root, "raft.lost-", m.Epoch)
}

// reseedPause is the delay between requests to the other servers.
const reseedPause = time.Second

// askUntilAgreed retries until the other servers accept or reject the new member, or until the given timeout
// expires. If it has to wait, it logs the reason.
func (r *reseedRun) askUntilAgreed(ctx context.Context, m *datadir.Member, log *slog.Logger, peers []string, patience time.Duration) error {
	end := time.Now().Add(patience)
	as, err := r.identities(m) // only once, because each certificate adds a line to the journal
	if err != nil {
		return err
	}
	for logged := false; ; logged = true {
		temporary, err := r.ask(ctx, as, peers)
		if err == nil || !temporary || ctx.Err() != nil || !time.Now().Add(reseedPause).Before(end) {
			return err
		}
		if !logged {
			log.Info("waiting for the other servers to have a leader", "patience", patience, "error", err)
		}
		if wait.Sleep(ctx, reseedPause) != nil {
			return err
		}
	}
}

// identities returns the identities of the old member and the new member. Both are needed because an earlier
// request may have succeeded even though its response was lost. The other servers would then recognize only
// the new member.
func (r *reseedRun) identities(m *datadir.Member) ([]identity.Trust, error) {
	authority, err := identity.NewAuthority(m.Roots()[0], r.intermediate, r.file.New.ID, m.Signing())
	if err != nil {
		return nil, err
	}
	own, err := authority.MakeServer()
	if err != nil {
		return nil, err
	}
	var fresh identity.ActiveKeyPair
	fresh.Set(own)
	as := m.Trust()
	asNew := as
	asNew.Certificate = fresh.Certificate
	return []identity.Trust{as, asNew}, nil
}

// The ask method sends the reseed request to each server in turn, trying each of the given identities. The
// boolean result is true if the failure may be temporary, which is the case when a server was unreachable or
// had no leader.
func (r *reseedRun) ask(ctx context.Context, as []identity.Trust, peers []string) (temporary bool, err error) {
	if len(peers) == 0 {
		return false, fmt.Errorf("%w, because this data directory lists no other servers; specify one with --peer "+
			"HOST:7402. A single-server cluster can only be restored from a backup", ErrNoPeer)
	}
	var errs []error
	asked := map[string]bool{}
	for len(peers) > 0 {
		address := peers[0]
		peers = peers[1:]
		if asked[address] {
			continue
		}
		asked[address] = true
		for _, trust := range as {
			resp, err := r.askOne(ctx, trust, address)
			if err == nil {
				r.file.New.Peers = resp.Peers
				return false, errors.Join(datadir.WriteJSON(r.prepared.IdentityFile(), r.file), r.decide())
			}
			errs = append(errs, fmt.Errorf("%s: %s", address, status.Convert(err).Message()))
			c := status.Code(err)
			temporary = temporary || c == codes.Unavailable || c == codes.DeadlineExceeded || c == codes.Aborted
			if c != codes.PermissionDenied && c != codes.Unavailable && c != codes.Canceled {
				break
			}
		}
	}
	return temporary, fmt.Errorf("%w, and nothing was changed:\n%w\nstart the other servers first; if most of them "+
		"are also lost, restore a backup ("+manual.URL("docs/operations/backups.md")+")", ErrNoPeer, errors.Join(errs...))
}

func (r *reseedRun) askOne(ctx context.Context, trust identity.Trust, address string) (*ztv1.ReseedResponse, error) {
	return askPeer(ctx, trust, address, func(ctx context.Context, peer ztv1.PeerServiceClient) (*ztv1.ReseedResponse, error) {
		return peer.Reseed(ctx, &ztv1.ReseedRequest{Lost: r.file.Lost, Server: r.file.New.ID})
	})
}

// askPeer makes one call to another server on a new connection, with a 15-second timeout.
func askPeer[T any](ctx context.Context, trust identity.Trust, address string, ask func(context.Context, ztv1.PeerServiceClient) (T, error)) (none T, err error) {
	t, err := identity.ClusterClientConfig(trust, identity.ALPNHTTP2)
	if err != nil {
		return none, err
	}
	conn, err := grpc.NewClient("passthrough:///"+address, grpc.WithTransportCredentials(credentials.NewTLS(t)))
	if err != nil {
		return none, err
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(ctx, 15*time.Second)
	defer cancel()
	return ask(ctx, ztv1.NewPeerServiceClient(conn))
}
