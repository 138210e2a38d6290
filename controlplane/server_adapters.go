package controlplane

import (
	"context"

	"google.golang.org/grpc/codes"

	"github.com/ztmesh/ztmesh/controlplane/apply"
	"github.com/ztmesh/ztmesh/controlplane/cluster"
	"github.com/ztmesh/ztmesh/controlplane/internal/ca"
	"github.com/ztmesh/ztmesh/controlplane/refusals"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/disk/journal"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store"
	"github.com/ztmesh/ztmesh/store/state"
)

// raftLog implements api.Log on top of the store. It converts store errors to the errors that API clients
// expect.
type raftLog struct {
	*store.Store
	clock ca.Clock
}

func (a raftLog) Propose(ctx context.Context, e *logv1.Entry) (state.Result, error) {
	p, err := a.Submit(ctx, e)
	if err != nil {
		return state.Result{}, err
	}
	return p.Wait(ctx)
}

func (a raftLog) Submit(ctx context.Context, e *logv1.Entry) (apply.Submitted, error) {
	if err := a.clock.Check(); err != nil { // the entry would carry a wrong timestamp
		return nil, err
	}
	p, err := a.Store.Submit(ctx, e)
	if err != nil {
		return nil, cluster.StoreError(err)
	}
	return proposal{p}, nil
}

// proposal wraps a store.Proposal and converts its errors to the errors that API clients expect.
type proposal struct{ *store.Proposal }

func (s proposal) Wait(ctx context.Context) (state.Result, error) {
	r, err := s.Proposal.Wait(ctx)
	return r, cluster.StoreError(err)
}

func (a raftLog) Barrier(ctx context.Context) error { return cluster.StoreError(a.Store.Barrier(ctx)) }

// auditLog implements api.Audit on top of the store and the issuance journal.
type auditLog struct {
	*store.Store
	journal *identity.Journal
}

func (a auditLog) Kept() (letGo uint64, missing []*ztv1.AuditRange) {
	_, anchor := a.AuditHeads()
	for _, h := range a.AuditHoles() {
		missing = append(missing, &ztv1.AuditRange{First: h.First, Last: h.Last})
	}
	return anchor.Sequence, missing
}

func (a auditLog) Journal(begin func(uint64, string) error, line func([]byte) error) error {
	return a.journal.Each(func(h journal.Head) error { return begin(h.Lines, h.Hash) }, line)
}

func (a auditLog) JournalRefused() error { return a.journal.Refused() }

// refusalLog implements api.Refusals.
type refusalLog struct{ *refusals.Log }

func (r refusalLog) Refused(principal, method, from string, code codes.Code, reason string) {
	r.Add(refusals.Refusal{Who: principal, What: method, From: from, Code: code.String(), Reason: reason})
}

func (r refusalLog) ReadRefusals(begin func(uint64, string) error, line func([]byte) error) error {
	r.Flush()
	return r.Each(func(h journal.Head) error { return begin(h.Lines, h.Hash) }, line)
}
