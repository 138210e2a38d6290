package gatewayclient

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/internal/net/jwtscan"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
)

// A tunnel ends when its token expires, unless its client presents a newer token. This file watches the saved login or the
// token file, which other processes replace. It never starts a login, because a browser must not open by surprise.

const (
	// keepInterval is how often a tunnel looks for a newer token. A single timer would be late after a laptop has slept.
	keepInterval = time.Second
	// warningTime is how long before the end of a tunnel its user is warned.
	warningTime = 10 * time.Minute
	// refreshInterval is how often a tunnel whose access is about to end asks whether that still holds.
	refreshInterval = time.Minute
	// slowRefresh is how often other tunnels ask, because an edit of a Grant can give their access an end.
	slowRefresh = warningTime / 2
	// extendTimeout limits each request for an extension.
	extendTimeout = 10 * time.Second
	// maxExtendPause limits the time between two attempts, unless the token was denied and the end is still far.
	maxExtendPause = 30 * time.Second
	// maxInstanceTries limits the new connections with which one attempt looks for the tunnel's gateway instance.
	maxInstanceTries = 16
	// maxNotices limits the messages that a client remembers.
	maxNotices = 32
)

// A keeper extends one tunnel.
type keeper struct {
	*Tunnel
	key        string    // empty if the gateway cannot extend the tunnel
	token      string    // the tunnel's current token
	expires    time.Time // when that token expires
	accessEnds time.Time // may be zero; see logintoken.AccessEndsHeader
	refreshed  time.Time // when accessEnds was last requested
	warned     time.Time // the end that the last warning named

	// These fields describe the last attempt that failed.
	failed    string // the CLI token or the bearer token
	temporary bool
	since     time.Time // when the attempts began to fail in this way
	retry     time.Time
	exchanged Login // the token that the attempt presented; empty if it did not get that far
}

// keep extends the tunnel and warns before its end, until ctx is done.
func (t *Tunnel) keep(ctx context.Context) {
	k := &keeper{Tunnel: t, key: t.Header.Get(logintoken.TunnelKeyHeader), token: t.opener.Token, expires: t.opener.Expires}
	k.accessEnds, _ = time.Parse(time.RFC3339, t.Header.Get(logintoken.AccessEndsHeader)) // the header is optional
	k.refreshed = time.Now().Add(-refreshInterval)
	for !k.expires.IsZero() && wait.Sleep(ctx, keepInterval) == nil {
		if newest := t.client.newestToken(); newest.Expires.After(k.expires) && (newest.Token != k.failed || time.Now().After(k.retry)) {
			err := k.extend(ctx, newest)
			if ctx.Err() != nil {
				return
			}
			k.report(newest, err)
		}
		if k.refresh(ctx); ctx.Err() == nil {
			k.warn()
		}
	}
}

// newestToken returns the saved login or the bearer token. The result is empty if the file is missing or only partly written.
func (c *Client) newestToken() Login {
	if c.Bearer == nil {
		login, _ := c.Store.Login(c.Gateway)
		return login
	}
	token, _ := c.Bearer()
	return Login{Token: token, Expires: expirationOf(token)}
}

// expirationOf returns the expiration that a JWT claims, or the zero time.
func expirationOf(token string) time.Time {
	for _, claims := range jwtscan.Payloads(token) {
		if seconds, ok := claims["exp"].(float64); ok {
			return time.Unix(int64(min(seconds, 1<<40)), 0)
		}
	}
	return time.Time{}
}

// extend replaces the tunnel's token, given a result of newestToken.
func (k *keeper) extend(ctx context.Context, token Login) error {
	c := k.client
	switch {
	case k.key == "":
		return fmt.Errorf("gateway %s cannot extend connections until its operator upgrades it, so reconnect before then", c.Gateway)
	case token.User.Provider != k.User.Provider || token.User.Subject != k.User.Subject:
		return errors.New("the new login belongs to another user")
	case k.temporary && token.Token == k.failed && k.exchanged.Token != "":
		// The last attempt may have succeeded even though no response arrived. The gateway would then reject a different
		// token with the same expiration, so reuse the token.
		token = k.exchanged
	case c.Bearer == nil:
		k.exchanged = Login{}
		// The request selects no instance, because the instance's name may have moved, or the instance may be draining.
		login, req := token.Token, logintoken.ExchangeRequest{Host: k.Target.Host, Port: uint32(k.Target.Port)}
		if err := c.post(ctx, logintoken.CLIExchangePath, login, req, &token); HasCode(err, logintoken.ProblemStepUp) {
			return fmt.Errorf("%w To get such a login, run \"ztctl connect %s --gateway %s\" in another terminal", err, k.Target, c.Gateway)
		} else if err != nil {
			return err
		}
		k.exchanged = token
	}
	resp, err := k.present(ctx, logintoken.ExtendRequest{Key: k.key, Token: token.Token})
	if err == nil {
		k.token, k.expires, k.accessEnds = token.Token, token.Expires, resp.AccessEnds
	}
	return err
}

