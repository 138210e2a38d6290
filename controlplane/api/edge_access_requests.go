package api

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"iter"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/apply"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

const (
	accessPending  = logv1.AccessState_ACCESS_STATE_PENDING
	accessApproved = logv1.AccessState_ACCESS_STATE_APPROVED
	accessDenied   = logv1.AccessState_ACCESS_STATE_DENIED
	accessRevoked  = logv1.AccessState_ACCESS_STATE_REVOKED

	// pendingLifetime is how long a request waits for a decision.
	pendingLifetime = 24 * time.Hour
	// maxListedAccess limits each list in a response to a visitor.
	maxListedAccess = 500
)

// accessService implements edgev1.AccessService.
type accessService struct {
	edgev1.UnimplementedAccessServiceServer
	s *Server
}

// RequestAccess implements AccessService.RequestAccess.
func (a accessService) RequestAccess(ctx context.Context, req *edgev1.RequestAccessRequest) (*edgev1.RequestAccessResponse, error) {
	access, err := a.s.requestAccess(ctx, req)
	problem, err := visitorProblem(err)
	return &edgev1.RequestAccessResponse{Problem: problem, Access: access}, err
}

// DecideAccess implements AccessService.DecideAccess.
func (a accessService) DecideAccess(ctx context.Context, req *edgev1.DecideAccessRequest) (*edgev1.DecideAccessResponse, error) {
	access, err := a.s.decideAccess(ctx, req)
	problem, err := visitorProblem(err)
	return &edgev1.DecideAccessResponse{Problem: problem, Access: access}, err
}

// ListAccess implements AccessService.ListAccess.
func (a accessService) ListAccess(ctx context.Context, req *edgev1.ListAccessRequest) (*edgev1.ListAccessResponse, error) {
	resp, err := a.s.listAccess(ctx, req)
	if err == nil {
		return resp, nil
	}
	problem, err := visitorProblem(err)
	return &edgev1.ListAccessResponse{Problem: problem}, err
}

// problemError is a failure that a visitor has caused.
type problemError struct{ *edgev1.Problem }

func (p problemError) Error() string { return p.GetMessage() }

func problemf(code, format string, args ...any) error {
	return problemError{&edgev1.Problem{Code: code, Message: fmt.Sprintf(format, args...)}}
}

// visitorProblem converts an error to a problem if the visitor can understand and fix it. It returns other errors.
func visitorProblem(err error) (*edgev1.Problem, error) {
	if p, ok := errors.AsType[problemError](err); ok || err == nil {
		return p.Problem, nil
	}
	if errors.Is(err, state.ErrRevalidate) { // the interceptor repeats the call
		return nil, err
	}
	st, _ := apierr.Status(err)
	for _, detail := range st.Details() {
		if list, ok := detail.(*ztv1.Problems); ok && len(list.GetProblems()) > 0 {
			p := list.GetProblems()[0]
			return &edgev1.Problem{Code: logintoken.ProblemDenied, Message: fmt.Sprintf(
				"The approval is not possible, because it would break a rule of the spec (%s, %s: %s). Deny the request, or ask the owners of that rule to change it.",
				p.GetFile(), p.GetPath(), p.GetMessage())}, nil
		}
	}
	if errors.Is(err, state.ErrTooManyRequests) || slices.Contains([]codes.Code{codes.FailedPrecondition, codes.NotFound}, st.Code()) {
		return &edgev1.Problem{Code: logintoken.ProblemInvalid, Message: st.Message()}, nil
	}
	return nil, err
}

// checkAccessText returns an error unless a reason or a comment fits in the log.
func checkAccessText(text string) error {
	if len(text) > state.MaxAccessText {
		return problemf(logintoken.ProblemInvalid, "The reason has %d bytes. Shorten it to at most %d.", len(text), state.MaxAccessText)
	}
	return nil
}

