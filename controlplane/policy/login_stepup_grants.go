package policy

import (
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// StepUp describes a stronger login. ACR, AMR and MaxAge are set only if the current login lacks them.
type StepUp struct {
	Grant  spec.Ref
	ACR    []string      // the login needs one of these authentication context classes
	AMR    []string      // the login needs one of these authentication methods
	MaxAge time.Duration // the login must be at most this old
	Demand Demand
}

// Demand is what a login must ask of the provider. It repeats the requirements that the current login meets, because
// the new login could lose them.
type Demand struct {
	ACR    []string // in the order of preference
	MaxAge time.Duration
	Prompt bool // the user must authenticate again
}

// String describes the login, as in "acr gold, at most 5m old".
func (s StepUp) String() string {
	var parts []string
	if s.ACR != nil {
		parts = append(parts, "acr "+joinOr(s.ACR))
	}
	if s.AMR != nil {
		parts = append(parts, "amr "+joinOr(s.AMR))
	}
	if s.MaxAge > 0 {
		parts = append(parts, "at most "+spec.FormatDuration(s.MaxAge)+" old")
	}
	return strings.Join(parts, ", ")
}

// StepUp returns a stronger login of the same user with which a denied request would be allowed. It returns false if the
// request is already allowed, or if it would be denied anyway. The request may target a Service. If several grants
// qualify, StepUp prefers a login that only has to be more recent.
func (ix *Index) StepUp(r Request) (best StepUp, ok bool) {
	ix.stepUps(r, func(*Rule) []Header { return r.Headers }, &best)
	return best, best.String() != ""
}

// StepUpForPage is like StepUp for a request that a client has sent to a gateway, and whose headers are unknown. It skips
// the route's rules that match headers, and assumes that the client sent the headers that a grant requires.
func (ix *Index) StepUpForPage(gateway spec.Ref, r Request) (best StepUp, ok bool) {
	routed, _ := ix.Route(gateway, r) // without a rule, there are no backends
	r.Path = routed.Rewrite.apply(r.Path)
	for _, b := range routed.Backends {
		r.Service, r.Port = b.Service, b.Port
		ix.stepUps(r, func(rule *Rule) (sent []Header) {
			for _, h := range rule.Headers {
				if _, added := routed.RequestHeaders.Add[h.Name]; !added {
					sent = append(sent, Header{h.Name, h.Values[0]})
				}
			}
			return routed.RequestHeaders.apply(sent)
		}, &best)
	}
	return best, best.String() != ""
}

// stepUps replaces best with each easier login that a rule would allow, given the headers that the request has for it.
func (ix *Index) stepUps(r Request, headers func(*Rule) []Header, best *StepUp) {
	for _, r.Service = range ix.Resolve(r.Service) {
		c, declared := ix.entered(r.Service)
		if !declared {
			continue
		}
		port, _ := choosePort(c.workload, r.Port)
		if port == nil {
			continue
		}
		for _, rule := range ix.Rules(r.Service, port.Name) {
			if rule.Users == nil || !rule.Users.names(r.Token) {
				continue
			}
			r.Headers = headers(&rule)
			g, _ := ix.grants.Get(key(rule.Grant))
			s, stronger := strengthen(r, g.document.GetFrom().GetUsers())
			if s.Grant = rule.Grant; s.String() != "" && (best.String() == "" || s.effort() < best.effort()) &&
				ix.Decide(r).Reason == ReasonDefault && slices.Contains(ix.Decide(stronger).Grants, rule.Grant) {
				*best = s
			}
		}
	}
}

func (s StepUp) effort() int { return min(len(s.ACR), 1) + min(len(s.AMR), 1) }

// DemandFor returns what the user of a token must ask of the provider to get the acr, amr and maxAge of the given users.
func DemandFor(t Token, users *ztv1.Users) Demand {
	s, _ := strengthen(Request{Token: t}, users)
	return s.Demand
}

// strengthen returns what the users require of a login but the request's login lacks, and the request with such a login.
func strengthen(r Request, u *ztv1.Users) (s StepUp, stronger Request) {
	claims := map[string]any{}
	maps.Copy(claims, r.Token.Claims)
	lacks := func(c Claim, values []string) bool {
		return len(values) > 0 && !slices.ContainsFunc(c.ValuesIn(claims), func(v string) bool { return slices.Contains(values, v) })
	}
	if lacks(acrClaim, u.GetAcr()) {
		s.ACR, claims[acrClaim.Name] = sortedSet(u.GetAcr()), u.GetAcr()[0]
	}
	if lacks(amrClaim, u.GetAmr()) {
		s.AMR, claims[amrClaim.Name] = sortedSet(u.GetAmr()), anyList(u.GetAmr())
	}
	if age := (Users{Provider: r.Token.Provider, MaxAge: u.GetMaxAge().AsDuration()}); age.unmet(&r) != nil {
		s.MaxAge, claims["auth_time"] = age.MaxAge, float64(r.Time.Unix()+1)
	}
	// OpenID Connect has no parameter for amr, so the user gets another chance to choose a method.
	s.Demand = Demand{ACR: u.GetAcr(), MaxAge: u.GetMaxAge().AsDuration(), Prompt: s.AMR != nil && s.ACR == nil}
	r.Token.Claims = claims
	return s, r
}
