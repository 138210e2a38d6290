package policy

import (
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"slices"
	"strings"
	"time"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Rights holds the permissions that Mesh.adminLogins gives to the user of a JWT.
type Rights struct {
	Role       string        // admin, editor, or viewer; empty if the user has no role
	Namespaces []string      // the namespaces that an editor may change; sorted
	Lifetime   time.Duration // login lifetime: the shortest among the matching entries
	// Rules identifies the Mesh.adminLogins entries that matched the JWT. Each element is a hash of one
	// entry's users. The hashes let RemainingRights find the same entries later, when the JWT is not
	// available. The list is sorted.
	Rules []string
}

const defaultLoginLifetime = 8 * time.Hour

// loginRoles lists the roles from least to most privileged.
var loginRoles = []string{"viewer", "editor", "admin"}

// add adds the rights that one entry of Mesh.adminLogins gives.
func (r *Rights) add(l *ztv1.AdminLogin, rule string) {
	if slices.Index(loginRoles, l.GetRole()) > slices.Index(loginRoles, r.Role) {
		r.Role = l.GetRole()
	}
	if l.GetRole() == "editor" {
		r.Namespaces = sortedSet(append(r.Namespaces, l.GetNamespaces()...))
	}
	lifetime := defaultLoginLifetime
	if d := l.GetLifetime(); d != nil {
		lifetime = d.AsDuration()
	}
	if r.Lifetime == 0 || lifetime < r.Lifetime {
		r.Lifetime = lifetime
	}
	r.Rules = sortedSet(append(r.Rules, rule))
}

// collect returns the combined rights of the Mesh.adminLogins entries that the given function selects.
func (ix *Index) collect(matches func(l *ztv1.AdminLogin, rule string) bool) Rights {
	var r Rights
	for _, l := range ix.mesh.logins {
		if rule := ix.loginRule(l.GetUsers()); matches(l, rule) {
			r.add(l, rule)
		}
	}
	if r.Role != "editor" {
		r.Namespaces = nil
	}
	return r
}

// LoginRights returns the admin rights that a valid JWT gives its user. If the user has no rights, it returns
// the reasons why the entries of Mesh.adminLogins for the JWT's provider do not match. The most useful reasons
// come first, because the log of rejected calls truncates long texts.
func (ix *Index) LoginRights(t Token, now time.Time) (r Rights, why []string) {
	p, ok := ix.Provider(t.Provider)
	if !ok || !p.forLogin(t.Claims) {
		return r, []string{"the JWT was not issued to the loginClient of provider " + t.Provider}
	}
	var own, others [][]string
	r = ix.collect(func(l *ztv1.AdminLogin, _ string) bool {
		unmet := ix.UnmetBy(t, l.GetUsers(), now)
		if l.GetUsers().GetProvider() == t.Provider {
			own = append(own, unmet)
		} else {
			others = append(others, unmet)
		}
		return unmet == nil
	})
	if own == nil {
		own = others
	}
	slices.SortStableFunc(own, func(a, b []string) int { return len(a) - len(b) }) // the nearest entries first
	if overage := p.Overage(t.Claims); overage != "" && r.Role == "" {
		why = []string{overage}
	}
	return r, slices.Compact(append(why, slices.Concat(own...)...))
}

// RemainingRights returns the current admin rights of a user who logged in earlier. The login parameter has
// the form provider/subject. The rules parameter identifies the Mesh.adminLogins entries that matched at
// login, and the rights come only from those entries. Editing an entry's users changes the entry's
// identifier, so the user must then log in again to get that entry's rights.
func (ix *Index) RemainingRights(login string, rules []string, now time.Time) Rights {
	provider, subject, _ := strings.Cut(login, "/")
	if _, blocked := ix.UserBlocked(Token{Provider: provider, Claims: map[string]any{ix.SubjectClaim(provider): subject}}, now); blocked {
		return Rights{}
	}
	return ix.collect(func(_ *ztv1.AdminLogin, rule string) bool { return slices.Contains(rules, rule) })
}

// loginRule returns an identifier for an entry of Mesh.adminLogins. The identifier is derived from the
// entry's users and from the issuer and subjectClaim of their JWTs.
func (ix *Index) loginRule(u *ztv1.Users) string {
	users, _ := newUsers(u)
	issuer := ""
	if p, ok := ix.Provider(users.Provider); ok {
		issuer = p.Issuer
		if p.SubjectClaim != "" { // Blocks would not match a login that was recorded under another claim's value
			issuer += "\x00" + p.SubjectClaim
		}
	}
	text, err := json.Marshal([]any{issuer, users})
	if err != nil {
		panic(err) // unreachable: the value contains only strings and numbers
	}
	h := sha256.Sum256(text)
	return hex.EncodeToString(h[:8])
}

// LoginProviders returns the names of the providers whose users may log in, sorted.
func (ix *Index) LoginProviders() []string {
	var out []string
	for _, l := range ix.mesh.logins {
		out = append(out, l.GetUsers().GetProvider())
	}
	return sortedSet(out)
}
