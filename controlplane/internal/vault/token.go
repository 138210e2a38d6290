package vault

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/internal/disk/privatefile"
)

// The paths with which a token inspects and renews itself. Vault's default policy allows both.
const (
	lookupSelf = "/auth/token/lookup-self"
	renewSelf  = "/auth/token/renew-self"
)

// token returns the Vault token for a request. It rereads the token file every time, because another program may
// have replaced the token.
func (c *Client) token(ctx context.Context) (string, error) {
	if c.login != nil {
		current, err := c.login.current(ctx)
		return current.Token, err
	}
	token := os.Getenv("VAULT_TOKEN")
	if c.tokenFile != "" {
		b, err := privatefile.ReadFromGroup(c.tokenFile)
		if err != nil {
			return "", fmt.Errorf("read the Vault token: %w", err)
		}
		token = strings.TrimSpace(string(b))
	}
	if token == "" {
		return "", errors.New("no Vault token; set VAULT_TOKEN, or add token-file= or auth= to the URL")
	}
	return token, nil
}

// RenewToken checks the token and renews it once half of its lifetime has passed. It returns that lifetime, which is
// zero if the token never expires. A client with a login also replaces a token that has expired or was revoked.
func (c *Client) RenewToken(ctx context.Context) (time.Duration, error) {
	if c.login != nil {
		current, err := c.login.current(ctx)
		if err == nil && current.inspectable {
			err = c.Call(ctx, http.MethodGet, c.API+lookupSelf, nil, nil)
		}
		return current.lifetime(), err
	}
	var token struct {
		TTL         int64 // in seconds; 0 if the token never expires
		CreationTTL int64 `json:"creation_ttl"`
		Renewable   bool
	}
	if err := c.Call(ctx, http.MethodGet, c.API+lookupSelf, nil, &token); err != nil {
		return 0, err
	}
	lifetime := time.Duration(token.CreationTTL) * time.Second
	switch {
	case token.CreationTTL == 0 || token.TTL > token.CreationTTL/2:
		return lifetime, nil
	case token.Renewable:
		return lifetime, c.Call(ctx, http.MethodPost, c.API+renewSelf, struct{}{}, nil)
	case c.tokenFile != "": // the program that writes the file is responsible for replacing the token
		return lifetime, nil
	}
	return lifetime, fmt.Errorf("%s: the token in VAULT_TOKEN expires in %s and cannot be renewed", c.API, time.Duration(token.TTL)*time.Second)
}
