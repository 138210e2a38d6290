package learn_test

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/controlplane/learn"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/traffic"
	"github.com/ztmesh/ztmesh/internal/zttest/specgen"
)

const (
	refusing = "{intercept: all, otherDestinations: refuse}"
	passing  = "{intercept: all}"
)

// outbound returns a Judge for a mesh that routes by address and has the workloads shop/app and shop/cron.
func outbound(t *testing.T, workload string, more ...string) *learn.Judge {
	t.Helper()
	j := shop(t, append([]string{"Workload shop/app " + workload, "Workload shop/cron " + workload}, more...)...)
	return learn.NewJudge(j.Index().WithDefaultRouting(spec.RoutingAddress), j.Documents())
}

// dialed parses "CALLER PROTOCOL HOST:PORT [METHOD]".
func dialed(text string, verdict traffic.Verdict) traffic.Request {
	words := append(strings.Fields(text), "")
	r := traffic.Request{
		Caller: policy.ID(specgen.TrustDomain, spec.Ref{Namespace: "shop", Name: words[0]}), Method: words[3],
		TCP: words[1] != policy.HTTP, First: now, Last: now, Count: 1, Verdict: verdict,
	}
	i := strings.LastIndexByte(words[2], ':')
	r.Dialed = policy.Dial{Host: words[2][:i], Port: uint32(netip.MustParseAddrPort("192.0.2.0" + words[2][i:]).Port()), Protocol: words[1]}
	if a, err := netip.ParseAddrPort(words[2]); err == nil {
		r.Dialed.Host, r.Dialed.Address = "", a.Addr()
	}
	return r
}

func suggestFor(j *learn.Judge, o learn.Options, verdict traffic.Verdict, calls ...string) *learn.Suggestion {
	o.Destinations = true
	l := learn.NewLearner(j, o)
	l.ExcludeAddresses(map[netip.AddrPort]string{netip.MustParseAddrPort("10.0.0.8:8080"): "shop/orders"})
	for _, call := range calls {
		l.Add(dialed(call, verdict))
	}
	return l.SuggestDestinations(now)
}

func decideDial(j *learn.Judge, call string) policy.Decision {
	r := dialed(call, traffic.Denied)
	caller, _ := j.Index().WorkloadOf(r.Caller)
	_, d := j.Index().DecideDial(caller, r.Dialed, policy.Request{Method: r.Method, Time: now})
	return d
}

// TestSuggestDestinations checks that the suggested documents allow exactly the refused calls.
func TestSuggestDestinations(t *testing.T) {
	j := outbound(t, refusing,
		"Service shop/api-pay-example {external: {hosts: [mail.example], port: 443, tls: {passthrough: true}}}",
		"Service bank/rates {external: {hosts: [rates.example], port: 443, tls: {passthrough: true}}}",
		"Grant bank/g {from: {workloads: [shop/app]}, to: {services: [rates]}}")
	long := strings.Repeat("a", 63)
	calls := []string{
		"app tls api.pay.example:443", "app tls api.pay.example:8443", "cron tls api.pay.example:9443", "app http api.pay.example:80 GET",
		"app http old.example:8080 GET", "app http old.example:8080 POST", "cron http old.example:8080 GET",
		"app tcp db.example:5432", "app tcp 192.0.2.7:6379", "app tls [2001:db8::7]:443", "app http 192.0.2.8:80 GET",
		"app tls " + long + ".a.example:443", "app tls " + long + ".b.example:443", "app tls mail.example:443", "app tls rates.example:443",
	}
	s := suggestFor(j, learn.Options{Denied: true}, traffic.Denied, append(slices.Clone(calls), "app udp 192.0.2.9:123")...)
	if len(s.Skipped) > 0 {
		t.Fatalf("skipped: %+v", s.Skipped)
	}
	for _, call := range calls {
		if d := decideDial(s.After, call); !d.Allowed {
			t.Errorf("%s: %+v", call, d)
		}
	}
	for _, call := range []string{
		"app tls api.pay.example:9443", "cron tls api.pay.example:443", "app http api.pay.example:80 POST", "cron http old.example:8080 POST",
		"cron tcp db.example:5432", "app tcp db.example:5433", "app tcp 192.0.2.6:6379", "cron tls mail.example:443", "app tls pay.example:443",
	} {
		if d := decideDial(s.After, call); d.Allowed {
			t.Errorf("%s is allowed by %s", call, d.Reason)
		}
	}
	var got []string
	for _, c := range s.Changes {
		for _, d := range c.Documents {
			if d.GetWorkload() != nil || strings.HasPrefix(d.Ref().Name, "api-") {
				got = append(got, brief(d))
			}
		}
	}
	want := []string{
		"api-pay-example-80 external: hosts: [api.pay.example] port: 80 tls: disabled: true",
		"api-pay-example-443 external: hosts: [api.pay.example] protocol: tcp tls: passthrough: true ports: [443, 8443]",
		"api-pay-example-9443 external: hosts: [api.pay.example] port: 9443 protocol: tcp tls: passthrough: true",
		"app intercept: all otherDestinations: refuse acceptExternal: [bank/rates] udpDestinations: ['192.0.2.9:123']",
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("documents (-want +got):\n%s", diff)
	}
	if again := suggestFor(s.After, learn.Options{Denied: true}, traffic.Denied, append(calls, "app udp 192.0.2.9:123")...); len(again.Changes)+len(again.Skipped) > 0 {
		t.Errorf("a second run suggests %+v and skips %+v", again.Changes, again.Skipped)
	}
}

