package policy

import (
	"cmp"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Can evaluates a request that is written as an Assertion test. It ignores the test's "want" and "by" fields.
// The namespace parameter is the default for unqualified names, and the time parameter is the default request
// time. A request to a Service is evaluated at each member workload that can receive it (see Receivers), and if any
// of them denies it, Can returns the first denial. Can returns an error only if the test is invalid.
func Can(ix *Index, namespace string, t *ztv1.Test, now time.Time) (Decision, error) {
	r, err := ix.testRequest(namespace, t, now)
	if err != nil {
		return Decision{}, err
	}
	return ix.DecideCall(r, ""), nil
}

// SubjectNamed returns the subject of a test for a caller that is a SPIFFE ID, or the namespace/name of a workload or a
// gateway. The user may be nil.
func (ix *Index) SubjectNamed(caller string, user *ztv1.User) *ztv1.Subject {
	switch ref, _ := spec.ParseRef(caller, ""); {
	case strings.HasPrefix(caller, "spiffe://"):
		return &ztv1.Subject{SpiffeId: caller, User: user}
	case ix.IsGateway(ref):
		return &ztv1.Subject{Gateway: caller, User: user}
	}
	return &ztv1.Subject{Workload: caller, User: user}
}

// placedDecision is a decision together with the workload or external service that it applies to.
type placedDecision struct {
	ref spec.Ref
	Decision
}

// decideTest evaluates a test's request at its target. If the target is a Service, it returns one decision
// for each member workload that counts; see testedWorkloads.
func (ix *Index) decideTest(namespace string, t *ztv1.Test, now time.Time) ([]placedDecision, error) {
	r, err := ix.testRequest(namespace, t, now)
	if err != nil {
		return nil, err
	}
	refs := ix.testedWorkloads(t, r)
	if len(refs) == 0 {
		return []placedDecision{{r.Service, ix.decideAt(nil, r, "")}}, nil
	}
	var out []placedDecision
	for _, ref := range refs {
		at := r
		at.Service = ref
		d := ix.Decide(at)
		if verdict(d) != t.GetWant() {
			d.Hints = append(ix.routedHints(t, r, ref), d.Hints...)
		}
		out = append(out, placedDecision{ref, d})
	}
	return out, nil
}

// testRequest converts a test to a Request.
func (ix *Index) testRequest(namespace string, t *ztv1.Test, now time.Time) (Request, error) {
	words, err := spec.ParseRequest(t.GetRequest(), namespace)
	if err != nil {
		return Request{}, fmt.Errorf("request: %w", err)
	}
	r := Request{
		CallerID: t.GetAs().GetSpiffeId(), Service: words.Service, Port: ix.PortName(words.Service, words.Port), TCP: words.TCP,
		Method: words.Method, Path: words.Path, Upgrade: words.Upgrade, Time: now,
	}
	switch name := cmp.Or(t.GetAs().GetWorkload(), t.GetAs().GetGateway()); {
	case t.GetAs().GetGateway() != "" && (t.GetAs().GetWorkload() != "" || r.CallerID != ""):
		return Request{}, errors.New("caller: a gateway cannot be combined with a workload or a SPIFFE ID")
	case (name == "") == (r.CallerID == ""):
		return Request{}, errors.New("caller: specify either a workload or a SPIFFE ID, but not both")
	case name != "":
		ref, err := spec.ParseRef(name, namespace)
		if err != nil {
			return Request{}, fmt.Errorf("caller: %w", err)
		}
		if t.GetAs().GetGateway() != "" && !ix.IsGateway(ref) {
			return Request{}, fmt.Errorf("caller: EdgeGateway %s does not exist", ref)
		}
		r.CallerID = ID(ix.trustDomain, ref)
	}
	if at := t.GetAt(); at != nil {
		if !at.IsValid() {
			return Request{}, errors.New("at: the value is not a valid time")
		}
		r.Time = at.AsTime()
	}
	if s := t.GetSource(); s != "" {
		if r.Source, err = netip.ParseAddr(s); err != nil {
			return Request{}, fmt.Errorf("source: %q is not an IP address", s)
		}
	}
	for name, value := range t.GetHeaders() {
		r.Headers = append(r.Headers, Header{name, value})
	}
	slices.SortFunc(r.Headers, func(a, b Header) int { return cmp.Compare(a.Name, b.Name) })
	if u := t.GetAs().GetUser(); u != nil {
		if r.Token, err = ix.testToken(u); err != nil {
			return Request{}, fmt.Errorf("user: %w", err)
		}
		r.Token = ix.AsLogin(r.CallerID, ix.AddKnownClaims(r.Token, ix.knownClaims))
	}
	return r, nil
}

// GatewayCaller returns the EdgeGateway that has a SPIFFE ID, or false if the ID does not belong to a gateway.
func (ix *Index) GatewayCaller(id string) (spec.Ref, bool) {
	if ix.gateways.Len() == 0 {
		return spec.Ref{}, false
	}
	caller, _ := ix.principal(id)
	return caller.workload, caller.gateway
}

// AsLogin returns a valid token as a login token if the caller is a gateway at which the token's user can log in.
// Otherwise, it returns the token unchanged. Tests and decision records do not say which kind of token a user sent.
func (ix *Index) AsLogin(callerID string, t Token) Token {
	if gateway, ok := ix.GatewayCaller(callerID); ok && t.State == TokenValid && ix.loginProvider(gateway) == t.Provider {
		t.Login = &Login{Gateway: gateway}
	}
	return t
}

// testToken returns a valid token for a test's user.
func (ix *Index) testToken(u *ztv1.User) (Token, error) {
	p, ok := ix.Provider(u.GetProvider())
	if !ok {
		return Token{}, fmt.Errorf("provider %s is not declared", u.GetProvider())
	}
	claims := map[string]any{"iss": p.Issuer}
	if u.GetSubject() != "" {
		claims[ix.SubjectClaim(p.Name)] = u.GetSubject()
	}
	if u.GetAcr() != "" {
		claims["acr"] = u.GetAcr()
	}
	if len(u.GetAmr()) > 0 {
		claims["amr"] = anyList(u.GetAmr())
	}
	if at := u.GetAuthTime(); at != nil {
		claims["auth_time"] = float64(at.GetSeconds())
	}
	for _, c := range headerValues(u.GetClaims()) {
		declared, ok := p.Claims[c.Name]
		if !ok {
			return Token{}, fmt.Errorf("provider %s does not declare the claim %s", p.Name, c.Name)
		}
		value, ok := claimValue(declared.Kind, c.Values)
		if !ok {
			return Token{}, fmt.Errorf("the claim %s must be a single %s value", c.Name, declared.Kind)
		}
		if !setClaim(claims, declared.Path, value) {
			return Token{}, fmt.Errorf("the path of the claim %s conflicts with another claim", c.Name)
		}
	}
	if _, given := claims[p.ClientClaim]; !given && p.ClientClaim != "" {
		claims[p.ClientClaim] = p.Audiences[0]
	}
	if _, given := claims[p.SubjectClaim]; !given && p.SubjectClaim != "" {
		claims[p.SubjectClaim] = unspecifiedSubject
	}
	return Token{State: TokenValid, Provider: p.Name, Claims: claims}, nil
}

// UserOf returns the user of a valid token, in the form that tests use.
func (ix *Index) UserOf(t Token) *ztv1.User {
	values := func(c Claim) []string {
		if text, ok := claimValues(t.Claims, Claim{Path: c.Path, Kind: StringClaim}); ok && c.Kind == WordsClaim {
			// A test joins its values in sorted order, but a grant can require the exact string.
			if words := sortedSet(strings.Fields(text[0])); strings.Join(words, " ") == text[0] {
				return words
			}
			return text
		}
		if list, ok := claimValues(t.Claims, c); ok {
			return list
		}
		return nil
	}
	u := &ztv1.User{Provider: t.Provider, Subject: ix.SubjectOf(t), Acr: strings.Join(values(acrClaim), ""), Amr: values(amrClaim)}
	if at, ok := loginTime(t.Claims); ok {
		u.AuthTime = timestamppb.New(at)
	}
	if p, ok := ix.Provider(t.Provider); ok {
		u.Claims = map[string]*ztv1.Strings{}
		for name, c := range p.Claims {
			if list := values(c); list != nil {
				u.Claims[name] = &ztv1.Strings{Values: list}
			}
		}
	}
	return u
}

// ListedWords returns the sorted names of the claims of kind WordsClaim that are lists in a valid token. A test
// cannot express these claims, because it joins their values into one string.
func (ix *Index) ListedWords(t Token) (names []string) {
	if p, ok := ix.Provider(t.Provider); ok {
		for name, c := range p.Claims {
			if _, list := claimValues(t.Claims, Claim{Path: c.Path, Kind: ListClaim}); list && c.Kind == WordsClaim {
				names = append(names, name)
			}
		}
	}
	return sortedSet(names)
}

// claimValue converts strings to a claim value of the given kind. The result has the Go type that
// encoding/json would produce for that claim.
func claimValue(kind ClaimKind, values []string) (any, bool) {
	switch {
	case kind == ListClaim:
		return anyList(values), true
	case kind == WordsClaim:
		return strings.Join(values, " "), true
	case len(values) != 1:
		return nil, false
	case kind == StringClaim:
		return values[0], true
	case kind == NumberClaim:
		n, err := strconv.ParseFloat(values[0], 64)
		return n, err == nil
	}
	return values[0] == "true", kind == BooleanClaim && (values[0] == "true" || values[0] == "false")
}

// anyList converts values to the form in which encoding/json decodes a list of strings.
func anyList(values []string) []any {
	out := make([]any, len(values))
	for i, v := range values {
		out[i] = v
	}
	return out
}

// setClaim stores a claim at its path. It returns false if the path conflicts with an existing claim.
func setClaim(claims map[string]any, path []string, value any) bool {
	for _, name := range path[:len(path)-1] {
		if claims[name] == nil {
			claims[name] = map[string]any{}
		}
		inner, ok := claims[name].(map[string]any)
		if !ok {
			return false
		}
		claims = inner
	}
	last := path[len(path)-1]
	if _, taken := claims[last]; taken {
		return false
	}
	claims[last] = value
	return true
}

// RequestOf converts a test to a Request, so that the caller can add details that a test cannot express. The
// parameters are those of Can. The Service of the result may be a Service with several workloads; see Resolve.
func (ix *Index) RequestOf(namespace string, t *ztv1.Test, now time.Time) (Request, error) {
	return ix.testRequest(namespace, t, now)
}
