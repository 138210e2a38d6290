package policy

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// onRequest is the parsed onRequest field of a Grant.
type onRequest struct {
	approvers   *Users
	maxDuration time.Duration
}

// RequestableGrant is a Grant with onRequest.
type RequestableGrant struct {
	Grant       spec.Ref
	Services    []spec.Ref // nil for a wide grant
	Users       *Users     // the users who may request access
	Approvers   *Users
	MaxDuration time.Duration
	Until       time.Time // when the grant itself expires; zero if it never does
}

// setAccess parses the fields with which access is requested and approved. It returns false if they are invalid.
func (g *grant) setAccess(d *ztv1.Grant) bool {
	r, a := d.GetOnRequest(), d.GetApproval()
	if r == nil && a == nil {
		return true
	}
	if g.callers.Gateways == nil || g.conditions.Users == nil || g.shadow || slices.ContainsFunc(g.listedGateways, isGatewayWildcard) {
		return false
	}
	if r == nil {
		g.original = spec.Ref{Namespace: g.ref.Namespace, Name: a.GetGrant()}
		return len(g.conditions.Users.subjects()) == 1 && !g.conditions.Until.IsZero()
	}
	approvers, ok := newUsers(r.GetApprovers())
	g.onRequest = &onRequest{approvers, cmp.Or(r.GetMaxDuration().AsDuration(), spec.DefaultAccessDuration)}
	return ok && a == nil
}

func (g *grant) isApproval() bool { return g.original != (spec.Ref{}) }

// subjects returns the subjects that u lists, or nil if every subject matches.
func (u *Users) subjects() []string {
	if len(u.Claims) > 0 && u.Claims[0].Name == subjectClaim.Name {
		return u.Claims[0].Values
	}
	return nil
}

// backed reports whether a grant that an approval created is still a narrower copy of its original. Assertions and plans
// take only the original into account, so the copy must stop allowing requests when the original changes.
func (ix *Index) backed(g *grant) bool {
	original, ok := ix.grants.Get(key(g.original))
	if !ok || original.onRequest == nil {
		return false
	}
	subjects, until := original.conditions.Users.subjects(), original.conditions.Until
	return (subjects == nil || slices.Contains(subjects, g.conditions.Users.subjects()[0])) &&
		(until.IsZero() || !g.conditions.Until.After(until)) && equal(g.copiedPart(), original.copiedPart())
}

// copiedPart returns the fields that a grant with onRequest shares with its approved copies.
func (g grant) copiedPart() grant {
	users := *g.conditions.Users
	if users.subjects() != nil {
		users.Claims = users.Claims[1:]
	}
	g.ref, g.original, g.onRequest, g.placeholders = spec.Ref{}, spec.Ref{}, nil, nil
	g.conditions.Users, g.conditions.Until = &users, time.Time{}
	return g
}

// ApprovedGrant returns the Grant that fulfills an approved request for a grant with onRequest. The result has the given
// name, applies only to the subject, and expires at the given time or with the original, whichever is earlier. It keeps
// the original's other conditions, so the user still needs the claims that the original requires.
//
// ApprovedGrant does not check the approver or the duration.
func ApprovedGrant(original *spec.Document, name, subject string, until time.Time, request, approver string) (*spec.Document, error) {
	g := proto.CloneOf(original.GetGrant())
	users := g.GetFrom().GetUsers()
	switch {
	case g.GetOnRequest() == nil || users == nil:
		return nil, fmt.Errorf("%s is not a grant with onRequest", original.Key())
	case subject == "" || len(users.GetSubjects()) > 0 && !slices.Contains(users.GetSubjects(), subject):
		return nil, fmt.Errorf("%s does not apply to the subject %q", original.Key(), subject)
	case name == original.Ref().Name:
		return nil, errors.New("the approved grant needs a name of its own")
	}
	if end := g.GetUntil(); end == nil || until.Before(end.AsTime()) {
		g.Until = timestamppb.New(until.Truncate(time.Second))
	}
	users.Subjects = []string{subject}
	g.OnRequest, g.Approval = nil, &ztv1.Approval{Grant: original.Ref().Name, Request: request, Approver: approver}
	return &spec.Document{Document: &ztv1.Document{
		ApiVersion: spec.APIVersion, Kind: spec.KindGrant,
		Metadata: &ztv1.Metadata{Namespace: original.Ref().Namespace, Name: name, Annotations: map[string]string{spec.OperatorAnnotation: spec.OperatorValue}},
		Spec:     &ztv1.Document_Grant{Grant: g},
	}}, nil
}

// RequestableGrants returns the grants with onRequest that name a gateway and that the gateway admits, sorted.
func (ix *Index) RequestableGrants(gateway spec.Ref) []RequestableGrant {
	gw, ok := ix.Gateway(gateway)
	if !ok {
		return nil
	}
	var out []RequestableGrant
	walk(ix.byCaller, []byte(gatewayTerm(gateway)), func(g *grant) bool {
		if g.onRequest != nil && (gw.Admits(g.ref.Namespace) || g.wide() && gw.HasListeners()) {
			out = append(out, RequestableGrant{
				Grant: g.ref, Services: g.services, Users: ix.usersOf(g.conditions.Users), Approvers: ix.usersOf(g.onRequest.approvers),
				MaxDuration: g.onRequest.maxDuration, Until: g.conditions.Until,
			})
		}
		return true
	})
	return out
}

// RequestableRules returns the rules that the grants with onRequest would have on a workload's port if every request
// were approved, sorted by grant.
func (ix *Index) RequestableRules(workload spec.Ref, port string) []Rule {
	c, p := ix.enteredPort(workload, port)
	if p == nil || ix.gateways.Len() == 0 {
		return nil
	}
	return ix.rulesOf(c, p, func(g *grant) bool { return g.onRequest != nil })
}

// GrantsToRequest returns the unexpired grants with onRequest that name a request's gateway, user, source address and
// port, sorted. The request may target a Service.
func (ix *Index) GrantsToRequest(r Request) (out []spec.Ref) {
	caller, _ := ix.principal(r.CallerID)
	for _, member := range ix.Resolve(r.Service) {
		for _, rule := range ix.RequestableRules(member, r.Port) {
			if rule.Callers.contains(caller) && rule.Users.names(r.Token) && rule.admitsSource(&r) && (rule.Until.IsZero() || r.Time.Before(rule.Until)) {
				out = append(out, rule.Grant)
			}
		}
	}
	return sortedRefs(out)
}

// OnRequestTargets returns the workloads and Services that a change may have opened to a grant with onRequest. The
// parameter lists the changed documents. Touched omits such a workload if its proxies already admit the grant's gateway.
func (ix *Index) OnRequestTargets(changed []spec.Key) []spec.Ref {
	var out []spec.Ref
	add := func(g *grant) bool {
		if g.onRequest != nil {
			out = append(out, ix.namesOf(g)...)
		}
		return true
	}
	for _, k := range changed {
		switch ref := (spec.Ref{Namespace: k.Namespace, Name: k.Name}); k.Kind {
		case spec.KindGrant:
			walk(ix.grants, key(ref), add)
		case spec.KindService, spec.KindWorkload:
			for _, s := range append(ix.ServicesOf(ref), ref) {
				walk(ix.byService, key(s), add)
			}
		}
	}
	return sortedRefs(out)
}
