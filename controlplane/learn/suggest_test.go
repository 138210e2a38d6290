package learn_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/learn"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/traffic"
	"github.com/ztmesh/ztmesh/internal/zttest/specgen"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

var now = time.Date(2026, 3, 2, 12, 0, 0, 0, time.UTC)

// shop returns a Judge for a fixed set of workloads plus additional documents, each written as "Kind
// namespace/name spec".
func shop(t *testing.T, more ...string) *learn.Judge {
	t.Helper()
	var texts []string
	for _, line := range append([]string{
		"Workload shop/web {}", "Workload shop/batch {}",
		"Workload shop/orders {serves: [{name: http, port: 8080, protocol: http}]}",
		"Workload shop/stock {serves: [{name: rpc, port: 9000, protocol: grpc}]}",
		"Workload shop/db {serves: [{name: sql, port: 5432, protocol: tcp}]}",
		`IdentityProvider mesh/corp {issuer: corp, audiences: [shop], jwks: {uri: "https://corp.example/keys"}, claims: [{name: team}]}`,
	}, more...) {
		words := strings.SplitN(line, " ", 3)
		namespace, name, _ := strings.Cut(words[1], "/")
		texts = append(texts, fmt.Sprintf("apiVersion: %s\nkind: %s\nmetadata: {namespace: %s, name: %s}\nspec: %s\n", spec.APIVersion, words[0], namespace, name, words[2]))
	}
	docs, problems := spec.Parse([]spec.File{{Name: "shop", Content: []byte(strings.Join(texts, "---\n"))}})
	if problems = spec.Join(problems, spec.Check(docs, "")); len(problems) > 0 {
		t.Fatal(problems)
	}
	return judgeOf(docs)
}

// request parses "CALLER METHOD SERVICE PATH" into a request that a proxy outside the mesh allowed.
func request(text string) traffic.Request {
	words := append(strings.Fields(text), "")
	r := traffic.Request{
		Caller: policy.ID(specgen.TrustDomain, spec.Ref{Namespace: "shop", Name: words[0]}), Service: spec.Ref{Namespace: "shop", Name: words[2]},
		Port: map[string]string{"stock": "rpc", "db": "sql"}[words[2]], Method: words[1], Path: words[3],
		First: now, Last: now, Count: 1, Verdict: traffic.Allowed, Foreign: true,
	}
	if r.Port == "" {
		r.Port, r.Host = "http", words[2]+".shop.mesh"
	}
	if r.TCP = r.Method == "TCP"; r.TCP {
		r.Method = ""
	}
	return r
}

func numbered(format string, n int) []string {
	var out []string
	for i := range n {
		out = append(out, fmt.Sprintf(format, string(rune('a'+i%26))+string(rune('a'+i/26%26))+string(rune('g'+i/676))))
	}
	return out
}

// brief formats a grant as one line, without the fields that all grants share.
func brief(d *spec.Document) string {
	_, body, _ := strings.Cut(spec.YAML(d), "spec:")
	return d.Ref().Name + " " + strings.Join(strings.Fields(strings.ReplaceAll(body, "- ", "")), " ")
}

