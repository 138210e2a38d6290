package api

import (
	"context"
	"fmt"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/internal/failpoint"
)

func wantsStale(req any) bool {
	r, ok := req.(interface{ GetStale() bool })
	return ok && r.GetStale()
}

// forward sends a call to the leader on behalf of the caller. If the connection to the leader fails, forward
// returns apierr.ErrUnknown if the call may have taken effect, and apierr.ErrNoLeader otherwise. The caller
// does not see the details of the connection failure.
func (s *Server) forward(ctx context.Context, c call, m method, fullMethod string, req proto.Message) (proto.Message, error) {
	conn, err := s.cfg.Cluster.LeaderConn()
	if err != nil {
		return nil, err
	}
	reply, err := newReply(fullMethod)
	if err != nil {
		return nil, err
	}
	ctx = metadata.NewOutgoingContext(ctx, c.metadata())
	var (
		trailer metadata.MD
		leader  peer.Peer // has no address if the call was never sent
	)
	err = conn.Invoke(ctx, fullMethod, req, reply, grpc.Trailer(&trailer), grpc.Peer(&leader),
		grpc.MaxCallSendMsgSize(maxApplyBytes), grpc.MaxCallRecvMsgSize(maxApplyBytes))
	switch {
	case err == nil:
		failpoint.Hit("api.forward.answered")
		return reply, nil
	case len(trailer.Get(metaReason)) > 0:
		return nil, errAttestation("%s", trailer.Get(metaReason)[0])
	case len(trailer.Get(metaAnswered)) > 0:
		return nil, err
	case leader.Addr == nil, m.right == rightViewer:
		return nil, fmt.Errorf("%w: %w", apierr.ErrNoLeader, err)
	default:
		return nil, fmt.Errorf("%w: %w", apierr.ErrUnknown, err)
	}
}

func newReply(fullMethod string) (proto.Message, error) {
	name := protoreflect.FullName(strings.ReplaceAll(strings.TrimPrefix(fullMethod, "/"), "/", "."))
	d, err := protoregistry.GlobalFiles.FindDescriptorByName(name)
	if err != nil {
		return nil, err
	}
	t, err := protoregistry.GlobalTypes.FindMessageByName(d.(protoreflect.MethodDescriptor).Output().FullName())
	if err != nil {
		return nil, err
	}
	return t.New().Interface(), nil
}
