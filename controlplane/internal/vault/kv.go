package vault

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"time"
)

// ErrNoSecret means that Vault has no secret at a path, or that the secret's current version was deleted.
var ErrNoSecret = errors.New("the secret does not exist")

// ParseServer returns a client for the server at a URL such as https://vault.example:8200?token-file=/run/token.
func ParseServer(text, manual string) (*Client, error) {
	u, err := ParseURL(text)
	if err != nil {
		return nil, err
	}
	if u.Host == "" || strings.Trim(u.Path, "/") != "" {
		return nil, errors.New("vault: the URL must have a host and no path, such as https://vault.example:8200")
	}
	return New(u, manual, nil)
}

// mountLifetime is how long the description of a KV engine is cached.
const mountLifetime = time.Hour

// mount describes a secrets engine.
type mount struct {
	Path, Type string // the path ends in a slash
	Options    struct{ Version string }
}

type cachedMount struct {
	mount
	expires time.Time
}

// Secret is the current version of a secret in a KV engine.
type Secret struct {
	Data    map[string][]byte // a value that is not a JSON string is in its JSON encoding
	Created time.Time         // zero in version 1 of the engine
}

// ReadKV reads a secret from version 1 or 2 of the KV engine. The path has the form that "vault kv get" accepts.
func (c *Client) ReadKV(ctx context.Context, path string) (secret Secret, err error) {
	cached, ok := c.cachedMount(path)
	if ok {
		// If the engine was upgraded or moved, its former paths are denied or missing although the secret exists.
		if secret, err = c.readFrom(ctx, cached, path); !errors.Is(err, ErrNoSecret) && statusOf(err) != http.StatusForbidden {
			return secret, err
		}
	}
	var current mount
	if err := c.Call(ctx, http.MethodGet, c.url("sys/internal/ui/mounts/"+path), nil, &current); err != nil {
		return Secret{}, err
	}
	isKV := current.Type == "kv" || current.Type == "generic"
	c.mu.Lock()
	delete(c.mounts, cached.Path)
	if isKV && strings.HasSuffix(current.Path, "/") {
		c.mounts[current.Path] = cachedMount{current, time.Now().Add(mountLifetime)}
	}
	c.mu.Unlock()
	switch {
	case !isKV: // reading from another engine could create credentials
		return Secret{}, fmt.Errorf("%w, because %s is not in a KV engine", ErrNoSecret, path)
	case ok && current == cached:
		return Secret{}, err
	}
	return c.readFrom(ctx, current, path)
}

// cachedMount returns the KV engine that contains a path, if an earlier read has found that engine.
func (c *Client) cachedMount(path string) (mount, bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for prefix, m := range c.mounts { // Vault does not nest mounts
		if strings.HasPrefix(path, prefix) && time.Now().Before(m.expires) {
			return m.mount, true
		}
	}
	return mount{}, false
}

func (c *Client) readFrom(ctx context.Context, m mount, path string) (Secret, error) {
	var response struct {
		Data     map[string]json.RawMessage
		Metadata struct {
			Created time.Time `json:"created_time"`
		}
	}
	var into any = &response.Data
	if m.Options.Version == "2" {
		path, into = m.Path+"data/"+strings.TrimPrefix(path, m.Path), &response
	}
	err := c.Call(ctx, http.MethodGet, c.url(path), nil, into)
	if statusOf(err) == http.StatusNotFound {
		err = ErrNoSecret
	}
	if err != nil {
		return Secret{}, err
	}
	out := Secret{Data: map[string][]byte{}, Created: response.Metadata.Created}
	for key, raw := range response.Data {
		var text string
		if out.Data[key] = raw; json.Unmarshal(raw, &text) == nil {
			out.Data[key] = []byte(text)
		}
	}
	return out, nil
}

func (c *Client) url(path string) string { return c.API + "/" + (&url.URL{Path: path}).EscapedPath() }