func TestSuggest(t *testing.T) {
	const whole = "Grant shop/g {from: {namespaces: [shop]}, to: {services: [orders]}}"
	const start = "g from: workloads: [web] to: services: [orders] ports: [http] "
	for _, test := range []struct {
		name     string
		docs     []string
		options  learn.Options
		requests []string
		want     []string
	}{
		{
			name: "ids become wildcards, versions and words do not", docs: []string{whole},
			requests: []string{
				"web GET orders /v2/orders/7?key=secret", "web GET orders /v2/orders/search", "web GET orders /oauth2/%7Ea",
				"web GET orders /u/0b8f6c1e-52c4-4b7a-9d57-0d4c8f0c2a11/cart", "web GET orders /mail/ada@shop.example", "web GET orders /",
			},
			want: []string{start + "methods: [GET] paths: [/, /mail/*, /oauth2/~a, /u/*/cart, /v2/orders/*]"},
		},
		{
			name: "no caller gets the methods or paths of another", docs: []string{whole},
			requests: []string{"web GET orders /a", "web POST orders /b", "web GET orders /b", "batch DELETE orders /a"},
			want: []string{
				"g from: workloads: [batch] to: services: [orders] ports: [http] methods: [DELETE] paths: [/a]",
				"g-2 from: workloads: [web] to: services: [orders] ports: [http] methods: [GET] paths: [/a]",
				"g-3 from: workloads: [web] to: services: [orders] ports: [http] methods: [GET, POST] paths: [/b]",
			},
		},
		{
			name: "many names count as ids", docs: []string{whole}, requests: numbered("web GET orders /users/%s/cart", 40),
			want: []string{
				start + "methods: [GET] paths: [/users/*/cart]",
				"note: wildcards replace names that look like values, so these patterns also match paths that were not used: /users/*/cart",
			},
		},
		{
			name: "too many paths keep today's pattern", docs: []string{whole}, requests: numbered("web GET orders /get-%s", 5000),
			want: []string{start + "methods: [GET] paths: [/**]", "note: the pattern /** was kept because it matched too many different paths to list"},
		},
		{
			name: "an ambiguous path keeps every path of its method", docs: []string{whole}, requests: []string{"web GET orders /./Packages", "web POST orders /a"},
			want: []string{
				start + "methods: [GET] paths: [/**]",
				"g-2 from: workloads: [web] to: services: [orders] ports: [http] methods: [POST] paths: [/a]",
				"note: a wildcard was kept because no exact path in a grant can match the request GET shop/orders /./Packages",
			},
		},
		{
			name:     "hostile paths stay within today's",
			docs:     []string{"Grant shop/g {from: {workloads: [web]}, to: {services: [orders], paths: [/a/**, /b/7, /c/*]}}"},
			requests: []string{"web GET orders /a/x//y", "web GET orders /b/7", "web GET orders /c/**", "web GET orders /a/../admin", "web GET orders /**"},
			want: []string{
				start + "methods: [GET] paths: [/a/x/**, /b/7, /c/*]",
				"note: a wildcard was kept because no exact path in a grant can match the request GET shop/orders /a/x//y",
				"note: a wildcard was kept because no exact path in a grant can match the request GET shop/orders /c/**",
			},
		},
		{
			name: "users, own paths and conditions stay",
			docs: []string{`Grant shop/g {from: {namespaces: [shop], users: {provider: corp, claims: {team: [red]}}}, to: {services: [orders], userPaths: ["/u/{sub}/**"]},` +
				`when: {headers: {x-a: [b]}}, owner: ada}`},
			requests: []string{"web GET orders /u/ada/cart/7"},
			want: []string{"g from: workloads: [web] users: provider: corp claims: team: [red] to: services: [orders] ports: [http] methods: [GET] userPaths: ['/u/{sub}/cart/*'] " +
				"owner: ada when: headers: x-a: [b]"},
		},
		{
			name:     "exceptions stay as far as they matter",
			docs:     []string{"Grant shop/g {from: {workloads: [web]}, to: {services: [orders], except: [{paths: [/a/admin]}, {methods: [DELETE]}]}}"},
			requests: []string{"web GET orders /a/7", "web PUT orders /b/7", "web POST orders /c", "web GET orders /a/admin"},
			want: []string{
				start + "methods: [GET] paths: [/a/*] except: paths: [/a/admin]",
				"g-2 from: workloads: [web] to: services: [orders] ports: [http] methods: [POST] paths: [/c]",
				"g-3 from: workloads: [web] to: services: [orders] ports: [http] methods: [PUT] paths: [/b/*] except: paths: [/b/no_encoded_paths]",
			},
		},
		{
			name: "gRPC, tcp and a wide grant", docs: []string{"Grant mesh/all {from: {anyWorkload: true}, to: {allServices: true, ports: [rpc, sql]}}"},
			requests: []string{"web POST stock /shop.v1.Stock/Get", "batch TCP db"},
			want: []string{
				"web-to-stock from: workloads: [web] to: services: [stock] ports: [rpc] methods: [shop.v1.Stock/Get]",
				"batch-to-db from: workloads: [batch] to: services: [db] ports: [sql]",
				"remove mesh/all",
			},
		},
		{
			name: "a Service keeps its name",
			docs: []string{
				"Service shop/all {workloads: [orders]}", "Grant shop/direct {from: {workloads: [web]}, to: {services: [orders], paths: [/a]}}",
				"Grant shop/g {from: {workloads: [web]}, to: {services: [all]}}",
			},
			requests: []string{"web GET all /a"},
			want:     []string{"remove shop/direct", "g from: workloads: [web] to: services: [all] ports: [http] methods: [GET] paths: [/a]"},
		},
		{
			name: "a wide grant goes if a narrow one covers its requests, and one that only may have been used stays",
			docs: []string{
				whole, "Grant shop/narrow {from: {workloads: [web]}, to: {services: [orders], methods: [GET], paths: [/a]}}",
				"Grant shop/rare {from: {workloads: [web]}, to: {services: [orders]}, when: {headers: {x-a: [b]}}}",
				`Assertion shop/a {tests: [{as: {workload: web}, request: "GET orders /a", want: allow}]}`,
			},
			requests: []string{"web GET orders /a"},
			want:     []string{"remove shop/g"},
		},
		{
			name: "what is narrow already stays", docs: []string{`Grant shop/g {from: {workloads: [shop/web]}, to: {services: [orders], methods: [GET], paths: ["/a/{id}"]}}`},
			requests: []string{"web GET orders /a/7"},
		},
		{
			name:     "tested requests stay",
			docs:     []string{whole, `Assertion shop/a {tests: [{as: {workload: web}, request: "GET orders /rare", want: allow}]}`},
			requests: []string{"web GET orders /a"},
			want:     []string{start + "methods: [GET] paths: [/a, /rare]"},
		},
		{
			name:     "statements stay true",
			docs:     []string{whole, "Assertion shop/a {always: [{from: {workloads: [batch]}, to: {services: [orders]}}]}"},
			requests: []string{"web GET orders /a"},
			want:     []string{"skipped shop/g"},
		},
		{
			name: "new grants open no wildcard for hostile paths, and go around no exception", options: learn.Options{Passed: true},
			docs: []string{"Grant shop/g {from: {workloads: [batch]}, to: {services: [orders], except: [{paths: [/admin]}]}}"},
			requests: []string{
				"web GET orders /a/7", "web GET orders /7", "web GET orders /**", "web GET orders //x", "web GET orders /b/*", "web get orders /c",
				"batch GET orders /admin", "nobody GET orders /a",
			},
			want: []string{"web-to-orders from: workloads: [web] to: services: [orders] ports: [http] methods: [GET] paths: [/7, /a/*]"},
		},
	} {
		t.Run(test.name, func(t *testing.T) {
			j := shop(t, test.docs...)
			learner := learn.NewLearner(j, test.options)
			for _, text := range test.requests {
				learner.Add(request(text))
			}
			s := learner.Suggest(now)
			var got []string
			for _, c := range s.Changes {
				for _, g := range c.Grants {
					got = append(got, brief(g))
				}
				for _, note := range c.Notes {
					got = append(got, "note: "+note)
				}
				if c.Removes() {
					got = append(got, "remove "+c.Replaces.String())
				}
			}
			for _, skipped := range s.Skipped {
				got = append(got, "skipped "+skipped.Grant.String())
			}
			if diff := cmp.Diff(test.want, got); diff != "" {
				t.Errorf("(-want +got):\n%s", diff)
			}
			proof := learn.NewProof(j, s)
			for _, text := range test.requests {
				if err := proof.Add(request(text)); err != nil {
					t.Error(err)
				}
			}
		})
	}
}

