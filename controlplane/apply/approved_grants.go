package apply

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// The approval of an access request stores a copy of the requested Grant for one user. The requests in this file create
// and delete such copies. Unlike files, they work in namespaces that a Kubernetes cluster owns, leave shadow proposals
// in place, and are not subject to quotas, because the state already limits the number of requests.

// AccessDecision approves or revokes an access request. The Author's May method must authorize it.
type AccessDecision struct {
	Request  *logv1.AccessRequest
	By       *logv1.Person // nil for an admin
	Comment  string
	Duration time.Duration // how long an approval lasts; zero selects the requested duration
	DryRun   bool
}

func (d AccessDecision) grant() spec.Key {
	namespace, name, _ := strings.Cut(d.Request.GetGrant(), "/")
	return spec.Key{Kind: spec.KindGrant, Namespace: namespace, Name: name}
}

// current returns the request as st has it, or an error unless the request is in the given state.
func (d AccessDecision) current(st *state.State, want logv1.AccessState, now time.Time) (*logv1.AccessRequest, error) {
	r := st.AccessRequest(d.Request.GetId())
	if is := state.AccessStateAt(r, now); is != want {
		return nil, fmt.Errorf("%w: request %s is %s, not %s", state.ErrRequestChanged, d.Request.GetId(), state.AccessStateName(is), state.AccessStateName(want))
	}
	return r, nil
}

// Approve returns a request that creates the copy of a Grant and marks an access request as approved, in one log entry.
// It is rejected if the copy would break an Assertion.
func (a *Applier) Approve(d AccessDecision) Request {
	return a.accessRequest(d.grant().Namespace, "approve access request "+d.Request.GetId(), d.DryRun, func(v validation, st *state.State, old *view.View) (*plan, error) {
		return a.validateApproval(v, st, old, d)
	})
}

// Revoke returns a request that deletes the copy of an approved access request. Like Blocks, it ignores Assertions.
func (a *Applier) Revoke(d AccessDecision) Request {
	namespace := d.grant().Namespace
	return a.accessRequest(namespace, "revoke access request "+d.Request.GetId(), d.DryRun, func(v validation, st *state.State, old *view.View) (*plan, error) {
		r, err := d.current(st, logv1.AccessState_ACCESS_STATE_APPROVED, a.cfg.Now())
		if err != nil {
			return nil, err
		}
		deletes := []spec.Key{{Kind: spec.KindGrant, Namespace: namespace, Name: r.GetCopy()}}
		p, err := a.buildPlan(v, st, old, old.With(nil, deletes), nil, deletes)
		if err == nil {
			p.access = &logv1.AccessDecision{Id: r.GetId(), From: r.GetState(), To: logv1.AccessState_ACCESS_STATE_REVOKED, By: d.By, Comment: d.Comment}
		}
		return p, err
	})
}

// RemoveExpiredAccess returns a request that deletes the expired copies in a namespace.
func (a *Applier) RemoveExpiredAccess(namespace string) Request {
	return a.accessRequest(namespace, "remove expired access", false, func(v validation, st *state.State, old *view.View) (*plan, error) {
		var deletes []spec.Key
		for d := range old.OfNamespace(namespace) {
			if d.IsApproval() && !d.HeldAt(a.cfg.Now()) {
				deletes = append(deletes, d.Key())
			}
		}
		return a.buildPlan(v, st, old, old.With(nil, deletes), nil, deletes)
	})
}

func (a *Applier) accessRequest(namespace, message string, dryRun bool, validate func(validation, *state.State, *view.View) (*plan, error)) Request {
	return Request{
		namespaces: map[string]bool{namespace: true}, message: message, dryRun: dryRun, detail: ztv1.Detail_DETAIL_NAMES, forAccess: true,
		plan: func(v validation, st *state.State) (*plan, error) {
			old, err := a.cfg.Views.At(st)
			if err != nil {
				return nil, err
			}
			v.prior = nil // the copy's expiration differs in each validation
			p, err := validate(v, st, old)
			if err != nil {
				return nil, err
			}
			p.rebase = func(st *state.State) (*plan, error) { // only Blocks have changed, and the plan changes none
				stored, err := a.cfg.Views.At(st)
				if err != nil {
					return nil, err
				}
				rebased := *p
				rebased.on, rebased.old, rebased.next = st, stored, withBlocks(p.next, stored, nil, nil)
				return &rebased, nil
			}
			return p, nil
		},
	}
}

