package policy

import (
	"net/url"
	"slices"
	"strings"
)

// This file matches the query parameters of a request. It mirrors queryMatches in package xds.

// parameter returns the first value of a query parameter. Only "&" separates parameters, and a parameter without "=" has an
// empty value. Names and values are decoded as in an HTML form. The result is false if that value is not validly encoded.
func (r *Request) parameter(name string) (value string, ok bool) {
	_, query, _ := strings.Cut(r.Path, "?")
	for pair := range strings.SplitSeq(query, "&") {
		sentName, sentValue, _ := strings.Cut(pair, "=")
		if decoded, err := url.QueryUnescape(sentName); err == nil && decoded == name {
			value, err = url.QueryUnescape(sentValue)
			return value, err == nil
		}
	}
	return "", false
}

// hasParameter reports whether the first value of a query parameter is one of the listed values.
func (r *Request) hasParameter(want HeaderValues) bool {
	value, ok := r.parameter(want.Name)
	return ok && slices.Contains(want.Values, value)
}

// withParameter returns a path with one more query parameter.
func withParameter(path, name, value string) string {
	separator := "?"
	if strings.Contains(path, "?") {
		separator = "&"
	}
	return path + separator + url.QueryEscape(name) + "=" + url.QueryEscape(value)
}

// addParameters adds a variable for each query parameter that the clauses name. Its samples are the absent parameter and
// each listed value. The variable for the path must already exist, because the samples extend the path.
func (s *space) addParameters(clauses []Clause) {
	for _, name := range sortedSet(stringsOf(clauses, func(c Clause) string { return c.Name })) {
		samples := []*string{nil}
		for _, v := range valuesOf(slices.DeleteFunc(slices.Clone(clauses), func(c Clause) bool { return c.Name != name })) {
			samples = append(samples, &v)
		}
		addVariable(s, "query "+name, samples, func(p *probe, v *string) {
			if v != nil {
				p.Path = withParameter(p.Path, name, *v)
			}
		})
	}
}
