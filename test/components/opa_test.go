//go:build components

package components_test

import (
	"encoding/json"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
)

// opa is Open Policy Agent with its Envoy plugin.
type opa struct {
	*zttest.Process
	t *testing.T
}

// newOPA runs OPA with these policy and data files.
func newOPA(t *testing.T, address string, files ...string) *opa {
	t.Helper()
	p := start(t, "opa-envoy-plugin", append([]string{
		"run", "--server", "--skip-version-check", "--addr", "unix://" + filepath.Join(mesh.ShortDir(t), "api"),
		"--set", "plugins.envoy_ext_authz_grpc.addr=" + address,
		"--set", "plugins.envoy_ext_authz_grpc.path=ztmesh/authz/decision",
		"--set", "decision_logs.console=true",
	}, files...)...)
	waitListening(t, address)
	return &opa{p, t}
}

// opaInput is the input that OPA's policy received for a request.
type opaInput struct {
	Attributes struct {
		Source, Destination struct{ Principal string }
		Request             struct {
			HTTP struct {
				Method, Path, Host string
				Headers            map[string]string
			}
		}
		MetadataContext struct {
			FilterMetadata map[string]map[string]map[string]any
		}
	}
	Body map[string]any `json:"parsed_body"`
}

// inputs returns the inputs in OPA's decision log. OPA writes each entry before it responds.
func (o *opa) inputs() []opaInput {
	o.t.Helper()
	log, err := os.ReadFile(o.Log())
	check(o.t, err)
	var out []opaInput
	for line := range strings.Lines(string(log)) {
		var entry struct {
			DecisionID string    `json:"decision_id"`
			Input      *opaInput // nil if the plugin could not parse the request and rejected it itself
		}
		if json.Unmarshal([]byte(line), &entry) == nil && entry.DecisionID != "" && entry.Input != nil {
			out = append(out, *entry.Input)
		}
	}
	return out
}

// docExample returns the external authorizer's code blocks in docs/reference/kinds/grant.md, keyed by language.
func docExample(t *testing.T) map[string]string {
	t.Helper()
	text, err := os.ReadFile(filepath.Join("..", "..", "docs", "reference", "kinds", "grant.md"))
	check(t, err)
	_, section, _ := strings.Cut(string(text), "\n## External authorizer\n")
	out := map[string]string{}
	for _, m := range regexp.MustCompile("(?s)```([a-z]+)\n(.*?)```").FindAllStringSubmatch(section, -1) {
		out[m[1]] = m[2]
	}
	return out
}

// file writes a file and returns its path.
func file(t *testing.T, name, content string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), name)
	check(t, os.WriteFile(path, []byte(content), 0o600))
	return path
}

// opaExample is a running mesh built from the example in the documentation.
type opaExample struct {
	m         *mesh.Mesh
	op        *provider
	authority string // the address for OPA to listen on
	policy    string // the path of the policy file
	web       *caller
}

func newOPAExample(t *testing.T) *opaExample {
	t.Helper()
	m, docs := mesh.New(t, mesh.Config{}), docExample(t)
	a := &opaExample{m: m, authority: m.Loopback() + ":9191", policy: file(t, "policy.rego", docs["rego"])}
	a.op = newProvider(t, m.Loopback()+":9998")
	m.Apply(strings.NewReplacer(
		"127.0.0.1:9080", newApp(t, m), "127.0.0.1:9191", a.authority, "timeout: 1s", "timeout: 3s",
		"https://login.example/keys", a.op.JWKSURI, "https://login.example/", a.op.Issuer,
	).Replace(docs["yaml"]) + exception("plaintext-jwks", "") + exception("reserved-address", ", peers: [127.0.0.0/8]"))
	m.Run("shop/orders")
	a.web = newCaller(t, m, "shop/web")
	return a
}

const (
	deniedByOPA = "ext_authz_denied"
	noAnswer    = "ext_authz_error"
)

// order sends a request for an order with this amount.
func (a *opaExample) order(amount any, headers ...string) answer {
	return a.web.call("POST", "/orders", fmt.Sprintf(`{"amount":%v}`, amount), append(headers, "Content-Type", "application/json")...)
}

