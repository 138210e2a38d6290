package policy

import (
	"encoding/json"
	"fmt"
	"net/netip"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"
	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/rapidtest"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

var noon = time.Date(2026, 6, 1, 12, 0, 0, 0, time.UTC)

func oneOf(values ...string) *ztv1.Strings { return &ztv1.Strings{Values: values} }

func reasonsOf(list []unmet) string {
	return strings.Join(stringsOf(list, func(u unmet) string { return u.reason }), "; ")
}

// bearer returns a valid token from the provider corp. claims is a JSON object.
func bearer(t *testing.T, claims string) Token {
	t.Helper()
	token := Token{State: TokenValid, Provider: "corp"}
	if err := json.Unmarshal([]byte(claims), &token.Claims); err != nil {
		t.Fatal(err)
	}
	return token
}

var corp = &Provider{Name: "corp", Claims: map[string]Claim{
	"groups": {"groups", []string{"groups"}, ListClaim},
	"team":   {"team", []string{"org", "team"}, StringClaim},
	"staff":  {"staff", []string{"staff"}, BooleanClaim},
}}

func TestUsers(t *testing.T) {
	users := func(change func(*ztv1.Users)) *ztv1.Users {
		u := &ztv1.Users{Provider: "corp"}
		change(u)
		return u
	}
	claim := func(name string, values ...string) *ztv1.Users {
		return users(func(u *ztv1.Users) { u.Claims = map[string]*ztv1.Strings{name: oneOf(values...)} })
	}
	recent := users(func(u *ztv1.Users) { u.MaxAge = durationpb.New(time.Minute) })
	at := func(seconds int64) string { return fmt.Sprintf(`{"auth_time": %d}`, noon.Unix()+seconds) }
	for _, c := range []struct {
		what  string
		users *ztv1.Users
		token Token
		want  string // empty if the token matches
	}{
		{"any user", users(func(*ztv1.Users) {}), bearer(t, `{}`), ""},
		{"no token", users(func(*ztv1.Users) {}), Token{}, "requires a user from corp, but the request has no valid JWT"},
		{"invalid token", users(func(*ztv1.Users) {}), Token{State: TokenInvalid, Provider: "corp"}, "requires a user from corp, but the request has no valid JWT"},
		{"another provider", users(func(*ztv1.Users) {}), Token{State: TokenValid, Provider: "acme"}, "requires a user from corp, but the JWT is from acme"},
		{"sub", users(func(u *ztv1.Users) { u.Subjects = []string{"a", "b"} }), bearer(t, `{"sub": "b"}`), ""},
		{
			"another sub", users(func(u *ztv1.Users) { u.Subjects = []string{"a", "b"} }), bearer(t, `{"sub": "c"}`),
			"requires a user from corp with sub in [a, b], but the JWT has [c]",
		},
		{"list", claim("groups", "sre", "dba"), bearer(t, `{"groups": ["x", "sre"]}`), ""},
		{"list without the value", claim("groups", "sre"), bearer(t, `{"groups": ["dev"]}`), "requires a user from corp with groups in [sre], but the JWT has [dev]"},
		{"empty list", claim("groups", "sre"), bearer(t, `{"groups": []}`), "requires a user from corp with groups in [sre], but the JWT has []"},
		{"string instead of a list", claim("groups", "sre"), bearer(t, `{"groups": "sre"}`), "requires a user from corp with groups in [sre], but in the JWT that claim is missing or has the wrong type"},
		{"items of another type", claim("groups", "1"), bearer(t, `{"groups": [1, ["1"], null]}`), "requires a user from corp with groups in [1], but the JWT has []"},
		{"nested", claim("team", "a"), bearer(t, `{"org": {"team": "a"}}`), ""},
		{"not nested", claim("team", "a"), bearer(t, `{"org": "a", "team": "a"}`), "requires a user from corp with team in [a], but in the JWT that claim is missing or has the wrong type"},
		{"list instead of a string", claim("team", "a"), bearer(t, `{"org": {"team": ["a"]}}`), "requires a user from corp with team in [a], but in the JWT that claim is missing or has the wrong type"},
		{"number instead of a string", claim("team", "1"), bearer(t, `{"org": {"team": 1}}`), "requires a user from corp with team in [1], but in the JWT that claim is missing or has the wrong type"},
		{"boolean", claim("staff", "true"), bearer(t, `{"staff": true}`), ""},
		{"the other boolean", claim("staff", "true"), bearer(t, `{"staff": false}`), "requires a user from corp with staff in [true], but the JWT has [false]"},
		{"string instead of a boolean", claim("staff", "true"), bearer(t, `{"staff": "true"}`), "requires a user from corp with staff in [true], but in the JWT that claim is missing or has the wrong type"},
		{"null", claim("staff", "false"), bearer(t, `{"staff": null}`), "requires a user from corp with staff in [false], but in the JWT that claim is missing or has the wrong type"},
		{"undeclared", claim("level", "a"), bearer(t, `{"level": "a"}`), "requires a user from corp with the claim level, which the provider does not declare"},
		{"acr", users(func(u *ztv1.Users) { u.Acr = []string{"2"} }), bearer(t, `{"acr": "2"}`), ""},
		{"no acr", users(func(u *ztv1.Users) { u.Acr = []string{"2"} }), bearer(t, `{}`), "requires a user from corp with acr in [2], but in the JWT that claim is missing or has the wrong type"},
		{"amr", users(func(u *ztv1.Users) { u.Amr = []string{"mfa"} }), bearer(t, `{"amr": ["pwd", "mfa"]}`), ""},
		{"amr as a string", users(func(u *ztv1.Users) { u.Amr = []string{"mfa"} }), bearer(t, `{"amr": "mfa"}`), "requires a user from corp with amr in [mfa], but in the JWT that claim is missing or has the wrong type"},
		{"just logged in", recent, bearer(t, at(0)), ""},
		{"a minute ago", recent, bearer(t, at(-60)), ""},
		{"longer ago", recent, bearer(t, at(-61)), "requires a user from corp who logged in within the last 1m0s, but the login was at 2026-06-01T11:58:59Z"},
		{"login in the future", recent, bearer(t, at(3600)), ""},
		{"no auth_time", recent, bearer(t, `{}`), "requires a user from corp who logged in within the last 1m0s, but the JWT has no valid auth_time claim"},
		{"auth_time of another type", recent, bearer(t, `{"auth_time": "1780315200"}`), "requires a user from corp who logged in within the last 1m0s, but the JWT has no valid auth_time claim"},
		{"auth_time out of range", recent, bearer(t, `{"auth_time": 1e300}`), "requires a user from corp who logged in within the last 1m0s, but the JWT has no valid auth_time claim"},
	} {
		cond, ok := newConditions(&ztv1.Caller{Users: c.users}, nil, nil)
		if !ok {
			t.Errorf("%s: newConditions rejects it", c.what)
			continue
		}
		if cond.Users.declaredBy(nil) != cond.Users {
			t.Errorf("%s: declaredBy changes it without a provider", c.what)
		}
		cond.Users = cond.Users.declaredBy(corp)
		got := reasonsOf(cond.unmet(&Request{Token: c.token, Time: noon}))
		if got != c.want {
			t.Errorf("%s: got %q, want %q", c.what, got, c.want)
		}
	}
	cond, _ := newConditions(&ztv1.Caller{Users: recent}, nil, nil)
	if len(cond.unmet(&Request{Token: bearer(t, at(3600))})) == 0 {
		t.Error("maxAge matches without a time")
	}
}

func TestContext(t *testing.T) {
	env := &ztv1.When{Headers: map[string]*ztv1.Strings{"x-env": oneOf("a", "a,b", "")}}
	cidrs := &ztv1.When{SourceCidrs: []string{"10.0.0.0/8", "2001:db8::/32", "127.0.0.0/8"}}
	cel := func(text string) *ztv1.When { return &ztv1.When{Cel: text} }
	headers := func(pairs ...string) (out []Header) {
		for i := 0; i < len(pairs); i += 2 {
			out = append(out, Header{pairs[i], pairs[i+1]})
		}
		return out
	}
	from := func(addr string) Request { return Request{Source: netip.MustParseAddr(addr)} }
	for _, c := range []struct {
		what string
		when *ztv1.When
		r    Request
		want string
	}{
		{"header", env, Request{Headers: headers("x-env", "a")}, ""},
		{"another value", env, Request{Headers: headers("x-env", "A")}, `requires header x-env to be one of [, a, a,b], but the request has "A"`},
		{"several lines are joined", env, Request{Headers: headers("x-env", "a", "y", "z", "x-env", "b")}, ""},
		{"joined lines have to match as a whole", env, Request{Headers: headers("x-env", "a", "x-env", "a")}, `requires header x-env to be one of [, a, a,b], but the request has "a,a"`},
		{"empty", env, Request{Headers: headers("x-env", "")}, ""},
		{"absent", env, Request{Headers: headers("x-envy", "a")}, "requires header x-env to be one of [, a, a,b], but the header is missing"},
		{"removed by the connection header", env, Request{Headers: headers("x-env", "a", "connection", "close, X-Env")}, "requires header x-env to be one of [, a, a,b], but the header is missing"},

		{"no address counts as loopback", cidrs, Request{}, ""},
		{"IPv4", cidrs, from("10.255.0.1"), ""},
		{"another IPv4", cidrs, from("11.0.0.1"), "requires a source address in [10.0.0.0/8, 127.0.0.0/8, 2001:db8::/32], not 11.0.0.1"},
		{"IPv4 in IPv6", cidrs, from("::ffff:10.1.2.3"), ""},
		{"IPv6", cidrs, from("2001:db8::1"), ""},
		{"another IPv6", cidrs, from("2001:db9::1"), "requires a source address in [10.0.0.0/8, 127.0.0.0/8, 2001:db8::/32], not 2001:db9::1"},
		{"a zone", &ztv1.When{SourceCidrs: []string{"fe80::/10"}}, from("fe80::1%eth0"), ""},

		{"cel", cel(`request.method == "GET" && request.url_path == "/a" && request.query == "b=c"`), Request{Method: "GET", Path: "/a?b=c"}, ""},
		{"cel is false", cel(`request.method == "GET"`), Request{Method: "PUT"}, `requires request.method == "GET"`},
		{"cel fails", cel(`request.headers["x"] != "a"`), Request{}, `requires request.headers["x"] != "a", which cannot be evaluated for this request`},
		{"cel fails in a part that does not matter", cel(`request.headers["x"] == "a" || request.method == "GET"`), Request{Method: "GET"}, ""},
		{"host", cel(`request.host == "orders.shop.mesh"`), Request{Authority: "orders.shop.mesh.:8080"}, ""},
		{"caller", cel(`connection.uri_san_peer_certificate == "spiffe://a/b"`), Request{CallerID: "spiffe://a/b"}, ""},
		{"time", cel(`request.time < timestamp("2026-06-01T12:00:01Z")`), Request{}, ""},
	} {
		cond, ok := newConditions(nil, c.when, nil)
		if !ok {
			t.Errorf("%s: newConditions rejects it", c.what)
			continue
		}
		c.r.Time = noon
		if got := reasonsOf(cond.unmet(&c.r)); got != c.want {
			t.Errorf("%s: got %q, want %q", c.what, got, c.want)
		}
	}
}

func TestConditionsOfTime(t *testing.T) {
	ended, _ := newConditions(nil, nil, timestamppb.New(noon))
	for at, want := range map[time.Time]string{
		noon.Add(-1): "",
		noon:         "expired at 2026-06-01T12:00:00Z, before the request at 2026-06-01T12:00:00Z",
		{}:           "has a time condition, but the request has no time",
	} {
		if got := reasonsOf(ended.unmet(&Request{Time: at})); got != want {
			t.Errorf("at %s: got %q, want %q", at, got, want)
		}
	}
	night, _ := newConditions(nil, &ztv1.When{Windows: []*ztv1.Window{{Zone: "Europe/Berlin", Start: "22:00", End: "06:30", Days: []string{"sat", "mon"}}}}, nil)
	if got := reasonsOf(night.unmet(&Request{Time: noon})); got != "is active during 22:00-06:30 mon,sat Europe/Berlin, not at 2026-06-01T12:00:00Z" {
		t.Errorf("got %q", got)
	}
	clock, _ := newConditions(nil, &ztv1.When{Cel: `request.time < timestamp("2030-01-01T00:00:00Z")`}, nil)
	if clock.unmet(&Request{}) == nil {
		t.Error("an expression about the time matches without one")
	}
}

// TestInvalidConditions checks that newConditions rejects a grant that has any invalid condition, instead of
// ignoring the condition.
func TestInvalidConditions(t *testing.T) {
	window := func(zone, start, end string, days ...string) *ztv1.When {
		return &ztv1.When{Windows: []*ztv1.Window{{Zone: "UTC", Start: "00:00", End: "01:00"}, {Zone: zone, Start: start, End: end, Days: days}}}
	}
	for what, when := range map[string]*ztv1.When{
		"unknown zone":                   window("Mars/Olympus", "00:00", "01:00"),
		"zone of the host":               window("Local", "00:00", "01:00"),
		"no zone":                        window("", "00:00", "01:00"),
		"empty window":                   window("UTC", "01:00", "01:00"),
		"unknown day":                    window("UTC", "00:00", "01:00", "mon", "noday"),
		"invalid start":                  window("UTC", "0:00", "01:00"),
		"invalid end":                    window("UTC", "00:00", "25:00"),
		"start at 24:00":                 window("UTC", "24:00", "01:00"),
		"header without values":          {Headers: map[string]*ztv1.Strings{"x": {}}},
		"address instead of a CIDR":      {SourceCidrs: []string{"10.0.0.0/8", "10.0.0.1"}},
		"CIDR with host bits":            {SourceCidrs: []string{"10.0.0.1/8"}},
		"IPv4 in IPv6":                   {SourceCidrs: []string{"::ffff:10.0.0.0/104"}},
		"invalid expression":             {Cel: "true &&"},
		"expression that is not boolean": {Cel: `"a"`},
	} {
		if c, ok := newConditions(nil, when, nil); ok || !c.empty() {
			t.Errorf("%s: %+v", what, c)
		}
	}
	for what, users := range map[string]*ztv1.Users{
		"no provider":          {},
		"claim without values": {Provider: "corp", Claims: map[string]*ztv1.Strings{"groups": {}}},
		"zero age":             {Provider: "corp", MaxAge: durationpb.New(0)},
		"negative age":         {Provider: "corp", MaxAge: durationpb.New(-time.Second)},
	} {
		if c, ok := newConditions(&ztv1.Caller{Users: users}, nil, nil); ok || !c.empty() {
			t.Errorf("%s: %+v", what, c)
		}
	}
	for what, until := range map[string]*timestamppb.Timestamp{"invalid time": {Nanos: -1}, "zero time": timestamppb.New(time.Time{})} {
		if c, ok := newConditions(nil, nil, until); ok || !c.empty() {
			t.Errorf("%s: %+v", what, c)
		}
	}
}

// TestConditionsEqual checks that equal detects a difference in any condition and ignores the order of list
// items.
func TestConditionsEqual(t *testing.T) {
	window := func(zone string) *ztv1.Window { return &ztv1.Window{Zone: zone, Start: "00:00", End: "01:00"} }
	all := []Conditions{{}}
	add := func(u *ztv1.Users, when *ztv1.When, until *timestamppb.Timestamp) {
		c, ok := newConditions(&ztv1.Caller{Users: u}, when, until)
		if !ok || c.empty() {
			t.Fatalf("%v %v %v: %+v, %v", u, when, until, c, ok)
		}
		all = append(all, c)
	}
	for _, u := range []*ztv1.Users{
		{Provider: "a"},
		{Provider: "b"},
		{Provider: "a", Subjects: []string{"x"}},
		{Provider: "a", Acr: []string{"x"}},
		{Provider: "a", Amr: []string{"x"}},
		{Provider: "a", Claims: map[string]*ztv1.Strings{"c": oneOf("x")}},
		{Provider: "a", Claims: map[string]*ztv1.Strings{"c": oneOf("y")}},
		{Provider: "a", MaxAge: durationpb.New(1)},
	} {
		add(u, nil, nil)
	}
	for _, w := range []*ztv1.When{
		{Headers: map[string]*ztv1.Strings{"a": oneOf("x")}},
		{Headers: map[string]*ztv1.Strings{"b": oneOf("x")}},
		{Windows: []*ztv1.Window{window("UTC")}},
		{Windows: []*ztv1.Window{window("UTC"), window("Asia/Tokyo")}},
		{SourceCidrs: []string{"10.0.0.0/8"}},
		{SourceCidrs: []string{"10.0.0.0/9"}},
		{Cel: "true"},
		{Cel: "!false"},
	} {
		add(nil, w, nil)
	}
	add(nil, nil, timestamppb.New(noon))
	add(nil, nil, timestamppb.New(noon.Add(1)))
	for i, a := range all {
		for j, b := range all {
			if equal(a, b) != (i == j) {
				t.Errorf("%+v and %+v: want equal %v", a, b, i == j)
			}
		}
	}
	one, _ := newConditions(nil, &ztv1.When{Windows: []*ztv1.Window{window("UTC"), window("Asia/Tokyo")}, SourceCidrs: []string{"10.0.0.0/8", "::/0"}}, nil)
	two, _ := newConditions(nil, &ztv1.When{Windows: []*ztv1.Window{window("Asia/Tokyo"), window("UTC"), window("UTC")}, SourceCidrs: []string{"::/0", "10.0.0.0/8"}}, nil)
	if !equal(one, two) {
		t.Errorf("%+v and %+v differ", one, two)
	}
}

// clockChanges maps each zone to times at which its UTC offset changes, or to an arbitrary time if the offset
// is fixed.
var clockChanges = map[string][]string{
	"UTC":                 {"2026-03-01T00:00:00Z"},
	"Europe/Berlin":       {"2026-03-29T01:00:00Z", "2026-10-25T01:00:00Z"},
	"America/New_York":    {"2026-03-08T07:00:00Z", "2026-11-01T06:00:00Z"},
	"America/Sao_Paulo":   {"2018-02-18T02:00:00Z", "2018-11-04T03:00:00Z"}, // at midnight
	"Australia/Lord_Howe": {"2026-04-04T15:00:00Z", "2026-10-03T15:30:00Z"}, // by half an hour
	"Asia/Kathmandu":      {"2026-01-01T00:00:00Z"},                         // +05:45
	"Pacific/Apia":        {"2011-12-30T10:00:00Z"},                         // a whole day is skipped
	"Africa/Casablanca":   {"2026-02-15T02:00:00Z", "2026-03-22T02:00:00Z"},
}

func drawWindow(t *rapid.T, zone string) *ztv1.Window {
	clock := func(name string, most int) int {
		return rapid.SampledFrom([]int{0, 1, 30, 59, 60, 90, 119, 120, 150, 179, 180, 181, 540, 1020, 1380, 1439, 1440}).
			Filter(func(m int) bool { return m <= most }).Draw(t, name)
	}
	text := func(m int) string { return fmt.Sprintf("%02d:%02d", m/60, m%60) }
	start := clock("start", 1439)
	end := clock("end", 1440)
	if end == start {
		end = start + 1
	}
	w := &ztv1.Window{Zone: zone, Start: text(start), End: text(end)}
	if rapid.Bool().Draw(t, "some days") {
		w.Days = rapid.SliceOfNDistinct(rapid.SampledFrom(spec.Days()), 1, 7, rapid.ID).Draw(t, "days")
	}
	return w
}

// wall is a local wall-clock date and time.
type wall struct {
	date   time.Time // midnight, as if in UTC
	minute int
}

// readingsIn returns every wall-clock minute that falls within a window between two dates. It uses only
// calendar arithmetic.
func readingsIn(w *ztv1.Window, from, to time.Time) map[wall]bool {
	start, _ := spec.ParseClock(w.Start)
	end, _ := spec.ParseClock(w.End)
	if end <= start {
		end += minutesOfDay
	}
	out := map[wall]bool{}
	for date := from; date.Before(to); date = date.AddDate(0, 0, 1) {
		on := len(w.Days) == 0
		for _, d := range w.Days {
			on = on || spec.Days()[date.Weekday()] == d
		}
		for m := start; on && m < end; m++ {
			out[wall{date.AddDate(0, 0, m/minutesOfDay), m % minutesOfDay}] = true
		}
	}
	return out
}

// TestWindowsByTheMinute checks windows against a local calendar for every minute around the clock changes of
// several zones. It also checks that nextChange returns the first minute at which the result changes.
func TestWindowsByTheMinute(t *testing.T) {
	flips, steady := 0, 0
	var zones []string
	for zone := range clockChanges {
		zones = append(zones, zone)
	}
	zones = sortedSet(zones)
	rapidtest.CheckUntil(t, func() bool { return flips > 0 && steady > 0 }, func(t *rapid.T) {
		when := &ztv1.When{}
		zone := rapid.SampledFrom(zones).Draw(t, "zone")
		around, err := time.Parse(time.RFC3339, rapid.SampledFrom(clockChanges[zone]).Draw(t, "around"))
		if err != nil {
			t.Fatal(err)
		}
		for range rapid.IntRange(1, 2).Draw(t, "windows") {
			when.Windows = append(when.Windows, drawWindow(t, zone))
			zone = rapid.SampledFrom(zones).Draw(t, "other zone")
		}
		first := around.Add(-48 * time.Hour)
		var until *timestamppb.Timestamp
		if rapid.IntRange(0, 3).Draw(t, "ends") == 0 {
			until = timestamppb.New(first.Add(time.Duration(rapid.IntRange(1, 6000).Draw(t, "until")) * time.Minute))
		}
		c, ok := newConditions(nil, when, until)
		if !ok {
			t.Fatalf("newConditions rejects %v", when)
		}
		const minutes = 12 * minutesOfDay
		active := make([]bool, minutes)
		midnight := first.Truncate(24 * time.Hour)
		for _, w := range when.Windows {
			location, err := time.LoadLocation(w.Zone)
			if err != nil {
				t.Fatal(err)
			}
			readings := readingsIn(w, midnight.AddDate(0, 0, -3), midnight.AddDate(0, 0, 16))
			for i := range active {
				local := first.Add(time.Duration(i) * time.Minute).In(location)
				date := time.Date(local.Year(), local.Month(), local.Day(), 0, 0, 0, 0, time.UTC)
				active[i] = active[i] || readings[wall{date, local.Hour()*60 + local.Minute()}]
			}
		}
		for i := range active {
			at := first.Add(time.Duration(i) * time.Minute)
			active[i] = active[i] && (until == nil || at.Before(until.AsTime()))
			for _, late := range []time.Duration{0, time.Minute - 1} {
				if until == nil && c.activeAt(at.Add(late)) != active[i] {
					t.Fatalf("%v at %s: got %v", when, at.Add(late), !active[i])
				}
			}
		}
		for range 8 {
			i := rapid.IntRange(0, minutes-1).Draw(t, "now")
			now := first.Add(time.Duration(i)*time.Minute + time.Duration(rapid.IntRange(0, 59).Draw(t, "seconds"))*time.Second)
			if until != nil && !now.Before(until.AsTime()) {
				continue
			}
			j := i
			for j < minutes && active[j] == active[i] {
				j++
			}
			got, ok := c.nextChange(now)
			switch want := first.Add(time.Duration(j) * time.Minute); {
			case j < minutes && (!ok || !got.Equal(want)):
				t.Fatalf("%v until %v after %s: got %s, %v, want %s", when, until, now, got, ok, want)
			case j == minutes && ok && got.Before(want):
				t.Fatalf("%v until %v after %s: got %s", when, until, now, got)
			case j < minutes:
				flips++
			default:
				steady++
			}
		}
	})
	if flips == 0 || steady == 0 {
		t.Errorf("the result changed in %d cases and stayed the same in %d, want both", flips, steady)
	}
}

func TestWindow(t *testing.T) {
	for _, c := range []struct {
		what, zone, start, end, days, at string
		want                             bool
	}{
		{"the start is included", "UTC", "09:00", "17:00", "", "2026-06-01T09:00:00Z", true},
		{"the end is excluded", "UTC", "09:00", "17:00", "", "2026-06-01T17:00:00Z", false},
		{"the last moment before the end", "UTC", "09:00", "17:00", "", "2026-06-01T16:59:59.999Z", true},
		{"until 24:00", "UTC", "23:00", "24:00", "", "2026-06-01T23:59:59Z", true},
		{"24:00 excludes the next day", "UTC", "23:00", "24:00", "", "2026-06-02T00:00:00Z", false},
		{"across midnight", "UTC", "22:00", "06:00", "mon", "2026-06-02T05:59:00Z", true},
		{"days refer to the start", "UTC", "22:00", "06:00", "tue", "2026-06-02T05:59:00Z", false},
		{"an end at 00:00 means 24:00", "UTC", "22:00", "00:00", "mon", "2026-06-01T23:59:00Z", true},
		{"an end at 00:00 excludes the next day", "UTC", "22:00", "00:00", "mon", "2026-06-02T00:00:00Z", false},
		{"local time of the zone", "Asia/Tokyo", "09:00", "17:00", "", "2026-06-01T00:00:00Z", true},
		{"local day of the zone", "Asia/Tokyo", "00:00", "09:00", "tue", "2026-06-01T16:00:00Z", true},
		{"after a skipped hour", "Europe/Berlin", "02:00", "03:00", "sun", "2026-03-29T01:00:00Z", false},
		{"before a skipped hour", "Europe/Berlin", "02:00", "03:00", "sun", "2026-03-29T00:59:59Z", false},
		{"a repeated hour, first time", "Europe/Berlin", "02:00", "03:00", "sun", "2026-10-25T00:30:00Z", true},
		{"a repeated hour, second time", "Europe/Berlin", "02:00", "03:00", "sun", "2026-10-25T01:30:00Z", true},
		{"after a repeated hour", "Europe/Berlin", "02:00", "03:00", "sun", "2026-10-25T02:00:00Z", false},
	} {
		w := &ztv1.Window{Zone: c.zone, Start: c.start, End: c.end}
		if c.days != "" {
			w.Days = []string{c.days}
		}
		cond, ok := newConditions(nil, &ztv1.When{Windows: []*ztv1.Window{w}}, nil)
		at, err := time.Parse(time.RFC3339Nano, c.at)
		if !ok || err != nil || cond.activeAt(at) != c.want {
			t.Errorf("%s: %s at %s: got %v (%v, %v)", c.what, w, c.at, !c.want, ok, err)
		}
		if cond.activeAt(time.Time{}) {
			t.Errorf("%s: active without a time", c.what)
		}
	}
}

// TestAlways checks that windows that cover all times are always active, regardless of how they are written.
// Only the grant's expiration changes the result.
func TestAlways(t *testing.T) {
	now := time.Date(2026, 3, 28, 12, 0, 0, 0, time.UTC)
	for _, windows := range [][]*ztv1.Window{
		nil,
		{{Zone: "Europe/Berlin", Start: "00:00", End: "24:00"}},
		{{Zone: "Europe/Berlin", Start: "00:00", End: "24:00", Days: spec.Days()}},
		{{Zone: "Europe/Berlin", Start: "06:00", End: "05:00"}, {Zone: "Europe/Berlin", Start: "04:00", End: "07:00"}},
	} {
		c, ok := newConditions(nil, &ztv1.When{Windows: windows}, nil)
		if at, changes := c.nextChange(now); !ok || changes || !c.activeAt(now) {
			t.Errorf("%v: %v, changes at %s", windows, ok, at)
		}
		until := now.Add(time.Hour * 24 * 400)
		c, _ = newConditions(nil, &ztv1.When{Windows: windows}, timestamppb.New(until))
		if at, changes := c.nextChange(now); !changes || !at.Equal(until) {
			t.Errorf("%v: changes at %s, %v", windows, at, changes)
		}
		if at, changes := c.nextChange(until); changes {
			t.Errorf("%v: changes at %s after its end", windows, at)
		}
	}
}