// TestUngrantedAmbiguousPath checks that a working request is named if only a new grant for every path could allow it.
func TestUngrantedAmbiguousPath(t *testing.T) {
	j := shop(t)
	oldPort, noPath := request("web GET orders /./old"), request("web CONNECT orders")
	oldPort.Port, noPath.Port = "removed", "removed" // denied before the path is checked
	requests := []traffic.Request{request("web GET orders /./Packages"), request("web GET orders /a"), oldPort, noPath}
	learner := learn.NewLearner(j, learn.Options{Passed: true})
	for _, r := range requests {
		learner.Add(r)
	}
	proof := learn.NewProof(j, learner.Suggest(now))
	if err := proof.AddAll(slices.Values(requests)); err != nil {
		t.Fatal(err)
	}
	if proof.Added != 1 || proof.StillPassed != 3 || !slices.Contains(proof.PassedExamples, "shop/web: GET shop/orders /./Packages (form)") {
		t.Errorf("got %+v, want a grant for /a and the other requests as examples", proof)
	}
}

func TestProofFindsLostRequests(t *testing.T) {
	j := shop(t, "Grant shop/g {from: {workloads: [web]}, to: {services: [orders]}}")
	learner := learn.NewLearner(j, learn.Options{})
	learner.Add(request("web GET orders /a"))
	if err := learn.NewProof(j, learner.Suggest(now)).Add(request("web GET orders /b")); err == nil {
		t.Error("a request that the suggestion denies passes the proof")
	}
}

