// Package logintoken defines the format of login tokens, and the paths and headers with which a gateway and its agent
// handle a login. The package does not sign or verify tokens.
//
// A login token is a JWT that a server signs with ES256 after a person has logged in at a gateway. It is valid for one
// host of one gateway. Besides the claims that this package names, it has the provider's sub, acr, amr and auth_time,
// and those values of the provider's declared claims that the spec needs, at their original locations. If the provider
// has a subjectClaim, both that claim and sub hold the user's subject.
package logintoken

import (
	"crypto/sha256"
	"encoding/base64"
	"strings"
)

// The places where a login token travels.
const (
	// Cookie holds the token in a browser. The gateway hides every cookie whose name starts with Cookie from
	// applications, and prevents them from setting one.
	Cookie = "__Host-zt"
	// RestCookie holds the second half of a token that does not fit in one cookie. See Split.
	RestCookie = Cookie + "-2"
	// Header holds the token between the gateway and the callee's proxy, and in the requests of ztctl.
	Header = "x-ztmesh-user"
)

const (
	// MaxCookie is the length of the longest token that browsers store in one cookie.
	MaxCookie = 4096 - len(Cookie+"=")
	// MaxSplit is the length of the longest token in two cookies. More cookies would not help, because curl and many load
	// balancers limit the Cookie header to 8 KiB.
	MaxSplit = 8000
)

// Split returns the values of Cookie and RestCookie for a token. The second value is empty if the token fits in one cookie.
func Split(token string) (first, rest string) {
	if len(token) <= MaxCookie {
		return token, ""
	}
	return token[:len(token)/2], token[len(token)/2:]
}

// IsWhole reports whether the value of Cookie is a whole token. A first half lacks the dot before the signature.
func IsWhole(first string) bool { return strings.Count(first, ".") >= 2 }

// Join reverses Split. It ignores a rest that an earlier token has left. The halves of two tokens have no valid signature.
func Join(first, rest string) string {
	if first == "" || IsWhole(first) {
		return first
	}
	return first + rest
}

// The headers in which an application receives the verified user of a request that came through a gateway.
const (
	SubjectHeader  = "x-ztmesh-subject"
	ProviderHeader = "x-ztmesh-provider"
	EmailHeader    = "x-ztmesh-email"
	UsernameHeader = "x-ztmesh-username"
)

// OmittedHeader tells an application which headers are missing because the user's token lacks the complete list. Each
// comma-separated entry has the form HEADER=REASON.
const OmittedHeader = "x-ztmesh-omitted"

// RealIPHeader holds the client's IP address in every request that a gateway forwards to a service.
const RealIPHeader = "x-real-ip"

// The claims that ztmesh adds.
const (
	// SessionClaim holds the result of SessionKey.
	SessionClaim = "zt_sid"
	// UserClaim holds the result of UserKey.
	UserClaim = "zt_uid"
	// SequenceClaim orders a token and the ends of logins. It is the time of signing in Unix milliseconds, raised
	// above the sequence numbers at which its session and its user last ended. A token has ended if one of its two
	// keys has ended at the same or a higher sequence number.
	SequenceClaim = "zt_seq"
	// PolicyClaim is a hash of the claim values that the spec named when the token was signed.
	PolicyClaim = "zt_pol"
	// EmailClaim and UsernameClaim are present if the provider sent a verified email address and a user name.
	EmailClaim    = "zt_email"
	UsernameClaim = "zt_name"
	// ListsClaim is an object with a member for each list claim that the token's host forwards, under the name that ListKey
	// returns. The value is true if the token has the complete list, and false if the list was too large. Any other list
	// in a token has only the values that grants need.
	//
	// The value can also be the complete list in a packed form, which only forwarding reads. That is an array in which each run of
	// lowercase UUIDs is replaced by an array with one string, which has their bytes in base64url.
	ListsClaim = "zt_lists"
	// MetClaim lists the needs of its host that a token meets, separated by dots. See ClaimNeed and HostNeed.
	MetClaim = "zt_met"
	// NamespaceClaim names the namespace that had the route for the token's host when the token was signed. The tokens of
	// earlier releases lack it.
	NamespaceClaim = "zt_ns"
	// WildcardClaim is true if that route served the host through a wildcard.
	WildcardClaim = "zt_wild"
)

