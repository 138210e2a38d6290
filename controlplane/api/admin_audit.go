package api

import (
	"context"
	"strings"

	"google.golang.org/grpc/codes"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/refusals"
	"github.com/ztmesh/ztmesh/internal/auditlog"
	"github.com/ztmesh/ztmesh/internal/disk/journal"
	"github.com/ztmesh/ztmesh/internal/wire/pinnedtext"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// maxAuditScan is the maximum number of records that ListAudit examines for one page.
const maxAuditScan = 20_000

// auditBatch is the maximum number of records or lines in one message.
const auditBatch = 256

// ListAudit implements AdminService.ListAudit.
func (s *Server) ListAudit(ctx context.Context, req *ztv1.ListAuditRequest) (*ztv1.ListAuditResponse, error) {
	if _, err := s.read(ctx, false); err != nil {
		return nil, err
	}
	size := int(req.PageSize)
	if size == 0 {
		size = 20
	}
	resp, seen := &ztv1.ListAuditResponse{}, 0
	err := s.cfg.Audit.ReadAuditBack(req.Before, func(a *state.Audit) bool {
		r := a.Record
		switch {
		case req.Since != nil && r.When.AsTime().Before(req.Since.AsTime()), r.Revision < req.Revision:
			resp.NextBefore = 0
			return false
		case auditlog.Matches(r, req):
			resp.Records = append(resp.Records, r)
		}
		seen++
		resp.NextBefore = r.Sequence
		return len(resp.Records) < min(size, 1000) && seen < maxAuditScan
	})
	if err != nil {
		return nil, apierr.Errorf(codes.DataLoss, "%s", err)
	}
	if resp.NextBefore == 1 {
		resp.NextBefore = 0
	}
	return resp, nil
}

// ReadAudit implements AdminService.ReadAudit.
func (s *Server) ReadAudit(req *ztv1.ReadAuditRequest, stream ztv1.AdminService_ReadAuditServer) error {
	st := s.cfg.Log.State()
	sequence, hash := st.AuditHead()
	letGo, missing := s.cfg.Audit.Kept()
	if err := stream.Send(&ztv1.ReadAuditResponse{Status: &ztv1.AuditStatus{
		Server: s.cfg.ServerID, TrustDomain: st.TrustDomain(), LetGo: letGo, Missing: missing,
		Head: &logv1.AuditHead{Sequence: sequence, Hash: hash},
	}}); err != nil {
		return err
	}
	if req.Follow {
		return s.cfg.Audit.WatchAudit(stream.Context(), req.From, func(a *state.Audit) error {
			return stream.Send(&ztv1.ReadAuditResponse{Records: [][]byte{a.Bytes}})
		})
	}
	return sendRecords(s.cfg.Audit, req.From, sequence, func(records [][]byte) error {
		return stream.Send(&ztv1.ReadAuditResponse{Records: records})
	})
}

// sendRecords sends this server's audit records within the given range of sequence numbers.
func sendRecords(log Audit, first, last uint64, send func([][]byte) error) error {
	var sendErr error
	records := batches(func(records [][]byte) error {
		sendErr = send(records)
		return sendErr
	})
	err := log.ReadAudit(first, func(a *state.Audit) error {
		if a.Record.Sequence > last {
			return errDone
		}
		return records.add(a.Bytes)
	})
	if sendErr != nil {
		return sendErr // a send failure does not mean that the log is damaged
	}
	sendErr = records.end(nil) // flush even after a read error, which affects only later records
	if err = ignoreDone(err); err != nil {
		return apierr.Errorf(codes.DataLoss, "%s", err)
	}
	return sendErr
}

// ReadJournal implements AdminService.ReadJournal.
func (s *Server) ReadJournal(_ *ztv1.ReadJournalRequest, stream ztv1.AdminService_ReadJournalServer) error {
	anchor, _ := s.cfg.Log.State().Anchor(s.cfg.ServerID)
	if anchor == nil {
		anchor = &logv1.JournalAnchor{Server: s.cfg.ServerID}
	}
	first := &ztv1.ReadJournalResponse{Anchor: anchor}
	if err := s.cfg.Audit.JournalRefused(); err != nil {
		first.Refused = err.Error()
	}
	lines := batches(func(lines [][]byte) error { return stream.Send(&ztv1.ReadJournalResponse{Lines: lines}) })
	return lines.end(s.cfg.Audit.Journal(func(letGo uint64, hash string) error {
		first.LetGo, first.LetGoHash = letGo, hash
		return stream.Send(first)
	}, lines.add))
}

// batch collects lines and sends them in groups of auditBatch.
type batch struct {
	send  func([][]byte) error
	lines [][]byte
}

func batches(send func([][]byte) error) *batch { return &batch{send: send} }

func (b *batch) add(line []byte) error {
	if b.lines = append(b.lines, line); len(b.lines) < auditBatch {
		return nil
	}
	full := b.lines
	b.lines = nil
	return b.send(full)
}

// end sends any remaining lines if err is nil. Otherwise it returns err.
func (b *batch) end(err error) error {
	if err == nil && len(b.lines) > 0 {
		err = b.send(b.lines)
	}
	return err
}

// ReadRefusals implements AdminService.ReadRefusals. An editor receives only the rejections of its own calls
// and of its namespaces' machines. Those lines form a hash chain of their own, because clients verify the
// chain.
func (s *Server) ReadRefusals(_ *ztv1.ReadRefusalsRequest, stream ztv1.AdminService_ReadRefusalsServer) error {
	st := s.cfg.Log.State()
	sees, err := s.sees(stream.Context(), st)
	if err != nil {
		return err
	}
	self := s.spiffeID(callOf(stream.Context()).principal)
	lines := batches(func(lines [][]byte) error { return stream.Send(&ztv1.ReadRefusalsResponse{Lines: lines}) })
	var excerpt *journal.Excerpt // nil if the caller may read every line
	begin := func(letGo uint64, hash string) error {
		if !sees(wholeMesh) {
			excerpt = journal.NewExcerpt(journal.Head{Lines: letGo, Hash: hash})
			letGo, hash = 0, ""
		}
		return stream.Send(&ztv1.ReadRefusalsResponse{Server: s.cfg.ServerID, LetGo: letGo, LetGoHash: hash})
	}
	return lines.end(s.cfg.Refusals.ReadRefusals(begin, func(line []byte) error {
		if excerpt == nil {
			return lines.add(line)
		}
		r, err := refusals.Read(line)
		if err == nil {
			line, err = excerpt.Next(line, r.Who == self || sees(s.namespaceOfRefusal(st, r)))
		}
		switch {
		case err != nil:
			return apierr.Errorf(codes.DataLoss, "the log of rejected calls is damaged: %s", err)
		case line == nil:
			return nil
		}
		return lines.add(line)
	}))
}

// namespaceOfRefusal returns the namespace of the instance whose call was rejected, or of the workload for
// which attestation data was rejected. It returns wholeMesh for any other rejection.
func (s *Server) namespaceOfRefusal(st *state.State, r refusals.Record) string {
	if id, ok := strings.CutPrefix(r.Who, s.spiffeID(Principal{Role: RoleNode})); ok {
		i, enrolled := st.Instance(id)
		if !enrolled {
			i, _ = st.Suspended(id)
		}
		return namespaceOf(i.GetWorkload())
	}
	if namespace, ok := pinnedtext.NamespaceInRefusal(r.Reason); ok { // see attestationError
		return namespace
	}
	return wholeMesh
}