func TestTruncatedRecordOfRenamedGrant(t *testing.T) {
	learner := learn.NewLearner(shop(t, "Grant shop/g {from: {workloads: [web]}, to: {services: [orders]}}"), learn.Options{})
	long := request("web GET orders /long")
	long.Truncated, long.Grant = true, spec.Ref{Namespace: "shop", Name: "old-name"}
	learner.Add(long)
	learner.Add(request("web GET orders /a"))
	if s := learner.Suggest(now); len(s.Changes) != 0 || len(s.Skipped) != 1 {
		t.Errorf("changes %v, skipped %v; want the grant skipped", s.Changes, s.Skipped)
	}
}

func TestStart(t *testing.T) {
	j := shop(t,
		"Workload shop/mail {serves: [{name: smtp, port: 25, protocol: tcp, serverFirst: true}]}",
		"Workload vault/keys {serves: [{name: http, port: 80, protocol: http, upgrades: [websocket]}]}", "Segment mesh/secret {namespaces: [vault]}",
		"Grant shop/g {from: {workloads: [web]}, to: {services: [stock]}}",
		"Assertion shop/a {never: [{from: {workloads: [web]}, to: {services: [db]}}]}")
	s := learn.Start(j, "", now, now.Add(time.Hour))
	var got []string
	for _, c := range s.Changes {
		got = append(got, strings.Split(brief(c.Grants[0]), " reason")[0])
	}
	for _, skipped := range s.Skipped {
		got = append(got, "skipped "+skipped.Grant.Name)
	}
	want := []string{
		"to-orders-http from: anyWorkload: true to: services: [orders] ports: [http]",
		"to-mail-smtp from: anyWorkload: true to: services: [mail] ports: [smtp]",
		"to-keys-http from: segments: [secret] to: services: [keys] ports: [http]",
		"to-keys-http-websocket from: segments: [secret] to: services: [keys] ports: [http] upgrades: [websocket]",
		"skipped to-db-sql",
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("(-want +got):\n%s", diff)
	}
}

func TestUsage(t *testing.T) {
	const to = "{from: {workloads: [web]}, to: {services: [orders], "
	usage := learn.NewUsage(shop(t,
		"Grant shop/a "+to+"paths: [/a]}}", "Grant shop/b "+to+"methods: [GET]}}", "Grant shop/c "+to+"paths: [/c]}}",
		"Grant shop/d "+to+"paths: [/a]}, when: {headers: {x-a: [b]}}}", "Grant shop/e "+to+"paths: [/e]}, when: {headers: {x-a: [b]}}}",
		"Grant shop/f "+to+"paths: [/a]}, until: 2020-01-01T00:00:00Z}", "Grant shop/s "+to+"paths: [/s]}, mode: shadow}"))
	named, denied := request("web PUT orders /e"), request("web PUT orders /c")
	named.Foreign, named.Grant = false, spec.Ref{Namespace: "shop", Name: "e"}
	denied.Foreign, denied.Verdict = false, traffic.Denied
	for _, r := range []traffic.Request{request("web GET orders /a"), named, denied} {
		usage.Add(r)
	}
	var got []string
	for _, u := range usage.Uses() {
		got = append(got, fmt.Sprint(u.Grant.Ref().Name, " ", u.Requests, u.May))
	}
	if diff := cmp.Diff([]string{"a 1 0", "b 1 0", "c 0 0", "d 0 1", "e 1 0", "f 0 0"}, got); diff != "" {
		t.Errorf("grant, requests, may (-want +got):\n%s", diff)
	}
}

