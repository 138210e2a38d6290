package api

import (
	"cmp"
	"context"
	"slices"

	"buf.build/go/protovalidate"
	"google.golang.org/grpc/codes"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/internal/people"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Records provides the decision records that are stored on the servers' disks.
type Records interface {
	// Local calls f with this server's records that match the request's time range, verdict and request ID.
	// It returns a description of how complete the records are. f may modify the records.
	Local(ctx context.Context, req *ztv1.ListDecisionsRequest, f func([]*ztv1.DecisionRecord) error) (*ztv1.DecisionCoverage, error)
	// All is like Local, but reads from every server. It never calls f concurrently.
	All(ctx context.Context, req *ztv1.ListDecisionsRequest, f func([]*ztv1.DecisionRecord) error) (*ztv1.DecisionCoverage, error)
}

// ListDecisions implements AdminService.ListDecisions.
func (s *Server) ListDecisions(req *ztv1.ListDecisionsRequest, stream ztv1.AdminService_ListDecisionsServer) error {
	ctx := stream.Context()
	if err := protovalidate.Validate(req); err != nil {
		return apierr.Errorf(codes.InvalidArgument, "%s", err)
	}
	if req.Since != nil && req.Until != nil && req.Until.AsTime().Before(req.Since.AsTime()) {
		return apierr.Errorf(codes.InvalidArgument, "\"until\" must not be earlier than \"since\"")
	}
	if (req.Logins || req.Latest) && !req.People {
		return apierr.Errorf(codes.InvalidArgument, "\"logins\" and \"latest\" apply only to the records of people; also set \"people\"")
	}
	st, v, _, err := s.readExpensive(ctx, true) // a stale read, because streams are not forwarded to the leader
	if err != nil {
		return err
	}
	sees, err := s.sees(ctx, st)
	if err != nil {
		return err
	}
	dialed := newDialedServices(st, v)
	events := newEventMerger(s.cfg.Now(), func(records []*ztv1.DecisionRecord) error {
		return stream.Send(&ztv1.ListDecisionsResponse{Records: dialed.name(records)})
	})
	direct := newDirectCallers(st, v.Index, selectRecords(req, v.Index, sees, false, events.add))
	coverage, err := s.cfg.Records.All(ctx, req, direct.add)
	if err == nil {
		err = direct.finish()
	}
	if err == nil {
		err = events.finish()
	}
	if err != nil {
		return err
	}
	coverage.Gaps = visibleGaps(req, coverage.Gaps, sees)
	return stream.Send(&ztv1.ListDecisionsResponse{Coverage: coverage})
}

// ReadDecisions implements PeerService.ReadDecisions. The requesting server is responsible for checking the
// user's permissions.
func (s *Server) ReadDecisions(req *ztv1.ReadDecisionsRequest, stream ztv1.PeerService_ReadDecisionsServer) error {
	v, err := s.cfg.Views.At(s.cfg.Log.State())
	if err != nil {
		return err
	}
	query, everything := cmp.Or(req.Query, &ztv1.ListDecisionsRequest{}), func(...string) bool { return true }
	coverage, err := s.cfg.Records.Local(stream.Context(), query, selectRecords(query, v.Index, everything, true, func(records []*ztv1.DecisionRecord) error {
		return stream.Send(&ztv1.ReadDecisionsResponse{Records: records})
	}))
	if err != nil {
		return err
	}
	return stream.Send(&ztv1.ReadDecisionsResponse{Coverage: coverage})
}

// selectRecords returns a function that filters decision records and sends the matching records through the
// callback. A record matches if the admin may see it and it satisfies the request's namespace, service and
// caller filters. The filters work as in ListDenied. If unnamed is true, directCallers has not named the callers of
// inbound direct connections yet, so their records always match.
func selectRecords(req *ztv1.ListDecisionsRequest, ix *policy.Index, sees func(...string) bool, unnamed bool, send func([]*ztv1.DecisionRecord) error) func([]*ztv1.DecisionRecord) error {
	q := denialQuery{ListDeniedRequest: &ztv1.ListDeniedRequest{Namespace: req.Namespace, Service: req.Service, Caller: req.Caller}, index: ix}
	return func(records []*ztv1.DecisionRecord) error {
		records = slices.DeleteFunc(records, func(r *ztv1.DecisionRecord) bool {
			if !people.Selects(req, r) { // an older server ignores these filters
				return true
			}
			if r.Person != nil {
				if !sees(wholeMesh) {
					withoutClaims(r)
				}
				return !q.selectsPerson(r, sees)
			}
			if unnamed && r.Direct && !r.ByCaller {
				return false
			}
			d := &ztv1.Denial{Service: r.Service, Caller: cmp.Or(r.Caller, r.Source)}
			return !trafficFilter{ix, sees}.showsRecord(r) || !q.matches(d, namespaceOf(d.Service), q.namespaceOfCaller(d))
		})
		if len(records) == 0 {
			return nil
		}
		return send(records)
	}
}
