package xds_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// users returns a rule for users of provider one.
func users(grant string, edit func(*xds.Users)) xds.Rule {
	u := &xds.Users{Provider: "one"}
	if edit != nil {
		edit(u)
	}
	return xds.Rule{
		Grant: "shop/" + grant, Callers: xdstest.ByWeb(), Conditions: xds.Conditions{Users: u},
		Paths: []xds.Path{{Value: "/" + grant, Kind: xds.Exact}},
	}
}

func withClaims(cs ...xds.Claim) func(*xds.Users) { return func(u *xds.Users) { u.Claims = cs } }

// TestUsers checks that claims are compared by value and type.
func TestUsers(t *testing.T) {
	one, two := newSigner(t, "one"), newSigner(t, "two")
	conf := xdstest.RulesConfig(newApp(t),
		users("any", nil),
		users("sub", withClaims(xdstest.Claim(xds.StringClaim, "sub", "alice", "bob"))),
		users("nested", withClaims(xdstest.Claim(xds.StringClaim, "realm role", "ops"))),
		users("odd", withClaims(xdstest.Claim(xds.StringClaim, "https://x.example/role", "ops"))),
		users("list", withClaims(xdstest.Claim(xds.ListClaim, "groups", "sre", "dba"))),
		users("yes", withClaims(xdstest.Claim(xds.BooleanClaim, "verified", "true"))),
		users("text", withClaims(xdstest.Claim(xds.StringClaim, "level", "5", "true", `["sre"]`, "-"))),
		users("two", withClaims(xdstest.Claim(xds.StringClaim, "dept", "ops", "dev"), xdstest.Claim(xds.StringClaim, "site", "b", "c", "d"), xdstest.Claim(xds.StringClaim, "sub", "alice"))),
		users("age", func(u *xds.Users) { u.MaxAge = time.Hour }),
		users("free", nil),
	)
	conf.Inbound[0].Rules[9].Users = nil
	for i := range 20 { // rules that only differ in a claim
		r := users("flat", withClaims(xdstest.Claim(xds.StringClaim, "sub", fmt.Sprint("u", i))))
		r.Grant = fmt.Sprint("shop/flat-", i)
		conf.Inbound[0].Rules = append(conf.Inbound[0].Rules, r)
	}
	conf.Providers = []xds.Provider{xdstest.Provider("one", one.jwks()), xdstest.Provider("two", two.jwks())}
	conf.Inbound[0].Blocks = []xds.Block{{Name: "shop/mallory", Users: &xds.Users{
		Provider: "one", Claims: []xds.Claim{xdstest.Claim(xds.StringClaim, "sub", "mallory", "5")},
	}}}

	bearer := func(edit ...any) string { return "Authorization: Bearer " + one.token(t, claims(edit...), nil) }
	now := time.Now()
	other := "Authorization: Bearer " + two.token(t, claims("iss", "https://two.example"), nil)
	var cases []requestCase
	add := func(path, want string, headers ...string) {
		cases = append(cases, requestCase{name: fmt.Sprintf("%s (case %d)", path, len(cases)), request: ask("GET", path, headers...), want: want})
	}
	add("/any", "200", bearer())
	add("/any", "default-deny")
	add("/any", "default-deny", other)
	add("/any", "401", "Authorization: Bearer x")
	add("/free", "200")
	add("/free", "200", bearer())
	add("/free", "401", "Authorization: Bearer x")
	add("/sub", "200", bearer())
	add("/sub", "200", bearer("sub", "bob"))
	add("/sub", "default-deny", bearer("sub", "carol"))
	add("/sub", "default-deny", bearer("sub", nil))
	add("/sub", "default-deny", other)
	add("/nested", "200", bearer("realm", map[string]any{"role": "ops"}))
	add("/nested", "default-deny", bearer("realm", map[string]any{"role": []string{"ops"}}))
	add("/nested", "default-deny", bearer("realm role", "ops"))
	add("/nested", "default-deny", bearer("realm", "ops"))
	add("/odd", "200", bearer("https://x.example/role", "ops"))
	add("/odd", "default-deny", bearer("https://x.example/role", "dev"))
	add("/list", "200", bearer("groups", []string{"x", "dba"}))
	add("/list", "default-deny", bearer("groups", []string{"x"}))
	add("/list", "default-deny", bearer("groups", "sre"))
	add("/list", "default-deny", bearer("groups", `["sre"]`))
	add("/list", "default-deny", bearer("groups", []any{[]string{"sre"}}))
	add("/yes", "200", bearer("verified", true))
	add("/yes", "default-deny", bearer("verified", false))
	add("/yes", "default-deny", bearer("verified", "true"))
	add("/yes", "default-deny", bearer("verified", 1))
	add("/text", "200", bearer("level", "5"))
	add("/text", "200", bearer("level", "true"))
	add("/text", "200", bearer("level", `["sre"]`))
	add("/text", "200", bearer("level", "-"))
	add("/text", "default-deny", bearer("level", 5))
	add("/text", "default-deny", bearer("level", true))
	add("/text", "default-deny", bearer("level", []string{"sre"}))
	add("/text", "default-deny", bearer())
	add("/two", "200", bearer("dept", "dev", "site", "d"))
	add("/two", "default-deny", bearer("dept", "dev", "site", "e"))
	add("/two", "default-deny", bearer("dept", "x", "site", "d"))
	add("/two", "default-deny", bearer("dept", "dev", "site", "d", "sub", "bob"))
	add("/age", "200", bearer("auth_time", now.Unix()-10))
	add("/age", "default-deny", bearer("auth_time", now.Unix()-3660))
	add("/age", "default-deny", bearer("auth_time", fmt.Sprint(now.Unix())))
	add("/age", "200", bearer("auth_time", float64(now.Unix()-10)+0.5))
	add("/age", "default-deny", bearer("auth_time", true))
	add("/age", "default-deny", bearer("auth_time", []int64{now.Unix()}))
	add("/age", "default-deny", bearer("auth_time", 1e300))
	add("/age", "default-deny", bearer())
	add("/age", "default-deny")
	add("/flat", "200", bearer("sub", "u17"))
	add("/flat", "default-deny", bearer("sub", "u20"))
	add("/free", "block mallory", bearer("sub", "mallory"))
	add("/free", "block mallory", bearer("sub", "5"))
	add("/free", "401", bearer("sub", 5)) // a subject must be a string (RFC 7519, section 4.1.2)
	add("/free", "200", "Authorization: Bearer "+two.token(t, claims("iss", "https://two.example", "sub", "mallory"), nil))
	testRules(t, conf, cases)
}