func (s *Server) requestAccess(ctx context.Context, req *edgev1.RequestAccessRequest) (*edgev1.Access, error) {
	p, err := s.personOf(ctx, req.GetVisit(), req.GetCli())
	if err != nil {
		return nil, err
	}
	g, err := p.mayRequest(req.GetGrant())
	if err != nil {
		return nil, err
	}
	reason := strings.TrimSpace(req.GetReason())
	duration := cmp.Or(time.Duration(req.GetSeconds())*time.Second, min(spec.DefaultAccessDuration, g.MaxDuration))
	switch err := checkAccessText(reason); {
	case err != nil:
		return nil, err
	case reason == "":
		return nil, problemf(logintoken.ProblemInvalid, "A request needs a reason. Tell the approvers why you need the access.")
	case duration > g.MaxDuration:
		return nil, problemf(logintoken.ProblemInvalid, "Grant %s has a maxDuration of %s. Request that much time or less.", g.Grant, spec.FormatDuration(g.MaxDuration))
	}
	for r := range p.state.AccessRequests(g.Grant.Namespace) { // a repeated call must not create a second request
		if r.GetGrant() == g.Grant.String() && p.made(r) && state.AccessStateAt(r, p.now) == accessPending &&
			r.GetReason() == reason && r.GetDuration().AsDuration() == duration {
			return p.describe(r), nil
		}
	}
	if err := checkRequestLimits(p.state.AccessRequests(g.Grant.Namespace), p.Person(), p.now); err != nil {
		return nil, err
	}
	until := p.now.Add(pendingLifetime)
	if !g.Until.IsZero() && g.Until.Before(until) {
		until = g.Until
	}
	r := &logv1.AccessRequest{
		Grant: g.Grant.String(), GrantHash: p.state.GrantHash(g.Grant.String()), Gateway: p.Gateway, Requester: p.Person(),
		Reason: reason, Duration: durationpb.New(duration), Until: timestamppb.New(until),
		NameVerified: p.Email != "" && p.state.Readable(state.VerifiedNames.Format(), nil) == nil,
	}
	if req.GetDryRun() {
		r.State, r.Requested = accessPending, timestamppb.New(p.now)
		return p.describe(r), nil
	}
	id := make([]byte, 8)
	rand.Read(id)
	r.Id = hex.EncodeToString(id)
	st, err := s.commitEdge(ctx, p.actor(), &logv1.Entry{Op: &logv1.Entry_RequestAccess{RequestAccess: &logv1.RequestAccess{Request: r}}})
	if err != nil {
		return nil, err
	}
	return p.describe(st.AccessRequest(r.Id)), nil
}

func (s *Server) listAccess(ctx context.Context, req *edgev1.ListAccessRequest) (*edgev1.ListAccessResponse, error) {
	p, err := s.personOf(ctx, req.GetVisit(), req.GetCli())
	if err != nil {
		return nil, err
	}
	resp := &edgev1.ListAccessResponse{User: p.User, ReturnOrigin: p.OriginOf(req.GetReturnHost())}
	if req.GetId() != "" {
		r, err := p.find(req.GetId())
		if err != nil {
			return nil, err
		}
		resp.Requests = []*edgev1.Access{p.describe(r)}
		if state.AccessStateAt(r, p.now) == accessApproved {
			resp.Requests[0].Unconfirmed = !s.awaitProxies(ctx, p.approvalRevision(r))
		}
		return resp, nil
	}
	if p.Outdated { // the token may lack the claims of an approver, and the list would be incomplete
		return nil, problemError{p.Refresh()}
	}
	requests := slices.DeleteFunc(slices.Collect(p.state.AccessRequests(req.GetNamespace())), func(r *logv1.AccessRequest) bool { return !p.sees(r) })
	finished := func(r *logv1.AccessRequest) logv1.AccessState {
		return min(state.AccessStateAt(r, p.now), accessDenied)
	}
	slices.SortFunc(requests, func(a, b *logv1.AccessRequest) int {
		return cmp.Or(cmp.Compare(finished(a), finished(b)), newestRequestFirst(a, b))
	})
	for _, r := range requests[:min(len(requests), maxListedAccess)] {
		resp.Requests = append(resp.Requests, p.describe(r))
	}
	grants := slices.DeleteFunc(p.requestable(), func(g requestable) bool { return req.GetNamespace() != "" && g.Grant.Namespace != req.GetNamespace() })
	for _, g := range grants[:min(len(grants), maxListedAccess)] {
		resp.Grants = append(resp.Grants, &edgev1.RequestableGrant{Grant: g.Grant.String(), Services: g.targets(), MaxSeconds: uint32(g.MaxDuration.Seconds())})
	}
	resp.Truncated = max(len(requests), len(grants)) > maxListedAccess
	return resp, nil
}

