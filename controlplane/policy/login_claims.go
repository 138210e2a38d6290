package policy

import (
	"crypto/sha256"
	"encoding/base64"
	"fmt"
	"maps"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// NeededClaim is a declared claim that a login token must carry.
type NeededClaim struct {
	Claim
	Values []string // the values that the spec names; sorted
	Whole  bool     // the token needs the claim whatever its value is, because the claim is forwarded or is part of a path
}

// NeededClaims lists the claims that a login token must carry, sorted by name. It omits sub, acr, amr and auth_time,
// which every login token has.
type NeededClaims []NeededClaim

// LoginNeeds decides which of a user's claims go into the login tokens for one host. It is immutable.
type LoginNeeds struct {
	Claims NeededClaims
	// Lists has the list claims that the host's applications receive, sorted by name. Select and Reduce ignore them,
	// because a login must work even if a list does not fit in its token.
	Lists []Claim
	// Fingerprint changes if a token that was signed earlier may lack a needed value. Tokens carry it, so all releases
	// must compute the same text from the same spec.
	Fingerprint string

	provider *Provider
	grants   []loginGrant // sorted
	fixed    NeededClaims // the part of Claims that Reduce keeps for every user
	strict   string       // like Fingerprint, but also depends on the grants that name no claims
}

// A loginGrant is a grant for the users of a gateway's login.
type loginGrant struct {
	*grant
	users  *Users
	effect effect
}

// LoginNeeds returns the needs of the login tokens for a host of a gateway, or nil if the gateway has no login. The host
// is lowercase and has no port. It is the host of a route, the mesh name of a TCP service, the login host, or empty for
// the token of ztctl, which is exchanged for the token of any tunnel.
func (ix *Index) LoginNeeds(gateway spec.Ref, host string) *LoginNeeds {
	return ix.loginNeeds(gateway, host, true)
}

// ServiceNeeds is like LoginNeeds, but omits the claims for access requests, which the grants of any namespace can add to
// the tokens of the login host and of ztctl.
func (ix *Index) ServiceNeeds(gateway spec.Ref, host string) *LoginNeeds {
	return ix.loginNeeds(gateway, host, false)
}

func (ix *Index) loginNeeds(gateway spec.Ref, host string, forRequests bool) *LoginNeeds {
	login, ok := ix.Login(gateway)
	if !ok {
		return nil
	}
	provider, _ := ix.Provider(login.Provider)
	own, _ := ix.Gateway(gateway)
	served := ix.routeOf(own, host)
	n := &LoginNeeds{provider: provider, Lists: ix.forwardedLists(served, provider)}
	needed := claimNeeds{provider: login.Provider, claims: map[string]*NeededClaim{}}
	grants := ix.grantsAtHost(gateway, host)
	var approvers []string
	walk(ix.byCaller, []byte(gatewayTerm(gateway)), func(g *grant) bool {
		if forRequests && g.onRequest != nil && (host == "" || host == login.Host) {
			grants = append(grants, g)
			if needed.addUsers(ix.usersOf(g.onRequest.approvers), nil); g.onRequest.approvers.Provider == login.Provider {
				approvers = append(approvers, describeClaims(g.document.GetOnRequest().GetApprovers()))
			}
		}
		return true
	})
	slices.SortFunc(grants, func(a, b *grant) int { return a.ref.Compare(b.ref) })
	for _, g := range slices.Compact(grants) {
		if u := g.conditions.Users; u != nil && u.Provider == login.Provider {
			n.grants = append(n.grants, loginGrant{g, ix.usersOf(u), effectOf(g)})
			inPaths, _ := ix.pathClaims(u, g.http.paths)
			needed.addUsers(&Users{Provider: u.Provider}, inPaths)
		}
	}
	withheld := served != nil && !provider.forwarding.reachesAll(served)
	n.setFingerprints(approvers, func(c Claim) bool {
		return needed.claims[c.Name] != nil && needed.claims[c.Name].Whole || host != "" && !withheld && provider.forwards(c) ||
			slices.ContainsFunc(n.Lists, func(list Claim) bool { return list.Name == c.Name })
	})
	if served != nil && !withheld {
		needed.addForwarded(provider)
	}
	n.fixed = needed.list()
	for _, g := range n.grants {
		needed.addUsers(g.users, nil)
	}
	n.Claims = needed.list()
	return n
}

// grantsAtHost returns the grants that name a gateway and a port at which the tokens for a host can arrive. It includes
// grants that have no effect there today, because a change to a Segment or a protocol does not change the fingerprint.
func (ix *Index) grantsAtHost(gateway spec.Ref, host string) (out []*grant) {
	var ports []servicePort
	tunnels := ix.tunnelPorts(gateway, host)
	if g, _ := ix.Gateway(gateway); host == "" {
		tunnels = ix.Destinations(gateway)
	} else if r := ix.routeOf(g, host); r != nil {
		ports = ix.backendPorts(r)
	}
	for _, d := range tunnels {
		if d.Port.Protocol == TCP {
			ports = append(ports, servicePort{d.Service, d.Port.Name})
		}
	}
	for _, p := range ports {
		for _, member := range ix.Resolve(p.service) {
			if c, ok := ix.entered(member); ok {
				ix.grantsTo(c, func(g *grant) bool {
					if slices.Contains(g.callers.Gateways, gateway) && (g.ports == nil || slices.Contains(g.ports, p.port)) {
						out = append(out, g)
					}
					return true
				})
			}
		}
	}
	return out
}

// LoginClaims returns the claims that the login token for a host of a gateway needs. The host is lowercase and has no
// port. It is the host of a route, the mesh name of a TCP service, or the login host, whose tokens also get the claims
// of AccessClaims. LoginClaims returns false if the gateway has no login or does not serve the host.
//
// The result does not depend on approvals, so a login token stays sufficient when a request is approved.
//
// Deprecated: Use the Claims field of the result of [Index.LoginNeeds].
func (ix *Index) LoginClaims(gateway spec.Ref, host string) (NeededClaims, bool) {
	n := ix.LoginNeeds(gateway, host)
	if n == nil || !ix.ServesHost(gateway, host) && len(ix.tunnelPorts(gateway, host)) == 0 {
		return nil, false
	}
	return n.Claims, true
}

// AccessClaims returns the claims that identify the requesters and the approvers of a gateway's grants with onRequest.
//
// Deprecated: Use [Index.LoginNeeds] for the login host, whose result includes these claims.
func (ix *Index) AccessClaims(gateway spec.Ref) NeededClaims {
	n := claimNeeds{provider: ix.loginProvider(gateway), claims: map[string]*NeededClaim{}}
	for _, g := range ix.RequestableGrants(gateway) {
		n.addUsers(g.Users, nil)
		n.addUsers(g.Approvers, nil)
	}
	return n.list()
}

// claimNeeds collects the claims of one provider.
type claimNeeds struct {
	provider string
	claims   map[string]*NeededClaim
}

func (n claimNeeds) add(c Claim, values []string, whole bool) {
	if c.Kind == "" || slices.Contains([]string{subjectClaim.Name, acrClaim.Name, amrClaim.Name}, c.Name) {
		return
	}
	if n.claims[c.Name] == nil {
		n.claims[c.Name] = &NeededClaim{Claim: c}
	}
	need := n.claims[c.Name]
	need.Values, need.Whole = append(need.Values, values...), need.Whole || whole
}

func (n claimNeeds) addUsers(u *Users, inPaths []Claim) {
	if u == nil || u.Provider != n.provider {
		return
	}
	for _, c := range u.Claims {
		n.add(c.Claim, c.Values, false)
	}
	for _, c := range inPaths {
		n.add(c, nil, true)
	}
}

func (n claimNeeds) addForwarded(p *Provider) {
	for _, c := range p.Claims {
		if p.forwards(c) {
			n.add(c, nil, true)
		}
	}
}

func (p *Provider) forwards(c Claim) bool {
	return slices.ContainsFunc(p.Headers, func(h ClaimHeader) bool { return slices.Equal(h.Path, c.Path) })
}

func (n claimNeeds) list() NeededClaims {
	var out NeededClaims
	for _, name := range slices.Sorted(maps.Keys(n.claims)) {
		c := *n.claims[name]
		if c.Values = sortedSet(c.Values); c.Whole {
			c.Values = nil
		}
		out = append(out, c)
	}
	return out
}

// Hash returns a short text that changes whenever the list changes.
//
// Deprecated: Use the Fingerprint field of [LoginNeeds], which is the value that login tokens carry.
func (list NeededClaims) Hash() string { return shortHash(fmt.Sprintf("%#v", list))[:12] }

// Has reports whether the list needs a value of a claim.
func (list NeededClaims) Has(claim, value string) bool {
	return slices.ContainsFunc(list, func(c NeededClaim) bool { return c.Name == claim && (c.Whole || slices.Contains(c.Values, value)) })
}

// Select returns the needed part of a provider's claims, with each claim at its original location. Every grant that
// contributed to the list matches the result if and only if it matches the original claims.
func (list NeededClaims) Select(claims map[string]any) map[string]any {
	// Two declarations may have the same location, so a value is kept if either of them needs it.
	out := map[string]any{}
	for _, c := range list {
		if _, fits := claimValues(claims, c.Claim); !fits {
			continue
		}
		merged := NeededClaim{Claim: c.Claim}
		for _, o := range list {
			if slices.Equal(o.Path, c.Path) {
				merged.Values, merged.Whole = append(merged.Values, o.Values...), merged.Whole || o.Whole
			}
		}
		if value, needed := merged.selectFrom(claims); needed {
			setClaim(out, c.Path, value) // fails only if an earlier declaration has set the same value
		}
	}
	return out
}

// selectFrom returns the needed part of a claim that exists and has the declared kind.
func (c NeededClaim) selectFrom(claims map[string]any) (value any, needed bool) {
	value = claims
	for _, name := range c.Path {
		object, _ := value.(map[string]any)
		value = object[name]
	}
	have, _ := claimValues(claims, c.Claim)
	named := intersection(sortedSet(have), sortedSet(c.Values))
	text, isText := value.(string)
	_, isList := value.([]any)
	switch {
	case c.Whole:
		return value, true
	case isList:
		return anyList(named), named != nil
	case isText && !slices.Contains(named, text):
		// Only some words are named. A list keeps them from forming a new text that a grant might name.
		return anyList(named), named != nil
	}
	return value, named != nil
}

// Select returns the claims of a user's token: the needed values of the provider's claims, and the claims that describe
// how the user has authenticated.
func (n *LoginNeeds) Select(subject string, claims map[string]any) map[string]any {
	return n.complete(n.Claims.Select(claims), subject, claims)
}

func (n *LoginNeeds) complete(selected map[string]any, subject string, claims map[string]any) map[string]any {
	for _, name := range []string{acrClaim.Name, amrClaim.Name, "auth_time"} {
		if v := claims[name]; v != nil {
			selected[name] = v
		}
	}
	if name := n.provider.SubjectClaim; name != "" { // rules and Blocks expect the subject where the provider's own JWTs have it
		selected[name] = subject
	}
	return selected
}

// Reduce is like Select, but gives the user the same access with fewer values. It keeps one value for each claim of each
// grant that names the user, unless another such grant allows at least as much. It also returns the token's fingerprint.
func (n *LoginNeeds) Reduce(subject string, claims map[string]any) (reduced map[string]any, fingerprint string) {
	useful, fingerprint := n.usefulGrants(subject, claims)
	var options []UserClaim // the token needs one value of each
	uses := map[[2]string]int{}
	for _, g := range useful {
		for _, c := range g.users.Claims {
			c.Values = intersection(sortedSet(c.ValuesIn(claims)), c.Values)
			for _, v := range c.Values {
				uses[[2]string{c.Name, v}]++
			}
			if _, declared := n.provider.Claims[c.Name]; declared {
				options = append(options, c)
			}
		}
	}
	kept := slices.Clone(n.fixed)
	for _, c := range options {
		if !slices.ContainsFunc(c.Values, func(v string) bool { return kept.Has(c.Name, v) }) {
			best := slices.MaxFunc(c.Values, func(a, b string) int { return uses[[2]string{c.Name, a}] - uses[[2]string{c.Name, b}] })
			kept = append(kept, NeededClaim{Claim: c.Claim, Values: []string{best}})
		}
	}
	return n.complete(kept.Select(claims), subject, claims), fingerprint
}

// usefulGrants returns the grants that name a user and that no other such grant covers, and a fingerprint that changes
// with them. An approval covers nothing, because it can be revoked without a change of the fingerprint.
func (n *LoginNeeds) usefulGrants(subject string, claims map[string]any) (useful []loginGrant, fingerprint string) {
	user := n.Select(subject, claims)
	user[subjectClaim.Name] = subject
	naming := slices.DeleteFunc(slices.Clone(n.grants), func(g loginGrant) bool {
		return g.isApproval() || !g.users.names(Token{State: TokenValid, Provider: n.provider.Name, Claims: user})
	})
	for _, g := range naming {
		if !slices.ContainsFunc(useful, func(o loginGrant) bool { return o.effect.covers(g.effect) }) {
			useful = append(slices.DeleteFunc(useful, func(o loginGrant) bool { return g.effect.covers(o.effect) }), g)
		}
	}
	for _, g := range useful {
		if !g.namesClaims() && slices.ContainsFunc(naming, func(o loginGrant) bool { return o.namesClaims() && g.effect.covers(o.effect) }) {
			return useful, n.strict
		}
	}
	return useful, n.Fingerprint
}

func (g loginGrant) namesClaims() bool { return len(g.document.GetFrom().GetUsers().GetClaims()) > 0 }

// names reports whether u selects the user of a token, regardless of how and when the user has authenticated.
func (u *Users) names(t Token) bool {
	who := Users{Provider: u.Provider, Claims: slices.DeleteFunc(slices.Clone(u.Claims), func(c UserClaim) bool {
		return c.Name == acrClaim.Name || c.Name == amrClaim.Name
	})}
	return who.unmet(&Request{Token: t}) == nil
}

// An effect describes what a grant allows to the users that it names. The fields other than target are empty if the
// grant has no such restriction. Fingerprints include the printed form of an effect, so it must not change.
type effect struct {
	target                       string
	requests, conditions, strong string
	until                        time.Time
	shadow                       bool
}

func effectOf(g *grant) effect {
	encode := func(m proto.Message) string {
		raw, _ := proto.MarshalOptions{Deterministic: true}.Marshal(m) // the message was decoded from a document
		return string(raw)
	}
	to, users := g.document.GetTo(), g.document.GetFrom().GetUsers()
	e := effect{
		target:   fmt.Sprintf("%q %q %t %q %q", g.ref.Namespace, [][]string{to.GetServices(), to.GetNamespaces()}, g.all, to.GetPorts(), to.GetUpgrades()),
		requests: encode(&ztv1.Target{Methods: to.GetMethods(), Paths: to.GetPaths(), UserPaths: to.GetUserPaths(), Except: to.GetExcept()}),
		strong:   encode(&ztv1.Users{Acr: users.GetAcr(), Amr: users.GetAmr(), MaxAge: users.GetMaxAge()}),
		until:    g.conditions.Until, shadow: g.shadow, conditions: encode(g.document.GetWhen()),
	}
	if g.onRequest != nil { // a user chooses among these grants by name
		e.target += g.ref.Name
	}
	return e
}

// covers reports whether e allows everything that o allows. It may return false for effects that it cannot compare.
func (e effect) covers(o effect) bool {
	within := func(limit, other string) bool { return limit == "" || limit == other }
	return e.target == o.target && within(e.requests, o.requests) && within(e.conditions, o.conditions) && within(e.strong, o.strong) &&
		(e.until.IsZero() || !o.until.IsZero() && !e.until.Before(o.until)) && (!e.shadow || o.shadow)
}

// AcceptsOnly reports whether any grant for the host accepts the user of one token, but not that of another.
func (n *LoginNeeds) AcceptsOnly(t, other Token, now time.Time) bool {
	return slices.ContainsFunc(n.grants, func(g loginGrant) bool {
		return g.users.unmet(&Request{Token: t, Time: now}) == nil && g.users.unmet(&Request{Token: other, Time: now}) != nil
	})
}

// IsCurrent reports whether a token with the given fingerprint has every value that it needs.
func (n *LoginNeeds) IsCurrent(fingerprint string) bool {
	return fingerprint == n.Fingerprint || fingerprint == n.strict
}

func (n *LoginNeeds) setFingerprints(parts []string, whole func(Claim) bool) {
	var claimless []string
	for _, g := range n.grants {
		users := g.document.GetFrom().GetUsers()
		switch text := describeClaims(users) + fmt.Sprint(g.effect, users.GetSubjects()); {
		case g.isApproval(): // it needs no other values than its request
		case g.namesClaims():
			parts = append(parts, text)
		default:
			claimless = append(claimless, text)
		}
	}
	for _, c := range n.provider.Claims {
		parts = append(parts, fmt.Sprintf("%q %t", c, whole(c)))
	}
	digest := func(parts []string) string {
		sum := sha256.Sum256(fmt.Appendf(nil, "%q", sortedSet(parts)))
		return base64.RawURLEncoding.EncodeToString(sum[:6])
	}
	n.Fingerprint, n.strict = digest(parts), digest(slices.Concat(parts, claimless))
}

// describeClaims returns a text that changes whenever the claims of a selector do.
func describeClaims(u *ztv1.Users) (text string) {
	for _, name := range slices.Sorted(maps.Keys(u.GetClaims())) {
		text += fmt.Sprintf("%q=%q", name, u.GetClaims()[name].GetValues())
	}
	return text
}

// Unmet returns the reasons why a verified token does not match the given users, or nil if it matches. It is like
// UnmetBy for users that are already parsed, such as those of a RequestableGrant.
func (ix *Index) Unmet(t Token, users *Users, now time.Time) []string {
	if by, blocked := ix.UserBlocked(t, now); blocked {
		return []string{"blocked by " + by.String()}
	}
	return ix.usersOf(users).unmet(&Request{Token: t, Time: now})
}