// TestSkippedDestinations checks the destinations for which a suggestion would be unsafe or useless.
func TestSkippedDestinations(t *testing.T) {
	j := outbound(t, refusing,
		"Service shop/pay {external: {hosts: [pay.example], port: 443}}",
		"Service shop/files {external: {hosts: [files.example], port: 443, tls: {passthrough: true}}}",
		"Grant shop/reads {from: {workloads: [app]}, to: {services: [files], methods: [GET]}}")
	for call, why := range map[string]string{
		"app http 169.254.169.254:80 GET":           "reserved address",
		"app tcp [fd00:ec2::254]:80":                "reserved address",
		"app tcp 10.0.0.8:8080":                     "belongs to shop/orders",
		"app tcp orders.shop:22":                    "a name of shop/orders",
		"app tls orders.shop.svc.cluster.local:443": "inside the mesh",
		"app tls pay.example:443":                   "accepts only plain HTTP",
		"app tls files.example:443":                 "shop/reads",
		"app tls *.cdn.example:443":                 "wildcard",
		"app http api.example:80 get":               "cannot list the method",
		"app udp 192.0.2.1:443":                     "HTTP/3",
		"app tls 1.2.3.0x4:443":                     "invalid",
	} {
		s := suggestFor(j, learn.Options{Denied: true}, traffic.Denied, call)
		if len(s.Changes) > 0 || len(s.Skipped) != 1 || !strings.Contains(s.Skipped[0].Why, why) {
			t.Errorf("%s: got %+v and skipped %+v, want the reason %q", call, s.Changes, s.Skipped, why)
		}
	}
}

// TestWiderService checks that a caller gets no Grant for an existing Service that covers more than its calls.
func TestWiderService(t *testing.T) {
	calls := []string{"app tls a.pay.example:443", "app tls b.pay.example:443", "cron tls a.pay.example:8443"}
	for external, wider := range map[string]bool{
		"hosts: [a.pay.example, b.pay.example], port: 443":         false,
		"hosts: [a.pay.example, c.pay.example], port: 443":         true,
		"hosts: ['*.pay.example'], port: 443":                      true,
		"hosts: [a.pay.example], ports: [443, 8443]":               true,
		"hosts: [a.pay.example], port: 443, portRanges: [900-999]": true,
	} {
		j := outbound(t, refusing, "Service shop/pay {external: {"+external+", tls: {passthrough: true}}}")
		s := suggestFor(j, learn.Options{Denied: true}, traffic.Denied, calls...)
		warned := slices.ContainsFunc(s.Skipped, func(k learn.Skipped) bool { return strings.Contains(k.Why, "shop/app has not called") })
		if allowed := decideDial(s.After, calls[0]).Allowed; warned != wider || allowed == wider {
			t.Errorf("%s: allowed is %t, and the warnings are %+v", external, allowed, s.Skipped)
		}
	}
}

