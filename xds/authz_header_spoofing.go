package xds

import (
	"fmt"
	"regexp"
	"slices"
	"strings"

	mutationv3 "github.com/envoyproxy/go-control-plane/envoy/config/common/mutation_rules/v3"
	headermutationv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/header_mutation/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	"google.golang.org/protobuf/proto"
)

// removeLookalikeHeaders returns a filter that removes any header that an application could mistake for one
// of the given headers. For example, CGI, WSGI and Rack treat x_user and x-user as the same header.
//
// The filter also removes the given headers themselves from the request's trailers, along with the other
// headers that the policy evaluates, because some servers merge trailers into the headers.
// Each such filter costs about 10,000 instructions per request, however long its expression is, so a port should have few.
func removeLookalikeHeaders(headers []string) proto.Message {
	return &headermutationv3.HeaderMutation{Mutations: &headermutationv3.Mutations{
		RequestMutations:         removeMatchingAny(lookalikeExprs(headers)),
		RequestTrailersMutations: removeMatchingAny(spellingExprs(protectedTrailers(headers))),
	}}
}

// protectedTrailers returns the trailers that removeLookalikeHeaders removes in every spelling.
func protectedTrailers(headers []string) []string {
	return slices.Concat(headers, []string{"authorization", "host"})
}

// maxJoinedExpr limits the length of an expression that joins paths or values, which keeps it well below maxExpression.
const maxJoinedExpr = 16 << 10

// removeMatchingAny is like removeMatching for alternatives. A long list gets several expressions, because Envoy would reject one
// that is too large, together with the policies of other namespaces in the same resource.
func removeMatchingAny(alternatives []string) (out []*mutationv3.HeaderMutation) {
	from, size := 0, 0
	for i, a := range alternatives {
		if size += len(a); size > maxJoinedExpr && i > from {
			out, from, size = append(out, removeMatching(strings.Join(alternatives[from:i], "|"))...), i, len(a)
		}
	}
	return append(out, removeMatching(strings.Join(alternatives[from:], "|"))...)
}

// removeMatching returns a mutation that removes the fields whose names match a regular expression.
func removeMatching(expr string) []*mutationv3.HeaderMutation {
	return []*mutationv3.HeaderMutation{{Action: &mutationv3.HeaderMutation_RemoveOnMatch_{
		RemoveOnMatch: &mutationv3.HeaderMutation_RemoveOnMatch{KeyMatcher: &typematcherv3.StringMatcher{
			MatchPattern: &typematcherv3.StringMatcher_SafeRegex{SafeRegex: &typematcherv3.RegexMatcher{Regex: expr}},
		}},
	}}}
}

// anySeparator matches a character that separates the words of a header name.
const anySeparator = `[^a-z0-9:]`

// anySpelling returns a regular expression that matches the given headers and their lookalikes.
func anySpelling(headers []string) string { return strings.Join(spellingExprs(headers), "|") }

func spellingExprs(headers []string) (alternatives []string) {
	for _, h := range headers {
		alternatives = append(alternatives, separator.ReplaceAllLiteralString(h, anySeparator))
	}
	return alternatives
}

// lookalikeHeaders returns a regular expression that matches lookalikes of the given headers. A lookalike is
// a header name that is not in the list, but that differs from a listed name only in its non-alphanumeric
// characters. For example, x_user is a lookalike of x-user.
func lookalikeHeaders(headers []string) string { return strings.Join(lookalikeExprs(headers), "|") }

func lookalikeExprs(headers []string) []string {
	// Each alternative in the regular expression has three parts: the start of a protected header name, an
	// unexpected separator, and the rest of the name. A separator is unexpected if it differs from the
	// separator in every protected header at that position. The rest of the name may use any separators.
	type alternative struct{ begin, end string }
	known := map[alternative]string{}
	for _, h := range headers {
		for _, at := range separator.FindAllStringIndex(h, -1) {
			end := separator.ReplaceAllLiteralString(h[at[1]:], anySeparator)
			known[alternative{regexp.QuoteMeta(h[:at[0]]), end}] += fmt.Sprintf(`\x%02x`, h[at[0]])
		}
	}
	var alternatives []string
	for a, excluded := range known {
		alternatives = append(alternatives, a.begin+`[^a-z0-9:`+excluded+`]`+a.end)
	}
	slices.Sort(alternatives)
	return alternatives
}

var separator = regexp.MustCompile(`[^a-z0-9]`)

// removeClaimHeaders returns a filter that removes the headers that carry verified claims, because only the
// proxy may set them.
func (b *builder) removeClaimHeaders() proto.Message {
	m := &headermutationv3.Mutations{}
	for _, h := range b.c.StripHeaders {
		m.RequestMutations = append(m.RequestMutations, &mutationv3.HeaderMutation{Action: &mutationv3.HeaderMutation_Remove{Remove: h}})
	}
	return &headermutationv3.HeaderMutation{Mutations: m}
}

// proxyOnlyHeaders returns the response headers that an application must not set.
func (b *builder) proxyOnlyHeaders() []string {
	headers := []string{ReasonHeader, DecisionHeader, RetryHeader}
	if b.host.CountsTraffic {
		headers = append(headers, UncountedHeader)
	}
	return headers
}
