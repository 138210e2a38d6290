package xds

import (
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	bodysizev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/body_size_limit/v3"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// Limits for clients outside the mesh.
const (
	publicHeadersTimeout = 20 * time.Second
	publicHeadersKiB     = 64
	publicHeaders        = 200
	publicStreams        = 128
	publicBufferLimit    = 256 << 10
)

// Limits for the requests that a gateway sends to its agent.
const (
	portalMaxBodyBytes = 128 << 10
	portalTimeout      = time.Minute
)

// limitSize returns the filters that limit the size of a request body without buffering it. Zero means no limit.
func (b *builder) limitSize(bytes uint32) []*corev3.TypedExtensionConfig {
	if bytes == 0 {
		return nil
	}
	return []*corev3.TypedExtensionConfig{b.filterConfig("size", &bodysizev3.BodySizeLimit{MaxRequestBytes: wrapperspb.UInt64(uint64(bytes))})}
}
