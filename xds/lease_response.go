package xds

import (
	"slices"
	"time"

	xcorev3 "github.com/cncf/xds/go/xds/core/v3"
	matcherv3 "github.com/cncf/xds/go/xds/type/matcher/v3"
	mutationv3 "github.com/envoyproxy/go-control-plane/envoy/config/common/mutation_rules/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	extprocv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/ext_proc/v3"
	headermutationv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/header_mutation/v3"
	luamatcherv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/string_matcher/lua/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/ztmesh/ztmesh/internal/wire/leasecall"
)

// An application can keep any response open, whatever its headers say. A response therefore goes without a lease only if
// the callee's proxy had already received the body when it processed the headers.
//
// That proxy reports its progress in a header, which starts with the milliseconds since the request. The header has
// further fields only if the response was quick and complete.
const (
	progressHeader = "x-ztmesh-progress"
	progressFormat = "%DURATION% %RESP(:status)% %RESP(content-length)% %UPSTREAM_WIRE_BYTES_RECEIVED% %UPSTREAM_HEADER_BYTES_RECEIVED%"

	// completeScript matches the progressFormat of a response that started within a second, and that has no body or has
	// its whole body. Envoy's count of header bytes omits the status line and the empty line, which take at least 17 bytes,
	// and about one byte of each header. The last few bytes of a matching response can therefore still be missing.
	completeScript = `function envoy_match(text)
  local status, length, read, headers = text:match("^%d%d?%d? ([2-9]%d%d) (%S+) (%d+) (%d+)$")
  length = tonumber(length or "")
  return status == "204" or status == "304" or length ~= nil and read - headers - 17 >= length
end`
	// slowProgress matches the header of a response that started a second or more after its request.
	slowProgress = `\d{4,}`

	// slowCheckTimeout limits how long a slow response waits for the agent. The response then continues.
	slowCheckTimeout = 2 * time.Second
)

// progressFilters returns the filters that add progressHeader to a response. Only a callee runs completeScript, because
// a gateway would need a virtual machine for each of its certificates.
func (b *builder) progressFilters() []*corev3.TypedExtensionConfig {
	report := func(format string) proto.Message {
		return mutateResponse(&mutationv3.HeaderMutation{Action: &mutationv3.HeaderMutation_Append{Append: setHeader(progressHeader, format)}})
	}
	complete := b.responseHeader(progressHeader, &matcherv3.StringMatcher{MatchPattern: &matcherv3.StringMatcher_Custom{Custom: &xcorev3.TypedExtensionConfig{
		Name: "envoy.string_matcher.lua", TypedConfig: b.any(&luamatcherv3.Lua{SourceCode: inlineText(completeScript)}),
	}}})
	return []*corev3.TypedExtensionConfig{ // a response passes the last filter first
		b.filterConfig("incomplete", b.skipIf(complete, "incomplete", report("%DURATION%"))),
		b.filterConfig("progress", report(progressFormat)),
	}
}

// hideProgress returns the filter that removes progressHeader from a response.
func hideProgress() proto.Message {
	return mutateResponse(&mutationv3.HeaderMutation{Action: &mutationv3.HeaderMutation_Remove{Remove: progressHeader}})
}

func mutateResponse(m *mutationv3.HeaderMutation) proto.Message {
	return &headermutationv3.HeaderMutation{Mutations: &headermutationv3.Mutations{ResponseMutations: []*mutationv3.HeaderMutation{m}}}
}

// responseMatches returns the matches that give a lease to each response that may be long. A slow response is also
// checked before it starts, because it may be complete before its lease reaches the agent. A WebSocket is never short,
// so it starts only once the agent holds its lease.
func (b *builder) responseMatches(port string, attributes []string) []*fieldMatch {
	upgraded := b.responseHeader(":status", equals("101"))
	if !b.leasesResponses() {
		stream := anyOf(upgraded, b.responseHeader("content-type", fullMatch(`(?i:text/event-stream|application/grpc)\C*`)))
		return []*fieldMatch{{Predicate: stream, OnMatch: b.callWithResponse(leaseCall(port, attributes...))}}
	}
	// lease.lua sends the saved headers instead, because an attribute must be UTF-8.
	attributes = slices.DeleteFunc(slices.Clone(attributes), func(a string) bool { return a == leasecall.SavedLogin || a == leasecall.SavedAuthorization })
	call := func() *extprocv3.ExternalProcessor {
		c := leaseCall(port, attributes...)
		c.GrpcService.InitialMetadata = append(c.GrpcService.InitialMetadata, &corev3.HeaderValue{Key: leasecall.AnyResponseHeader, Value: "true"})
		c.ForwardRules.AllowedHeaders.Patterns = exactMatchers(":status", "content-type", "content-length")
		c.ProcessingMode.ResponseTrailerMode = extprocv3.ProcessingMode_SKIP
		return c
	}
	check, lease := call(), b.delayLease(call())
	check.FailureModeAllow, check.MessageTimeout = true, durationpb.New(slowCheckTimeout)
	return []*fieldMatch{
		{Predicate: upgraded, OnMatch: b.callWithResponse(leaseCall(port, attributes...))},
		{Predicate: b.responseHeader(progressHeader, fullMatch(slowProgress)), OnMatch: b.callWithResponse(lease, check)},
		{Predicate: not(b.responseHeader(progressHeader, containing(" "))), OnMatch: b.callWithResponse(lease)},
	}
}