// refresh asks the gateway about the end of the tunnel's access, because a new approval or an edit of the Grant can
// move it. Presenting the current token changes nothing.
func (k *keeper) refresh(ctx context.Context) {
	pause := refreshInterval
	if k.accessEnds.IsZero() || time.Until(k.accessEnds) > warningTime {
		pause = slowRefresh
	}
	if k.key == "" || time.Since(k.refreshed) < pause {
		return
	}
	k.refreshed = time.Now()
	if resp, err := k.present(ctx, logintoken.ExtendRequest{Key: k.key, Token: k.token}); err == nil {
		k.accessEnds = resp.AccessEnds
	}
}

// present sends a request to the gateway instance that carries the tunnel. The tunnel's own connection leads there, but it
// accepts no requests once its listener drains. New connections then have to find the instance behind the load balancer.
func (k *keeper) present(ctx context.Context, req logintoken.ExtendRequest) (resp logintoken.ExtendResponse, err error) {
	c := k.client
	body, err := json.Marshal(req)
	if err != nil {
		return resp, err
	}
	limited, cancel := context.WithTimeout(ctx, extendTimeout)
	defer cancel()
	if status, answer, err := k.Post(limited, c.Gateway.String(), logintoken.CLIExtendPath, body); err == nil {
		if err := decodeResponse(c.Gateway, status, answer, &resp); !HasCode(err, logintoken.ProblemNotFound) {
			return resp, err
		}
	}
	limited, cancel = context.WithTimeout(ctx, extendTimeout)
	defer cancel()
	for range maxInstanceTries {
		if err = c.post(limited, logintoken.CLIExtendPath, "", req, &resp); !HasCode(err, logintoken.ProblemNotFound) {
			return resp, err
		}
	}
	return resp, problemf(logintoken.ProblemUnavailable, "no request to %s reached the gateway instance that carries the connection", c.Gateway)
}

// report tells the user about the result of an attempt, and schedules the next attempt with the same token.
func (k *keeper) report(token Login, err error) {
	if err == nil {
		if end := k.end(); end.Equal(k.warned) {
			k.client.notify("warning: the connection to %s has your newer token, but still ends at %s, when your access ends", k.Target, clock(end))
		} else {
			k.client.notify("the connection to %s was extended until %s", k.Target, clock(end))
		}
		return
	}
	left, temporary := time.Until(k.expires), Temporary(err)
	if token.Token != k.failed || temporary != k.temporary {
		state := "was not extended"
		if temporary {
			state = "is not extended yet, but ztctl keeps trying"
		}
		k.client.notify("warning: the connection to %s %s; it ends at %s: %v", k.Target, state, clock(k.end()), err)
		k.failed, k.temporary, k.since = token.Token, temporary, time.Now()
	}
	// A denial can also pass, for example with an approval. It is repeated seldom, because the servers record it.
	pause := max(left-warningTime, maxExtendPause)
	if temporary {
		pause = min(time.Since(k.since), left/4, maxExtendPause)
	}
	k.retry = time.Now().Add(pause)
}

// end returns when the tunnel will end. If the tunnel has outlived the end of its access, a Grant or an approval was renewed.
func (k *keeper) end() time.Time {
	if time.Now().Before(k.accessEnds) && k.accessEnds.Before(k.expires) {
		return k.accessEnds
	}
	return k.expires
}

// warn tells the user once about each end that is near, and what would prevent it.
func (k *keeper) warn() {
	c, end := k.client, k.end()
	if left := time.Until(end); left > warningTime || left <= 0 || end.Equal(k.warned) {
		return
	}
	k.warned = end
	cause, fix := "your login expires", fmt.Sprintf("to keep it open, run \"ztctl login --gateway %s\" in another terminal", c.Gateway)
	if c.Bearer != nil {
		cause, fix = "its token expires", "to keep it open, write a newer token to "+c.BearerFile
	}
	switch {
	case !end.Equal(k.expires):
		cause, fix = "your access ends", "to keep it open, get a new approval, or ask the service's owner to extend the Grant"
	case k.key == "":
		fix = fmt.Sprintf("gateway %s cannot extend connections, so reconnect with a newer login or token before then", c.Gateway)
	case c.Bearer != nil && c.BearerFile == "":
		fix = "reconnect with a newer token before then"
	}
	c.notify("warning: the connection to %s ends at %s, when %s; %s", k.Target, clock(end), cause, fix)
}

// clock formats a time of day, with the date unless that is today's.
func clock(t time.Time) string {
	if t = t.Local(); t.Format(time.DateOnly) != time.Now().Format(time.DateOnly) {
		return t.Format(time.DateTime + " MST")
	}
	return t.Format(time.TimeOnly + " MST")
}

// notices holds the latest messages about tunnels.
type notices struct {
	mu     sync.Mutex
	recent []string
}

// notify shows a message, unless another tunnel of the same local port has just caused it.
func (c *Client) notify(format string, args ...any) {
	text, n := fmt.Sprintf(format, args...), &c.notices
	n.mu.Lock()
	known := slices.Contains(n.recent, text)
	if !known {
		n.recent = append(n.recent[max(len(n.recent)-maxNotices+1, 0):], text)
	}
	n.mu.Unlock()
	if !known {
		c.User.Notify(text)
	}
}
