package api

import (
	"bytes"
	"net/http"
	"time"

	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Message size limits:
//   - maxApplyBytes applies to Apply requests.
//   - maxStreamedBytes applies to messages that a proxy or agent streams.
//   - maxCallBytes applies to all other calls.
//
// maxStreamedBytes must be large because a reconnecting proxy lists all of its xDS resources in its request.
// Each resource takes 43 bytes plus twice the length of its name, which adds up to several MiB for a proxy
// that calls 10,000 services.
const (
	maxApplyBytes    = 64 << 20
	maxStreamedBytes = 16 << 20
	maxCallBytes     = 1 << 20
)

// nodeCodec rejects requests larger than maxCallBytes. Streamed messages are exempt, because a reconnecting
// proxy lists all of its resources in one discovery request.
type nodeCodec struct{ encoding.CodecV2 }

func (c nodeCodec) Unmarshal(data mem.BufferSlice, v any) error {
	if raw, streamed := v.(*emptypb.Empty); streamed { // the interceptor decodes the message
		raw.ProtoReflect().SetUnknown(data.Materialize())
		return nil
	}
	if m, is := v.(proto.Message); is && data.Len() > maxCallBytes {
		m.ProtoReflect().SetUnknown(tooLarge)
		return nil
	}
	return c.CodecV2.Unmarshal(data, v)
}

// Marshal bypasses gRPC's buffer pool for large messages. The pool would clear and hold 1 MiB for each message above 32 KiB.
func (c nodeCodec) Marshal(v any) (mem.BufferSlice, error) {
	if m, is := v.(proto.Message); is && proto.Size(m) > 32<<10 {
		encoded, err := proto.Marshal(m)
		return mem.BufferSlice{mem.SliceBuffer(encoded)}, err
	}
	return c.CodecV2.Marshal(v)
}

// tooLarge marks a request that exceeds the size limit. The marker is a protobuf field that no real message
// has. nodeCodec sets the marker instead of decoding the request, so that the request can be rejected later
// with a suitable error. If nodeCodec returned an error itself, gRPC would report it to the caller as an
// internal error.
var tooLarge = protowire.AppendVarint(protowire.AppendTag(nil, protowire.MaxValidNumber, protowire.VarintType), 1)

func isTooLarge(req any) bool {
	m, is := req.(proto.Message)
	return is && bytes.Equal(m.ProtoReflect().GetUnknown(), tooLarge)
}

// mayBeLarge reports whether an HTTP request may have a large body. Only Apply requests from authorized
// callers may.
func (h *Handler) mayBeLarge(r *http.Request, c call) bool {
	if r.URL.Path != applyPath && r.URL.Path != ztv1.AdminService_Apply_FullMethodName {
		return false
	}
	_, err := h.s.authorizeCurrent(r.Context(), c, ztv1.AdminService_Apply_FullMethodName)
	return err == nil
}

// timePerMiB is the additional time that an Apply call is allowed per MiB of files.
const timePerMiB = 3 * time.Second

// deadline returns the time limit for a request.
func (s *Server) deadline(req any) time.Duration {
	size := 0
	if r, ok := req.(*ztv1.ApplyRequest); ok {
		for _, f := range r.GetFiles() {
			size += len(f.GetContent())
		}
	}
	return s.cfg.Deadline + time.Duration(size>>20)*timePerMiB
}
