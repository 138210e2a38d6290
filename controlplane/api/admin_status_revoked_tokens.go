package api

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/internal/util/wait"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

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