func TestReplayNamesWhatWasNotRecorded(t *testing.T) {
	const web = "Grant shop/g {from: {workloads: [web]"
	before := shop(t, web+"}, to: {services: [orders]}}")
	for after, want := range map[string]string{
		web + "}, to: {services: [orders], methods: [PUT]}}":                        "denied []",
		web + "}, to: {services: [orders]}, until: 2020-01-01T00:00:00Z}":           "denied []",
		web + "}, to: {services: [orders]}, when: {cel: 'request.method == \"\"'}}": "denied []",
		web + "}, to: {services: [orders]}, when: {cel: 'request.query == \"\"'}}":  `may be denied [the expression request.query == ""]`,
		web + "}, to: {services: [orders]}, when: {headers: {x-a: [b]}}}":           "may be denied [the header x-a]",
		web + "}, to: {services: [orders]}, when: {sourceCIDRs: [10.0.0.0/8]}}":     "may be denied [its source address]",
		web + ", users: {provider: corp}}, to: {services: [orders]}}":               "may be denied [its user whether it had a token that is rejected]",
	} {
		replay := learn.NewReplay(before, shop(t, after))
		replay.Add(request("web GET orders /a/1"))
		replay.Add(request("web GET orders /a/2"))
		got := replay.Report().Differences
		if len(got) != 1 || fmt.Sprint(got[0].Effect, " ", got[0].DependsOn) != want || got[0].Count != 2 || got[0].Path != "/a/*" {
			t.Errorf("%s: %+v, want %s", after, got, want)
		}
	}
}

func TestReplayOfRecordThatSpansAnEnd(t *testing.T) {
	const grant = "Grant shop/g {from: {workloads: [web]}, to: {services: [orders]}"
	replay, r := learn.NewReplay(shop(t, grant+"}"), shop(t, grant+", until: 2026-03-02T12:30:00Z}")), request("web GET orders /a")
	r.Last, r.Count = now.Add(time.Hour), 9
	replay.Add(r)
	if got := replay.Report().Counts; got != (learn.Counts{MayBeDenied: 9}) {
		t.Errorf("got %+v", got)
	}
}

