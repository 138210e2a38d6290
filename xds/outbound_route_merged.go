package xds

import routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"

// This file matches the conditions that a rule gains on a host that several routes share.

// queryExpr matches the optional query of a :path.
const queryExpr = `(?:\?\C*)?`

// wildcardBeforeQueryExpr is like wildcardExpr, for a :path that may have a query.
const wildcardBeforeQueryExpr = `(?:[^/;%?]|%[^/3?]|%3[^/bB?])[^/?]*`

func (m *MergedRule) spelling() spelling {
	if m.WithinClean {
		return cleanSpelling
	}
	return exactSpelling
}

// conditions returns the matchers that a rule of a shared host needs in addition to its own. m may be nil.
func (m *MergedRule) conditions() (out []*routev3.HeaderMatcher) {
	if m != nil && m.Within != nil {
		within := m.spelling()
		within.wildcard = wildcardBeforeQueryExpr
		out = append(out, headerMatches(":path", within.expr(*m.Within)+queryExpr))
	}
	if m != nil && m.Preflight {
		out = append(out, preflightHeaders()...)
	}
	return out
}

// preflightHeaders returns the matchers for the headers of a preflight.
func preflightHeaders() []*routev3.HeaderMatcher {
	return []*routev3.HeaderMatcher{headerPresent("origin", true), headerPresent("access-control-request-method", true)}
}