// windowAround returns a window from now-d to now+d. If days is true, the window is restricted to the weekday
// on which it starts.
func windowAround(t *testing.T, zone string, now time.Time, d time.Duration, days bool) xds.Window {
	t.Helper()
	loc, err := time.LoadLocation(zone)
	check(t, err)
	start, end := now.In(loc).Add(-d), now.In(loc).Add(d)
	w := xds.Window{Zone: zone, Start: start.Hour()*60 + start.Minute(), End: end.Hour()*60 + end.Minute()}
	if days {
		w.Days = []time.Weekday{start.Weekday()}
	}
	return w
}

// TestContext checks conditions on headers, source addresses, time and CEL. A missing value or an expression
// that fails to evaluate must not match.
func TestContext(t *testing.T) {
	now := time.Now()
	rule := func(name string, c xds.Conditions) xds.Rule {
		return xds.Rule{Grant: "shop/" + name, Callers: xdstest.ByWeb(), Conditions: c, Paths: []xds.Path{{Value: "/" + name, Kind: xds.Rest}}}
	}
	window := func(ws ...xds.Window) xds.Conditions { return xds.Conditions{Windows: ws} }
	otherDay := func(w xds.Window) xds.Window { // the same window on another day
		w.Days = []time.Weekday{(w.Days[0] + 3) % 7}
		return w
	}
	late := windowAround(t, "UTC", now.Add(4*time.Hour), time.Hour, false)
	cel := func(s string) xds.Conditions { return xds.Conditions{CEL: s} }
	conf := xdstest.RulesConfig(newApp(t),
		rule("header", xds.Conditions{Headers: []xds.Header{{Name: "x-team", Values: []string{"a", "b"}}, {Name: "x-env", Values: []string{"prod"}}}}),
		rule("joined", xds.Conditions{Headers: []xds.Header{{Name: "x-team", Values: []string{"a,b"}}}}),
		rule("here", xds.Conditions{Sources: []string{"10.0.0.0/8", "127.0.0.0/8"}}),
		rule("there", xds.Conditions{Sources: []string{"10.0.0.0/8", "2001:db8::/32"}}),
		rule("before", xds.Conditions{Until: now.Add(time.Hour)}),
		rule("after", xds.Conditions{Until: now.Add(-time.Second)}),
		rule("now", window(late, windowAround(t, "Asia/Kolkata", now, time.Hour, true))),
		rule("berlin", window(windowAround(t, "Europe/Berlin", now, 11*time.Hour, true))),
		rule("always", window(xds.Window{Zone: "UTC", Start: 0, End: 1440})),
		rule("later", window(late)),
		rule("otherday", window(otherDay(windowAround(t, "America/New_York", now, 11*time.Hour, true)))),
		rule("nowhere", window(xds.Window{Zone: "Mars/Olympus", Start: 0, End: 1440})),
		rule("cel", cel(`request.headers["x-n"] == "1" && request.method in ["GET", "PUT"] && request.url_path.startsWith("/cel/") && size(request.query) < 4`)),
		rule("caller", cel(`connection.uri_san_peer_certificate == "`+id("shop/web")+`" && request.host == "`+xdstest.OrdersHost+`"`)),
		rule("has", cel(`has(request.headers.absent) || "x-n" in request.headers`)),
		rule("err", cel(`request.headers["x-n"] == "1" || request.headers["x-m"] == "1"`)),
		rule("hour", cel(`request.time.getHours("UTC") >= 0 && request.time > timestamp("2020-01-01T00:00:00Z") && request.time + duration("1h") > request.time && request.time.getDayOfWeek("Asia/Tokyo") < 7`)),
		rule("all", xds.Conditions{
			Headers: []xds.Header{{Name: "x-team", Values: []string{"a"}}}, Sources: []string{"127.0.0.0/8"},
			Until: now.Add(time.Hour), CEL: `request.method == "GET"`, Windows: []xds.Window{{Zone: "UTC", Start: 0, End: 1440}},
		}),
	)
	// If two rules have the same caller, path and method, the proxy tries them in order.
	for _, v := range []string{"one", "two"} {
		r := rule("both", xds.Conditions{Headers: []xds.Header{{Name: "x-v", Values: []string{v}}}})
		r.Grant = "shop/both-" + v
		conf.Inbound[0].Rules = append(conf.Inbound[0].Rules, r)
	}
	var cases []requestCase
	add := func(want, path string, headers ...string) {
		cases = append(cases, requestCase{name: fmt.Sprint(path, " ", headers), request: ask("GET", path, headers...), want: want})
	}
	const no = "default-deny"
	add("200", "/header", "X-Team: b", "x-env: prod")
	add("200", "/header", "X-Team:  b  ", "x-env: prod")
	add(no, "/header", "X-Team: b")
	add(no, "/header")
	add(no, "/header", "X-Team: B", "x-env: prod")
	add(no, "/header", "X-Team: a", "X-Team: b", "x-env: prod")
	add(no, "/header", "X-Team: c", "x-env: prod")
	add(no, "/header", "X-Team:", "x-env: prod")
	add("200", "/joined", "X-Team: b", "X-Team: a") // ask puts the last header first
	add("200", "/joined", "X-Team: a,b")
	add(no, "/joined", "X-Team: a, b")
	add("200", "/here", "X-Forwarded-For: 192.0.2.1")
	add(no, "/there")
	add(no, "/there", "X-Forwarded-For: 10.0.0.1")
	add("200", "/before")
	add(no, "/after")
	add("200", "/now")
	add("200", "/berlin")
	add("200", "/always")
	add(no, "/later")
	add(no, "/otherday")
	add(no, "/nowhere")
	add("200", "/cel/x?a=b", "x-n: 1")
	add(no, "/cel/x?a=bc", "x-n: 1")
	add(no, "/cel", "x-n: 1")
	add(no, "/cel/x")
	add("200", "/caller")
	add("200", "/has", "x-n: 1")
	add(no, "/has")
	add("200", "/err", "x-n: 1")
	add("200", "/err", "x-m: 1")
	add(no, "/err")
	add("200", "/hour")
	add("200", "/all", "x-team: a")
	add(no, "/all")
	add("200", "/both", "x-v: one")
	add("200", "/both", "x-v: two")
	add(no, "/both", "x-v: three")
	testRules(t, conf, cases)
}