// A wildcard gains and loses hosts without any action by its namespace, so tokens must not follow such a host to another
// namespace. The scope of a host says which tokens it accepts besides those of its own namespace. A host without a scope accepts
// all tokens that lack the WildcardClaim.
const (
	// ScopeWildcard is the scope of a host that a wildcard serves. It accepts no other token.
	ScopeWildcard = "wildcard"
	// ScopeCovered is the scope of a host that has its own route, and that the wildcard of another route matches. It also accepts the
	// tokens without a NamespaceClaim, which no wildcard accepts.
	ScopeCovered = "covered"
)

// The paths that the agent of a gateway serves on every host.
const (
	// Prefix starts every such path.
	Prefix = "/.ztmesh/"
	// LoginPath starts a login. Its raw query is the path and query to return to.
	LoginPath = Prefix + "login"
	// HomeLoginPath logs the user in if necessary, and then redirects to the home page.
	HomeLoginPath = LoginPath + "?" + Prefix
	// DeniedPath handles a page load that was denied with status 403. It is followed by the decision ID, and its raw
	// query is the path and query of the page.
	DeniedPath = Prefix + "denied/"
	// RefreshPath repeats the login of a page load whose valid token does not meet a need. It is followed by the needs of the
	// host, as in MetClaim, and its raw query is the path and query of the page.
	RefreshPath = Prefix + "refresh/"
	// CallbackPath is the redirect address on the login host.
	CallbackPath = Prefix + "callback"
	// LogoutPath ends the login of the browser.
	LogoutPath = Prefix + "logout"
	// BackChannelPath receives the provider's logout tokens on the login host.
	BackChannelPath = Prefix + "backchannel-logout"
)

// PrefixLookalikeExpr matches a :path that has ".ztmesh" before its query, in any letter case and with any characters
// percent-encoded once or repeatedly. If such a path is ambiguous, an application could read it as a path below Prefix.
const PrefixLookalikeExpr = `[^?]*(?i:(?:\.|%(?:25)*2e)(?:z|%(?:25)*[57]a)(?:t|%(?:25)*[57]4)(?:m|%(?:25)*[46]d)` +
	`(?:e|%(?:25)*[46]5)(?:s|%(?:25)*[57]3)(?:h|%(?:25)*[46]8)).*`

// CrossSiteHeader is "true" in a request from a gateway if the gateway has removed the login, because a page of another
// origin sent the request. It only explains a denial, and does not reach the application.
const CrossSiteHeader = "x-ztmesh-cross-site"

// OriginalPathHeader holds the client's path and query in a request whose path a gateway has rewritten. It does not reach the
// application, because Envoy removes this header from every request that it receives.
const OriginalPathHeader = "x-envoy-original-path"

// ReservedPaths returns the paths at and below which proxies and agents respond themselves. No rewrite may lead there.
func ReservedPaths() []string { return []string{"/.well-known/ztmesh", "/.ztmesh"} }

// ClientHeader holds the client's IP address in the requests that a gateway sends to its agent.
const ClientHeader = "x-ztmesh-client"

// Issuer returns the iss claim of the tokens for the users of an IdentityProvider.
func Issuer(provider string) string { return "ztmesh:login:" + provider }

// Audience returns the aud claim, a single string, of a token for one host of a gateway. The gateway is written as
// namespace/name. The host is lowercase and has no port. For a tunnel, it is the service's mesh name.
func Audience(gateway, host string) string { return gateway + "/" + host }

// ListKey returns the name under which ListsClaim describes the claim at a path.
func ListKey(path []string) string { return strings.Join(path, "/") }

// ClaimNeed returns the word for a host's need to receive a claim, which is given as a result of ListKey.
func ClaimNeed(claim string) string { return "c" + key(claim)[:5] }

// HostNeed returns the word for a page's need of a login at an API host. The need includes the namespace of the host's route, because
// a host can reject its tokens after a move. It must not depend on the host's scope, which other namespaces can change.
func HostNeed(host, namespace string) string { return "h" + key(namespace, host)[:5] }

// SessionKey identifies one session of the provider at a gateway.
func SessionKey(gateway, provider, sid string) string { return key("session", gateway, provider, sid) }

// UserKey identifies a user at a gateway.
func UserKey(gateway, provider, subject string) string {
	return key("user", gateway, provider, subject)
}

// key hashes the parts to 22 URL-safe characters. Only the last part can contain a newline.
func key(parts ...string) string {
	sum := sha256.Sum256([]byte(strings.Join(parts, "\n")))
	return base64.RawURLEncoding.EncodeToString(sum[:16])
}
