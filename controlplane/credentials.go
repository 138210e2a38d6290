package controlplane

import (
	"context"
	"errors"

	"github.com/ztmesh/ztmesh/controlplane/api"
	"github.com/ztmesh/ztmesh/controlplane/cluster"
	"github.com/ztmesh/ztmesh/controlplane/fetch"
	"github.com/ztmesh/ztmesh/controlplane/internal/credentials"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/reconcile"
	"github.com/ztmesh/ztmesh/controlplane/view"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// newCredentials returns the components that handle the values of Credentials on this server.
func (s *Server) newCredentials(p *parts, views *view.Cache) *api.Credentials {
	keyring, behind := credentials.NewKeyring(s.self.Keyring.Keys), mayBeBehind(p.raft)
	return &api.Credentials{
		Keyring: keyring, Sources: &credentials.Sources{},
		Feeds: credentials.NewFeeds(credentials.Config{
			Views: views, Keyring: keyring, IsLeader: p.raft.IsLeader, Logger: s.cfg.Logger, Now: s.cfg.Now,
			Current: func() error {
				switch {
				case behind():
					return errors.New("this server is catching up with the cluster")
				case s.cfg.Now().Sub(p.raft.LastContact()) > api.LeaderSilence: // it may have missed a revocation
					return reconcile.ErrNoLeaderHeard
				}
				return nil
			},
			Forbidden: func(st *state.State, ix *policy.Index) []string { return p.reconciler.ForbiddenAddresses(st, ix) },
		}),
		Direct: func() []*ztv1.CredentialHolder { return p.reconciler.CredentialHolders() },
		Seen:   func(instance string) bool { return p.proxies.Seen(instance) },
		Peers: func(ctx context.Context) ([]*ztv1.ListCredentialHoldersResponse, []string) {
			answers, unreachable, _ := cluster.AskAll(ctx, p.cluster, func(ctx context.Context, c ztv1.PeerServiceClient) (*ztv1.ListCredentialHoldersResponse, error) {
				return c.ListCredentialHolders(ctx, &ztv1.ListCredentialHoldersRequest{})
			})
			return answers, unreachable
		},
	}
}

// proxyAuthorization returns the function with which this server authenticates to the forward proxy.
func proxyAuthorization(p *parts, views *view.Cache) fetch.Authorization {
	return func(proxy *policy.ForwardProxy) (string, error) {
		st := p.raft.State()
		v, err := views.At(st)
		if err != nil {
			return "", err
		}
		if !proxy.Equal(v.Index.ForwardProxy()) { // a former proxy must not get the current value
			return "", errors.New("the Mesh's forwardProxy changed during the request")
		}
		value, err := p.values.Keyring.ProxyAuthorization(st, v.Index)
		return string(value), err
	}
}
