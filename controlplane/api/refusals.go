package api

import (
	"strings"

	"google.golang.org/grpc/codes"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/refusals"
	"github.com/ztmesh/ztmesh/internal/disk/journal"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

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
	if rest, ok := strings.CutPrefix(r.Reason, apierr.ErrEvidence.Error()+": workload "); ok { // see evidenceError
		if namespace, _, ok := strings.Cut(rest, "/"); ok {
			return namespace
		}
	}
	return wholeMesh
}
