package logins

import (
	"context"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/internal/oidcclient"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
)

const probeTimeout = 5 * time.Second

// Probe returns an error if this server cannot use the identity provider of a gateway's login. It reads the discovery
// document without the cache, which would hide an Exception that has expired since the last login. It sends no secret.
// A nil Manager finds no problem.
func (m *Manager) Probe(ctx context.Context, v *view.View, ref spec.Ref) error {
	login, p := loginOf(v, ref)
	if m == nil || login == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	c := m.client(&gateway{view: v, login: login, provider: p})
	c.Cache = &oidcclient.Cache{}
	_, err := c.Metadata(ctx)
	return err
}