func TestCoverage(t *testing.T) {
	ago := func(hours time.Duration) *timestamppb.Timestamp { return timestamppb.New(now.Add(-hours * time.Hour)) }
	for want, c := range map[string]*ztv1.DecisionCoverage{
		"[] ": {RecordsSince: ago(30), CompleteSince: ago(30), SamplePercent: 1, Learning: []*ztv1.Learning{{Namespace: "*", Since: ago(25)}}},
		"[] before 2026-03-02T10:00:00Z, only 1% of the allowed requests were recorded": {
			RecordsSince: ago(30), CompleteSince: ago(30), SamplePercent: 1, Learning: []*ztv1.Learning{{Namespace: "shop", Since: ago(2)}},
		},
		"[could not retrieve the records from server b] only 5% of the allowed requests are recorded": {
			RecordsSince: ago(30), Unreachable: []string{"b"}, SamplePercent: 5, Learning: []*ztv1.Learning{{Namespace: "other", Since: ago(30)}},
		},
		"[the decision records go back only to 2026-03-02T09:00:00Z] ": {RecordsSince: ago(3), CompleteSince: ago(3), SamplePercent: 100},
		"[the records have gaps (1); the most recent gap is on server a and lasted until 2026-03-02T11:00:00Z (restart)] ": {
			RecordsSince: ago(30), CompleteSince: ago(1), SamplePercent: 100, Gaps: []*ztv1.DecisionGap{{Server: "a", Until: ago(1), Cause: "restart"}},
		},
	} {
		coverage := learn.Coverage{DecisionCoverage: c, Since: ago(24).AsTime()}
		if got := fmt.Sprint(coverage.Missing(), " ", coverage.Sample("shop")); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

func TestUnshadowed(t *testing.T) {
	const (
		http, tcp = "Grant shop/h {from: {namespaces: [shop]}, to: {services: [orders]}}", "Grant shop/t {from: {workloads: [web]}, to: {services: [db]}}"
		users     = "Grant shop/u {from: {workloads: [web], users: {provider: corp}}, to: {services: [orders]}}"
		shadow    = "Grant shop/s {from: {workloads: [web]}, to: {services: [orders]}, mode: shadow}"
		wide      = "Grant mesh/all {from: {anyWorkload: true}, to: {allServices: true, ports: [http]}}"
		cron      = "Workload shop/cron {}"
		mail, pay = "Grant shop/m {from: {workloads: [batch]}, to: {services: [mail]}}", "Grant shop/p {from: {workloads: [batch]}, to: {services: [pay]}}"
	)
	index := func(docs ...string) *policy.Index {
		return shop(t, append(docs,
			"Service shop/mail {external: {hosts: [mail.example], port: 465, protocol: tcp}}",
			"Service shop/pay {external: {hosts: [pay.example], port: 443, protocol: http}}")...).Index()
	}
	all := []string{http, tcp, cron, mail, pay}
	for _, test := range []struct {
		name, removed string
		added, others []string // others belong to a different proposal
		want          string
	}{
		{name: "HTTP grant", removed: http, want: "[]"},
		{name: "tcp grant", removed: tcp, want: "[shop/db]"},
		{name: "first provider", added: []string{users}, want: "[shop/orders]"},
		{name: "shadow grant alone", added: []string{shadow}, want: "[]"},
		{name: "hidden by a shadow grant", removed: http, added: []string{shadow}, want: "[shop/orders]"},
		{name: "hidden by another proposal", removed: http, others: []string{wide}, want: "[shop/orders]"},
		{name: "caller", removed: cron, want: "[shop/orders]"},
		{name: "external HTTP service", removed: pay, want: "[]"},
		{name: "external tcp service", removed: mail, want: "[shop/batch]"},
	} {
		after := append(slices.DeleteFunc(slices.Clone(all), func(d string) bool { return d == test.removed }), test.added...)
		if got := fmt.Sprint(learn.Unshadowed(index(all...), index(after...), index(slices.Concat(after, test.others)...))); got != test.want {
			t.Errorf("%s: got %s, want %s", test.name, got, test.want)
		}
	}
}

// TestNewGrantsKeepRestrictions checks that a caller cannot get rid of a grant's conditions by using another method, or
// get a wildcard by requesting one.
func TestNewGrantsKeepRestrictions(t *testing.T) {
	j := shop(t,
		"Grant shop/users {from: {workloads: [web], users: {provider: corp}}, to: {services: [orders], methods: [GET], paths: [/admin/**]}}",
		"Grant shop/office {from: {workloads: [web]}, to: {services: [orders], methods: [GET], paths: [/export]}, when: {sourceCIDRs: [192.0.2.0/24]}}",
		"Grant shop/plain {from: {workloads: [web]}, to: {services: [orders], methods: [GET], paths: [/cart]}}")
	for call, want := range map[string]bool{
		"web POST orders /cart":        true,
		"web POST orders /admin/users": false,
		"web POST orders /export":      false,
		"web POST orders /a/**":        false,
		"web POST orders /a/*":         false,
	} {
		r := request(call)
		r.Foreign, r.Verdict = false, traffic.Denied
		l := learn.NewLearner(j, learn.Options{Denied: true})
		l.Add(r)
		if s := l.Suggest(now); (len(s.Changes) > 0) != want {
			t.Errorf("suggesting grants for %q: got %+v, want a grant: %t", call, s.Changes, want)
		}
	}
}
