package policy

import (
	"slices"
	"strings"
	"time"
)

// defaultPreflightAge is the default value of CORS.maxAge.
const defaultPreflightAge = 10 * time.Minute

// The headers that identify a CORS preflight.
const (
	originHeader        = "origin"
	requestMethodHeader = "access-control-request-method"
)

// exampleOrigin is the Origin header of example preflights.
const exampleOrigin = "https://www.example"

// preflightHeaders lists the headers that isPreflight reads.
var preflightHeaders = []string{originHeader, requestMethodHeader, "content-length", "transfer-encoding"}

// isPreflight reports whether r is a CORS preflight, which is an OPTIONS request that names an origin and the
// method of the actual request, and that has no body.
func (r *Request) isPreflight() bool {
	value := func(name string) string {
		v, _ := r.header(name)
		return v
	}
	return r.Method == "OPTIONS" && value(originHeader) != "" && value(requestMethodHeader) != "" &&
		strings.Trim(value("content-length"), "0") == "" && value("transfer-encoding") == ""
}

// forPreflights returns the rule that allows the CORS preflights for the requests of a rule. Browsers send
// preflights without credentials, so the new rule requires no user. It keeps the callers, the paths and all
// other conditions. If the rule lists methods but not OPTIONS, the preflight must ask for one of them.
// Browsers send no custom headers in a preflight either, so a rule that tests such a header does not allow it.
func (rule Rule) forPreflights() Rule {
	r := rule.forAnyUser()
	if !r.method("OPTIONS") {
		r.Headers = append(slices.Clone(r.Headers), HeaderValues{requestMethodHeader, r.Methods})
		slices.SortStableFunc(r.Headers, func(a, b HeaderValues) int { return strings.Compare(a.Name, b.Name) })
	}
	r.Methods, r.Users, r.Preflight = []string{"OPTIONS"}, nil, true
	return r
}

// PreflightHeaders returns the headers of an example CORS preflight that asks for a method that the rule
// allows.
func (rule *Rule) PreflightHeaders() []Header {
	method := "GET"
	for _, h := range rule.Headers {
		if h.Name == requestMethodHeader {
			method = h.Values[0]
		}
	}
	return []Header{{originHeader, exampleOrigin}, {requestMethodHeader, method}}
}
