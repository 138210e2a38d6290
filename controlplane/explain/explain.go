// Package explain determines why a recorded request was denied and which grant would allow it.
//
// The package reevaluates a decision record against spec documents that may be newer than the record. Package
// policy finds the closest existing grants and builds the smallest grant that would allow the request. This
// package accounts for the information that records omit, and validates the proposed grant against the
// complete spec. It performs no I/O and implements ztctl explain.
package explain

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// These notes are about the proposed grant. A user interface can use them to present such notes differently.
const (
	// NoteInexact means that the grant allows more than the denied request.
	//
	// Deprecated: Such a grant is no longer proposed.
	NoteInexact = "a grant cannot express exactly this method and path, so the proposed grant also allows other requests"
	// NoteInvalid is followed by one of the grant's Conflicts.
	NoteInvalid = "the spec would be invalid with the proposed grant: "
)

// Explanation describes why a spec denies a request.
type Explanation struct {
	AllowedNow bool               `json:"allowedNow"`
	Notes      []string           `json:"notes"`
	Nearest    []policy.NearGrant `json:"nearest"`
	Grant      string             `json:"grant"` // YAML of the smallest grant that would allow the request; if empty, Notes has the reason
	// Missing lists what the request's user lacked, closest grant first. Only PersonDenialsIn sets it.
	Missing []Missing `json:"missing,omitempty"`
}

func (x *Explanation) note(format string, args ...any) {
	x.Notes = append(x.Notes, fmt.Sprintf(format, args...))
}

// Denial explains why a recorded request was denied. It evaluates the request against the cluster's current
// documents. Because grants can depend on the time, Denial needs both the time of the original request (the
// "at" parameter) and the current time (the "now" parameter).
//
// Denial assumes that the mesh routes by name unless the Mesh sets a routing mode. To use a cluster's own
// default, call DenialIn.
//
// Deprecated: Use [DenialIn].
func Denial(trustDomain string, docs []*spec.Document, record *ztv1.DecisionRecord, at, now time.Time) Explanation {
	return DenialIn(policy.New(trustDomain, docs), docs, record, at, now)
}

// DenialIn is like Denial, but takes an index of the documents.
func DenialIn(ix *policy.Index, docs []*spec.Document, record *ztv1.DecisionRecord, at, now time.Time) Explanation {
	return DenialsIn(ix, docs, record, "", at, now)
}

// DenialsIn is like DenialIn, but for several requests whose paths differ only in their IDs. The record is that of one
// request, and ids is the pattern of all paths. The proposed grant has that pattern, unless ids is empty.
func DenialsIn(ix *policy.Index, docs []*spec.Document, record *ztv1.DecisionRecord, ids string, at, now time.Time) Explanation {
	return denials(ix, docs, record, nil, ids, at, now)
}

// denials implements DenialsIn. The claims are those of the request's user, or nil.
func denials(ix *policy.Index, docs []*spec.Document, record *ztv1.DecisionRecord, claims *ztv1.PersonClaims, ids string, at, now time.Time) Explanation {
	ix, _ = ix.WithoutExpired(now)
	x := Explanation{Notes: []string{}, Nearest: []policy.NearGrant{}}
	r, known := requestOf(ix, record, claims, now)
	switch hint := ix.GatewayHint(record.Caller, record.Reason, record.ByCaller); {
	case hint != "":
		x.note("%s", hint)
	case reason.OutsidePolicy(record.Reason):
		x.note("%s", ix.RefusalHint(record.Reason, record.Detail, record.Service, record.Port))
	case record.Reason == policy.ReasonToken:
		x.note("the JWT was rejected, so no grant can allow the request; run \"ztctl get identityproviders\" to list trusted issuers")
	case reason.Parse(record.Reason).Kind == reason.External:
		x.note("a grant allowed the request, but the external authorizer of %s denied it or did not respond; check the authorizer's log", record.Service)
	case record.Reason == policy.ReasonNotAccepted:
		caller, _ := ix.WorkloadOf(record.Caller)
		x.note("%s", ix.NotAcceptedHint(caller, record.Host))
	case policy.ConnectionHint(record.Reason) != "":
		x.note("%s", policy.ConnectionHint(record.Reason))
	case record.Dialed != nil && (!known || record.Method == "" || record.Method == "CONNECT"):
		x.dial(ix, docs, record, now)
	case !known && record.Tcp && record.Detail != "":
		x.note("the dialed address belongs to no service that the caller may call; check the name that the application resolves, and add a Grant")
	case !known:
		x.note("no service has the host %s; call a mesh service as SERVICE.NAMESPACE.mesh; to call an "+
			"external host, list it in a Service's external.hosts and add a grant", record.Host)
	case record.Method == "CONNECT" && record.ByCaller:
		x.note("no grant allows the caller to open a tunnel to %s; the decision records do not "+
			"show which requests the caller would have sent through the tunnel", record.Host)
	default:
		x.evaluate(ix, docs, record, r, ids, at)
	}
	return x
}

