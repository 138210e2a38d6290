package api

import (
	"context"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// This file has the receipts of changes that create no revision: ended logins, a deregistered instance and a revoked root.

// UpToDate finds the proxies whose active configuration reflects a log entry.
type UpToDate interface {
	// UpToDate returns the state of each such proxy among some instances. The entry was committed before the given time.
	UpToDate(ctx context.Context, index uint64, since time.Time, instances []string) map[string]string
	// UpToDateHere is like UpToDate, but only for the proxies that are connected to this server.
	UpToDateHere(index uint64, instances []string) map[string]string
}

// ListUpToDate implements PeerService.ListUpToDate.
func (s *Server) ListUpToDate(_ context.Context, req *ztv1.ListUpToDateRequest) (*ztv1.ListUpToDateResponse, error) {
	if s.cfg.UpToDate == nil {
		return &ztv1.ListUpToDateResponse{}, nil
	}
	return &ztv1.ListUpToDateResponse{States: s.cfg.UpToDate.UpToDateHere(req.Index, req.Instances)}, nil
}

// watchChange implements WatchReceipt for a request with a change.
func (s *Server) watchChange(ctx context.Context, req *ztv1.WatchReceiptRequest, send func(*ztv1.WatchReceiptResponse) error) error {
	if req.Revision != 0 {
		return apierr.Errorf(codes.InvalidArgument, "set only one of revision and change")
	}
	if s.cfg.UpToDate == nil {
		return apierr.Errorf(codes.Unimplemented, "this server has receipts only for revisions")
	}
	index := req.Change.GetIndex()
	soon, cancel := context.WithTimeout(ctx, arrives)
	defer cancel()
	st, err := s.applied(soon, index)
	if err != nil {
		return apierr.Errorf(codes.NotFound, "server %s has not received log entry %d; try another server", s.cfg.ServerID, index)
	}
	began, patience := time.Now(), optionalWait
	if deadline, ok := ctx.Deadline(); ok {
		patience = min(patience, time.Until(deadline)/2)
	}
	open, gateways, err := s.proxiesOfChange(st, req.Change)
	if err != nil {
		return err
	}
	streams := s.checkStreams(ctx, index, gateways)
	var confirmed []*ztv1.ProxyReceipt
	var last *ztv1.WatchReceiptResponse
	for pause := (wait.Backoff{First: receiptPause, Max: receiptRest, Factor: 1.5}); ; {
		lagging := streams.lagging()
		confirmed, open = s.advanceChange(ctx, index, began, confirmed, open, lagging)
		receipt := &ztv1.WatchReceiptResponse{Index: index, Unreachable: s.cfg.Proxies.Unreachable()}
		listProxies(receipt, confirmed, slices.Clone(open), req.All)
		explainStreams(receipt, lagging)
		if time.Since(began) < patience && slices.ContainsFunc(open, isApplying) {
			receipt.Complete = false
		}
		if !proto.Equal(last, receipt) {
			if err := send(receipt); err != nil {
				return err
			}
		}
		if last = receipt; receipt.Complete {
			return nil
		}
		if err := wait.Sleep(ctx, pause.Next()); err != nil {
			return err
		}
	}
}

// advanceChange moves the proxies that have confirmed a change from one list to the other, and updates the states of the rest.
func (s *Server) advanceChange(ctx context.Context, index uint64, since time.Time, confirmed, open []*ztv1.ProxyReceipt, lagging []*ztv1.CredentialHolder) (_, still []*ztv1.ProxyReceipt) {
	var ids []string
	for _, p := range open {
		ids = append(ids, p.Instance)
	}
	states, st := s.cfg.UpToDate.UpToDate(ctx, index, since, ids), s.cfg.Log.State()
	for _, h := range lagging {
		delete(states, h.Instance)
	}
	for _, old := range open {
		h, _ := s.cfg.Proxies.Status(old.Instance)
		p := &ztv1.ProxyReceipt{Instance: old.Instance, Workload: old.Workload, State: states[old.Instance], Server: h.GetProxy().GetServer()}
		switch _, enrolled := st.Instance(p.Instance); {
		case !enrolled:
			continue
		case p.State != "":
			confirmed = append(confirmed, p)
			continue
		case h == nil:
			p.State = stateUnconfirmed
		default: // a rejection may concern another resource, so the proxy can still confirm
			p.State, p.Nacks, p.Differs = stateSent, h.Proxy.GetNacks(), h.Proxy.GetDiffers()
		}
		p.Optional, p.Blocked, still = old.Optional, old.Blocked, append(still, p)
	}
	return confirmed, still
}

// proxiesOfChange returns the proxies that a change affects, and those of them that must also end streams.
func (s *Server) proxiesOfChange(st *state.State, c *ztv1.LogChange) (affected []*ztv1.ProxyReceipt, gateways []*ztv1.InstanceRef, err error) {
	v, err := s.cfg.Views.At(st)
	if err != nil {
		return nil, nil, err
	}
	callee, _ := spec.ParseRef(c.GetWorkload(), "") // nobody calls an invalid name
	named := map[string]bool{}
	for _, name := range c.GetGateways() {
		named[name] = true
	}
	v.Index.WorkloadsAndGateways(func(w *policy.Workload) bool {
		name := w.Ref.String()
		endsLogins := named[name] && v.Index.IsGateway(w.Ref)
		required := endsLogins || c.GetEverywhere()
		if !required && (callee.Namespace == "" || !slices.ContainsFunc(v.Index.DestinationsIn(w.Ref, callee.Namespace), func(d policy.Destination) bool {
			return slices.Contains(v.Index.Resolve(d.Service), callee)
		})) {
			return true
		}
		required = required || w.Ref.Namespace == callee.Namespace && !c.GetWithdrawn()
		for i := range st.InstancesOf(name) {
			if i.GetProxyless() {
				continue
			}
			_, blocked := v.Index.InstanceBlock(name, i.Id, s.cfg.Now()) // see apply.Effect.Blocks
			if affected = append(affected, &ztv1.ProxyReceipt{Instance: i.Id, Workload: name, Optional: !required || blocked, Blocked: blocked}); endsLogins {
				gateways = append(gateways, &ztv1.InstanceRef{Instance: i.Id, Workload: name})
			}
		}
		return true
	})
	return affected, gateways, nil
}

// lastReceipt is the stream for a receipt that the server watches on behalf of a person, who has no admin credential.
type lastReceipt struct {
	ztv1.AdminService_WatchReceiptServer
	ctx     context.Context
	receipt *ztv1.WatchReceiptResponse
}

func (l *lastReceipt) Context() context.Context { return l.ctx }

func (l *lastReceipt) Send(r *ztv1.WatchReceiptResponse) error {
	l.receipt = r
	return nil
}

// awaitReceipt waits for a receipt for a limited time. If the receipt is not complete, it names the required proxies that have not
// confirmed the change, and never returns nil.
func (s *Server) awaitReceipt(ctx context.Context, req *ztv1.WatchReceiptRequest, limit time.Duration) (unconfirmed []string) {
	limit = min(limit, confirmationWait)
	if deadline, ok := ctx.Deadline(); ok {
		limit = min(limit, time.Until(deadline)*3/4)
	}
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	stream := &lastReceipt{ctx: ctx}
	if s.WatchReceipt(req, stream) == nil {
		return nil
	}
	for _, p := range stream.receipt.GetProxies() {
		if isRequired(p) && (owesAck(p) || p.AwaitsAgent) {
			unconfirmed = append(unconfirmed, p.Workload+" "+p.Instance)
		}
	}
	if unconfirmed == nil {
		return []string{"unknown proxies"}
	}
	return unconfirmed
}
