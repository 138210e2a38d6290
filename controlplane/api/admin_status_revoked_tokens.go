package api

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// warnTokensRevoked is the code of the warning about instances that revoke each other's OAuth access tokens.
const warnTokensRevoked = "oauth-tokens-revoked"

const (
	// revokedLifetime is how long a server reuses the other servers' reports of revoked tokens.
	revokedLifetime = 5 * time.Second
	// revokedPatience limits how long a server that hangs delays the status.
	revokedPatience = 250 * time.Millisecond
)

// revokedAtPeers caches the other servers' holders whose tokens are being revoked.
type revokedAtPeers struct {
	mu       sync.Mutex // guards the fields below
	holders  []*ztv1.CredentialHolder
	received time.Time
	asking   chan struct{} // closed when the current query ends; nil if there is none
}

// revokedHolders returns the holders on all servers whose tokens are being revoked. If another server is slow, the result
// contains the previous reports.
func (c *Credentials) revokedHolders() []*ztv1.CredentialHolder {
	others := func(h *ztv1.CredentialHolder) bool { return !h.TokensRevoked }
	p := &c.revokedAtPeers
	p.mu.Lock()
	if p.asking == nil && time.Since(p.received) >= revokedLifetime {
		p.asking = make(chan struct{})
		go func() {
			answers, _ := c.Peers(context.Background()) // the query has its own timeout
			p.mu.Lock()
			defer p.mu.Unlock()
			close(p.asking)
			p.holders, p.received, p.asking = nil, time.Now(), nil
			for _, a := range answers {
				p.holders = append(p.holders, slices.DeleteFunc(a.Holders, others)...)
			}
		}()
	}
	asking := p.asking
	p.mu.Unlock()
	if asking != nil {
		_ = wait.SleepUnless(context.Background(), revokedPatience, asking)
	}
	own := slices.DeleteFunc(c.Feeds.Holders(), others)
	p.mu.Lock()
	defer p.mu.Unlock()
	return append(own, p.holders...)
}

// revokedTokenWarnings returns a warning for each Credential whose access tokens are being revoked.
func (s *Server) revokedTokenWarnings(v *view.View) (out []*ztv1.Warning) {
	if s.cfg.Credentials == nil {
		return nil
	}
	holders := sync.OnceValue(s.cfg.Credentials.revokedHolders)
	v.Index.Credentials(func(c *policy.Credential) bool {
		if c.Type != spec.CredentialOAuth {
			return true
		}
		instances := map[string]bool{} // two servers list an agent that has just moved from one to the other
		for _, h := range holders() {
			if h.Credential == c.Ref.String() {
				instances[h.Instance] = true
			}
		}
		if len(instances) > 0 {
			out = append(out, &ztv1.Warning{
				Code: warnTokensRevoked, Subject: c.Ref.String(),
				Message: fmt.Sprintf("the access tokens of credential %s work at first and are then rejected at %s, so instances probably revoke each other's tokens",
					c.Ref, phrase.Count(len(instances), "instance", "instances")),
				Hint: `Some providers keep only one token for each client. Set "via" on the Service to an egress gateway with one instance, ` +
					`or use a separate OAuth client for each instance. "ztctl credential list" names the instances.`,
			})
		}
		return true
	})
	return out
}
