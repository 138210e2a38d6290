package gatewayapi

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/rapidtest"
)

// candidate is one match of a route. Its rule redirects to a path that identifies it.
type candidate struct {
	host, path        string
	exact, get, query bool
	headers           []string
}

func (c candidate) rule(id int) string {
	match := fmt.Sprintf("path: {type: %s, value: %s}, headers: [", map[bool]string{true: "Exact", false: "PathPrefix"}[c.exact], c.path)
	for _, name := range c.headers {
		match += "{name: " + strings.ToUpper(name) + ", value: v}, "
	}
	match += "]" + map[bool]string{true: ", method: GET"}[c.get] + map[bool]string{true: ", queryParams: [{name: q, value: v}]"}[c.query]
	return fmt.Sprintf("{matches: [{%s}], filters: [{type: RequestRedirect, requestRedirect: {path: {type: ReplaceFullPath, replaceFullPath: /%d}}}]}", match, id)
}

// rank returns the API's criteria of precedence, or nil if the match does not apply to a request.
func (c candidate) rank(r candidate) []int {
	suffix, wild := strings.CutPrefix(c.host, "*")
	if c.host != "" && c.host != r.host && (!wild || !strings.HasSuffix(r.host, suffix)) || c.get && !r.get || c.query && !r.query ||
		c.path != r.path && (c.exact || !strings.HasPrefix(r.path, strings.TrimSuffix(c.path, "/")+"/")) ||
		slices.ContainsFunc(c.headers, func(name string) bool { return !slices.Contains(r.headers, name) }) {
		return nil
	}
	one := map[bool]int{true: 1}
	return []int{len(suffix), one[c.exact], len(c.path), one[c.get], len(c.headers), one[c.query]}
}

// TestPrecedence compares the evaluator's choice among the derived documents with the order that the API specifies.
func TestPrecedence(t *testing.T) {
	rapidtest.Check(t, func(t *rapid.T) {
		draw := func(host string) candidate {
			return candidate{
				host, rapid.SampledFrom([]string{"/", "/a", "/ab", "/a/b", "/a/b/c"}).Draw(t, "path"), rapid.Bool().Draw(t, "exact"), rapid.Bool().Draw(t, "get"),
				rapid.Bool().Draw(t, "query"), rapid.SampledFrom([][]string{nil, {"x-a"}, {"x-b"}, {"x-a", "x-b"}}).Draw(t, "headers"),
			}
		}
		var all []candidate
		var routes []string
		for _, name := range rapid.Permutation([]string{"a", "b", "c", "d"}).Draw(t, "names") {
			host := rapid.SampledFrom([]string{"", "*.example", "*.b.example", "a.b.example"}).Draw(t, "host")
			var rules []string
			for range rapid.IntRange(1, 4).Draw(t, "rules") {
				all = append(all, draw(host))
				rules = append(rules, all[len(all)-1].rule(len(all)-1))
			}
			routes = append(routes, httpRoute("shop/"+name, onHTTP, strings.TrimPrefix("'"+host+"'", "''"), rules...))
		}
		w := &world{t: t, objects: Manifests{}}
		w.put(append(routes, public(plainListener))...)
		for range 40 {
			r := draw(rapid.SampledFrom([]string{"a.b.example", "c.b.example", "b.example", "a.test"}).Draw(t, "host"))
			var best []int
			var want, got string
			for i, c := range all {
				if rank := c.rank(r); slices.Compare(rank, best) > 0 {
					best, want = rank, fmt.Sprint("/", i)
				}
			}
			var headers []policy.Header
			for _, name := range r.headers {
				headers = append(headers, policy.Header{Name: name, Value: "v"})
			}
			if routed, err := w.route("public", map[bool]string{true: "GET", false: "PUT"}[r.get], "http://"+r.host+r.path+map[bool]string{true: "?q=v"}[r.query], headers...); err == nil {
				got = routed.Redirect.Path
			}
			if got != want {
				t.Fatalf("%+v goes to %q, want %q:\n%s", r, got, want, strings.Join(routes, "\n"))
			}
		}
	})
}

func TestGRPCMethods(t *testing.T) {
	w := newWorld(t)
	w.put("GRPCRoute shop/r {" + onPublic + ", rules: [{}, {matches: [{method: {method: Get}}], " + toV1 + "}, {matches: [{method: {service: a.B}}], " + toV2 + "}, " +
		"{matches: [{method: {service: a.B, method: Put}}], " + toV1 + "}]}")
	w.wantRouted("http://a.example/a.B/Put", "shop/web:v1", "http://a.example/a.B/Get", "shop/web:v2", "http://a.example/a.C/Get", "shop/web:v1", "http://a.example/a.C/Put", "500")
}

// TestSettingsWithoutBackend checks that a rule stays valid, whatever it sets, when its Service is missing.
func TestSettingsWithoutBackend(t *testing.T) {
	w := newWorld(t)
	w.put(httpRoute("shop/r", onPublic, "", below("/a/", toV1+", timeouts: {request: 2s, backendRequest: 2s}, retry: {attempts: 1, codes: [503], backoff: 10ms}, filters: ["+
		"{type: URLRewrite, urlRewrite: {path: {type: ReplacePrefixMatch, replacePrefixMatch: ''}}}, {type: CORS, cors: {allowOrigins: ['https://b.example']}}, "+
		"{type: RequestHeaderModifier, requestHeaderModifier: {set: [{name: X-A, value: b}]}}]")))
	w.wantRouted("https://a.example/a", "shop/web:v1")
	w.put("Service shop/v1")
	w.wantStatus("HTTPRoute shop/r", "Accepted=True", "ResolvedRefs=False BackendNotFound")
	w.wantRouted("https://a.example/a", "500")
}

func TestRuleWithoutWeightsKeepsStreams(t *testing.T) {
	w := newWorld(t)
	w.put(httpRoute("shop/r", onPublic, "a.example", below("/", "backendRefs: [{name: v1, port: 80, weight: 0}]")))
	w.wantRouted("https://a.example/", "500")
	open := policy.Request{Method: "GET", Authority: "a.example", Path: "/", Service: spec.Ref{Namespace: "shop", Name: "web"}, Port: "http"}
	if !w.index.Forwards(spec.Ref{Namespace: "edge", Name: "public"}, open) {
		t.Error("the backend's open streams would end")
	}
}
