package xds_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"

	"github.com/ztmesh/ztmesh/internal/net/jwtscan"
	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// TestBlocks checks that a Block overrides the rules and also denies health checks, and that the response
// names the Block.
func TestBlocks(t *testing.T) {
	callers := func(c xds.Callers) *xds.Callers { return &c }
	conf := xdstest.RulesConfig(newApp(t), xds.Rule{Grant: "shop/all", Callers: xds.Callers{Any: true}})
	free := conf.Inbound[0]
	conf.Inbound[0].Blocks = []xds.Block{
		{Name: "shop/web-is-bad", Callers: callers(xds.Callers{IDs: []string{id("shop/web")}})},
		{Name: "shop/far-is-bad", Callers: callers(xds.Callers{Prefixes: []string{xdstest.AccountPrefix("far")}})},
	}
	orders := testRules(t, conf, []requestCase{
		{request: ask("GET", "/x"), want: "block web-is-bad"},
		{request: ask("GET", xds.HealthPath), want: "block web-is-bad"},
		{request: ask("GET", "/a;b"), want: "block web-is-bad"},
		{request: ask("GET", "/x", "Authorization: Bearer x"), want: "block web-is-bad"},
		{caller: "far/stranger", request: ask("GET", "/x"), want: "block far-is-bad"},
		{caller: "shop/cart", request: ask("GET", "/x"), want: "200"},
		{caller: "ops/probe", request: ask("GET", xds.HealthPath), want: "200"},
	})
	conn, err := orders.dial(8080, orders.p.svid(t, id("shop/cart")), "http/1.1")
	check(t, err)
	defer conn.Close()
	for _, tt := range []struct {
		block xds.Block
		want  string
	}{
		{xds.Block{Name: "shop/td", Callers: callers(xds.Callers{Domains: []string{td}})}, "block td"},
		{xds.Block{Name: "shop/other", Callers: callers(xds.Callers{Domains: []string{"other.example"}})}, "200"},
		{xds.Block{Name: "shop/everybody"}, "block everybody"},
		{xds.Block{Name: "shop/any", Callers: callers(xds.Callers{Any: true})}, "block any"},
	} {
		next := *conf
		next.Inbound = []xds.Inbound{free}
		next.Inbound[0].Blocks = []xds.Block{tt.block}
		orders.apply(orders.build(&next).All()...)
		// Reuse an open connection, because the policy must apply to each request.
		if got := orders.deniedBy(exchange(conn, ask("GET", "/x"))); got != tt.want {
			t.Errorf("%s: got %s, want %s", tt.block.Name, got, tt.want)
		}
		// The proxy may lose the Block's filter before it has accepted the next policy.
		next.Inbound = []xds.Inbound{free}
		orders.apply(orders.build(&next).Get(xds.ExtensionType, xds.BlockName(conf.Workload, free.Name)))
		if got := orders.deniedBy(exchange(conn, ask("GET", "/x"))); got != tt.want {
			t.Errorf("%s without its filter: got %s, want %s", tt.block.Name, got, tt.want)
		}
	}
}

// authorized returns a request with an Authorization header for each value, in order.
func authorized(values ...string) string {
	return strings.TrimSuffix(ask("GET", "/"), "\r\n") + "Authorization: " + strings.Join(values, "\r\nAuthorization: ") + "\r\n\r\n"
}

