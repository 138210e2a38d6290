package explain

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// maxMissing limits the grants in Explanation.Missing.
const maxMissing = 5

// Person holds what the servers know about the user of a denied request.
type Person struct {
	// Login describes how the request was authenticated. It is nil if that is unknown.
	Login *ztv1.DeniedLogin
	// Latest has the claims of the person's latest login. It is nil if they are unknown.
	Latest *ztv1.PersonClaims
}

// PersonIn returns the Person for a decision ID in a response of GetPerson, which may be nil.
func PersonIn(resp *ztv1.GetPersonResponse, id string) Person {
	p := Person{Latest: resp.GetClaims()}
	if i := slices.IndexFunc(resp.GetDenials(), func(d *ztv1.DeniedLogin) bool { return d.Id == id }); i >= 0 {
		p.Login = resp.Denials[i]
	}
	return p
}

// claims returns the claims that the request had. They are entirely unknown for a bearer token.
func (p Person) claims() *ztv1.PersonClaims {
	return cmp.Or(p.Login.GetClaims(), &ztv1.PersonClaims{Limited: true})
}

// later returns the claims that the request would have now, or nil if the provider has reported none since. The factors of
// a login apply only to its own session, because the person may use a stronger login on another device.
func (p Person) later() *ztv1.PersonClaims {
	if !p.Login.GetConfirmedSince() || p.Latest == nil {
		return nil
	}
	c, then := proto.CloneOf(p.Latest), p.claims()
	if !p.Login.LoggedInSince {
		c.Acr, c.Amr, c.AuthTime = then.Acr, then.Amr, then.AuthTime
	}
	return c
}

// Missing is a grant that would have allowed a request if its user had met some requirements.
type Missing struct {
	policy.Shortfall
	// Gained lists the texts of the Needs that the person has met since the request.
	Gained []string `json:"gained,omitempty"`
}

// String returns a sentence such as "grant shop/admins requires the group sre, which the person lacked".
func (m Missing) String() string {
	text := "grant " + m.Grant + " " + policy.DescribeNeeds(m.Needs, "lacked")
	if m.Gained != nil {
		text += "; the person has since gained " + strings.Join(m.Gained, " and ")
	}
	return text
}

// PersonDenialsIn is like DenialsIn for a request that has a user. It evaluates the request with the claims of the login
// that was in use, and again with any claims that the provider has reported since.
func PersonDenialsIn(ix *policy.Index, docs []*spec.Document, record *ztv1.DecisionRecord, p Person, ids string, at, now time.Time) Explanation {
	x := denials(ix, docs, record, p.claims(), ids, at, now)
	if x.Missing = missing(ix, docs, record, p, at); x.Missing == nil {
		return x
	}
	switch {
	case p.Login.GetBearer():
		x.note("the request had a bearer token, whose claims are not recorded; decode the token, and compare it with the grants")
	case p.Login.GetClaims() == nil:
		x.note("the claims are unknown, because the servers have no record of the login that the request used")
	case !x.AllowedNow && p.later() != nil:
		ix, _ = ix.WithoutExpired(now)
		r, _ := requestOf(ix, record, p.later(), now)
		if d, _ := decide(ix, r); d.Allowed {
			x.AllowedNow, x.Nearest, x.Grant = true, []policy.NearGrant{}, ""
			x.note("the person's latest login is allowed to send the request (%s)", d.Reason)
		}
	}
	return x
}

// The missing function returns what the user of a request lacked at its time.
func missing(ix *policy.Index, docs []*spec.Document, record *ztv1.DecisionRecord, p Person, at time.Time) (out []Missing) {
	r, known := requestOf(ix, record, p.claims(), at)
	if !known || record.Reason != policy.ReasonDefault {
		return nil
	}
	d, r := decide(ix, r)
	approved := approvedGrants(docs, d)
	if d.Allowed && len(approved) < len(d.Grants) { // neither a later approval nor a later Block changes what was missing
		return nil
	}
	var later []policy.Shortfall
	compared := p.later() != nil
	if compared {
		latest, _ := requestOf(ix, record, p.later(), at)
		latest.Service = r.Service
		later = ix.Shortfalls(latest)
	}
	all := ix.Shortfalls(r)
	for _, s := range all[:min(len(all), maxMissing)] {
		m := Missing{Shortfall: s}
		i := slices.IndexFunc(later, func(o policy.Shortfall) bool { return o.Grant == s.Grant })
		for _, n := range s.Needs {
			switch {
			case n.Kind == policy.NeedApproval && slices.Contains(approved, s.Grant):
				m.Gained = append(m.Gained, "the approval")
			case compared && !n.Unknown && (i < 0 || !slices.ContainsFunc(later[i].Needs, func(o policy.Need) bool { return o.Text == n.Text })):
				m.Gained = append(m.Gained, n.Text)
			}
		}
		out = append(out, m)
	}
	return out
}

// approvedGrants returns the grants with onRequest whose approved copies allow a request.
func approvedGrants(docs []*spec.Document, d policy.Decision) (out []string) {
	for _, doc := range docs {
		if approval := doc.GetGrant().GetApproval(); approval != nil && slices.Contains(d.Grants, doc.Ref()) {
			out = append(out, spec.Ref{Namespace: doc.Ref().Namespace, Name: approval.GetGrant()}.String())
		}
	}
	return out
}

// PersonHints is a short form of PersonDenialsIn for a list of denials. It takes much less time, because it proposes no grant.
func PersonHints(ix *policy.Index, docs []*spec.Document, record *ztv1.DecisionRecord, p Person, at, now time.Time) (hints []string) {
	for _, m := range missing(ix, docs, record, p, at) {
		hints = append(hints, m.String())
	}
	r, known := requestOf(ix, record, p.claims(), now)
	switch hint := ix.GatewayHint(record.Caller, record.Reason, record.ByCaller); {
	case hints != nil:
		return hints
	case hint != "":
		return []string{hint}
	case !known || !record.Tcp && record.Method == "": // the record has no details
		return nil
	}
	d, _ := decide(ix, r)
	if d.Allowed && (record.Reason == policy.ReasonDefault || reason.Parse(record.Reason).Kind == reason.Block) {
		return []string{"the current spec allows the request (" + d.Reason + ")"}
	}
	return d.Hints
}