// dial fills in the explanation for a connection that leaves the mesh, or for a request that selects no service.
func (x *Explanation) dial(ix *policy.Index, docs []*spec.Document, record *ztv1.DecisionRecord, now time.Time) {
	caller, _ := ix.WorkloadOf(record.Caller)
	dialed, r := policy.DialOf(record.Dialed), policy.Request{Method: record.Method, Path: record.Path, Time: now}
	x.Notes = append(x.Notes, ix.RemedyDial(caller, dialed, r)...)
	service, d := ix.DecideDial(caller, dialed, r)
	x.AllowedNow = d.Allowed && (d.Reason != policy.ReasonPassed || record.Reason == policy.ReasonRefused)
	if d.Reason == policy.ReasonDefault && dialed.Protocol != policy.HTTP {
		x.propose(ix, docs, policy.Request{CallerID: record.Caller, Service: service, Port: spec.ExternalPort, TCP: true, Time: now}, "")
	}
}

// requestOf converts a decision record to a request, and sets the request's time to the given time. It
// returns false if the record's host does not belong to any service.
func requestOf(ix *policy.Index, record *ztv1.DecisionRecord, claims *ztv1.PersonClaims, at time.Time) (r policy.Request, known bool) {
	r = policy.Request{
		CallerID: record.Caller, Plaintext: record.Plaintext, Port: record.Port, TCP: record.Tcp,
		Method: record.Method, Path: record.Path, Upgrade: record.Upgrade, Time: at,
	}
	r.Source, _ = netip.ParseAddr(record.Source) // records from the caller's own proxy have no source address
	if _, isGateway := ix.GatewayCaller(record.Caller); isGateway {
		r.Source = policy.ClientAddress(record.Source)
	}
	if !record.ByCaller {
		r.Authority = record.Host
	}
	if record.Provider != "" {
		r.Token = policy.Token{State: policy.TokenValid, Provider: record.Provider, Claims: map[string]any{ix.SubjectClaim(record.Provider): record.Subject}}
		// The decision record does not include the JWT claim that names the OAuth client. The proxy accepted
		// the JWT, so that claim must have been valid. Fill in an accepted value so that reevaluating the
		// request does not reject the JWT.
		if service, err := spec.ParseRef(record.Service, ""); err == nil {
			for _, p := range ix.Providers(service) {
				if p.Name == record.Provider && p.ClientClaim != "" && len(p.Audiences) > 0 {
					r.Token.Claims[p.ClientClaim] = p.Audiences[0]
				}
			}
		}
		r.Token = ix.AsLogin(r.CallerID, ix.AddKnownClaims(r.Token, claims))
	}
	var err error
	if r.Service, err = spec.ParseRef(record.Service, ""); err == nil {
		return r, true
	}
	caller, _ := ix.WorkloadOf(record.Caller)
	r.Service, r.Port, known = ix.ServiceOfCall(caller, record.Host) // the service may have been declared after the request was recorded
	return r, known
}