// TestPassedUDP checks that a warning names the UDP packets that refusing other destinations would stop.
func TestPassedUDP(t *testing.T) {
	calls := []string{"app udp 192.0.2.9:8125", "app udp [2001:db8::1]:123"}
	s := suggestFor(outbound(t, passing), learn.Options{}, traffic.Allowed, calls...)
	if len(s.Changes) > 0 || len(s.Skipped) != 1 || !strings.Contains(s.Skipped[0].Why, `udpDestinations: ["192.0.2.9:8125", "[2001:db8::1]:123"]`) {
		t.Errorf("got %+v and skipped %+v", s.Changes, s.Skipped)
	}
	s = suggestFor(outbound(t, "{intercept: all, otherDestinations: refuse, otherUDP: pass}"), learn.Options{Passed: true}, traffic.Allowed, calls...)
	if len(s.Changes)+len(s.Skipped) > 0 {
		t.Errorf("with otherUDP: pass, got %+v and skipped %+v", s.Changes, s.Skipped)
	}
}

// TestDestinationOptions checks that a suggestion adds access only if an option asks for it.
func TestDestinationOptions(t *testing.T) {
	for _, tt := range []struct {
		workload string
		verdict  traffic.Verdict
		options  learn.Options
		want     int
	}{
		{passing, traffic.Allowed, learn.Options{}, 1},
		{passing, traffic.Allowed, learn.Options{Namespace: "bank"}, 0},
		{passing, traffic.Allowed, learn.Options{Passed: true, Shadow: true}, 0},
		{refusing, traffic.Allowed, learn.Options{}, 0},
		{refusing, traffic.Allowed, learn.Options{Passed: true}, 1},
		{refusing, traffic.Denied, learn.Options{Passed: true}, 0},
	} {
		if s := suggestFor(outbound(t, tt.workload), tt.options, tt.verdict, "app tls a.example:443"); len(s.Changes) != tt.want {
			t.Errorf("%+v: got %d changes", tt, len(s.Changes))
		}
	}
}

// TestReplayDestinations checks that passed calls affect a replay only if the change would deny them, and that a
// connection counts as a use of its grant and keeps the grant free of methods.
func TestReplayDestinations(t *testing.T) {
	pay := []string{
		"Service shop/pay {external: {hosts: [pay.example], port: 443, tls: {passthrough: true}}}",
		"Grant shop/pays {from: {workloads: [app, cron]}, to: {services: [pay]}}",
	}
	before, after := outbound(t, passing), outbound(t, refusing, pay...)
	same, changed, usage, learner := learn.NewReplay(before, before), learn.NewReplay(before, after), learn.NewUsage(after), learn.NewLearner(after, learn.Options{})
	for _, call := range []string{"app tls pay.example:443", "app tls other.example:443"} {
		r := dialed(call, traffic.Allowed)
		same.Add(r)
		changed.Add(r)
		usage.Add(r)
		learner.Add(r)
	}
	if r := same.Report(); r.Requests+r.Total() > 0 {
		t.Errorf("without a change: %+v", r)
	}
	if d := changed.Report().Differences; len(d) != 1 || d[0].Effect != learn.Denied || d[0].Service != "other.example" || d[0].After != policy.ReasonRefused {
		t.Errorf("with refuse: %+v", d)
	}
	if uses := usage.Uses(); len(uses) != 1 || uses[0].Requests != 1 {
		t.Errorf("uses: %+v", uses)
	}
	if c := learner.Suggest(now).Changes; len(c) != 1 || len(c[0].Grants) != 1 || brief(c[0].Grants[0]) != "pays from: workloads: [app] to: services: [pay]" {
		t.Errorf("narrowed: %+v", c)
	}
}

// TestUncertainDestinations checks the suggestions for records that do not tell how a call starts, such as those of older
// agents and of direct connections. TestSuggestKeepsCalls in test/system/egress covers complete records with real calls.
func TestUncertainDestinations(t *testing.T) {
	j := outbound(t, passing, "Service shop/sftp {external: {hosts: [sftp.example], port: 2222, protocol: tcp, tls: {passthrough: true}}}")
	for _, tt := range []struct {
		call, sentFirst string
		direct          bool
		want            string
	}{
		{"app tcp a.example:7000", "", false, "serverFirst: true"},
		{"app tcp a.example:7000", policy.SentByClient, false, "if the server is a forward proxy"},
		{"app tcp a.example:2222", policy.SentByClient, false, "serverFirst: true"},
		{"app tcp squid.example:7000", "", true, "looks like a forward proxy"},
		{"app tls a.example:443", "", true, "a.example:443 is presumed to use TLS"},
		{"app tcp sftp.example:2222", policy.SentByServer, false, `set "serverFirst: true" in Service shop/sftp`},
	} {
		r, l := dialed(tt.call, traffic.Allowed), learn.NewLearner(j, learn.Options{Destinations: true, Passed: true})
		r.Dialed.SentFirst, r.Direct = tt.sentFirst, tt.direct
		l.Add(r)
		s, got := l.SuggestDestinations(now), ""
		for _, c := range s.Changes {
			got += fmt.Sprint(brief(c.Documents[0]), c.Warnings)
		}
		if got += fmt.Sprint(s.Skipped); !strings.Contains(got, tt.want) {
			t.Errorf("%+v: got %s", tt, got)
		}
	}
}

