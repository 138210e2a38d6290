package keys

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/internal/credentials"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/identity/atrest"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store"
	"github.com/ztmesh/ztmesh/store/state"
)

// keyTimeout is the timeout for key-related calls to another server. It includes time for the other server to
// run its key command, which may take 10 seconds.
const keyTimeout = 15 * time.Second

// Current implements api.Keys.
func (k *Keeper) Current(st *state.State) string {
	id, _ := atrest.SealedBy(st.SealedRootKey())
	return id
}

// Local implements api.Keys.
func (k *Keeper) Local(ctx context.Context, reload bool) *ztv1.ServerKeys {
	m := k.cfg.Self
	r := &ztv1.ServerKeys{Server: m.ID, Source: m.Keyring.Source.Kind()}
	if reload {
		if err := m.Keyring.Reload(ctx); err != nil {
			r.SourceError = err.Error()
		}
	}
	r.KeyIds = m.Keyring.Keys().IDs()
	r.DataKeysSealedBy, r.DataKey, r.OldestDataKey = m.DataKeys.KEKID(), m.DataKeys.Newest(), m.DataKeys.Oldest()
	if sealed, err := os.ReadFile(m.Dir.SealedRoot()); err == nil {
		r.RootCopySealedBy, _ = atrest.SealedBy(sealed)
	}
	return r
}

// Servers implements api.Keys.
func (k *Keeper) Servers(ctx context.Context, reload bool) []*ztv1.ServerKeys {
	ctx, cancel := context.WithTimeout(ctx, keyTimeout)
	defer cancel()
	members := slices.Collect(k.cfg.Store.State().Servers())
	out := make([]*ztv1.ServerKeys, len(members))
	var wg sync.WaitGroup
	for n, m := range members {
		wg.Go(func() { out[n] = k.ask(ctx, m, reload) })
	}
	wg.Wait()
	return out
}

// ask returns a server's key report. If the server cannot be queried, the report's Error field is set.
func (k *Keeper) ask(ctx context.Context, m *logv1.Server, reload bool) *ztv1.ServerKeys {
	switch {
	case m.Id == k.cfg.Self.ID:
		return k.Local(ctx, reload)
	case m.ClusterAddress == "":
		return &ztv1.ServerKeys{Server: m.Id, Error: "the server has joined but has not announced its address yet"}
	}
	conn, err := k.cfg.Cluster.Conn(m.ClusterAddress)
	if err == nil {
		var resp *ztv1.GetKeyReportResponse
		resp, err = ztv1.NewPeerServiceClient(conn).GetKeyReport(ctx, &ztv1.GetKeyReportRequest{Reload: reload})
		if err == nil && resp.GetKeys().GetServer() == m.Id {
			return resp.Keys
		}
	}
	k.cfg.Logger.Debug("no answer about keys", "server", m.Id, "error", err)
	return &ztv1.ServerKeys{Server: m.Id, Error: "the server is unreachable"}
}

// Make implements api.Keys.
func (k *Keeper) Make(ctx context.Context) (id string, err error) {
	key := atrest.NewKEK()
	return key.ID(), k.cfg.Self.Keyring.Take(ctx, key)
}

// Take implements api.Keys.
func (k *Keeper) Take(ctx context.Context, id string, key []byte) error {
	kek, err := atrest.KEKFromBytes(key)
	if err != nil {
		return err
	}
	if kek.ID() != id {
		return errors.New("the key does not match its ID")
	}
	if err := k.cfg.Self.Keyring.Take(ctx, kek); err != nil {
		return err
	}
	k.cfg.Logger.Info("a key-encryption key was added to the key file", "key", id, "source", k.cfg.Self.Keyring.Source.String())
	return nil
}

// Forget implements api.Keys.
func (k *Keeper) Forget(ctx context.Context, id string) error {
	return k.cfg.Self.Keyring.Forget(ctx, id)
}

// Hand implements api.Keys.
func (k *Keeper) Hand(ctx context.Context, server, id string) (*ztv1.ServerKeys, error) {
	key, ok := k.cfg.Self.Keyring.Keys().Find(id)
	if !ok {
		return nil, fmt.Errorf("this server does not have key %s", id)
	}
	c, err := k.client(server)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, keyTimeout)
	defer cancel()
	resp, err := c.TakeKey(ctx, &ztv1.TakeKeyRequest{KeyId: id, Key: key.Reveal()})
	return resp.GetKeys(), err
}

// ForgetAt implements api.Keys.
func (k *Keeper) ForgetAt(ctx context.Context, server, id string) (*ztv1.ServerKeys, error) {
	if server == k.cfg.Self.ID {
		if err := k.Forget(ctx, id); err != nil {
			return nil, err
		}
		return k.Local(ctx, false), nil
	}
	c, err := k.client(server)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, keyTimeout)
	defer cancel()
	resp, err := c.ForgetKey(ctx, &ztv1.ForgetKeyRequest{KeyId: id})
	return resp.GetKeys(), err
}

// client returns a client for another server.
func (k *Keeper) client(server string) (ztv1.PeerServiceClient, error) {
	m, ok := k.cfg.Store.State().Server(server)
	if !ok || m.ClusterAddress == "" {
		return nil, fmt.Errorf("server %s: %w", server, store.ErrNoMember)
	}
	conn, err := k.cfg.Cluster.Conn(m.ClusterAddress)
	if err != nil {
		return nil, err
	}
	return ztv1.NewPeerServiceClient(conn), nil
}

// Reseal implements api.Keys.
func (k *Keeper) Reseal(st *state.State, id string) (*logv1.ReplaceRootKey, error) {
	keys := k.cfg.Self.Keyring.Keys()
	kek, ok := keys.Find(id)
	if !ok {
		return nil, fmt.Errorf("this server does not have key %s", id)
	}
	replaced := sha256.Sum256(st.SealedRootKey())
	op := &logv1.ReplaceRootKey{Replaces: replaced[:]}
	for i, r := range st.RootList() {
		if len(r.GetSealedKey()) == 0 {
			continue
		}
		sealed, err := identity.ResealRootKey(st.TrustDomain(), r.GetSealedKey(), keys, kek)
		switch {
		case err != nil:
			return nil, err
		case i == 0:
			op.SealedRootKey = sealed
		default:
			op.Others = append(op.Others, sealed)
		}
	}
	var err error
	op.SealedCredentialKey, err = credentials.ResealKey(st, keys, kek)
	return op, err
}
