package policy

import (
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"
	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/rapidtest"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const td = "shop.example"

func document(kind, namespace, name string, set func(*ztv1.Document)) *spec.Document {
	d := &ztv1.Document{ApiVersion: spec.APIVersion, Kind: kind, Metadata: &ztv1.Metadata{Namespace: namespace, Name: name}}
	set(d)
	return &spec.Document{Document: d}
}

// fleet returns workloads of two namespaces, some of which serve ports.
func fleet() []*spec.Document {
	var docs []*spec.Document
	for name, ports := range map[string][]*ztv1.Port{
		"a/one":  nil,
		"a/two":  {{Name: "http", Port: 8080, Protocol: HTTP, Upgrades: []string{webSocket}}},
		"b/one":  {{Name: "rpc", Port: 9000, Protocol: GRPC}, {Name: "http", Port: 8080, Protocol: HTTP}},
		"b/two":  {{Name: "raw", Port: 7000, Protocol: TCP}},
		"b/idle": nil,
	} {
		ns, n, _ := strings.Cut(name, "/")
		docs = append(docs, document(spec.KindWorkload, ns, n, func(d *ztv1.Document) {
			d.Spec = &ztv1.Document_Workload{Workload: &ztv1.Workload{Serves: ports}}
		}))
	}
	return docs
}

func drawCaller(t *rapid.T) *ztv1.Caller {
	switch rapid.IntRange(0, 3).Draw(t, "caller") {
	case 0:
		return &ztv1.Caller{AnyWorkload: true}
	case 1:
		return &ztv1.Caller{Namespaces: rapid.SliceOfNDistinct(rapid.SampledFrom([]string{"a", "b"}), 1, 2, rapid.ID).Draw(t, "namespaces")}
	}
	refs := []string{"a/one", "a/two", "b/one", "b/idle"}
	return &ztv1.Caller{Workloads: rapid.SliceOfNDistinct(rapid.SampledFrom(refs), 1, 3, rapid.ID).Draw(t, "workloads")}
}

// drawTarget returns a random target chosen from the services in refs.
func drawTarget(t *rapid.T, refs []string) *ztv1.Target {
	to := &ztv1.Target{Services: []string{rapid.SampledFrom(refs).Draw(t, "service")}}
	switch to.Services[0] {
	case "a/two":
		if rapid.IntRange(0, 3).Draw(t, "upgrades") == 0 {
			to.Upgrades = []string{webSocket}
		}
	case "b/two":
		return to
	default:
		to.Ports = []string{rapid.SampledFrom([]string{"http", "rpc"}).Draw(t, "port")}
	}
	if slices.Equal(to.Ports, []string{"rpc"}) {
		if rapid.Bool().Draw(t, "some calls") {
			to.Methods = rapid.SliceOfNDistinct(rapid.SampledFrom([]string{"a/b", "a/c", "b/*"}), 1, 2, rapid.ID).Draw(t, "calls")
		}
		return to
	}
	if rapid.Bool().Draw(t, "some methods") {
		to.Methods = rapid.SliceOfNDistinct(rapid.SampledFrom([]string{"GET", "POST", "PUT"}), 1, 3, rapid.ID).Draw(t, "methods")
	}
	for range rapid.IntRange(0, 3).Draw(t, "paths") {
		to.Paths = append(to.Paths, drawPath(t, "path").String())
	}
	return to
}

// covers reports whether a statement includes a request, based only on the statement's text. If the statement
// does not mention upgrades, the upgrades argument determines whether upgrade requests are included.
func covers(st *ztv1.Statement, caller spec.Ref, port *Port, r Request, upgrades bool) bool {
	from, to := st.From, st.To
	if !from.AnyWorkload && !slices.Contains(from.Namespaces, caller.Namespace) && !slices.Contains(from.Workloads, caller.String()) ||
		!slices.Contains(to.Services, r.Service.String()) || len(to.Ports) > 0 && !slices.Contains(to.Ports, port.Name) {
		return false
	}
	if port.Protocol == TCP {
		return to.Methods == nil && to.Paths == nil && to.Upgrades == nil
	}
	if r.Upgrade == "" && to.Upgrades != nil || r.Upgrade != "" && to.Upgrades == nil && !upgrades {
		return false
	}
	path := to.Paths == nil || slices.ContainsFunc(to.Paths, func(p string) bool { return oracle(newPath(p)).MatchString(r.Path) })
	return path && len(to.Methods) == 0 || slices.ContainsFunc(to.Methods, func(m string) bool {
		if strings.Contains(m, "/") {
			return r.Method == "POST" && oracle(newPath("/"+m)).MatchString(r.Path)
		}
		return path && r.Method == m
	})
}

// TestStatementsByEnumeration checks never and always statements against the decisions for every request over
// a small alphabet.
func TestStatementsByEnumeration(t *testing.T) {
	paths := slices.DeleteFunc(canonicalPaths(), func(p string) bool { return strings.Count(p, "/") > 4 })
	early, end := noon, noon.Add(time.Hour) // grants with a condition expire at end
	counts := map[string]int{}
	outcomes := []string{"never ", "never " + spec.CodeNever, "always ", "always " + spec.CodeAlways}
	missing := func(outcome string) bool { return counts[outcome] == 0 }
	rapidtest.CheckUntil(t, func() bool { return !slices.ContainsFunc(outcomes, missing) }, func(t *rapid.T) {
		docs := fleet()
		for i := range rapid.IntRange(0, 4).Draw(t, "grants") {
			to := drawTarget(t, []string{"a/two", "b/one", "b/two"})
			ns, _, _ := strings.Cut(to.Services[0], "/")
			g := &ztv1.Grant{From: drawCaller(t), To: to}
			if rapid.IntRange(0, 3).Draw(t, "conditional") == 0 {
				g.Until = timestamppb.New(end)
			}
			docs = append(docs, document(spec.KindGrant, ns, string(rune('a'+i)), func(d *ztv1.Document) {
				d.Spec = &ztv1.Document_Grant{Grant: g}
			}))
		}
		ix := New(td, docs)
		st := &ztv1.Statement{From: drawCaller(t), To: drawTarget(t, []string{"a/two", "b/one", "b/two"})}
		if st.To.Upgrades != nil && st.To.Methods != nil && !slices.Contains(st.To.Methods, "GET") {
			return // the statement matches no request
		}
		allowed, denied := "", "" // examples of an allowed and a denied request
		ix.Workloads(func(caller *Workload) bool {
			ix.Workloads(func(w *Workload) bool {
				if !slices.Contains(st.To.Services, w.Ref.String()) {
					return true
				}
				for i := range w.Ports {
					p := &w.Ports[i]
					for _, method := range []string{"GET", "POST", "PUT", "PATCH", "WS"} {
						for _, path := range paths {
							r := Request{CallerID: caller.ID, Service: w.Ref, Port: p.Name, Method: method, Path: path, Time: early}
							if p.Protocol == TCP {
								r.TCP, r.Method, r.Path = true, "", ""
							} else if method == "WS" {
								r.Method, r.Upgrade = "GET", webSocket
							}
							if covers(st, caller.Ref, p, r, true) && ix.Decide(r).Allowed {
								allowed = caller.Ref.String() + " " + method + " " + path
							}
							r.Time = end
							if covers(st, caller.Ref, p, r, false) && !ix.Decide(r).Allowed {
								denied = caller.Ref.String() + " " + method + " " + path
							}
							if r.TCP {
								break
							}
						}
					}
				}
				return true
			})
			return true
		})
		code, failure, _ := ix.never("a", st, time.Time{}, newEffort("a"))
		if (code == spec.CodeNever) != (allowed != "") || code == spec.CodeUndecided {
			t.Fatalf("never %v: got %s %s, want an example like %q", st, code, failure, allowed)
		}
		counts["never "+code]++
		code, failure, _ = ix.always("a", st, newEffort("a"))
		if (code == spec.CodeAlways) != (denied != "") || code == spec.CodeUndecided {
			t.Fatalf("always %v: got %s %s, want an example like %q", st, code, failure, denied)
		}
		counts["always "+code]++
		example := func(failure string, at time.Time, upgrades bool) Decision {
			request, rest, _ := strings.Cut(failure, " from ")
			caller, _, _ := strings.Cut(rest, " ")
			test := &ztv1.Test{As: &ztv1.Subject{Workload: caller}, Request: request, At: timestamppb.New(at)}
			r, err := ix.testRequest("", test, at)
			if err != nil {
				t.Fatalf("%s: %v", failure, err)
			}
			ref, err := spec.ParseRef(caller, "")
			w, _ := ix.Workload(r.Service)
			if err != nil || !covers(st, ref, w.port(r.Port), r, upgrades) {
				t.Fatalf("%v does not cover its own example %s", st, failure)
			}
			return ix.Decide(r)
		}
		if _, failure, _ := ix.never("a", st, time.Time{}, newEffort("a")); failure != "" && !example(failure, early, true).Allowed {
			t.Fatalf("never: %s is not a counterexample", failure)
		}
		if _, failure, _ := ix.always("a", st, newEffort("a")); failure != "" && example(failure, end, false).Allowed {
			t.Fatalf("always: %s is not a counterexample", failure)
		}
	})
	for _, outcome := range outcomes {
		if missing(outcome) {
			t.Errorf("no statement was %q: %v", outcome, counts)
		}
	}
}

// TestEffort checks that the work spent on statements is limited, except in the "mesh" namespace.
func TestEffort(t *testing.T) {
	docs, problems := spec.Parse([]spec.File{{Name: "a.yaml", Content: []byte(`
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: web}
spec: {serves: [{name: http, port: 8080, protocol: http}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: any}
spec: {from: {anyWorkload: true}, to: {services: [web]}}
`)}})
	if len(problems) > 0 {
		t.Fatal(problems)
	}
	ix := New("shop.example", docs)
	everything := &ztv1.Statement{From: &ztv1.Caller{AnyWorkload: true}, To: &ztv1.Target{AllServices: true}}
	for left := range 3 {
		if code, failure, _ := ix.never("shop", everything, time.Time{}, &effort{left}); code != spec.CodeUndecided || failure != errEffort.Error() {
			t.Errorf("never, with %d left: %s %s", left, code, failure)
		}
		if code, failure, _ := ix.always("shop", everything, &effort{left}); code != spec.CodeUndecided || failure != errEffort.Error() {
			t.Errorf("always, with %d left: %s %s", left, code, failure)
		}
	}
	for _, namespace := range []string{"shop", spec.MeshNamespace} {
		if code, failure, _ := ix.never(namespace, everything, time.Time{}, newEffort(namespace)); code != spec.CodeNever {
			t.Errorf("never in %s: %s %s", namespace, code, failure)
		}
	}
}

func TestNeverWarnsAboutSimilarPaths(t *testing.T) {
	for _, tt := range []struct {
		never, granted, except string
		example, advice        string // empty if there is no warning
	}{
		{"/admin", "/admin/users", "", "/admin/users", "/admin/**"},
		{"/admin", "/admin/", "", "/admin/", "/admin/**"},
		{"/admin/", "/admin", "", "/admin", "/admin/**"},
		{"/admin/**", "/Admin", "", "/Admin", "/Admin/**"},
		{"/Admin", "/*/users", "", "/admin/users", "/admin/**"},
		{"/orders/:id/card", "/Orders/7/CARD/**", "", "/Orders/7/CARD", "/Orders/*/CARD/**"},
		{"/admin/**", "/Admin/**", "/admin/secret", "/Admin", "/Admin/**"},
		{"/admin", "/admin/*/**", "/admin/secret", "/admin/", "/admin/**"},
		{never: "/admin", granted: "/administrators"},
		{never: "/admin", granted: "/v1/admin"},
		{never: "/admin", granted: "/**", except: "/admin"},
		{never: "/orders/:id/card", granted: "/orders/**", except: "/orders/$id/card"},
	} {
		to := &ztv1.Target{Services: []string{"two"}, Paths: []string{tt.granted}}
		if tt.except != "" {
			to.Except = []*ztv1.Except{{Paths: []string{tt.except}}}
		}
		from := &ztv1.Caller{AnyWorkload: true}
		docs := append(fleet(),
			document(spec.KindGrant, "a", "g", func(d *ztv1.Document) { d.Spec = &ztv1.Document_Grant{Grant: &ztv1.Grant{From: from, To: to}} }),
			document(spec.KindAssertion, "a", "safety", func(d *ztv1.Document) {
				d.Spec = &ztv1.Document_Assertion{Assertion: &ztv1.Assertion{Never: []*ztv1.Statement{
					{From: from, To: &ztv1.Target{Services: []string{"two"}, Paths: []string{tt.never}}},
				}}}
			}))
		results := RunTests(New(td, docs), docs, time.Time{})
		if problems := TestProblems(results); problems != nil {
			t.Errorf("%+v: got %v, want the statement to pass", tt, problems)
		}
		got := TestWarnings(results, spec.CodeExceptSimilar)
		if tt.example == "" && got != nil || tt.example != "" &&
			(len(got) != 1 || !strings.Contains(got[0].Message, " "+tt.example) || !strings.Contains(got[0].Hint, " "+tt.advice+" ")) {
			t.Errorf("%+v: got the warnings %v", tt, got)
		}
	}
}
