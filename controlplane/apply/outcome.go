package apply

import (
	"bytes"
	"context"
	"errors"
	"maps"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/internal/failpoint"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// outcome is the result of evaluating a request against a state: a plan to propose, a response, or an error.
// The state is nil if the evaluation did not finish.
type outcome struct {
	on   *state.State
	plan *plan
	resp *ztv1.ApplyResponse
	err  error
}

// Apply commits a change, or returns an error that explains why the change was rejected. Apply validates each
// request, including the author's permissions, against the state that results from the previous request.
// Validation does not wait for the previous request to commit, but the response always reflects committed
// state. If ctx is done before the change is submitted to the log, validation stops and nothing is changed.
func (a *Applier) Apply(ctx context.Context, by Author, r Request) (*ztv1.ApplyResponse, error) {
	if err := mayChange(a.cfg.Log.State(), by, r); err != nil {
		return nil, err
	}
	leave, err := a.enter(ctx, by, r)
	if err != nil {
		return nil, err
	}
	defer leave()
	for {
		if r.dryRun {
			o := a.confirm(ctx, by, r, outcome{})
			return o.resp, o.err
		}
		p, o, err := a.submit(ctx, by, r)
		if errors.Is(err, errNotUrgent) {
			leave()
			r.urgent = false
			return a.Apply(ctx, by, r)
		}
		if err != nil {
			return nil, err
		}
		if p == nil {
			if o = a.confirm(ctx, by, r, o); o.plan == nil {
				return o.resp, o.err
			}
			continue // retry, because the request was evaluated against a state that was never committed
		}
		changes := p.plan.changes(r.detail) // compute this while the log is being written to disk
		result, err := p.submitted.Wait(ctx)
		if err != nil {
			return nil, err
		}
		if result.Replayed || errors.Is(result.Err, state.ErrRevalidate) {
			continue // a duplicate request or a change from an earlier leader was committed first
		}
		if result.Err != nil {
			return nil, result.Err
		}
		failpoint.Hit("apply.committed")
		if len(result.Changed.Keys) > 0 {
			a.cfg.Applied.Inc()
		}
		resp := r.response(result.After, p.plan, changes)
		resp.Revision = result.Revision
		return resp, nil
	}
}

// evaluate computes the outcome of a request against a state. The last parameter is the request's plan for an
// earlier state, or nil.
func (a *Applier) evaluate(ctx context.Context, st *state.State, by Author, r Request, prior *plan) outcome {
	if o := a.precheck(st, by, r); o.resp != nil || o.err != nil {
		return o
	}
	p, err := r.plan(validation{stop: func() bool { return ctx.Err() != nil }, arrived: r.arrived, prior: prior}, st)
	if err := ctx.Err(); err != nil {
		return outcome{err: err}
	}
	return a.outcomeOf(st, by, r, p, err)
}

// precheck returns an outcome with a response or an error if the request can be answered without validating
// any documents.
func (a *Applier) precheck(st *state.State, by Author, r Request) outcome {
	o := outcome{on: st}
	if o.err = mayChange(st, by, r); o.err != nil {
		return o
	}
	if o.resp, o.err = a.replay(st, by, r); o.resp != nil || o.err != nil {
		return o
	}
	o.err = checkBases(st, r)
	return o
}

// outcomeOf converts the result of a validation against st to an outcome. It rejects a plan that requires
// the admin role unless the author has that role.
func (a *Applier) outcomeOf(st *state.State, by Author, r Request, p *plan, err error) outcome {
	if err == nil {
		err = a.mayChangeTrust(st, by, p)
	}
	o := outcome{on: st}
	switch {
	case err != nil:
		o.err = err
	case r.dryRun || p.empty():
		p.checks = a.credentialChecks(p, st)
		o.resp = r.response(st, p, p.changes(r.detail))
	default:
		o.plan = p
	}
	return o
}

// confirm waits until this server has applied all committed changes, and returns the outcome of request r
// against that state. If outcome o was computed from the same state, confirm returns o. Otherwise, it
// evaluates the request again.
func (a *Applier) confirm(ctx context.Context, by Author, r Request, o outcome) outcome {
	if err := a.cfg.Log.Barrier(ctx); err != nil {
		return outcome{err: err}
	}
	if st := a.cfg.Log.State(); st != o.on {
		return a.evaluate(ctx, st, by, r, nil)
	}
	return o
}

// mayChange returns an error unless the author may change every namespace of a request.
func mayChange(st *state.State, by Author, r Request) error {
	for _, ns := range slices.Sorted(maps.Keys(r.namespaces)) {
		if err := by.May(st, ns); err != nil {
			return err
		}
	}
	return nil
}

// replay returns the response for a retried request that has already taken effect. It returns nil for any
// other request.
func (a *Applier) replay(st *state.State, by Author, r Request) (*ztv1.ApplyResponse, error) {
	if r.idempotencyKey == "" {
		return nil, nil
	}
	past, known := st.Outcome(r.idempotencyKey)
	if !known {
		return nil, nil
	}
	if !bytes.Equal(past.OperationHash, r.hash) {
		return nil, state.ErrKeyReused
	}
	resp := &ztv1.ApplyResponse{Revision: past.Revision, Bases: basesOf(st, r.namespaces)}
	rev, kept := revisionAt(st, past.Revision)
	if !kept || rev.Who != by.Principal() || !proto.Equal(rev.When, past.When) {
		return resp, nil // no changes to list, because the revision was pruned or the request did not create one
	}
	var err error
	if resp.Changes, err = Changes(rev.GetChanges(), r.detail); err != nil {
		return nil, err
	}
	resp.Resumed = resumedBy(st, rev)
	e, err := a.CompactEffectOf(st, past.Revision)
	if err != nil {
		return resp, err
	}
	resp.Affected = e.Affected
	return resp, nil
}
