package oidcclient

import (
	"context"
	"encoding/json"
	"net/http"
	"net/url"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/ztmesh/ztmesh/internal/util/phrase"
	"github.com/ztmesh/ztmesh/internal/util/wait"
)

const (
	metadataLifetime = 10 * time.Minute
	fetchPause       = time.Second // minimum interval between fetches from one provider
	maxURL           = 2048
)

// Metadata is a provider's discovery document (OpenID Connect Discovery 1.0, section 3). Callers must not modify it.
type Metadata struct {
	Issuer        string `json:"issuer"`
	Authorization string `json:"authorization_endpoint"`
	Token         string `json:"token_endpoint"`

	// The remaining fields are optional.

	UserInfo          string   `json:"userinfo_endpoint"`
	EndSession        string   `json:"end_session_endpoint"`
	Scopes            []string `json:"scopes_supported"`
	AuthMethods       []string `json:"token_endpoint_auth_methods_supported"`
	BackChannelLogout bool     `json:"backchannel_logout_supported"`
}

// Cache holds the discovery documents of any number of providers. The zero value is an empty cache.
type Cache struct {
	mu      sync.Mutex // guards entries and their fields
	entries map[cacheKey]*entry
}

// A cacheKey includes AllowHTTP, so that a document with http endpoints is not used after that permission is removed.
type cacheKey struct {
	issuer    string
	allowHTTP bool
}

type entry struct {
	metadata *Metadata     // from the last successful fetch
	fetched  time.Time     // when metadata was fetched; zero if the endpoints may have moved
	tried    time.Time     // when the last fetch ended
	failure  error         // the result of the last fetch
	fetching chan struct{} // closed when the current fetch ends; nil if there is none

	pausedUntil map[string]time.Time // by client ID; see PauseError

	posts map[string]*atomic.Bool // by client ID: whether to try client_secret_post first
}

// entry returns the client's entry. The caller must hold c.Cache.mu.
func (c Client) entry() *entry {
	key := cacheKey{c.Issuer, c.AllowHTTP}
	if c.Cache.entries == nil {
		c.Cache.entries = map[cacheKey]*entry{}
	}
	if c.Cache.entries[key] == nil {
		c.Cache.entries[key] = &entry{posts: map[string]*atomic.Bool{}, pausedUntil: map[string]time.Time{}}
	}
	return c.Cache.entries[key]
}

// Metadata returns the provider's discovery document. It waits for the provider only until one fetch has succeeded.
// After that, it refreshes the document in the background, and keeps the old document if the refresh fails. It
// starts no fetch during a pause.
func (c Client) Metadata(ctx context.Context) (*Metadata, error) {
	c.Cache.mu.Lock()
	e, now := c.entry(), c.Now()
	if e.fetching == nil && !now.Before(e.pausedUntil[c.ID]) && now.Sub(e.fetched).Abs() >= metadataLifetime && now.Sub(e.tried).Abs() >= fetchPause {
		e.fetching = make(chan struct{})
		go c.update(context.WithoutCancel(ctx), e) // other callers may wait for the same fetch
	}
	metadata, fetching := e.metadata, e.fetching
	c.Cache.mu.Unlock()
	if metadata != nil {
		return metadata, nil
	}
	if fetching != nil {
		if err := wait.For(ctx, fetching); err != nil {
			return nil, unreachable("discovery endpoint", err)
		}
	}
	c.Cache.mu.Lock()
	defer c.Cache.mu.Unlock()
	if e.metadata == nil {
		return nil, e.failure
	}
	return e.metadata, nil
}

// update fetches the document and stores the result.
func (c Client) update(ctx context.Context, e *entry) {
	metadata, err := c.discover(ctx)
	c.Cache.mu.Lock()
	defer c.Cache.mu.Unlock()
	if e.tried, e.failure = c.Now(), err; err == nil {
		e.metadata, e.fetched = metadata, e.tried
	}
	close(e.fetching)
	e.fetching = nil
}

// expireMetadata causes the next call to refresh the document.
func (c Client) expireMetadata() {
	c.Cache.mu.Lock()
	defer c.Cache.mu.Unlock()
	c.entry().fetched = time.Time{}
}

func (c Client) discover(ctx context.Context) (*Metadata, error) {
	if err := c.checkURL("issuer", c.Issuer); err != nil {
		return nil, err
	}
	address := strings.TrimSuffix(c.Issuer, "/") + "/.well-known/openid-configuration"
	name := "discovery endpoint " + address
	switch resp, err := c.send(ctx, name, address, "", nil); {
	case err != nil:
		return nil, err
	case resp.status == http.StatusNotFound:
		return nil, failure(ErrMisconfigured, "%s does not exist; check the IdentityProvider's issuer", address)
	case resp.status != http.StatusOK:
		return nil, resp.unexpected(name)
	default:
		return c.parseMetadata(resp.body)
	}
}

func (c Client) parseMetadata(body []byte) (*Metadata, error) {
	var m Metadata
	switch err := json.Unmarshal(body, &m); {
	case err != nil || m.Issuer == "" || m.Authorization == "" || m.Token == "":
		return nil, failure(ErrUnavailable, "the discovery document is not a JSON object with an issuer, an authorization endpoint and a token endpoint")
	case strings.Contains(m.Issuer, "{tenantid}"):
		return nil, failure(ErrMisconfigured, "the issuer %q serves many tenants; use the issuer that contains your tenant's ID", c.Issuer)
	case m.Issuer != c.Issuer:
		return nil, failure(ErrMisconfigured, "the discovery document names the issuer %q instead of %q; the IdentityProvider's issuer must match exactly", short(m.Issuer), c.Issuer)
	}
	for _, endpoint := range [][2]string{
		{"authorization endpoint", m.Authorization},
		{"token endpoint", m.Token},
		{"userinfo endpoint", m.UserInfo},
		{"end-session endpoint", m.EndSession},
	} {
		if endpoint[1] == "" {
			continue
		}
		if err := c.checkURL(endpoint[0], endpoint[1]); err != nil {
			return nil, err
		}
	}
	return &m, nil
}

func (c Client) checkURL(name, address string) error {
	switch u, err := url.Parse(address); {
	case err != nil || len(address) > maxURL || u.Hostname() == "" || u.User != nil || u.Fragment != "" || u.Scheme != "https" && u.Scheme != "http":
		return failure(ErrMisconfigured, "the provider's %s is not an https URL without credentials and a fragment", name)
	case u.Scheme == "http" && !c.AllowHTTP:
		return failure(ErrMisconfigured, "the provider's %s %q does not use https; configure the provider with its public https address", name, short(address))
	}
	return nil
}

// short limits the length of an outside value in an error.
func short(s string) string { return phrase.Truncate(s, 200, "...") }