// TestOPA checks that the example in the documentation behaves as described. OPA is consulted only if a grant
// allows the request, so it can only deny. OPA receives verified identities. While OPA is down, all requests
// are denied.
func TestOPA(t *testing.T) {
	t.Parallel()
	a := newOPAExample(t)
	if got := a.web.call("GET", "/orders/7", ""); got.status != 403 || got.reason != noAnswer || got.got != nil {
		t.Errorf("a request while OPA is not running: got %+v, want 403 with the reason %s", got, noAnswer)
	}
	o := newOPA(t, a.authority, a.policy)
	a.m.Until("OPA is asked", func() bool { return a.web.call("GET", "/orders/7", "").status == 200 })
	user := bearer(a.op.login("id1", "web").ID)
	a.m.Until("the keys are there", func() bool { return a.order(1, user...).status == 200 })
	body := func(n int) string { return strings.Repeat("x", n) }

	for _, c := range []struct {
		what   string
		got    answer
		status int
		reason string
		limit  []string // the X-Order-Limit header that the application receives
	}{
		{"a small order", a.order(100), 200, "", []string{"100"}},
		{"a large one", a.order(101), 403, deniedByOPA, nil},
		{"a large one of a user", a.order(101, user...), 200, "", []string{"1000"}},
		{"too large a one of a user", a.order(1001, user...), 403, deniedByOPA, nil},
		{"one that is none", a.order("null"), 403, deniedByOPA, nil},
		{"a forged limit", a.order(100, "X-Order-Limit", "9"), 200, "", []string{"100"}},
		{"a body that is no JSON", a.web.call("POST", "/orders", "{", "Content-Type", "application/json"), 400, "", nil}, // rejected by the plugin itself
		{"the longest body", a.web.call("GET", "/orders/7", body(1024)), 200, "", nil},
		{"a longer one", a.web.call("GET", "/orders/longer", body(1025)), 413, "", nil},
		{"no grant: another method", a.web.call("DELETE", "/orders/ungranted", ""), 403, "rbac_access_denied_matched_policy[default-deny]", nil},
		{"no grant: another path", a.web.call("GET", "/ungranted", ""), 403, "rbac_access_denied_matched_policy[default-deny]", nil},
		{"no grant: not a user", a.web.call("POST", "/orders/ungranted/refund", ""), 403, "rbac_access_denied_matched_policy[default-deny]", nil},
		{"a token that does not verify", a.web.call("GET", "/orders/ungranted", "", bearer("x.y.z")...), 401, "", nil},
	} {
		if c.got.status != c.status || c.got.reason != c.reason || (c.got.got != nil) != (c.status == 200) {
			t.Errorf("%s: %+v, want %d %s", c.what, c.got, c.status, c.reason)
			continue
		}
		if c.got.got != nil && !slices.Equal(c.got.got.Header["X-Order-Limit"], c.limit) {
			t.Errorf("%s: the application received the headers %v, want X-Order-Limit %v", c.what, c.got.got.Header, c.limit)
		}
	}
	a.checkInputs(o)

	o.Kill()
	if got := a.order(1); got.status != 403 || got.reason != noAnswer || got.got != nil {
		t.Errorf("a request after OPA was killed: got %+v, want 403 with the reason %s", got, noAnswer)
	}
	newOPA(t, a.authority, a.policy)
	a.m.Until("OPA is asked again", func() bool { return a.order(1).status == 200 })
}

// checkInputs checks which requests were sent to OPA, and the input that OPA received for them.
func (a *opaExample) checkInputs(o *opa) {
	t := o.t
	t.Helper()
	users, bodies := 0, 0
	for _, q := range o.inputs() {
		if http := q.Attributes.Request.HTTP; strings.Contains(http.Path, "ungranted") || strings.Contains(http.Path, "longer") {
			t.Errorf("OPA was asked about %s %s, which should have been rejected before", http.Method, http.Path)
		}
		if by := q.Attributes; by.Source.Principal != "spiffe://shop.example/ns/shop/sa/web" ||
			by.Destination.Principal != "spiffe://shop.example/ns/shop/sa/orders" {
			t.Errorf("OPA's input has the caller %q and the callee %q, want web and orders", by.Source.Principal, by.Destination.Principal)
		}
		if q.Attributes.MetadataContext.FilterMetadata["envoy.filters.http.jwt_authn"]["p_corp"]["sub"] == "id1" {
			users++
		}
		if q.Body["amount"] != nil {
			bodies++
		}
	}
	if users < 3 || bodies < 5 {
		t.Errorf("OPA's inputs had %d users and %d bodies, want at least 3 and 5", users, bodies)
	}
}

// TestOPAMisbehaves checks that a request is denied if OPA responds too late, or if its response would modify
// a part of the request that the grant depends on.
func TestOPAMisbehaves(t *testing.T) {
	t.Parallel()
	a := newOPAExample(t)
	silent, err := net.Listen("tcp", a.m.Loopback()+":0") // accepts connections and never responds
	check(t, err)
	defer silent.Close()
	newOPA(t, a.authority, filepath.Join("testdata", "misbehaves.rego"),
		file(t, "data.json", fmt.Sprintf(`{"silent": "http://%s/"}`, silent.Addr())))
	a.m.Until("OPA is asked", func() bool { return a.web.call("GET", "/orders/yes", "").status == 200 })
	for name, want := range map[string]struct {
		status int
		reason string
	}{
		"path":              {500, ""},
		"method":            {500, ""},
		"authority":         {500, ""},
		"host":              {500, ""},
		"undeclared":        {500, ""},
		"undeclared-beside": {500, ""},
		"original":          {500, ""},
		"identity":          {500, ""},
		"removal":           {500, ""},
		"query":             {403, "rbac_access_denied_matched_policy[external]"},
		"query-removal":     {403, "rbac_access_denied_matched_policy[external]"},
		"slow":              {403, noAnswer},
		"nonsense":          {403, noAnswer},
		"nothing":           {403, noAnswer},
		"no-such-answer":    {403, noAnswer},
		"no-saying-200":     {200, ""}, // OPA's own response; the request does not reach the application
	} {
		got := a.web.call("GET", "/orders/"+name+"?a=b", "")
		if got.status != want.status || got.reason != want.reason || got.got != nil {
			t.Errorf("%s: %+v, want %d %s", name, got, want.status, want.reason)
		}
	}
	if got := a.web.call("GET", "/orders/yes?a=%41&b", ""); got.got == nil || got.got.URI != "/orders/yes?a=%41&b" {
		t.Errorf("a request that OPA allows: got %+v, want the path unchanged", got)
	}
}