func newestRequestFirst(a, b *logv1.AccessRequest) int {
	return cmp.Or(b.GetRequested().AsTime().Compare(a.GetRequested().AsTime()), strings.Compare(a.GetId(), b.GetId()))
}

// describe returns a request in the form that a visitor receives.
func (p *person) describe(r *logv1.AccessRequest) *edgev1.Access {
	out := &edgev1.Access{
		Id: r.GetId(), Grant: r.GetGrant(), Gateway: r.GetGateway(), Reason: r.GetReason(), Seconds: uint32(r.GetDuration().GetSeconds()),
		Provider: r.GetRequester().GetProvider(), Subject: r.GetRequester().GetSubject(), Name: r.GetRequester().GetName(), NameVerified: r.GetNameVerified(),
		State: state.AccessStateName(state.AccessStateAt(r, p.now)), Requested: r.GetRequested(), Until: r.GetUntil(),
		DecidedBy: r.GetDecidedBy(), Decided: r.GetDecided(), Comment: r.GetComment(), Own: p.made(r),
	}
	if g, ok := p.grants[r.GetGrant()]; ok {
		out.Services = g.targets()
	}
	return out
}

// maxRequestsPerHour limits the requests of one person in one namespace, including the withdrawn ones.
const maxRequestsPerHour = 60

// checkRequestLimits returns an error unless a person may add to the requests of a namespace. The state machine limits
// the pending requests too, but only after the entry is in the log, which a visitor could otherwise flood.
func checkRequestLimits(requests iter.Seq[*logv1.AccessRequest], requester *logv1.Person, now time.Time) error {
	var pending, own, recent int
	for r := range requests {
		made := state.SamePerson(r.GetRequester(), requester)
		if made && now.Sub(r.GetRequested().AsTime()) < time.Hour {
			recent++
		}
		if state.AccessStateAt(r, now) == accessPending {
			if pending++; made {
				own++
			}
		}
	}
	switch {
	case own >= state.MaxPendingPerRequester:
		return problemf(logintoken.ProblemInvalid, "You have %d pending requests in this namespace. Revoke one, or wait until one is decided.", own)
	case pending >= state.MaxPendingRequests:
		return problemf(logintoken.ProblemInvalid, "This namespace has %d pending requests. Ask an approver to approve or deny some of them.", pending)
	case recent >= maxRequestsPerHour:
		return problemf(logintoken.ProblemInvalid, "You have made %d requests in this namespace in the last hour. Try again later.", recent)
	}
	return nil
}

// ListAccessRequests implements AdminService.ListAccessRequests.
func (s *Server) ListAccessRequests(ctx context.Context, req *ztv1.ListAccessRequestsRequest) (*ztv1.ListAccessRequestsResponse, error) {
	st, _, err := s.readWithAge(ctx, req.Stale)
	if err != nil {
		return nil, err
	}
	sees, err := s.sees(ctx, st)
	if err != nil {
		return nil, err
	}
	resp, now := &ztv1.ListAccessRequestsResponse{}, s.cfg.Now()
	for _, r := range slices.SortedFunc(st.AccessRequests(req.Namespace), newestRequestFirst) {
		if sees(namespaceOf(r.GetGrant())) {
			resp.Requests = append(resp.Requests, accessRequestOf(r, now))
		}
	}
	return resp, nil
}