// TestBlockWithoutVerification checks that a port that verifies no JWTs denies a blocked user's JWT in any form, and
// forwards all other Authorization headers unchanged. Package jwtscan must find the same users as the proxy.
func TestBlockWithoutVerification(t *testing.T) {
	const odd = "a\"b\\c/d\n\u00e9\u20ac\U0001F600]]%"
	one := newSigner(t, "one")
	token := func(edit ...any) string { return one.token(t, claims(edit...), nil) }
	verbatim := func(payload string) string { return "Bearer " + one.token(t, payload, nil) }
	mallory, alice := token("sub", "mallory"), token()
	parts := strings.Split(mallory, ".")

	conf := xdstest.RulesConfig(newEcho(t), xds.Rule{Grant: "shop/all", Callers: xds.Callers{Any: true}})
	crowd := make([]string, 4000)
	for i := range crowd {
		crowd[i] = fmt.Sprint("u", i)
	}
	conf.Inbound[0].Blocks = []xds.Block{xdstest.UserBlock("mallory", "one", "sub", "mallory", odd), xdstest.UserBlock("oid", "two", "oid", "7")}
	p := newPKI(t)
	c := newControl(t, p)
	orders := newProxy(t, p, c, conf)
	svid := p.svid(t, id("shop/web"))

	scan := func(values []string) bool {
		for _, claims := range jwtscan.Payloads(strings.Join(values, ",")) {
			if claims["iss"] == "https://one.example" && (claims["sub"] == "mallory" || claims["sub"] == odd) || claims["iss"] == "https://two.example" && claims["oid"] == "7" {
				return true
			}
		}
		return false
	}
	for name, values := range map[string][]string{
		"plain":                  {"Bearer " + mallory},
		"capitals":               {"bEARER " + mallory},
		"spaces and tabs":        {"Bearer \t  \t" + mallory},
		"no scheme":              {mallory},
		"another scheme":         {"Token " + mallory},
		"repeated, first":        {"Bearer " + mallory, "Bearer " + alice},
		"repeated, last":         {"Bearer " + alice, "Basic dTpw", "Bearer " + mallory},
		"many repeats":           slices.Concat(slices.Repeat([]string{"Bearer " + alice}, 40), []string{"Bearer " + mallory}, slices.Repeat([]string{"x"}, 40)),
		"combined with Basic":    {"Basic dTpw, Bearer " + mallory},
		"combined with a JWT":    {"Bearer " + alice + ",Bearer " + mallory},
		"joined by a dot":        {"Bearer " + alice + "." + mallory},
		"trailing text":          {"Bearer " + mallory + " x;y"},
		"padded":                 {"Bearer " + mallory + "=="},
		"each part padded":       {"Bearer " + strings.Join(parts, "=.") + "="},
		"quoted":                 {`Bearer token="` + mallory + `"`},
		"white space inside":     {"Bearer " + parts[0] + "." + parts[1][:9] + " \t\u00a0" + parts[1][9:] + "." + parts[2]},
		"after invalid UTF-8":    {"\xff\xfe " + mallory},
		"after many candidates":  {strings.Repeat("eyJhIjoiYiIsImMiOiJkIn0gICAg.", 1800) + mallory},
		"expired":                {"Bearer " + token("sub", "mallory", "exp", 1)},
		"a large payload":        {"Bearer " + token("sub", "mallory", "groups", crowd)},
		"special characters":     {"Bearer " + token("sub", odd)},
		"subjectClaim":           {"Bearer " + token("iss", "https://two.example", "oid", "7")},
		"escapes":                {verbatim(`{"iss":"https:\/\/one.example","s\u0075b":"m\u0061llory"}`)},
		"escaped Unicode":        {verbatim(`{"iss":"https://one.example","sub":"a\"b\\c\/d\n\u00E9\u20ac\ud83d\uDE00]]%"}`)},
		"white space in JSON":    {verbatim("\n {\"sub\" :\t\"mallory\" ,\r\n\"iss\": \"https://one.example\" }")},
		"after nested claims":    {verbatim(`{"a":{"sub":"x","b":["}","\\",{"iss":"y"}]},"c":"{[","sub":"mallory","iss":"https://one.example"}`)},
		"before a nested member": {verbatim(`{"sub":"mallory","iss":"https://one.example","act":{"sub":"alice"}}`)},
	} {
		if got := orders.deniedBy(orders.raw(8080, svid, authorized(values...))); !strings.HasPrefix(got, "block ") {
			t.Errorf("%s: got %s, want a denial by a Block", name, got)
		}
		if !scan(values) {
			t.Errorf("%s: jwtscan found no blocked user, want one", name)
		}
	}
	for name, values := range map[string][]string{
		"an API key":             {"Bearer key-of-the-application"},
		"Basic":                  {"Basic dTpw"},
		"a malformed JWT":        {"Bearer a.b.c"},
		"another user":           {"bearer   " + alice},
		"expired":                {"Bearer " + token("exp", 1)},
		"repeated":               {"Bearer " + alice, "Bearer key", "Bearer " + alice},
		"another issuer":         {"Bearer " + token("iss", "https://three.example", "sub", "mallory")},
		"no subject":             {"Bearer " + token("sub", nil)},
		"a longer subject":       {"Bearer " + token("sub", "mallory2")},
		"a list as the subject":  {"Bearer " + token("sub", []string{"mallory"})},
		"sub, not subjectClaim":  {"Bearer " + token("iss", "https://two.example", "sub", "7")},
		"a number":               {"Bearer " + token("iss", "https://two.example", "oid", 7)},
		"two half matches":       {"Bearer " + alice, "Bearer " + token("iss", "https://two.example", "sub", "mallory")},
		"a nested subject":       {verbatim(`{"sub":"alice","iss":"https://one.example","act":{"sub":"mallory"}}`)},
		"a subject in a string":  {verbatim(`{"sub":"alice","iss":"https://one.example","name":"\",\"sub\":\"mallory"}`)},
		"a value that is a name": {verbatim(`{"iss":"https://one.example","a":"sub","mallory":"x","sub":null,"b":"mallory"}`)},
		"an unfinished string":   {verbatim(`{"` + strings.Repeat(`\u`, 20_000))},
		"deep nesting":           {verbatim(`{"a":` + strings.Repeat("[", 40_000) + `"b"`)},
	} {
		got := orders.raw(8080, svid, authorized(values...))
		if want := strings.Join(values, ","); got.status != 200 || got.receivedHeader("authorization") != want {
			t.Errorf("%s: got status %d and the header %.80q, want 200 and %.80q", name, got.status, got.receivedHeader("authorization"), want)
		}
		if scan(values) {
			t.Errorf("%s: jwtscan found a blocked user, want none", name)
		}
	}

	orders.raw(8080, svid, ask("GET", "/", "X-Request-Id: blocked", "Authorization: Bearer "+alice+", Bearer "+token("iss", "https://two.example", "oid", "7")))
	var e *accesslogv3.HTTPAccessLogEntry
	orders.until(func() bool { e = c.logged("blocked"); return e != nil })
	got := fmt.Sprint(result(e, "zt_userblock_enforced_effective_policy_id"), " ", xds.ReadLogged(e).Provider, " ", xds.LoggedClaim(e, "two", "oid"))
	if want := "block:shop/oid two 7"; got != want {
		t.Errorf("the decision log has the Block, provider and subject %q, want %q", got, want)
	}
}

