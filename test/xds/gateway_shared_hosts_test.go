package xds_test

import (
	"io"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// route applies the routes of the namespace wiki, which are given by their names, to the host of the blog.
func (m *publicMesh) route(t *testing.T, routes map[string]string) {
	t.Helper()
	documents := zttest.Documents{
		"EdgeGateway edge/public": `{listeners: [{host: "*.corp.example", port: 8443, namespaces: [wiki], acme: true}], acme: {directory: "https://ca.example/"}}`,
		"Workload wiki/wiki":      "{serves: [{name: http, port: 8080, protocol: http}]}",
		"Grant wiki/all":          "{from: {gateways: [edge/public], anonymous: true}, to: {services: [wiki]}}",
	}
	for name, body := range routes {
		served := "to: [{service: wiki}], responseHeaders: {set: {route: " + name + "}}"
		documents["EdgeRoute wiki/"+name] = "{gateways: [edge/public], hosts: [" + xdstest.BlogHost + "], " + strings.ReplaceAll(body, "SERVED", served) + "}"
	}
	docs, problems := spec.Parse([]spec.File{{Name: "spec.yaml", Content: []byte(documents.YAML())}})
	check(t, spec.Join(problems, spec.Check(docs, td)).Err())
	conf, err := compile.Workload(policy.New(td, docs), nil, spec.Ref{Namespace: "edge", Name: "public"})
	check(t, err)
	m.conf.Gateway.Ingress.Sites = conf.Ingress().Sites
	m.update()
}

// TestRoutesSharingAHost adds routes to a host and deletes them. Each route must keep its own limits and CORS policy.
func TestRoutesSharingAHost(t *testing.T) {
	t.Parallel()
	const host, app, other = xdstest.BlogHost, "https://app.example", "https://other.example"
	p := newPKI(t)
	m := newPublicMesh(t, p, newControl(t, p), xdstest.PublicConfig())
	m.acceptLogins()
	routes := map[string]string{
		"web": "requestsPerMinute: 1, cors: {origins: ['" + other + "']}, rules: [{paths: [/own, /canary], requestsPerMinute: 1, SERVED}, {SERVED}]",
	}
	servedBy := func(route, method, path string, headers ...string) {
		t.Helper()
		m.until(func() bool { return m.send(method, host, path, headers...).header.Get("route") == route })
	}
	alice, bob, carol := []string{"Cookie", m.cookie(host, "alice")}, []string{"Cookie", m.cookie(host, "bob")}, []string{"Cookie", m.cookie(host, "carol")}
	m.route(t, routes)
	servedBy("web", "GET", "/users/a")
	socket, started := m.openSocket(t, host, "/", bob...), time.Now()
	m.send("GET", host, "/", alice...).expect(t, 200)
	m.send("GET", host, "/own", alice...).expect(t, 200)
	stillLimited := func() {
		t.Helper()
		for _, path := range []string{"/", "/own", "/canary"} {
			if a := m.send("GET", host, path, alice...); time.Since(started) < 55*time.Second { // a bucket gains a token each minute
				a.expect(t, 429)
			}
		}
		socket("still open")
	}
	stillLimited()

	routes["api"] = "maxBodyBytes: 10, cors: {origins: ['" + app + "'], credentials: true}, rules: [" +
		"{paths: [/users/**, /people/**], query: {v: ['2']}, rewrite: {prefix: /users/v2}, SERVED}, " +
		"{paths: [/users/**], headers: {x-old: ['yes']}, redirect: {path: /moved}}, {paths: [/users/*/avatar], methods: [POST], SERVED}, {paths: [/users/**], SERVED}]"
	routes["forms"] = "rules: [{paths: [/upload], methods: [POST], SERVED}, {paths: [/users/form], SERVED}]"
	m.route(t, routes)
	servedBy("api", "GET", "/users/a")
	stillLimited()

	t.Run("rules and limits", func(t *testing.T) {
		for range 3 {
			m.send("GET", host, "/users/a", alice...).expect(t, 200, "route", "api", ">"+logintoken.SubjectHeader, "alice")
		}
		m.send("POST", host, "/users/a/avatar", "X-Old", "yes", "Origin", app).expect(t, 302, "access-control-allow-origin", app, "vary", "Origin")
		if a := m.send("POST", host, "/users/a/avatar?v=2").expect(t, 200, "route", "api"); !strings.Contains(a.body, "/users/v2/a/avatar?v=2") {
			t.Errorf("the application received %q, want the prefix of the earlier rule replaced", a.body)
		}
		m.send("GET", host, "/users/form", "X-Old", "yes").expect(t, 200, "route", "forms")
		large := func() io.Reader { return strings.NewReader(strings.Repeat("x", 100)) }
		m.sendHTTP2("POST", host, "/users/a/avatar", large()).expect(t, 413)
		m.sendHTTP2("POST", host, "/upload", large()).expect(t, 200, "route", "forms")
		m.sendHTTP2("POST", host, "//users/a/avatar", large(), carol...).expect(t, 413) // another spelling goes to web, with the limit of api
	})
	t.Run("CORS", func(t *testing.T) {
		preflight := func(method, path, origin string) answer {
			return m.send("OPTIONS", host, path, "Origin", origin, "Access-Control-Request-Method", method)
		}
		const allowed = "access-control-allow-origin"
		preflight("POST", "/users/a/avatar", app).expect(t, 200, allowed, app, "access-control-allow-credentials", "true")
		preflight("POST", "/users/a/avatar", other).expect(t, 200, allowed, "")
		preflight("PUT", "/", other).expect(t, 200, allowed, other, "access-control-allow-credentials", "")
		preflight("PUT", "/", app).expect(t, 200, allowed, "")
		preflight("GET", "/upload", other).expect(t, 200, allowed, other)
		preflight("POST", "/upload", other).expect(t, 404, allowed, "")
		preflight("POST", "/users/form", app).expect(t, 200, allowed, "", "route", "forms")
		m.send("GET", host, "/users/a", "Origin", app).expect(t, 200, allowed, app, "vary", "Origin")
		m.send("GET", host, "/users/form", "Origin", app).expect(t, 200, allowed, "", "vary", "")
	})
	t.Run("cross-site requests", func(t *testing.T) {
		for request, user := range map[[2]string]string{{"/users/a", app}: "alice", {"/users/a", other}: "", {"/upload", app}: "", {"/upload", "https://" + host}: "alice"} {
			m.send("POST", host, request[0], append(alice, "Origin", request[1], "Content-Length", "0")...).expect(t, 200, ">"+logintoken.SubjectHeader, user, xds.ReasonHeader, "")
		}
	})

	delete(routes, "api")
	delete(routes, "forms")
	m.route(t, routes)
	servedBy("web", "GET", "/users/a")
	stillLimited()
}