func (a *Applier) validateApproval(v validation, st *state.State, old *view.View, d AccessDecision) (*plan, error) {
	now := a.cfg.Now()
	r, err := d.current(st, logv1.AccessState_ACCESS_STATE_PENDING, now)
	if err != nil {
		return nil, err
	}
	original, ok := old.Document(d.grant())
	if !ok || !bytes.Equal(st.GrantHash(r.GetGrant()), r.GetGrantHash()) {
		return nil, fmt.Errorf("%w: grant %s has changed since request %s was made", state.ErrRequestChanged, r.GetGrant(), r.GetId())
	}
	// Grants expire at whole seconds. Rounding up keeps a short approval from expiring before it takes effect.
	until := now.Add(cmp.Or(d.Duration, r.GetDuration().AsDuration()) + time.Second - 1)
	approved, err := policy.ApprovedGrant(original, copyName(original.Ref().Name, r.GetId()), r.GetRequester().GetSubject(), until,
		r.GetId(), d.By.GetProvider()+"/"+d.By.GetSubject())
	if err != nil {
		return nil, err
	}
	if _, taken := old.Document(approved.Key()); taken {
		return nil, apierr.Errorf(codes.FailedPrecondition, "%s already exists; ask for a new request", approved.Key())
	}
	f := parsedFiles{docs: []*spec.Document{approved}, namespaces: map[string]bool{d.grant().Namespace: true}, merge: true}
	c := view.Change{Puts: f.docs, Written: f.docs, Namespaces: f.namespaces, Stop: v.stop}
	next, problems, _ := old.Apply(c)
	if len(problems) == 0 {
		problems, _, _ = checkAssertions(old, next, c, f, now)
		problems = slices.DeleteFunc(problems, func(p spec.Problem) bool { return !c.Binds(p.Document.Namespace) })
	}
	if len(problems) > 0 {
		return nil, apierr.Invalid(problems)
	}
	p, _, err := a.buildPlanWithinQuota(v, st, parsedFiles{}, old, next, []put{{approved, spec.Canonical(approved)}}, nil)
	if err != nil {
		return nil, err
	}
	p.access = &logv1.AccessDecision{
		Id: r.GetId(), From: r.GetState(), To: logv1.AccessState_ACCESS_STATE_APPROVED, By: d.By, Comment: d.Comment,
		Copy: approved.Ref().Name, Until: approved.GetGrant().GetUntil(),
	}
	return p, nil
}

// copyName returns the name of the copy for a request, which is a DNS label.
func copyName(grant, request string) string {
	const maxLabel = 63
	return strings.TrimRight(grant[:min(len(grant), maxLabel-1-len(request))], "-") + "-" + request
}

// orphanedCopies returns the copies in the given namespaces whose Grants a change replaces or deletes. The approvers
// agreed to the earlier version of such a Grant.
func orphanedCopies(old *view.View, namespaces map[string]bool, puts []put, deletes []spec.Key) (out []spec.Key) {
	changed := map[spec.Key]bool{}
	for _, d := range puts {
		changed[d.Key()] = true
	}
	for _, k := range deletes {
		changed[k] = true
	}
	if len(changed) == 0 {
		return nil
	}
	for ns := range namespaces {
		if old.Tally(ns).Approvals == 0 {
			continue
		}
		for d := range old.OfNamespace(ns) {
			if d.IsApproval() && changed[d.Original()] && !changed[d.Key()] {
				out = append(out, d.Key())
			}
		}
	}
	return out
}
