package oidcclient

import (
	"context"
	"encoding/base64"
	"maps"
	"net/url"
	"slices"
	"sync/atomic"
)

// sendAsClient posts a form with the client's credentials.
//
// A provider may advertise both ways to send a secret, but accept only the one that is registered for the client. If
// the provider rejects the client, it has not consumed the grant. The method then tries the other way, and remembers
// it if the provider accepts it.
func (c Client) sendAsClient(ctx context.Context, m *Metadata, name, address string, form url.Values) (response, error) {
	send := func(post bool) (response, error) {
		form, authorization := maps.Clone(form), ""
		switch {
		case c.Secret.IsZero():
			form.Set("client_id", c.ID)
		case post:
			form.Set("client_id", c.ID)
			form.Set("client_secret", string(c.Secret.Reveal()))
		default: // RFC 6749, section 2.3.1
			pair := url.QueryEscape(c.ID) + ":" + url.QueryEscape(string(c.Secret.Reveal()))
			authorization = "Basic " + base64.StdEncoding.EncodeToString([]byte(pair))
		}
		return c.send(ctx, name, address, authorization, form)
	}
	basic := len(m.AuthMethods) == 0 || slices.Contains(m.AuthMethods, "client_secret_basic")
	post := slices.Contains(m.AuthMethods, "client_secret_post")
	switch {
	case c.Secret.IsZero() || basic != post:
		return send(post)
	case !basic:
		return response{}, failure(ErrMisconfigured, "the provider supports neither client_secret_basic nor client_secret_post; enable one, or use a public client")
	}
	prefersPost := c.prefersPost()
	first := prefersPost.Load()
	resp, err := send(first)
	if err != nil || !resp.rejectsClient() {
		return resp, err
	}
	if resp, err = send(!first); err == nil && !resp.rejectsClient() {
		prefersPost.Store(!first)
	}
	return resp, err
}

func (r response) rejectsClient() bool {
	code := r.errorCode()
	return code == "invalid_client" || code == "unauthorized_client"
}

func (c Client) prefersPost() *atomic.Bool {
	c.Cache.mu.Lock()
	defer c.Cache.mu.Unlock()
	posts := c.entry().posts
	if posts[c.ID] == nil {
		posts[c.ID] = new(atomic.Bool)
	}
	return posts[c.ID]
}
