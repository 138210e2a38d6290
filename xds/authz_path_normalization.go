package xds

import (
	_ "embed" // authz_path_normalization.lua
	"fmt"
	"maps"
	"net/url"
	"slices"
	"strings"

	xcorev3 "github.com/cncf/xds/go/xds/core/v3"
	matcherv3 "github.com/cncf/xds/go/xds/type/matcher/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	matchingv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/common/matching/v3"
	skipv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/common/matcher/action/v3"
	luav3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/lua/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// normalizationScript is the Lua script that stores normalized copies of the values that rules compare: the path, with
// one canonical spelling for each character; the path's segments; and the attributes for CEL expressions. The
// script stores an empty path if an application could interpret the path ambiguously. The script is embedded
// in policies, so any change to the file, even to a comment, changes their versions.
//
// Rules do not compare raw paths, because /%61dmin would then bypass an expression that excludes /admin.
// Envoy's own path normalization is not used, because it modifies the request. The script is written in Lua
// because a WebAssembly or dynamic module would have to be shipped for every platform.
//
//go:embed authz_path_normalization.lua
var normalizationScript string

// normalPath matches a :path that is already normalized. Such a path has no percent-encoding, no "." segment,
// and no segment that starts with "..".
const normalPath = `(/(\.?[\w\-~!$&'()*+,=:@][\w.\-~!$&'()*+,=:@]*)?)+(\?.*)?`

// hasNormalPath matches a request whose path is already normalized.
func (b *builder) hasNormalPath() *predicate {
	return b.matches(b.headerInput(":path"), fullMatch(normalPath))
}

// hasStoredPath matches a request for which pathFilters has stored an unambiguous path.
func (b *builder) hasStoredPath() *predicate { return b.matches(b.pathInput(), beginsWith("/")) }

// pathFilters returns the filters that store a request's normalized path in the filter state, where rules can
// match it. The policy denies any request for which no path was stored, unless the path is already normalized and no
// rule compares it. Such a path is not stored at all.
//
// A Lua script normalizes the path, but the script takes as long as the rest of the policy evaluation. If a
// path is already normalized, the filters therefore copy it and skip the script. The script is never skipped
// if the rules need one of its other outputs, such as path segments.
func (b *builder) pathFilters(n inputs) []*corev3.TypedExtensionConfig {
	if n.segments > 0 || n.attributes || n.pathClaims != nil {
		return []*corev3.TypedExtensionConfig{b.filterConfig("form", n.normalizationFilter())}
	}
	// A composite filter would match the path only once, but must not be part of a policy (see ownedByRequest).
	script := b.filterConfig("form", b.skipIf(b.hasNormalPath(), "form", n.normalizationFilter()))
	if n.checkOnly {
		return []*corev3.TypedExtensionConfig{script}
	}
	return []*corev3.TypedExtensionConfig{b.filterConfig("path", b.skipIf(not(b.hasNormalPath()), "path", setFilterState(pathStateKey, "%PATH(NQ:PATH)%"))), script}
}

// skipIf wraps filter so that Envoy skips it for requests that match p.
func (b *builder) skipIf(p *predicate, name string, filter proto.Message) proto.Message {
	skip := &onMatch{OnMatch: &matcherv3.Matcher_OnMatch_Action{Action: &xcorev3.TypedExtensionConfig{
		Name: "skip", TypedConfig: b.any(&skipv3.SkipFilter{}),
	}}}
	return &matchingv3.ExtensionWithMatcher{
		XdsMatcher:      matcherList(nil, &fieldMatch{Predicate: p, OnMatch: skip}),
		ExtensionConfig: b.filterConfig(name, filter),
	}
}

// normalizationFilter returns a Lua filter that normalizes request values before rules are matched against them. Lua
// is needed because Envoy's matchers do not decode paths, and Envoy's own path normalization rewrites the
// request.
func (n inputs) normalizationFilter() proto.Message {
	var tails []string
	for _, i := range slices.Sorted(maps.Keys(n.tails)) {
		tails = append(tails, fmt.Sprintf("[%d] = true", i))
	}
	script := fmt.Sprintf("needs = {segments = %d, tails = {%s}, attributes = %t}\n", n.segments, strings.Join(tails, ", "), n.attributes)
	script += normalizationScript + userPathScript(n.pathClaims)
	return &luav3.Lua{
		DefaultSourceCode: &corev3.DataSource{Specifier: &corev3.DataSource_InlineString{InlineString: script}},
		ClearRouteCache:   wrapperspb.Bool(false),
	}
}

// sharedPathFilters returns the same filters as pathFilters. Only their packed configurations are shared.
func (b *builder) sharedPathFilters(n inputs) (out []*corev3.TypedExtensionConfig) {
	n.claims, n.headers, n.routeHeaders = nil, nil, nil // other filters handle these
	build := func(b *builder) []*corev3.TypedExtensionConfig { return b.pathFilters(n) }
	for _, f := range cached(b, "path filters", fmt.Sprintf("%#v", n), build) {
		out = append(out, &corev3.TypedExtensionConfig{Name: f.Name, TypedConfig: f.TypedConfig})
	}
	return out
}

// userScript extends normalizationScript to record which path segments equal a JWT claim. A script is needed because
// no Envoy matcher compares two inputs, and CEL cannot percent-encode a claim. For the path /users/ada and a
// JWT from provider corp with sub "ada", the script sets
//
//	zt.path.s2=p_corp/sub  "="
//
// Rules require this key to be present, so the request is denied if the script fails to set it for any
// reason.
//
//go:embed authz_path_normalization_claims.lua
var userScript string

// segmentClaim is a segment of a UserPattern that must equal a claim.
type segmentClaim struct {
	segment int      // position in the path, starting at 1
	path    []string // location of the claim in tokenMetadata
}

// segmentClaims returns the segments of a path pattern that must equal a JWT claim. The pattern must be one
// of the rule's UserPattern paths.
func (r *Rule) segmentClaims(pattern string) []segmentClaim {
	var out []segmentClaim
	for n, s := range strings.Split(pattern, "/") {
		if name, ok := claimName(s); ok {
			out = append(out, segmentClaim{n, append([]string{payloadKey(r.Users.Provider)}, r.PathClaims[name]...)})
		}
	}
	return out
}

// The name method returns the name under which the claim appears in the filter state. The name depends only
// on the claim's path in the JWT, not on the rule. The shadow policy and the enforced policy share the filter
// state, so a name must refer to the same claim in both policies.
func (c segmentClaim) name() string {
	names := make([]string, len(c.path))
	for i, s := range c.path {
		names[i] = url.QueryEscape(s)
	}
	return strings.Join(names, "/")
}

// userPathPredicates returns predicates that check the claim placeholders of a UserPattern path. Each claim's
// value must equal the corresponding segment of the request path.
func (l *lowering) userPathPredicates(r *Rule, pattern string) []*predicate {
	var all []*predicate
	for _, c := range r.segmentClaims(pattern) {
		all = append(all, l.b.matches(l.b.filterStateInput(l.segmentState(c.segment)+"="+c.name()), equals(segmentPrefix)))
	}
	return all
}

// userPathScript returns userScript with its settings, or "" if no path has claims.
func userPathScript(claims []segmentClaim) string {
	if len(claims) == 0 {
		return ""
	}
	segments, entries := 0, map[string]bool{}
	for _, c := range claims {
		path := make([]string, len(c.path))
		for i, s := range c.path {
			path[i] = luaString(s)
		}
		entries[fmt.Sprintf("[%s] = {%s}", luaString(c.name()), strings.Join(path, ", "))] = true
		segments = max(segments, c.segment)
	}
	return fmt.Sprintf("\nusers = {tokens = %s, segments = %d, claims = {%s}}\n",
		luaString(tokenMetadata), segments, strings.Join(slices.Sorted(maps.Keys(entries)), ", ")) + userScript
}

// luaString returns s as a Lua string literal. Claim names are user input, so every byte that could be
// special in Lua is written as a numeric escape.
func luaString(s string) string {
	var out strings.Builder
	for _, c := range []byte(s) {
		if strings.IndexByte(claimBytes, c) >= 0 {
			out.WriteByte(c)
		} else {
			fmt.Fprintf(&out, `\%03d`, c)
		}
	}
	return `"` + out.String() + `"`
}
