package api

import (
	"cmp"
	"context"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// maxCollectedBytes limits the records in a CollectDecisions response. With the coverage, they fit in the 4 MiB that
// gRPC clients accept by default.
const maxCollectedBytes = 3 << 20

// CollectDecisions implements AdminService.CollectDecisions. It fails instead of truncating the records, because
// they have no order, so a client could not request the remainder.
func (s *Server) CollectDecisions(ctx context.Context, req *ztv1.CollectDecisionsRequest) (*ztv1.CollectDecisionsResponse, error) {
	c := &decisionCollector{ctx: ctx, response: &ztv1.CollectDecisionsResponse{}}
	if err := s.ListDecisions(cmp.Or(req.Query, &ztv1.ListDecisionsRequest{}), c); err != nil {
		return nil, err
	}
	return c.response, nil
}

// decisionCollector is a stream that merges the messages of ListDecisions.
type decisionCollector struct {
	grpc.ServerStream // nil, because ListDecisions calls only Context and Send

	ctx      context.Context
	response *ztv1.CollectDecisionsResponse
	bytes    int
}

func (c *decisionCollector) Context() context.Context { return c.ctx }

func (c *decisionCollector) Send(m *ztv1.ListDecisionsResponse) error {
	if c.bytes += proto.Size(&ztv1.ListDecisionsResponse{Records: m.Records}); c.bytes > maxCollectedBytes {
		return apierr.Errorf(codes.OutOfRange, "the matching records exceed %d MiB; narrow the query with query.since and query.until or "+
			"another filter, or stream the records with ListDecisions (GET /v1alpha1/decisions)", maxCollectedBytes>>20)
	}
	c.response.Records, c.response.Coverage = append(c.response.Records, m.Records...), m.Coverage
	return nil
}
