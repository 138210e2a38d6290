package api

import (
	"cmp"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"math"
	"runtime/debug"
	"sync/atomic"
	"time"

	"buf.build/go/protovalidate"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/encoding"
	protocodec "google.golang.org/grpc/encoding/proto"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// Allow frequent pings, because Envoy pings its control plane every two seconds. With grpc-go's default
// policy, the server would respond with GOAWAY too_many_pings.
var enforcement = keepalive.EnforcementPolicy{MinTime: time.Second, PermitWithoutStream: true}

// Admin returns a gRPC server for the admin port that accepts messages of up to maxBytes.
func (s *Server) Admin(maxBytes int) *grpc.Server {
	g := s.server(s.identifyCaller, maxBytes)
	ztv1.RegisterAdminServiceServer(g, s)
	return g
}

// Node returns the gRPC server for the node port. The caller must register the xDS service on the server. The
// server uses small read and write buffers, because the port handles many connections with small messages. Its
// flow control windows are static, because gRPC would otherwise answer nearly every message with a ping that
// measures the bandwidth. The window of a stream still grows to the size of the message that is being read.
//
// The "stream" parameter is the interceptor that limits the memory used by streamed messages. The server's
// codec lets that interceptor receive each message undecoded, as an emptypb.Empty.
func (s *Server) Node(creds credentials.TransportCredentials, stream grpc.StreamServerInterceptor) *grpc.Server {
	g := s.server(s.identifyCaller, maxStreamedBytes, grpc.Creds(creds), grpc.ChainStreamInterceptor(s.holdInstance, stream),
		grpc.ForceServerCodecV2(nodeCodec{encoding.GetCodecV2(protocodec.Name)}), grpc.ReadBufferSize(4<<10), grpc.WriteBufferSize(8<<10),
		grpc.StaticStreamWindowSize(64<<10), grpc.StaticConnWindowSize(1<<20))
	ztv1.RegisterNodeServiceServer(g, s)
	edgev1.RegisterLeaseServiceServer(g, s.newLeaseService())
	edgev1.RegisterLoginServiceServer(g, loginService{server: s})
	edgev1.RegisterAccessServiceServer(g, accessService{s: s})
	return g
}

// Internal returns the gRPC server for forwarded calls. For calls from other servers, opts must include
// credentials that authenticate those servers. Calls from within this process need no credentials.
//
// The server does not limit concurrent calls, because the calls of all clients share one connection. With a
// limit, one client's queued applies would keep another client's Block from reaching the leader. Each call has
// already counted against the limits of the port that received it.
func (s *Server) Internal(opts ...grpc.ServerOption) *grpc.Server {
	g := s.server(s.identifyForwarded, maxApplyBytes, append(opts, grpc.MaxConcurrentStreams(math.MaxInt32))...)
	ztv1.RegisterAdminServiceServer(g, s)
	ztv1.RegisterNodeServiceServer(g, s)
	ztv1.RegisterPeerServiceServer(g, s)
	edgev1.RegisterEdgePeerServiceServer(g, s)
	edgev1.RegisterAccessServiceServer(g, accessService{s: s})
	edgev1.RegisterSessionPeerServiceServer(g, sessionPeerService{logins: s.cfg.Logins})
	return g
}

// RemovedMembers returns the gRPC server that handles calls from non-members. These callers have a server
// certificate but are missing from the local member list. Every call fails with an error stating that the
// caller is not a member. The credentials in opts must verify the caller's certificate.
func (s *Server) RemovedMembers(opts ...grpc.ServerOption) *grpc.Server {
	return grpc.NewServer(append(opts,
		grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
			method, _ := grpc.MethodFromServerStream(stream)
			return s.answer(stream.Context(), s.identifyCaller, method, s.rejectRemoved(stream.Context()))
		}),
		grpc.MaxRecvMsgSize(maxCallBytes),
		grpc.ConnectionTimeout(s.cfg.Handshake),
		grpc.MaxConcurrentStreams(4),
		grpc.MaxHeaderListSize(framing),
		grpc.KeepaliveEnforcementPolicy(enforcement),
		grpc.KeepaliveParams(keepalive.ServerParameters{MaxConnectionIdle: s.cfg.Handshake, Time: 10 * time.Second, Timeout: 5 * time.Second}),
	)...)
}

func (s *Server) server(who identify, maxBytes int, opts ...grpc.ServerOption) *grpc.Server {
	return grpc.NewServer(append([]grpc.ServerOption{
		grpc.UnaryInterceptor(s.unary(who)),
		grpc.StreamInterceptor(s.stream(who)),
		grpc.MaxRecvMsgSize(maxBytes),
		grpc.ConnectionTimeout(s.cfg.Handshake),
		grpc.MaxConcurrentStreams(250),
		grpc.MaxHeaderListSize(framing),
		grpc.KeepaliveEnforcementPolicy(enforcement),
		grpc.KeepaliveParams(keepalive.ServerParameters{Time: 10 * time.Second, Timeout: 5 * time.Second}),
	}, opts...)...)
}

