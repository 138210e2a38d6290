package xds

import (
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// These constants limit the headers of requests and responses. The limits are higher than the defaults of all
// common HTTP servers, so the proxy does not reject a message that the server would accept.
const (
	maxHeaders    = 10_000 // number of headers
	maxHeadersKiB = 1024   // total header size
)

// responseLimits returns the header limits for responses, which are the same as for requests.
func responseLimits() *corev3.HttpProtocolOptions {
	return &corev3.HttpProtocolOptions{
		MaxHeadersCount:      wrapperspb.UInt32(maxHeaders),
		MaxResponseHeadersKb: wrapperspb.UInt32(maxHeadersKiB),
	}
}
