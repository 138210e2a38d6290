package api

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/apply"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// confirmationWait is how long a call waits for the proxies to apply an approval or a revocation.
const confirmationWait = 20 * time.Second

// decisionResults maps each action to the state that it produces.
var decisionResults = map[string]logv1.AccessState{
	logintoken.ActionApprove: accessApproved, logintoken.ActionDeny: accessDenied, logintoken.ActionRevoke: accessRevoked,
}

// decider is a person who approves or revokes a request. It implements apply.Author.
type decider struct {
	s       *Server
	ctx     context.Context
	person  *person
	request *logv1.AccessRequest
	action  string
}

func (d decider) Principal() string { return state.Who(d.person.Person()) }

func (decider) Admin(*state.State) *logv1.Admin { return nil }

// May authorizes the decision again in the state that the change builds on, which can have a new Block or logout.
func (d decider) May(st *state.State, _ string) error {
	p, err := d.s.personAt(st, d.person.Visitor)
	if err != nil {
		return err
	}
	return p.mayDecide(d.request, d.action)
}

func (d decider) Sign(e *logv1.Entry) {
	c := callOf(d.ctx)
	if d.person.Address != "" {
		c.address = d.person.Address
	}
	d.s.sign(context.WithValue(d.ctx, callKey{}, c), e)
	e.Who, e.SpiffeId = d.Principal(), ""
}

func (s *Server) decideAccess(ctx context.Context, req *edgev1.DecideAccessRequest) (*edgev1.Access, error) {
	p, err := s.personOf(ctx, req.GetVisit(), req.GetCli())
	if err != nil {
		return nil, err
	}
	r, err := p.find(req.GetId())
	if err != nil {
		return nil, err
	}
	d := apply.AccessDecision{
		Request: r, By: p.Person(), Comment: strings.TrimSpace(req.GetComment()),
		Duration: time.Duration(req.GetSeconds()) * time.Second, DryRun: req.GetDryRun(),
	}
	to, known := decisionResults[req.GetAction()]
	switch err := checkAccessText(d.Comment); {
	case err != nil:
		return nil, err
	case !known:
		return nil, problemf(logintoken.ProblemInvalid, "The action must be approve, deny or revoke.")
	case d.Duration > r.GetDuration().AsDuration():
		return nil, problemf(logintoken.ProblemInvalid, "Request %s asks for %s. Approve that much time or less.", r.GetId(), spec.FormatDuration(r.GetDuration().AsDuration()))
	}
	var revision uint64
	switch from := state.AccessStateAt(r, p.now); {
	case from == to && r.GetDecidedBy() == state.Who(d.By): // a repeated call
		revision = p.approvalRevision(r)
	case from == accessApproved && to == accessDenied:
		return nil, problemf(logintoken.ProblemInvalid, "Request %s is already approved. Revoke it to end the access.", r.GetId())
	case from != accessPending && (from != accessApproved || to != accessRevoked):
		return nil, problemf(logintoken.ProblemInvalid, "Request %s is already %s, so there is nothing to %s.", r.GetId(), state.AccessStateName(from), req.GetAction())
	default:
		if err := p.mayDecide(r, req.GetAction()); err != nil {
			return nil, err
		}
		if revision, err = s.commitDecision(ctx, decider{s, ctx, p, r, req.GetAction()}, p.actor(), d, from, to); err != nil {
			return nil, err
		}
	}
	access := p.describe(s.cfg.Log.State().AccessRequest(r.GetId()))
	access.Unconfirmed = !s.awaitProxies(ctx, revision)
	return access, nil
}

// commitDecision changes the state of a request. If that changes a Grant copy, it returns the new revision.
func (s *Server) commitDecision(ctx context.Context, by apply.Author, actor edgeActor, d apply.AccessDecision, from, to logv1.AccessState) (revision uint64, err error) {
	var change apply.Request
	switch {
	case to == accessApproved:
		change = s.applier.Approve(d)
	case from == accessApproved:
		change = s.applier.Revoke(d)
	case d.DryRun:
		return 0, nil
	default:
		decision := &logv1.AccessDecision{Id: d.Request.GetId(), From: from, To: to, By: d.By, Comment: d.Comment}
		_, err := s.commitEdge(ctx, actor, &logv1.Entry{Op: &logv1.Entry_DecideAccess{DecideAccess: decision}})
		return 0, err
	}
	resp, err := s.applier.Apply(ctx, by, change)
	if d.DryRun {
		return 0, err
	}
	return resp.GetRevision(), err
}

// approvalRevision returns the revision that created a request's Grant copy. It returns 0 if there is no copy, or if
// the approval is too old for anybody to be waiting for it.
func (p *person) approvalRevision(r *logv1.AccessRequest) uint64 {
	if p.now.Sub(r.GetDecided().AsTime()) > 3*confirmationWait {
		return 0
	}
	d, _ := p.state.Document(state.Key{Kind: spec.KindGrant, Namespace: namespaceOf(r.GetGrant()), Name: r.GetCopy()})
	return d.Revision
}

// awaitProxies waits until the connected proxies have applied a revision, and reports whether they did so in time. It
// does not wait for disconnected proxies, because a stopped instance must not make every approval look incomplete.
func (s *Server) awaitProxies(ctx context.Context, revision uint64) bool {
	if revision == 0 {
		return true
	}
	e, err := s.applier.CompactEffectOf(s.cfg.Log.State(), revision)
	if err != nil {
		return true // the revision is too old to be retained
	}
	limit := confirmationWait
	if deadline, ok := ctx.Deadline(); ok {
		limit = min(limit, time.Until(deadline)*3/4)
	}
	timeout := time.After(limit)
	for {
		changed := s.cfg.Proxies.Changed()
		_, open := s.proxyReceipts(e, false)
		open = slices.DeleteFunc(open, func(p *ztv1.ProxyReceipt) bool { return p.Server == "" })
		if !slices.ContainsFunc(open, func(p *ztv1.ProxyReceipt) bool { return p.State != stateNacked }) {
			return !slices.ContainsFunc(open, isRequired)
		}
		select {
		case <-changed:
			time.Sleep(receiptPause) // handle the changes of many proxies together
		case <-timeout:
			return !slices.ContainsFunc(open, isRequired)
		case <-ctx.Done():
			return false
		}
	}
}
