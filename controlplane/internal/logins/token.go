package logins

import (
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"strings"
	"time"

	"github.com/go-jose/go-jose/v4"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/internal/credentials"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// cliHost is the host of a CLI token.
const cliHost = ""

// maxToken limits the length of a token that does not have to fit in a cookie.
const maxToken = 32 << 10

// The errors of Verify.
var (
	ErrInvalid = errors.New("the login token is invalid")
	ErrExpired = errors.New("the login has expired")
	ErrEnded   = errors.New("the login has ended")
)

// Token is the content of a login token or a CLI token.
type Token struct {
	Gateway string // namespace/name
	Host    string // empty for a CLI token

	Provider, Subject, Email, Username string

	SessionKey, UserKey string
	Sequence            uint64
	Expires             time.Time
	// Claims holds acr, amr, auth_time and the values of the provider's declared claims.
	Claims map[string]any

	policyHash string
	namespace  string              // see logintoken.NamespaceClaim
	wildcard   bool                // see logintoken.WildcardClaim
	met        []string            // see logintoken.MetClaim
	lists      map[string]bool     // see logintoken.ListsClaim
	packed     map[string][]string // the complete lists that are not in Claims, by the same keys
}

// Verify checks the signature, the expiration and the end of a token. The caller must check that Gateway and Host are
// the ones that it expects, and that Provider is still the gateway's provider.
func Verify(st *state.State, token string, now time.Time) (*Token, error) {
	switch t, ok := Parse(st, token); {
	case !ok:
		return nil, ErrInvalid
	case !now.Before(t.Expires):
		return nil, ErrExpired
	case t.Ended(st):
		return nil, ErrEnded
	default:
		return t, nil
	}
}

// Parse is like Verify, but checks only the signature.
func Parse(st *state.State, token string) (*Token, bool) {
	if len(token) > maxToken {
		return nil, false
	}
	signed, err := jose.ParseSignedCompact(token, []jose.SignatureAlgorithm{jose.ES256})
	if err != nil {
		return nil, false
	}
	key, err := x509.ParsePKIXPublicKey(publishedKey(st, signed.Signatures[0].Header.KeyID).GetPublicKey())
	if err != nil {
		return nil, false
	}
	payload, err := signed.Verify(key)
	if err != nil {
		return nil, false
	}
	return parsePayload(payload)
}

// Ended reports whether the token's login has ended in a state.
func (t *Token) Ended(st *state.State) bool {
	return t.Sequence <= st.EndedSequence(t.Gateway, t.SessionKey, t.UserKey)
}

// Policy returns the token in the form that the policy evaluator takes.
func (t *Token) Policy() policy.Token {
	gateway, _ := spec.ParseRef(t.Gateway, "") // the server wrote the name
	return policy.Token{State: policy.TokenValid, Provider: t.Provider, Claims: t.payload(), Login: &policy.Login{Gateway: gateway, Host: t.Host, Namespace: t.namespace}}
}

// Person returns the user in the form that the audit log takes.
func (t *Token) Person() *logv1.Person { return person(t.Provider, t.Subject, t.Email, t.Username) }

func person(provider, subject, email, username string) *logv1.Person {
	if email == "" {
		email = username
	}
	return &logv1.Person{Provider: provider, Subject: subject, Name: email}
}

func (t *Token) user() *edgev1.User {
	return &edgev1.User{
		Gateway: t.Gateway, Provider: t.Provider, Subject: t.Subject, Email: t.Email, Username: t.Username, Expires: timestamppb.New(t.Expires),
		Acr: text(t.Claims, "acr"), Amr: policy.Claim{Path: []string{"amr"}, Kind: policy.ListClaim}.ValuesIn(t.Claims),
	}
}

// isOwnClaim reports whether only the server may set a top-level claim. A provider's claim with such a name is dropped.
func isOwnClaim(name string) bool {
	switch name {
	case "iss", "aud", "exp", "nbf", "iat", "jti", "sub":
		return true
	}
	return strings.HasPrefix(name, "zt_")
}

// payload returns all claims, with the types that encoding/json decodes them to.
func (t *Token) payload() map[string]any {
	out := map[string]any{
		"iss": logintoken.Issuer(t.Provider), "aud": logintoken.Audience(t.Gateway, t.Host), "exp": float64(t.Expires.Unix()), "sub": t.Subject,
		logintoken.SessionClaim: t.SessionKey, logintoken.UserClaim: t.UserKey, logintoken.SequenceClaim: float64(t.Sequence),
	}
	if t.Host == cliHost {
		out["aud"] = logintoken.CLIAudience(t.Gateway)
	}
	for name, value := range map[string]string{logintoken.PolicyClaim: t.policyHash, logintoken.EmailClaim: t.Email, logintoken.UsernameClaim: t.Username} {
		if value != "" {
			out[name] = value
		}
	}
	if t.namespace != "" {
		out[logintoken.NamespaceClaim] = t.namespace
	}
	if t.wildcard {
		out[logintoken.WildcardClaim] = true
	}
	if len(t.met) > 0 {
		out[logintoken.MetClaim] = strings.Join(t.met, ".")
	}
	if len(t.lists) > 0 {
		out[logintoken.ListsClaim] = t.encodeLists()
	}
	for name, value := range t.Claims {
		if !isOwnClaim(name) {
			out[name] = value
		}
	}
	return out
}

func parsePayload(payload []byte) (*Token, bool) {
	var claims map[string]any
	if json.Unmarshal(payload, &claims) != nil {
		return nil, false
	}
	expires, _ := claims["exp"].(float64)
	sequence, _ := claims[logintoken.SequenceClaim].(float64)
	t := &Token{
		Subject: text(claims, "sub"), Email: text(claims, logintoken.EmailClaim), Username: text(claims, logintoken.UsernameClaim),
		SessionKey: text(claims, logintoken.SessionClaim), UserKey: text(claims, logintoken.UserClaim), Sequence: uint64(sequence),
		Expires: time.Unix(int64(expires), 0), Claims: claims, policyHash: text(claims, logintoken.PolicyClaim),
		namespace: text(claims, logintoken.NamespaceClaim), wildcard: claims[logintoken.WildcardClaim] == true,
	}
	t.met = strings.FieldsFunc(text(claims, logintoken.MetClaim), func(r rune) bool { return r == '.' })
	t.decodeLists(claims[logintoken.ListsClaim])
	var ok, cli bool
	t.Provider, ok = strings.CutPrefix(text(claims, "iss"), logintoken.Issuer(""))
	if t.Gateway, cli = strings.CutPrefix(text(claims, "aud"), logintoken.CLIAudience("")); !cli {
		parts := strings.Split(t.Gateway, "/")
		if len(parts) != 3 || parts[2] == cliHost {
			return nil, false
		}
		t.Gateway, t.Host = parts[0]+"/"+parts[1], parts[2]
	}
	maps.DeleteFunc(claims, func(name string, _ any) bool { return isOwnClaim(name) })
	return t, ok
}

func text(claims map[string]any, name string) string {
	s, _ := claims[name].(string)
	return s
}

// A signer signs tokens with one login key.
type signer struct {
	jose.Signer
	keyID  string
	splits bool // see visit
}

// limit returns the length of the longest token for a host that the visitor can store.
func (s signer) limit(host string) int {
	switch {
	case host == cliHost:
		return maxToken
	case s.splits:
		return logintoken.MaxSplit
	}
	return logintoken.MaxCookie
}

func (m *Manager) signer(v *visit) (signer, error) {
	k := currentKey(v.state.LoginKeys().GetKeys(), v.now)
	if k == nil {
		return signer{}, errNoKey
	}
	der, err := m.cfg.Keyring.OpenSecret(v.state, credentials.LoginKeyPurpose(k.GetId()), k.GetSealedKey())
	if err != nil {
		return signer{}, err
	}
	private, err := x509.ParsePKCS8PrivateKey(der)
	if err != nil {
		return signer{}, err
	}
	s, err := jose.NewSigner(jose.SigningKey{Algorithm: jose.ES256, Key: jose.JSONWebKey{Key: private, KeyID: k.GetId()}}, nil)
	return signer{s, k.GetId(), v.splits}, err
}

func (s signer) sign(t *Token) (string, error) {
	payload, err := json.Marshal(t.payload())
	if err != nil {
		return "", err
	}
	signed, err := s.Sign(payload)
	if err != nil {
		return "", err
	}
	return signed.CompactSerialize()
}

// smallToken is the length above which a token drops the claim values that add no access, and packs its lists.
const smallToken = 1000 - len(logintoken.Cookie+"=")

var errTooLarge = errors.New("the token is too large")

// issue adds the claim values that its host needs to a token, and signs it. If the values for access requests do not fit,
// it leaves them in the session, so that one namespace's approvers cannot prevent a login.
func (s signer) issue(g *gateway, base Token, claims map[string]any) (*Token, string, error) {
	needs := g.needsOf(base.Host)
	g.setNamespace(&base)
	base.lists, base.packed, base.met = omittedLists(needs.Lists, claims), nil, g.needsMet(&base, claims)
	t, signed, err := s.issueFor(g, needs, base, claims)
	if errors.Is(err, errTooLarge) {
		t, signed, err = s.issueFor(g, g.serviceNeedsOf(base.Host), base, claims)
	}
	if err != nil {
		return t, signed, err
	}
	return s.addLists(t, signed, needs.Lists, claims)
}

// issue is like signer.issue, with the current login key.
func (m *Manager) issue(v *visit, base Token, claims map[string]any) (*Token, string, error) {
	s, err := m.signer(v)
	if err != nil {
		return nil, "", err
	}
	return s.issue(v.gateway, base, claims)
}

func (s signer) issueFor(g *gateway, n *policy.LoginNeeds, base Token, claims map[string]any) (t *Token, signed string, err error) {
	t = &base
	sign := func(selected map[string]any, fingerprint string) (string, error) {
		if t.Host == cliHost && claims[contextsClaim] != nil { // an exchange cannot take this claim from the session
			selected[contextsClaim] = claims[contextsClaim]
		}
		t.Claims, t.policyHash = selected, fingerprint
		return s.sign(t)
	}
	if signed, err = sign(n.Select(t.Subject, claims), n.Fingerprint); err != nil || len(signed) <= smallToken {
		return t, signed, err
	}
	limit := s.limit(t.Host)
	if signed, err = sign(n.Reduce(t.Subject, claims)); err == nil && len(signed) > limit {
		err = fmt.Errorf("%w: a user needs %d claim values for %q, which take %d bytes instead of at most %d; "+
			"grant the same access through fewer groups", errTooLarge, len(valuesOf(g.provider, t.Claims)), base.Host, len(signed), limit)
	}
	return t, signed, err
}

// notIssued returns the problem for an error of signer.issue.
func (m *Manager) notIssued(v *visit, err error) *edgev1.Problem {
	problem := m.broken(v.name, err)
	if errors.Is(err, errTooLarge) {
		problem.Code = logintoken.ProblemDenied
		problem.Message = "Your login does not fit in its cookies, because your access to this site depends on too many of your groups. " +
			"Ask the site's owners to grant the same access through fewer groups."
	}
	return problem
}

// blocked reports whether a Block denies the user access to the whole mesh.
func (v *visit) blocked(t *Token) bool {
	return v.view.Index.UnmetBy(t.Policy(), &ztv1.Users{Provider: t.Provider}, v.now) != nil
}

func (m *Manager) checkBlocks(v *visit, t *Token) *edgev1.Problem {
	if !v.blocked(t) {
		return nil
	}
	return m.fail(failedBlocked, logintoken.ProblemDenied, "Your account is blocked. Contact the operators of this site.")
}