// TestLargeUserBlock checks that the filter for the largest Block stays small, and that it denies verified and unverified JWTs.
func TestLargeUserBlock(t *testing.T) {
	subjects := make([]string, 1024)
	for i := range subjects {
		subjects[i] = fmt.Sprint("u", i)
	}
	one := newSigner(t, "one")
	conf := xdstest.RulesConfig(newApp(t), xds.Rule{Grant: "shop/all", Callers: xds.Callers{Any: true}})
	conf.Providers = []xds.Provider{xdstest.Provider("one", one.jwks())}
	conf.Inbound[0].Blocks = []xds.Block{xdstest.UserBlock("many", "one", "sub", subjects...)}
	orders := testRules(t, conf, []requestCase{
		{name: "verified", request: authorized("Bearer " + one.token(t, claims("sub", "u1023"), nil)), want: "block many"},
		{name: "unverified", request: authorized("Token " + one.token(t, claims("sub", "u1023"), nil)), want: "block many"},
		{name: "another user", request: authorized("Bearer " + one.token(t, claims("sub", "u1024"), nil)), want: "200"},
	})
	filter := orders.build(conf).Get(xds.ExtensionType, xds.UserBlockName(conf.Workload, conf.Inbound[0].Name))
	if size := len(filter.Body.GetValue()); size > 1<<20 {
		t.Errorf("the filter for %d subjects has %d bytes, want at most 1 MiB", len(subjects), size)
	}
}
