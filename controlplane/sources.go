package controlplane

import (
	"github.com/ztmesh/ztmesh/controlplane/internal/sources"
	"github.com/ztmesh/ztmesh/controlplane/internal/vault"
	"github.com/ztmesh/ztmesh/controlplane/view"
)

// vaultClient returns the client for Config.Vault, or the zero value if the field is empty.
func (c *Config) vaultClient() (vault.Client, error) {
	if c.Vault == "" {
		return vault.Client{}, nil
	}
	return vault.ParseServer(c.Vault, sources.Manual)
}

// newSources returns the component that reads the values of Credentials from Vault and Kubernetes.
func (s *Server) newSources(p *parts, views *view.Cache) (*sources.Follower, error) {
	client, err := s.cfg.vaultClient()
	if err != nil {
		return nil, err
	}
	return sources.New(sources.Config{
		Vault: client, Secrets: p.kubernetes.ReadSecret, State: p.raft.State, IsLeader: p.raft.IsLeader, Views: views,
		Store: p.api.StoreOwnCredential, Report: p.values.Sources.Report, Unrestricted: p.values.Sources.Unrestricted, Logger: s.cfg.Logger,
	}), nil
}
