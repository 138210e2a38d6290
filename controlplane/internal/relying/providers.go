package relying

import (
	"encoding/json"
	"net/url"
	"slices"
	"strings"
)

// This file holds the cases in which a widely used provider differs from the specifications.

const googleIssuer = "https://accounts.google.com"

// RefreshNeedsConsent reports whether the provider issues a refresh token only after it has shown its consent page.
// Google shows that page on a user's first login, and later only for Request.Consent.
func (m *Metadata) RefreshNeedsConsent() bool { return m.Issuer == googleIssuer }

// needsOfflineScope reports whether to request the offline_access scope. Okta, Entra ID and Dex issue no refresh token
// without it. Keycloak issues refresh tokens anyway, and with that scope its tokens would outlive a sign-out.
func (m *Metadata) needsOfflineScope() bool {
	return slices.Contains(m.Scopes, "offline_access") && !strings.HasSuffix(m.Token, "/protocol/openid-connect/token")
}

// adapt adds the provider's own parameters to an authorization request.
func (m *Metadata) adapt(query url.Values, r Request) {
	if m.Issuer != googleIssuer {
		return
	}
	if !r.Online {
		query.Set("access_type", "offline")
	}
	if r.Prompt == PromptLogin { // Google does not document this value
		query.Set("prompt", "select_account")
	}
}

// issuedBy reports whether an iss claim names the issuer. Google may omit the scheme.
func issuedBy(claim, issuer string) bool {
	return claim == issuer || issuer == googleIssuer && "https://"+claim == issuer
}

// describesRefreshToken reports whether an error response is about the refresh token itself. Dex responds to a revoked
// or expired refresh token with invalid_request instead of invalid_grant. Other providers use that code for mistakes in
// the client's registration, which must not end every login.
func describesRefreshToken(resp response) bool {
	var body struct {
		Description string `json:"error_description"`
	}
	return json.Unmarshal(resp.body, &body) == nil && strings.HasPrefix(strings.ToLower(body.Description), "refresh token")
}
