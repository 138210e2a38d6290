package api

import (
	"context"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/apply"
	"github.com/ztmesh/ztmesh/controlplane/internal/logins"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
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
	if to != accessRevoked || !req.GetCli() {
		access.Unconfirmed = !s.awaitProxies(ctx, revision)
		return access, nil
	}
	limit := confirmationWait
	if req.WaitMillis != nil {
		limit = time.Duration(req.GetWaitMillis()) * time.Millisecond
	}
	if revision = revocationRevision(s.cfg.Log.State(), r.GetId()); revision != 0 && limit > 0 && !req.GetDryRun() {
		access.UnconfirmedProxies = s.awaitReceipt(ctx, &ztv1.WatchReceiptRequest{Revision: revision}, limit)
		access.Unconfirmed = access.UnconfirmedProxies != nil
	}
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

// revocationRevision returns the revision that deleted the Grant copy of a revoked request, or 0 if no retained one did.
func revocationRevision(st *state.State, id string) uint64 {
	r := st.AccessRequest(id)
	if r.GetState() != accessRevoked || r.GetCopy() == "" {
		return 0
	}
	for revision := range st.Revisions(0) {
		if slices.ContainsFunc(revision.GetChanges(), func(c *logv1.Change) bool {
			k := c.GetKey()
			return k.GetKind() == spec.KindGrant && k.GetNamespace() == namespaceOf(r.GetGrant()) && k.GetName() == r.GetCopy() && len(c.GetAfter()) == 0
		}) {
			return revision.GetRevision()
		}
	}
	return 0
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

// A person is a user who has logged in at a gateway. Its methods hold the rules for access requests in one state.
type person struct {
	*logins.Visitor
	state  *state.State
	view   *view.View
	now    time.Time
	grants map[string]requestable // the unexpired Grants with onRequest that name the person's gateway
	// approves caches whether the person is one of a Grant's approvers, apart from the strength of the login.
	approves map[string]bool
}

// requestable is a Grant with onRequest.
type requestable struct {
	policy.RequestableGrant
	spec *ztv1.Grant
}

// targets describes the services that the Grant covers.
func (g requestable) targets() (out []string) {
	for _, s := range g.Services {
		out = append(out, s.String())
	}
	for _, ns := range g.spec.GetTo().GetNamespaces() {
		out = append(out, ns+"/*")
	}
	if g.spec.GetTo().GetAllServices() {
		out = append(out, "*/*")
	}
	return out
}

// personOf authenticates the visitor of the gateway whose instance is calling.
func (s *Server) personOf(ctx context.Context, visit *edgev1.Visit, cli bool) (*person, error) {
	var problem *edgev1.Problem
	visitor, err := forGateway(ctx, s, func(ctx context.Context, gateway spec.Ref, visit *edgev1.Visit) (v *logins.Visitor) {
		v, problem = s.cfg.Logins.Authenticate(ctx, gateway, visit, cli)
		return v
	}, visit)
	if err != nil {
		return nil, err
	} else if problem != nil {
		return nil, problemError{problem}
	}
	return s.personAt(s.cfg.Log.State(), visitor)
}

// personAt returns an authenticated visitor's rights in a state.
func (s *Server) personAt(st *state.State, visitor *logins.Visitor) (*person, error) {
	v, err := s.cfg.Views.At(st)
	if err != nil {
		return nil, err
	}
	p := &person{Visitor: visitor, state: st, view: v, now: s.cfg.Now(), grants: map[string]requestable{}, approves: map[string]bool{}}
	if visitor.Ended(st) {
		return nil, problemf(logintoken.ProblemLogin, "Your login has ended.")
	}
	if _, blocked := v.Index.UserBlocked(visitor.Policy(), p.now); blocked {
		return nil, problemf(logintoken.ProblemDenied, "Your account is blocked. Contact the operators of this site.")
	}
	gateway, _ := spec.ParseRef(visitor.Gateway, "")
	for _, g := range v.Index.RequestableGrants(gateway) {
		d, ok := v.Document(spec.Key{Kind: spec.KindGrant, Namespace: g.Grant.Namespace, Name: g.Grant.Name})
		if ok && (g.Until.IsZero() || p.now.Before(g.Until)) {
			p.grants[g.Grant.String()] = requestable{g, d.GetGrant()}
		}
	}
	return p, nil
}

func (p *person) actor() edgeActor { return edgeActor{user: p.Person(), address: p.Address} }

// isAmong reports whether the person is one of the users, regardless of how and when the person has authenticated.
func (p *person) isAmong(u *ztv1.Users) bool {
	return p.meets(&ztv1.Users{Provider: u.GetProvider(), Subjects: u.GetSubjects(), Claims: u.GetClaims()})
}

func (p *person) meets(u *ztv1.Users) bool { return p.view.Index.UnmetBy(p.Policy(), u, p.now) == nil }

// reject returns a problem that denies a call. If the spec has changed since the login, it asks for a new login instead,
// because the token may lack a claim that the person has.
func (p *person) reject(format string, args ...any) error {
	if p.Outdated {
		return problemError{p.Refresh()}
	}
	return problemf(logintoken.ProblemDenied, format, args...)
}

// requestable returns the Grants that the person can request, sorted.
func (p *person) requestable() (out []requestable) {
	for _, name := range slices.Sorted(maps.Keys(p.grants)) {
		if g := p.grants[name]; p.isAmong(g.spec.GetFrom().GetUsers()) {
			out = append(out, g)
		}
	}
	return out
}

// mayRequest returns a Grant if the person may request it. The error does not reveal whether other Grants exist.
func (p *person) mayRequest(grant string) (requestable, error) {
	g, ok := p.grants[grant]
	switch users := g.spec.GetFrom().GetUsers(); {
	case ok && p.meets(users):
		return g, nil
	case ok && p.isAmong(users):
		return g, problemError{p.StepUp(users, "Requesting "+grant+" requires a stronger or more recent login.")}
	}
	var names []string
	for _, g := range p.requestable() {
		names = append(names, g.Grant.String())
	}
	advice := "Ask the service's owners for a Grant with onRequest that includes you."
	if names != nil {
		advice = "You can request " + phrase.List(names, 10) + "."
	}
	return g, p.reject("You cannot request %q through gateway %s. %s", phrase.Truncate(grant, 127, "..."), p.Gateway, advice)
}

// made reports whether the person is a request's requester.
func (p *person) made(r *logv1.AccessRequest) bool {
	return state.SamePerson(r.GetRequester(), p.Person())
}

// sees reports whether the person made a request or is one of its approvers. Any namespace can declare a gateway, so
// a login counts only at a gateway that the Grant names or that the request was made at.
func (p *person) sees(r *logv1.AccessRequest) bool {
	_, named := p.grants[r.GetGrant()]
	return p.made(r) && (named || r.GetGateway() == p.Gateway) || p.isApprover(r.GetGrant())
}

// find returns a request that the person sees.
func (p *person) find(id string) (*logv1.AccessRequest, error) {
	if r := p.state.AccessRequest(id); r != nil && p.sees(r) {
		return r, nil
	}
	return nil, p.reject("There is no request %q that you made or may approve at gateway %s. Check the ID, and that you are one of the Grant's approvers.",
		phrase.Truncate(id, 64, "..."), p.Gateway)
}

func (p *person) isApprover(grant string) bool {
	is, known := p.approves[grant]
	if g, ok := p.grants[grant]; ok && !known {
		is = p.isAmong(g.spec.GetOnRequest().GetApprovers()) && !p.blockedFrom(g)
		p.approves[grant] = is
	}
	return is
}

// blockedFrom reports whether a Block denies the person any service in a Grant's namespace. Somebody whom a namespace
// distrusts must not let others into it.
func (p *person) blockedFrom(g requestable) bool {
	namespace := g.Grant.Namespace
	covers := func(service string) bool {
		return namespace == spec.MeshNamespace || strings.HasPrefix(service, namespace+"/")
	}
	for d := range p.view.OfKind(spec.KindBlock) {
		b, in := d.GetBlock(), d.Ref().Namespace
		if b.GetUsers().GetProvider() == p.Provider && slices.Contains(b.GetUsers().GetSubjects(), p.Subject) &&
			(b.GetUntil() == nil || p.now.Before(b.GetUntil().AsTime())) &&
			(in == namespace || in == spec.MeshNamespace && slices.ContainsFunc(b.GetServices(), covers)) {
			return true
		}
	}
	return false
}

// mayDecide returns an error unless the person may take an action on a request. It does not check the request's state.
func (p *person) mayDecide(r *logv1.AccessRequest, action string) error {
	// A verified email address also identifies a person who has accounts at two providers.
	own := p.made(r) || p.Email != "" && strings.EqualFold(p.Email, r.GetRequester().GetName())
	switch approvers := p.grants[r.GetGrant()].spec.GetOnRequest().GetApprovers(); {
	case p.made(r) && action == logintoken.ActionRevoke:
		return nil
	case own && action == logintoken.ActionApprove:
		return problemf(logintoken.ProblemDenied, "You cannot approve your own request. Ask another approver of %s.", r.GetGrant())
	case p.made(r):
		return problemf(logintoken.ProblemInvalid, "You cannot deny your own request. Revoke it instead.")
	case !p.isApprover(r.GetGrant()):
		return p.reject("You are not an approver of %s.", r.GetGrant())
	case !p.meets(approvers):
		return problemError{p.StepUp(approvers, "Deciding on a request for "+r.GetGrant()+" requires a stronger or more recent login.")}
	}
	return nil
}
