package xds_test

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// TestExtremeRules checks the verdicts of a real proxy for rules whose matchers would be too deep or too large.
func TestExtremeRules(t *testing.T) {
	t.Parallel()
	p := newPKI(t)
	m := newPublicMesh(t, p, newControl(t, p), xdstest.PublicConfig())
	in := &m.wiki.conf.Inbound[0]
	wildcards, callers := strings.Repeat("/*", 14), in.Rules[0].Callers
	large := xds.Rule{Grant: "wiki/large", Callers: callers, Methods: []string{"GET", "POST"}, Conditions: xds.Conditions{Headers: []xds.Header{{Name: "x-n"}}}}
	for i := range 256 {
		large.Paths, large.Headers[0].Values = append(large.Paths, xdstest.Patterns(fmt.Sprint("/p", i))...), append(large.Headers[0].Values, fmt.Sprint(i))
	}
	in.EncodedSlashes, in.Rules = true, append(in.Rules, large,
		xds.Rule{Grant: "wiki/deep", Callers: callers, Methods: []string{"GET"}, Paths: xdstest.Patterns("/a"+wildcards+"/b", "/c"+wildcards+"/**")},
		xds.Rule{Grant: "wiki/deeper", Callers: callers, Methods: []string{"POST"}, Paths: xdstest.Patterns("/a" + wildcards + "/*")})
	m.wiki.apply(m.wiki.build(m.wiki.conf).All()...)
	m.until(func() bool { return m.send("GET", xdstest.BlogHost, "/p0", "X-N", "0").status == http.StatusOK })
	middle := strings.Repeat("/x", 14)
	for request, want := range map[string]bool{
		"GET /a" + middle + "/b": true, "POST /a" + middle + "/b": true, "GET /a" + middle + "/c": false, "HEAD /a" + middle + "/b": false,
		"GET /a" + middle: false, "GET /c" + middle + "/d%2Fe": true, "GET /a" + middle + "%2Fy/b": false, "GET /": true,
		"POST /p255 255": true, "HEAD /p255 255": false, "GET /p256 255": false, "GET /p255 256": false,
	} {
		words := strings.Fields(request + " none")
		if status := m.sendHTTP2(words[0], xdstest.BlogHost, words[1], nil, "X-N", words[2]).status; (status == http.StatusOK) != want {
			t.Errorf("%s: got status %d, want it allowed: %t", request, status, want)
		}
	}
}
