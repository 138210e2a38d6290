package leases

import (
	"context"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	extprocv3 "github.com/envoyproxy/go-control-plane/envoy/service/ext_proc/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/internal/wire/leasecall"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
)

// The client of a tunnel can replace the tunnel's token with a newer one. It proves that the tunnel is its own with a random
// key from the tunnel's response, which appears in no log and never reaches a server. A newer login alone must not be
// enough, because it would also extend the tunnels that a thief has opened with the user's earlier token.

// tunnelHeaders returns the reply that lets a response start. If the key is not empty, the reply tells the client about it.
func tunnelHeaders(key string, v *edgev1.LeaseVerdict) *extprocv3.HeadersResponse {
	if key == "" {
		return &extprocv3.HeadersResponse{}
	}
	mutation := &extprocv3.HeaderMutation{}
	set := func(name, value string) {
		mutation.SetHeaders = append(mutation.SetHeaders, &corev3.HeaderValueOption{Header: &corev3.HeaderValue{Key: name, RawValue: []byte(value)}})
	}
	set(logintoken.TunnelKeyHeader, key)
	if ends := accessEnds(v); !ends.IsZero() {
		set(logintoken.AccessEndsHeader, ends.Format(time.RFC3339))
	}
	return &extprocv3.HeadersResponse{Response: &extprocv3.CommonResponse{HeaderMutation: mutation}}
}

// accessEnds returns the deadline of a verdict, or the zero time if it has none or a newer token would lift it.
func accessEnds(v *edgev1.LeaseVerdict) time.Time {
	if v.GetUntil() == nil || v.GetCause() == leasecall.Token {
		return time.Time{}
	}
	return v.GetUntil().AsTime()
}

// Extend replaces the token of a tunnel if one of the servers allows it. Afterward, only the new token matters, so the end
// of the earlier login leaves the tunnel open. The error is a *logintoken.Problem unless no server has responded.
func (h *Holder) Extend(ctx context.Context, servers edgev1.LeaseServiceClient, req logintoken.ExtendRequest) (logintoken.ExtendResponse, error) {
	var none logintoken.ExtendResponse
	current, verdict := h.tunnel(req.Key)
	if current == nil {
		return none, &logintoken.Problem{Code: logintoken.ProblemNotFound, Message: "this gateway instance does not carry the tunnel"}
	}
	if current.GetLoginToken() == req.Token || current.GetLoginToken() == "" && current.GetBearerToken() == req.Token {
		return logintoken.ExtendResponse{AccessEnds: accessEnds(verdict)}, nil
	}
	resp, err := servers.AuthorizeExtension(ctx, &edgev1.AuthorizeExtensionRequest{Lease: current, Token: text(req.Token)})
	switch {
	case status.Code(err) == codes.Unimplemented:
		return none, &logintoken.Problem{Code: logintoken.ProblemInvalid, Message: "the ztmesh servers cannot extend tunnels; ask their operator to upgrade them"}
	case err != nil:
		return none, err
	case resp.GetLease() == nil:
		h.cfg.Logger.Info("a tunnel was not extended", "reason", resp.GetRefusal(), "service", current.GetService(), "port", current.GetPort())
		return none, &logintoken.Problem{Code: logintoken.ProblemDenied, Message: resp.GetRefusal()}
	case !h.replace(req.Key, current, resp):
		return none, &logintoken.Problem{Code: logintoken.ProblemBusy, Message: "the tunnel has ended or has been extended in the meantime"}
	}
	h.cfg.Logger.Info("extended a tunnel", "service", current.GetService(), "port", current.GetPort(), "until", resp.GetExpires().AsTime())
	return logintoken.ExtendResponse{AccessEnds: accessEnds(resp.GetVerdict())}, nil
}

// tunnel returns the current message and verdict of the tunnel with a key. The message is nil if there is no such tunnel.
func (h *Holder) tunnel(key string) (*edgev1.Lease, *edgev1.LeaseVerdict) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if l := h.tunnels[key]; l != nil {
		return l.message, l.verdict
	}
	return nil, nil
}

// replace applies an extension, unless the lease for which it was authorized has changed. The lease gets a new ID, so that a
// verdict about the earlier token cannot apply to it.
func (h *Holder) replace(key string, authorized *edgev1.Lease, extension *edgev1.AuthorizeExtensionResponse) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	l := h.tunnels[key]
	if l == nil || l.message != authorized || l.denied() {
		return false
	}
	h.unregister(l)
	h.register(l, extension.GetLease())
	l.expires, l.verdict, l.verified = extension.GetExpires().AsTime(), extension.GetVerdict(), false
	signal(l.changed)
	return true
}