// RevokeAccess implements AdminService.RevokeAccess. It succeeds without a change if the request has already finished.
func (s *Server) RevokeAccess(ctx context.Context, req *ztv1.RevokeAccessRequest) (*ztv1.RevokeAccessResponse, error) {
	st, err := s.read(ctx, false)
	if err != nil {
		return nil, err
	}
	r := st.AccessRequest(req.Id)
	if r == nil {
		return nil, apierr.Errorf(codes.NotFound, "access request %q does not exist; run \"ztctl access list\" to see the requests", req.Id)
	}
	if err := s.may(ctx, st, namespaceOf(r.GetGrant())); err != nil {
		return nil, err
	}
	if from := state.AccessStateAt(r, s.cfg.Now()); from == accessPending || from == accessApproved {
		to := accessRevoked
		if from == accessPending {
			to = accessDenied
		}
		revision, err := s.commitDecision(ctx, author{s, ctx}, edgeActor{}, apply.AccessDecision{Request: r, DryRun: req.DryRun}, from, to)
		if err != nil {
			return nil, err
		}
		if !req.NoWait {
			s.awaitProxies(ctx, revision) // the receipt reports the proxies that are late
		}
	}
	st = s.cfg.Log.State()
	return &ztv1.RevokeAccessResponse{Request: accessRequestOf(st.AccessRequest(req.Id), s.cfg.Now()), Revision: revocationRevision(st, req.Id)}, nil
}

func accessRequestOf(r *logv1.AccessRequest, now time.Time) *ztv1.AccessRequest {
	return &ztv1.AccessRequest{
		Id: r.GetId(), Grant: r.GetGrant(), Gateway: r.GetGateway(), Reason: r.GetReason(), Duration: r.GetDuration(),
		Provider: r.GetRequester().GetProvider(), Subject: r.GetRequester().GetSubject(), Name: r.GetRequester().GetName(), NameVerified: r.GetNameVerified(),
		State: state.AccessStateName(state.AccessStateAt(r, now)), Requested: r.GetRequested(), Until: r.GetUntil(),
		DecidedBy: r.GetDecidedBy(), Decided: r.GetDecided(),
	}
}

const (
	expiryPoll  = time.Second
	expiryRetry = time.Minute
)

// janitor is this server as the author of a cleanup. It implements apply.Author.
type janitor struct{ s *Server }

func (j janitor) Principal() string { return Principal{RoleServer, j.s.cfg.ServerID}.String() }

func (janitor) Admin(*state.State) *logv1.Admin { return nil }

func (janitor) May(*state.State, string) error { return nil }

func (j janitor) Sign(e *logv1.Entry) {
	j.s.sign(context.WithValue(context.Background(), callKey{}, call{principal: Principal{RoleServer, j.s.cfg.ServerID}, method: "access expiry"}), e)
}

// RemoveExpiredAccess deletes the expired Grants that approvals created, while this server is the leader. It runs until
// ctx is done. The access does not depend on the deletion, because proxies enforce the expiration themselves.
func (s *Server) RemoveExpiredAccess(ctx context.Context) error {
	var revision uint64
	var due map[string]time.Time
	for wait.Sleep(ctx, expiryPoll) == nil {
		if !s.cfg.Log.IsLeader() {
			continue
		}
		if st := s.cfg.Log.State(); st.Revision() != revision {
			revision, due = st.Revision(), s.nextExpirations(st)
		}
		for namespace, at := range due {
			if s.cfg.Now().Before(at) {
				continue
			}
			due[namespace] = s.cfg.Now().Add(expiryRetry)
			limited, cancel := context.WithTimeout(ctx, s.cfg.Deadline)
			if _, err := s.applier.Apply(limited, janitor{s}, s.applier.RemoveExpiredAccess(namespace)); err != nil && ctx.Err() == nil {
				s.cfg.Logger.Warn("cannot remove the expired grants of access requests", "namespace", namespace, "error", err)
			}
			cancel()
		}
	}
	return ctx.Err()
}

// nextExpirations returns the time at which the first approved Grant of each namespace expires.
func (s *Server) nextExpirations(st *state.State) map[string]time.Time {
	v, err := s.cfg.Views.At(st)
	if err != nil {
		return nil // the reconciler reports the error
	}
	due := map[string]time.Time{}
	for d := range v.OfKind(spec.KindGrant) {
		if !d.IsApproval() {
			continue
		}
		if first, ok := due[d.Ref().Namespace]; !ok || d.GetGrant().GetUntil().AsTime().Before(first) {
			due[d.Ref().Namespace] = d.GetGrant().GetUntil().AsTime()
		}
	}
	return due
}