// evaluate fills in the explanation for request r. Grants can depend on the time, so it evaluates the request
// twice: at the current time (r.Time), and at the time of the original request (the "at" parameter).
func (x *Explanation) evaluate(ix *policy.Index, docs []*spec.Document, record *ztv1.DecisionRecord, r policy.Request, ids string, at time.Time) {
	if record.Truncated {
		x.note("the path or another field was truncated in the decision record, so this explanation covers only the truncated request, and proposes no grant")
	}
	proposed := r
	r.Path = cmp.Or(ids, r.Path)
	then := r
	then.Time = at
	d, evaluated := decide(ix, r)
	if d.Allowed {
		x.AllowedNow = true
		x.note("the current spec allows the request (%s)", d.Reason)
		d, evaluated = decide(ix, then)
	} else if before, by := decide(ix, then); before.Reason == d.Reason {
		d, evaluated = before, by
	}
	switch {
	case d.Allowed:
	case d.Reason != policy.ReasonDefault:
		x.Notes = append(x.Notes, d.Hints...)
	case record.Reason == policy.ReasonForm && ix.NeedsAnyPath(evaluated): // the record lacks the claims that a grant needs
		x.note("the path is ambiguous or has an encoded slash, so only a grant that opens every path and has no CEL condition allows it")
		x.Nearest = append(x.Nearest, ix.Nearest(evaluated)...)
	default:
		if x.Nearest = append(x.Nearest, ix.Nearest(evaluated)...); len(x.Nearest) == 0 && len(ix.Resolve(r.Service)) > 0 {
			if _, isGateway := ix.GatewayCaller(r.CallerID); isGateway {
				x.note("no grant for a gateway targets %s", evaluated.Service)
			} else {
				x.note("no grant targets %s", evaluated.Service)
			}
		}
		if !x.AllowedNow && !record.Truncated && !x.needsOnlyApproval() {
			x.propose(ix, docs, proposed, ids)
		}
	}
}

// needsOnlyApproval reports whether a grant with onRequest may match the request, and notes that if so. A proposed grant
// would bypass the approval.
func (x *Explanation) needsOnlyApproval() bool {
	for _, g := range x.Nearest {
		known := slices.DeleteFunc(slices.Clone(g.Failed), func(f policy.FailedField) bool { return f.Unknown })
		if len(known) == 1 && known[0].Field == "onRequest" {
			x.note("no grant is proposed, because the user can request this access; %s", known[0].Change)
			return true
		}
	}
	return false
}

// decide evaluates a request at each workload that can receive it. It returns the first denial,
// or the last decision if every workload allows the request. It also returns a copy of the request whose
// Service field names the workload that produced that decision.
func decide(ix *policy.Index, r policy.Request) (policy.Decision, policy.Request) {
	receivers := ix.Receivers(r, "")
	if len(receivers) == 0 { // a route's status is not a denial that a grant could remove
		receivers = ix.Resolve(r.Service)
	}
	for _, r.Service = range receivers {
		if d := ix.Decide(r); !d.Allowed {
			return d, r
		}
	}
	return ix.Decide(r), r
}

// propose adds the smallest grant that would allow the request, and notes any problems that would prevent
// that grant from being applied.
func (x *Explanation) propose(ix *policy.Index, docs []*spec.Document, r policy.Request, ids string) {
	grant, whyNot := ix.ProposeGrant(r, ids)
	if grant == nil {
		x.note("%s", whyNot)
		return
	}
	x.Grant = spec.YAML(grant)
	for _, conflict := range Conflicts(ix, docs, grant, r.Time) {
		x.Notes = append(x.Notes, NoteInvalid+conflict)
	}
}

// Conflicts returns up to three reasons why the spec would be invalid with an additional document, such as an
// Assertion that the document violates. The index must be that of docs.
func Conflicts(ix *policy.Index, docs []*spec.Document, added *spec.Document, now time.Time) (reasons []string) {
	with := append(slices.Clone(docs), added)
	problems := spec.Check(with, ix.TrustDomain())
	if len(problems) == 0 {
		problems = policy.TestProblems(policy.RunTests(policy.New(ix.TrustDomain(), with).WithDefaultRouting(ix.DefaultRouting()), with, now))
	}
	for _, p := range problems[:min(len(problems), 3)] {
		if p.Document.Kind == spec.KindAssertion {
			p.Message += fmt.Sprintf(" (in Assertion %s/%s)", p.Document.Namespace, p.Document.Name)
		}
		reasons = append(reasons, p.Message)
	}
	return reasons
}
