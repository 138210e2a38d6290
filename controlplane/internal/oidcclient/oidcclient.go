// Package oidcclient is the OpenID Connect relying party with which servers log people in at a gateway. It builds the
// URLs for the browser, calls the provider's endpoints, and validates ID tokens and logout tokens. It stores no logins.
//
// The package never revokes a refresh token. Google would then revoke the user's whole grant to the client, and
// Keycloak the other tokens of the session, which would end logins that should continue.
//
// The package does not use golang.org/x/oauth2 for its requests. That package repeats every failed request with
// another authentication method, which would send a rotating refresh token twice after a timeout.
package oidcclient

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"time"

	"github.com/ztmesh/ztmesh/internal/secret"
)

// Each error of a Client wraps exactly one of these errors, or errors.ErrUnsupported if the provider lacks an optional
// endpoint. No error quotes a secret, a token, or the free text in a provider's response.
var (
	// ErrRejected means that the provider no longer accepts a code or a token. It is the only error that justifies
	// ending a login without further evidence.
	ErrRejected = errors.New("the identity provider rejected the login")
	// ErrAmbiguous means that a refresh failed in a way that can mean either a removed user or an outage.
	ErrAmbiguous = errors.New("the identity provider did not confirm the user")
	// ErrMisconfigured means that an operator must correct the spec or the client's registration at the provider.
	ErrMisconfigured = errors.New("the login is misconfigured")
	// ErrUnavailable means that the provider did not respond, or that its response was unusable.
	ErrUnavailable = errors.New("the identity provider is unavailable")
	// ErrInvalidToken means that an ID token or a logout token failed validation.
	ErrInvalidToken = errors.New("the token is invalid")
)

// Client is one OAuth client at one provider. All of its state is in the Cache, so a caller can build a Client from
// the current spec for each call.
type Client struct {
	Issuer      string
	ID          string
	Secret      secret.Bytes // zero for a public client
	RedirectURL string
	Scopes      []string // requested in addition to openid

	Cache *Cache
	// HTTP sends the requests. The Client disables its redirects, and limits the duration and size of each response.
	HTTP *http.Client
	// AllowHTTP permits an issuer and endpoints that do not use https.
	AllowHTTP bool
	// Verify checks that one of the provider's keys has signed a compact JWT. If the keys cannot be fetched, its error
	// must wrap ErrUnavailable. It is called only for tokens whose claims are valid.
	Verify    func(ctx context.Context, token string) error
	ClockSkew time.Duration
	Now       func() time.Time
}

// failure returns an error of the given class.
func failure(class error, format string, args ...any) error {
	return fmt.Errorf("%w: %w", class, fmt.Errorf(format, args...))
}
