package xds_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// TestLimitsOfOtherSpellings checks that another spelling of a path keeps its rule, but has the limits of the path's rule.
func TestLimitsOfOtherSpellings(t *testing.T) {
	t.Parallel()
	p := newPKI(t)
	m := newPublicMesh(t, p, newControl(t, p), xdstest.PublicConfig())
	blog := &m.conf.Gateway.Ingress.Sites[1]
	rule := func(name string, paths ...string) xds.SiteRule {
		return xds.SiteRule{
			Paths: xdstest.Patterns(paths...), Backends: []xds.Backend{{Service: "wiki/wiki", Port: "http", Weight: 1, Anonymous: true}},
			ResponseHeaders: xds.HeaderChanges{Set: map[string]string{"x-rule": name}},
		}
	}
	use := func(last string, rules ...xds.SiteRule) {
		blog.Rules = append(rules, rule(last))
		m.update()
		m.until(func() bool { return m.send("GET", xdstest.BlogHost, "/").header.Get("X-Rule") == last })
	}
	expectLimit := func(want bool, rule, paths string) {
		t.Helper()
		for path := range strings.FieldsSeq(paths) {
			a := m.sendTo(xdstest.HTTPSPort, xdstest.BlogHost, "", publicRequest("POST", xdstest.BlogHost, path, "Content-Length", "2")+"..")
			if got := a.status == http.StatusRequestEntityTooLarge; got != want || a.header.Get("X-Rule") != rule {
				t.Errorf("POST %s: got status %d from the rule %q, want the rule %q and a limit: %t", path, a.status, a.header.Get("X-Rule"), rule, want)
			}
		}
	}
	small, put := rule("small", "/api/Login", "/users/*/files/**", "/dir/"), rule("put", "/put")
	small.MaxBodyBytes, put.MaxBodyBytes, put.Methods = 1, 1, []string{"PUT"}
	var others, overlapping []xds.SiteRule
	for i := range 40 {
		limited, byHeader := rule("other", fmt.Sprint("/p", i)), rule("header")
		limited.MaxBodyBytes, byHeader.Headers = 1, []xds.Header{{Name: "x-n", Values: []string{fmt.Sprint(i)}}}
		others, overlapping = append(others, limited), append(overlapping, byHeader)
	}
	for last, first := range map[string][]xds.SiteRule{"listed": nil, "indexed": others} {
		use(last, append(slices.Clone(first), small, put)...)
		expectLimit(true, "small", "/api/Login /api/%4cogin /users/a/files")
		expectLimit(true, last, `//api/Login /api//Login /api/Login;x /api;x/Login /;x/api/Login /api/Login%3Bx?a /api/Login/ /api/Login//;x /api/login /API/%6cOGIN
			/api%2FLogin /api\Login /users//a;x/FILES/b /users/a/Files?a /dir /dir;x`)
		expectLimit(false, last, "/api/Logins /api/Login/x /api;Login /api?/Login /x/api/Login //other;x /users/a/b/files /users/a?/files /PUT/")
	}
	if status := m.postRawPath("/api/Login;\xff"); status != http.StatusRequestEntityTooLarge {
		t.Errorf("a parameter with invalid UTF-8 got status %d, want 413", status)
	}
	use("crowded", slices.Concat([]xds.SiteRule{small}, others, overlapping)...)
	expectLimit(true, "crowded", "//api/Login /api/Login;x /api%2fLogin")
	expectLimit(false, "crowded", "/other /other?a=//;")

	// All spellings share the rule's bucket, which gains one token each minute.
	login := rule("login", "/api/login")
	login.RequestsPerMinute = 1
	use("rates", login)
	passed := 0
	for _, path := range strings.Fields("/api/login //api/login /api//login /api/login;x /API/login /api/login/") {
		if m.send("GET", xdstest.BlogHost, path).status != http.StatusTooManyRequests {
			passed++
		}
	}
	if passed == 0 || passed > 2 {
		t.Errorf("%d spellings passed a limit of one request per minute, want 1, or 2 if the bucket has refilled", passed)
	}
	m.send("GET", xdstest.BlogHost, "/").expect(t, 200)
}

// postRawPath sends two bytes over HTTP/2 without encoding the path, and returns the status.
func (m *publicMesh) postRawPath(path string) int {
	tr := &http.Transport{ForceAttemptHTTP2: true, DialTLSContext: func(context.Context, string, string) (net.Conn, error) {
		return m.connect(xdstest.HTTPSPort, xdstest.BlogHost, "", "h2")
	}}
	defer tr.CloseIdleConnections()
	resp, err := tr.RoundTrip(&http.Request{
		Method: "POST", URL: &url.URL{Scheme: "https", Host: xdstest.BlogHost, Opaque: path}, Header: http.Header{}, Body: io.NopCloser(strings.NewReader("..")), ContentLength: 2,
	})
	check(m.t, err)
	defer resp.Body.Close()
	return resp.StatusCode
}
