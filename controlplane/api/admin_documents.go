package api

import (
	"context"
	"fmt"
	"strconv"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/apply"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// The read method returns the state for answering a read request. The result is linearizable unless the stale
// parameter is true.
func (s *Server) read(ctx context.Context, stale bool) (*state.State, error) {
	if !stale {
		if err := s.cfg.Log.Barrier(ctx); err != nil {
			return nil, err
		}
	}
	return s.cfg.Log.State(), nil
}

func stored(d state.Document) (*ztv1.StoredDocument, error) {
	doc := &ztv1.Document{}
	if err := proto.Unmarshal(d.Bytes, doc); err != nil {
		return nil, fmt.Errorf("document %s: %w", d.Key, err)
	}
	return &ztv1.StoredDocument{Document: doc, Revision: d.Revision}, nil
}

// GetDocument implements AdminService.GetDocument.
func (s *Server) GetDocument(ctx context.Context, req *ztv1.GetDocumentRequest) (*ztv1.GetDocumentResponse, error) {
	st, stale, err := s.readWithAge(ctx, req.Stale)
	if err != nil {
		return nil, err
	}
	d, ok := st.Document(state.Key{Kind: req.Kind, Namespace: req.Namespace, Name: req.Name})
	if !ok {
		return nil, apierr.Errorf(codes.NotFound, "%s %s/%s does not exist at revision %d", req.Kind, req.Namespace, req.Name, st.Revision())
	}
	doc, err := stored(d)
	if err != nil {
		return nil, err
	}
	return &ztv1.GetDocumentResponse{Document: doc, Revision: st.Revision(), Staleness: stale}, nil
}

// ListDocuments implements AdminService.ListDocuments. Results are paginated, and each page token contains
// the revision being listed and the key of the last document sent. When a newer revision is committed, the
// token becomes invalid and the caller must restart the listing.
func (s *Server) ListDocuments(ctx context.Context, req *ztv1.ListDocumentsRequest) (*ztv1.ListDocumentsResponse, error) {
	st, stale, err := s.readWithAge(ctx, req.Stale)
	if err != nil {
		return nil, err
	}
	after, err := parsePageToken(req.PageToken, st.Revision())
	if err != nil {
		return nil, err
	}
	size := int(req.PageSize)
	if size == 0 || size > 1000 {
		size = 1000
	}
	resp := &ztv1.ListDocumentsResponse{Revision: st.Revision(), Staleness: stale, Namespaces: map[string]uint64{}}
	for ns, r := range st.Namespaces() {
		resp.Namespaces[ns] = r
	}
	for d := range st.DocumentsAfter(after, req.Kind, req.Namespace) {
		if len(resp.Documents) == size {
			resp.NextPageToken = pageToken(st.Revision(), resp.Documents[size-1].Document)
			break
		}
		doc, err := stored(d)
		if err != nil {
			return nil, err
		}
		resp.Documents = append(resp.Documents, doc)
	}
	return resp, nil
}

func pageToken(revision uint64, last *ztv1.Document) string {
	return fmt.Sprintf("%d:%s:%s:%s", revision, last.Kind, last.Metadata.Namespace, last.Metadata.Name)
}

func parsePageToken(token string, newest uint64) (state.Key, error) {
	if token == "" {
		return state.Key{}, nil
	}
	parts := strings.Split(token, ":")
	if len(parts) != 4 {
		return state.Key{}, apierr.Errorf(codes.InvalidArgument, "page_token is invalid; use the next_page_token from a previous response")
	}
	revision, err := strconv.ParseUint(parts[0], 10, 64)
	if err != nil {
		return state.Key{}, apierr.Errorf(codes.InvalidArgument, "page_token is invalid; use the next_page_token from a previous response")
	}
	if revision != newest {
		return state.Key{}, apierr.Errorf(codes.Aborted, "the listing started at revision %d, but the current revision is %d; restart from the first page", revision, newest)
	}
	return state.Key{Kind: parts[1], Namespace: parts[2], Name: parts[3]}, nil
}

// ListRevisions implements AdminService.ListRevisions.
func (s *Server) ListRevisions(ctx context.Context, req *ztv1.ListRevisionsRequest) (*ztv1.ListRevisionsResponse, error) {
	st, stale, err := s.readWithAge(ctx, req.Stale)
	if err != nil {
		return nil, err
	}
	size := int(req.PageSize)
	if size == 0 {
		size = 20
	}
	most := 1000
	if req.Receipts {
		most = 100
	}
	resp := &ztv1.ListRevisionsResponse{Staleness: stale}
	var listed []*logv1.Revision
	for r := range st.Revisions(req.Before) {
		if len(resp.Revisions) == min(size, most) {
			break
		}
		rev, err := revisionOf(r, req.Detail)
		if err != nil {
			return nil, err
		}
		resp.Revisions, listed = append(resp.Revisions, rev), append(listed, r)
	}
	if req.Receipts {
		return resp, s.addReceipts(st, resp.Revisions, listed)
	}
	return resp, nil
}

func revisionOf(r *logv1.Revision, detail ztv1.Detail) (*ztv1.Revision, error) {
	changes, err := apply.Changes(r.GetChanges(), detail)
	if err != nil {
		return nil, err
	}
	return &ztv1.Revision{Revision: r.Revision, When: r.When, Who: r.Who, Message: r.Message, Changes: changes}, nil
}

// WatchDocuments implements AdminService.WatchDocuments. It sends every revision after the requested
// revision, in order and without gaps. It fails if a revision that the caller still needs has been dropped
// from the history.
func (s *Server) WatchDocuments(req *ztv1.WatchDocumentsRequest, stream ztv1.AdminService_WatchDocumentsServer) error {
	last := req.FromRevision
	if last == 0 {
		last = s.cfg.Log.State().Revision()
	}
	return s.cfg.Log.Watch(stream.Context(), func(st *state.State, _ state.Changes) error {
		missed, complete := st.RevisionsAfter(last)
		if !complete {
			return apierr.Errorf(codes.OutOfRange, "the changes after revision %d are no longer in the history; list the "+
				"documents again, then watch from the revision of that listing", last)
		}
		for r := range missed {
			last = r.Revision
			asked := &logv1.Revision{Revision: r.Revision, When: r.When, Who: r.Who, Message: r.Message, Changes: matching(r.Changes, req)}
			if len(asked.Changes) == 0 {
				continue
			}
			rev, err := revisionOf(asked, req.Detail)
			if err != nil {
				return err
			}
			if err := stream.Send(&ztv1.WatchDocumentsResponse{Revision: rev}); err != nil {
				return err
			}
		}
		return nil
	})
}

func matching(changes []*logv1.Change, req *ztv1.WatchDocumentsRequest) []*logv1.Change {
	var out []*logv1.Change
	for _, c := range changes {
		if (req.Kind == "" || req.Kind == c.Key.GetKind()) && (req.Namespace == "" || req.Namespace == c.Key.GetNamespace()) {
			out = append(out, c)
		}
	}
	return out
}
