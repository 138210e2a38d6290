package demoidp

import (
	"cmp"
	"maps"
	"slices"
)

// User is a person's account.
type User struct {
	Name     string // the login name and the preferred_username claim
	Password string
	Code     string // the code for the second step; without one, the user cannot reach MFAACR
	Subject  string // the sub claim; the default is Name
	Email    string // reported as verified
	Groups   []string
	Claims   map[string]any // additional claims, which replace the ones above
	Disabled bool
}

// The ways in which a confidential client can send its secret.
const (
	BasicAuth = "client_secret_basic"
	PostAuth  = "client_secret_post"
)

// Client is an application that is registered at the provider.
type Client struct {
	ID     string
	Secret string // empty for a public client, which must use PKCE
	Auth   string // BasicAuth or PostAuth; by default, both are accepted
	// RedirectURLs and PostLogoutURLs are compared exactly.
	RedirectURLs, PostLogoutURLs []string
	BackChannelURL               string
	Audience                     string // the aud claim of access tokens; the default is ID
}

// SetUser adds a user, or replaces the user with the same name.
func (p *Provider) SetUser(u User) {
	u.Subject = cmp.Or(u.Subject, u.Name)
	u.Groups, u.Claims = slices.Clone(u.Groups), maps.Clone(u.Claims)
	p.mu.Lock()
	defer p.mu.Unlock()
	p.users[u.Name] = u
}

// SetClient adds a client, or replaces the client with the same ID.
func (p *Provider) SetClient(c Client) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.clients[c.ID] = c
}

// Disable prevents a user's logins and refreshes. It does not notify any client.
func (p *Provider) Disable(user string) { p.change(user, func(u *User) { u.Disabled = true }) }

// Enable reverses Disable.
func (p *Provider) Enable(user string) { p.change(user, func(u *User) { u.Disabled = false }) }

// SetGroups replaces a user's groups in all future tokens. It does not notify any client.
func (p *Provider) SetGroups(user string, groups ...string) {
	p.change(user, func(u *User) { u.Groups = slices.Clone(groups) })
}

// PasswordEntries returns how often a password was submitted for an existing user, whether or not it was correct.
func (p *Provider) PasswordEntries(user string) int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.passwords[user]
}

func (p *Provider) change(user string, change func(*User)) {
	p.mu.Lock()
	defer p.mu.Unlock()
	u := p.existing(user)
	change(&u)
	p.users[user] = u
}

// existing returns a user. It panics if there is none, so that a misspelled name cannot make a test pass. The caller
// must hold p.mu.
func (p *Provider) existing(user string) User {
	u, ok := p.users[user]
	if !ok {
		panic("demoidp: there is no user " + user)
	}
	return u
}

// claims returns the claims that describe the user. They do not depend on the requested scopes.
func (u User) claims() map[string]any {
	claims := map[string]any{"sub": u.Subject, "preferred_username": u.Name}
	if u.Email != "" {
		claims["email"], claims["email_verified"] = u.Email, true
	}
	if len(u.Groups) > 0 {
		claims["groups"] = u.Groups
	}
	maps.Copy(claims, u.Claims)
	return claims
}