// TestRecordedDetails checks the suggestions that depend on the details of passed calls, for new and existing Services.
func TestRecordedDetails(t *testing.T) {
	const until = "until: 2099-01-01T00:00:00Z, owner: shop, reason: test, finding: plaintext-egress"
	j := outbound(t, passing,
		"Service shop/squid {external: {hosts: [squid.example], port: 3128, protocol: tcp, tls: {passthrough: true}}}",
		"Service shop/ledger {external: {hosts: [db.example], port: 7000, protocol: tcp}}",
		"Service shop/old {external: {hosts: [old.example], port: 80, tls: {disabled: true}}}", "Exception shop/old {subject: old, "+until+"}",
		"Service shop/chat {external: {hosts: [chat.example], port: 80, tls: {disabled: true}}}", "Exception shop/chat {subject: chat, "+until+"}",
		"Grant shop/plain {from: {workloads: [app]}, to: {services: [chat]}}",
		"Grant shop/sockets {from: {workloads: [cron]}, to: {services: [chat], upgrades: [websocket]}}")
	type edit = func(*traffic.Request)
	unresolved := func(r *traffic.Request) { r.Dialed.Unresolved = strings.HasSuffix(r.Caller, "/app") }
	otherHost := func(r *traffic.Request) { r.Dialed.OtherHost = true }
	for _, tt := range []struct {
		calls        string
		edit         edit
		want, absent string
	}{
		{"app http a.example:80,app http b.example:8443", nil, "did not read the requests to a.example:80, b.example:8443;", ""},
		{"app http a.example:80 GET", nil, "a-example", "did not read"},
		{"app http proxy.corp.example:80", nil, "looks like a forward proxy", "did not read"},
		{"app http proxy.golang.org:80", nil, "did not read", "looks like"},
		{"app http gw.example:80 GET", otherHost, "protocol: tcp", ""},
		{"app http chat.example:80 GET", otherHost, "which these calls do not fit", ""},
		{"app http far.example:80 GET", unresolved, "may belong to a forward proxy", "hosts:"},
		{"app tls a.example:443,cron tls a.example:443", unresolved, "called by shop/app at an address", ""},
		{"app tls a.example:443", func(r *traffic.Request) { r.Dialed.ChosenSource = true }, "a.example:443 was called by shop/app from a source address", ""},
		{"app tcp squid.example:3128", nil, "squid.example:3128 looks like a forward proxy", ""},
		{"app http old.example:80", nil, "upgrades: [websocket]", ""},
		{"app http old.example:80 GET", func(r *traffic.Request) { r.Dialed.HTTP2 = true }, `set "protocol: http2"`, "workloads:"},
		{"app tcp db.example:7000", nil, "shop/ledger adds TLS", "workloads:"},
		{"app http chat.example:80 GET", func(r *traffic.Request) { r.Upgrade = "websocket" }, "chat.example:80", "current spec allows"},
		{"cron http chat.example:80 GET", nil, "chat.example:80", "current spec allows"},
	} {
		l := learn.NewLearner(j, learn.Options{Destinations: true, Passed: true})
		for call := range strings.SplitSeq(tt.calls, ",") {
			r := dialed(call, traffic.Allowed)
			if tt.edit != nil {
				tt.edit(&r)
			}
			l.Add(r)
		}
		s := l.SuggestDestinations(now)
		got := fmt.Sprint(s.Skipped)
		for _, c := range s.Changes {
			for _, d := range slices.Concat(c.Documents, c.Grants) {
				got += " " + brief(d)
			}
			got += fmt.Sprint(c.Warnings)
		}
		if !strings.Contains(got, tt.want) || tt.absent != "" && strings.Contains(got, tt.absent) {
			t.Errorf("%s: got %s, want %q without %q", tt.calls, got, tt.want, tt.absent)
		}
	}
}
