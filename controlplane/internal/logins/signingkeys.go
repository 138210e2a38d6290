package logins

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"errors"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/internal/credentials"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

const (
	// keyPeriod is how long a key signs.
	keyPeriod = 7 * 24 * time.Hour
	// keyNotice is how long a key is published before it signs. The delay covers proxies that are disconnected.
	keyNotice = 24 * time.Hour
	// keyGrace covers servers whose clocks are behind.
	keyGrace = time.Hour
)

var errNoKey = errors.New("the cluster has no login key yet; the leader creates one once every server has been upgraded")

// runKeys creates and rotates the login keys while this server is the leader.
func (m *Manager) runKeys(ctx context.Context) error {
	return m.every(ctx, time.Second, func() {
		if m.cfg.Term() == 0 {
			return
		}
		if err := m.rotateKeys(ctx); err != nil && ctx.Err() == nil && !errors.Is(err, state.ErrRevalidate) {
			m.warn("the login keys are not updated", "error", err)
		}
	})
}

func (m *Manager) rotateKeys(ctx context.Context) error {
	st, now := m.cfg.State(), m.cfg.Now()
	old := st.LoginKeys().GetKeys()
	keys, signsFrom, add := planKeys(old, now)
	if add = add && m.hasLogins(); !add && len(keys) == len(old) {
		return nil
	}
	sealer, err := m.cfg.Keyring.Sealer(st)
	if err != nil {
		return err
	}
	if add {
		key, err := newKey(sealer, signsFrom)
		if err != nil {
			return err
		}
		keys = succeed(keys, key)
	}
	return m.cfg.Commit(ctx, "login keys", sealer.Entry(&logv1.Entry{
		Op: &logv1.Entry_PutLoginKeys{PutLoginKeys: &logv1.PutLoginKeys{Keys: keys, Replaces: st.LoginKeys().GetVersion()}},
	}))
}

// planKeys returns the keys that stay published. It also reports whether a new key is due, and when that key would
// start to sign. The first key signs at once, because no login works without it.
func planKeys(old []*logv1.LoginKey, now time.Time) (keys []*logv1.LoginKey, signsFrom time.Time, add bool) {
	keys = slices.DeleteFunc(slices.Clone(old), func(k *logv1.LoginKey) bool {
		return k.GetPublishedUntil() != nil && now.After(k.GetPublishedUntil().AsTime())
	})
	if len(keys) == 0 {
		return nil, now, true
	}
	signsFrom = now.Add(keyNotice)
	return keys, signsFrom, signsFrom.Sub(keys[len(keys)-1].GetSignsFrom().AsTime()) >= keyPeriod
}

// succeed appends a key. The previous key stays published until its last token has expired.
func succeed(keys []*logv1.LoginKey, next *logv1.LoginKey) []*logv1.LoginKey {
	if last := len(keys) - 1; last >= 0 {
		keys[last] = proto.CloneOf(keys[last])
		keys[last].PublishedUntil = timestamppb.New(next.GetSignsFrom().AsTime().Add(longestLogin + keyGrace))
	}
	return append(keys, next)
}

func newKey(sealer *credentials.Sealer, signsFrom time.Time) (*logv1.LoginKey, error) {
	private, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	k := &logv1.LoginKey{SignsFrom: timestamppb.New(signsFrom)}
	if k.PublicKey, err = x509.MarshalPKIXPublicKey(private.Public()); err != nil {
		return nil, err
	}
	der, err := x509.MarshalPKCS8PrivateKey(private)
	if err != nil {
		return nil, err
	}
	k.Id = digest(8, string(k.PublicKey)) // every token contains the ID
	k.SealedKey, err = sealer.Seal(credentials.LoginKeyPurpose(k.Id), der)
	return k, err
}

// currentKey returns the key that signs at a time, or nil if there is none.
func currentKey(keys []*logv1.LoginKey, now time.Time) (current *logv1.LoginKey) {
	for _, k := range keys {
		if current == nil || !now.Before(k.GetSignsFrom().AsTime()) {
			current = k
		}
	}
	return current
}

// publishedKey returns the key with an ID, or nil if there is none.
func publishedKey(st *state.State, id string) *logv1.LoginKey {
	for _, k := range st.LoginKeys().GetKeys() {
		if k.GetId() == id {
			return k
		}
	}
	return nil
}
