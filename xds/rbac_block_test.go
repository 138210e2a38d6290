package xds_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"

	"github.com/ztmesh/ztmesh/internal/net/jwtscan"
	"github.com/ztmesh/ztmesh/xds"
)

// userBlock returns a Block for users of a provider, as the control plane compiles it.
func userBlock(name, provider, subjectClaim string, subjects ...string) xds.Block {
	return xds.Block{Name: "shop/" + name, Issuer: "https://" + provider + ".example", Users: &xds.Users{
		Provider: provider, Claims: []xds.Claim{claim(xds.StringClaim, subjectClaim, subjects...)},
	}}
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

	conf := rulesConfig(newEcho(t), xds.Rule{Grant: "shop/all", Callers: xds.Callers{Any: true}})
	crowd := make([]string, 4000)
	for i := range crowd {
		crowd[i] = fmt.Sprint("u", i)
	}
	conf.Inbound[0].Blocks = []xds.Block{userBlock("mallory", "one", "sub", "mallory", odd), userBlock("oid", "two", "oid", "7")}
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

// TestUserBlockChangesOneResource checks that adding a Block for users leaves the listeners, the clusters and the JWT
// filter as they are, so that no connection drains and no request waits for keys.
func TestUserBlockChangesOneResource(t *testing.T) {
	conf := rulesConfig("127.0.0.1:1", xds.Rule{Grant: "shop/all", Callers: xds.Callers{Any: true}})
	instance := xds.Instance{ID: "i", Address: "127.0.0.1", Egress: "127.0.0.1", Secrets: xds.FromADS}
	before, err := xds.Build(conf, instance)
	check(t, err)
	conf.Inbound[0].Blocks = []xds.Block{userBlock("mallory", "one", "sub", "mallory")}
	after, err := xds.Build(conf, instance)
	check(t, err)
	var changed []string
	for _, r := range after.All() {
		if old := before.Get(r.Type, r.Name); old == nil || old.Version != r.Version {
			changed = append(changed, r.Name)
		}
	}
	if want := []string{xds.UserBlockName(conf.Workload, conf.Inbound[0].Name)}; !slices.Equal(changed, want) {
		t.Errorf("adding a Block changed the resources %q, want %q", changed, want)
	}
}

// TestLargeUserBlock checks that the filter for the largest Block stays small, and that it denies verified and unverified JWTs.
func TestLargeUserBlock(t *testing.T) {
	subjects := make([]string, 1024)
	for i := range subjects {
		subjects[i] = fmt.Sprint("u", i)
	}
	one := newSigner(t, "one")
	conf := rulesConfig(newApp(t), xds.Rule{Grant: "shop/all", Callers: xds.Callers{Any: true}})
	conf.Providers = []xds.Provider{provider("one", one.jwks())}
	conf.Inbound[0].Blocks = []xds.Block{userBlock("many", "one", "sub", subjects...)}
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