type identify func(context.Context) (call, error)

// unary returns the interceptor for unary calls. The interceptor authenticates and authorizes the caller,
// validates the request, and forwards the request if only the leader can handle it.
func (s *Server) unary(who identify) grpc.UnaryServerInterceptor {
	return func(ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (resp any, err error) {
		err = guard(func() (err error) {
			resp, err = s.admit(ctx, who, req, info.FullMethod, handler)
			return err
		})
		if err != nil {
			return nil, s.answer(ctx, who, info.FullMethod, withKey(req, err))
		}
		return resp, nil
	}
}

// guard converts a panic in f into an error, so that a panic fails only the current call. The server can
// safely continue to serve other calls, because the replicated state is immutable and a panic cannot leave it
// partially modified.
func guard(f func() error) (err error) {
	defer func() {
		if p := recover(); p != nil {
			err = fmt.Errorf("panic: %v\n%s", p, debug.Stack())
		}
	}()
	return f()
}

func (s *Server) admit(ctx context.Context, who identify, req any, fullMethod string, handler grpc.UnaryHandler) (resp any, err error) {
	if isTooLarge(req) {
		return nil, status.Errorf(codes.ResourceExhausted, "the request is larger than %d bytes", maxCallBytes)
	}
	c, err := who(ctx)
	if err != nil {
		return nil, err
	}
	if c.forwarded {
		// SetTrailer cannot fail, because the trailer has not been sent yet.
		_ = grpc.SetTrailer(ctx, metadata.Pairs(metaAnswered, "1"))
	}
	m, known := methods[fullMethod]
	forward := known && m.leader && !s.cfg.Log.IsLeader() && !wantsStale(req)
	if forward && c.forwarded {
		return nil, apierr.ErrNoLeader // leadership changed while the call was in flight
	}
	authorized, err := s.admitCaller(ctx, c, fullMethod, forward)
	if err != nil {
		return nil, err
	}
	if msg, ok := req.(proto.Message); ok {
		if err := protovalidate.Validate(msg); err != nil {
			return nil, apierr.Errorf(codes.InvalidArgument, "%s", err)
		}
	}
	ctx, cancel := context.WithTimeout(ctx, s.deadline(req))
	defer cancel()
	authorized.method, authorized.filtered = fullMethod, new(atomic.Bool)
	leave, err := s.limitRequest(authorized, req)
	if err != nil {
		return nil, err
	}
	defer leave()
	defer func() {
		if err == nil && c.principal.Role == RoleAdmin && !c.forwarded {
			s.sendServers(ctx, c)
		}
	}()
	if forward {
		return s.forward(ctx, c, m, fullMethod, req.(proto.Message))
	}
	defer s.scopeKey(authorized, req)()
	err = s.withRights(ctx, authorized, func(ctx context.Context) (err error) {
		if m.leader && s.cfg.Log.IsLeader() && !wantsStale(req) {
			if err := s.bind(ctx); err != nil {
				return err
			}
		}
		s.recordBreakGlass(ctx)
		if m.record == recordedBefore {
			if err := s.recordAccess(ctx, accessBy(req)); err != nil {
				return err
			}
		}
		if resp, err = handler(ctx, req); err == nil {
			resp, err = s.withinScope(ctx, resp)
		}
		return err
	})
	return resp, err
}

// admitCaller authorizes a new call. A follower that forwards the call checks only that the caller's certificate
// has the right principal type for the method. The follower leaves the permission check to the leader, because
// the follower's state may be out of date.
func (s *Server) admitCaller(ctx context.Context, c call, fullMethod string, forward bool) (call, error) {
	if forward {
		authorized, m, err := s.authorize(c, fullMethod)
		if c.principal.Role == m.caller {
			return authorized, nil
		}
		return authorized, err
	}
	authorized, err := s.authorizeCurrent(ctx, c, fullMethod)
	return authorized, cmp.Or(err, s.upToDate(c, fullMethod))
}

// stream returns the interceptor for streaming calls. Backup calls are forwarded to the leader. All other
// streams are handled by the server that receives them.
func (s *Server) stream(who identify) grpc.StreamServerInterceptor {
	return func(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
		if s.cfg.Passthrough[info.FullMethod] {
			if err := s.admitProxy(ss.Context()); err != nil {
				return s.answer(ss.Context(), who, info.FullMethod, err)
			}
			check := func() error { return s.checkConnection(ss.Context()) }
			err := handler(srv, &callStream{ss, s, ss.Context(), check}) // the xDS service authorizes its own callers
			s.recordRefusal(ss.Context(), who, info.FullMethod, err)
			return err
		}
		err := guard(func() error {
			c, err := who(ss.Context())
			if err != nil {
				return err
			}
			m := methods[info.FullMethod]
			forward := m.leader && !s.cfg.Log.IsLeader()
			if forward && c.forwarded {
				return apierr.ErrNoLeader
			}
			authorized, err := s.admitCaller(ss.Context(), c, info.FullMethod, forward)
			if err != nil {
				return err
			}
			if forward { // the leader checks permissions
				return s.forwardBackup(c, ss)
			}
			reauthorize := func() error { // repeats the authorization while the stream is open
				if _, err := who(ss.Context()); err != nil {
					return err
				}
				_, _, err := s.authorize(c, info.FullMethod)
				return cmp.Or(err, s.upToDate(c, info.FullMethod))
			}
			authorized.method, authorized.filtered = info.FullMethod, new(atomic.Bool)
			leave, err := s.limit(authorized)
			if err != nil {
				return err
			}
			defer leave()
			ctx := context.WithValue(ss.Context(), callKey{}, authorized)
			if c.principal.Role == RoleAdmin {
				var stop context.CancelFunc
				ctx, stop = whileAllowed(ctx, reauthorize)
				defer stop()
			}
			s.recordBreakGlass(ctx)
			if m.record == recordedBefore {
				if err := s.withRights(ctx, authorized, func(ctx context.Context) error { return s.recordAccess(ctx, accessBy(nil)) }); err != nil {
					return err
				}
			}
			err = handler(srv, &callStream{ss, s, ctx, reauthorize})
			if ctx.Err() != nil && ss.Context().Err() == nil {
				return context.Cause(ctx) // the caller has lost its permissions
			}
			return err
		})
		if err != nil {
			return s.answer(ss.Context(), who, info.FullMethod, err)
		}
		return nil
	}
}

// callStream reauthorizes the caller for each message, so that revoking a permission also ends streams that
// are already open.
type callStream struct {
	grpc.ServerStream
	server      *Server
	ctx         context.Context
	reauthorize func() error
}

func (c *callStream) Context() context.Context { return c.ctx }

func (c *callStream) SendMsg(m any) error {
	if err := c.reauthorize(); err != nil {
		return err
	}
	m, err := c.server.withinScope(c.ctx, m)
	if err != nil {
		return err
	}
	return c.ServerStream.SendMsg(m)
}

func (c *callStream) RecvMsg(m any) error {
	if err := c.ServerStream.RecvMsg(m); err != nil {
		return err
	}
	return c.reauthorize()
}

// answer converts an error to the status that is returned to the caller. It also counts the error and records
// rejected calls. Internal errors are hidden from the caller and logged instead.
func (s *Server) answer(ctx context.Context, who identify, fullMethod string, err error) error {
	s.recordRefusal(ctx, who, fullMethod, err)
	st, inside := apierr.Status(err)
	if errors.Is(err, state.ErrTokenInvalid) || errors.Is(err, apierr.ErrEvidence) {
		s.metrics.tokens.Inc()
	}
	s.metrics.calls.WithLabelValues(st.Code().String()).Inc()
	if inside {
		s.cfg.Logger.Error("call failed", "method", fullMethod, "error", err)
	}
	return st.Err()
}

// metaServers is the response header that lists each server's admin address, so that ztctl can fail over when
// its configured server is down.
const metaServers = "zt-admin-servers"

// metaRoots is the response header that lists the IDs of the roots, with the signing root first. ztctl renews
// its certificate when the list changes.
const metaRoots = "zt-roots"

// metaRenew is the response header that asks ztctl to renew the admin's certificate. During a root rotation,
// each admin needs a certificate from the new signing root, or revoking the old root would lock the admin
// out. The server sends the header until the cluster has recorded such a certificate for the admin's key.
const metaRenew = "zt-renew"

// sendServers adds the metaServers, metaRoots and metaRenew headers to the response to an admin's call.
func (s *Server) sendServers(ctx context.Context, c call) {
	st := s.cfg.Log.State()
	headers := metadata.MD{}
	for _, r := range st.RootList() {
		headers.Append(metaRoots, hex.EncodeToString(state.RootID(r)))
	}
	for v := range st.Servers() {
		if v.AdminAddress != "" {
			headers.Append(metaServers, v.AdminAddress)
		}
	}
	if a, ok := st.Admin(c.principal.Name); ok && a.Expires == nil && !certifiedBy(a, c.key, st.SigningRoot()) {
		headers.Set(metaRenew, "1")
	}
	// SetHeader cannot fail, because a unary call's headers are not sent before its response.
	_ = grpc.SetHeader(ctx, headers)
}
