package policy_test

import (
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/rapidtest"
	"github.com/ztmesh/ztmesh/internal/zttest/reqgen"
	"github.com/ztmesh/ztmesh/internal/zttest/specgen"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// ordinary matches paths that all servers interpret the same way.
var ordinary = regexp.MustCompile(`^$|^(/[a-zA-Z0-9][a-zA-Z0-9._-]*)*/?$`)

// requestText formats a request in command-line syntax. It returns false if the request cannot be written
// that way, or if part of its path would be parsed as a pattern.
func requestText(r policy.Request) (string, bool) {
	to := r.Service.String() + ":" + r.Port
	text := r.Method + " " + to + " " + r.Path
	switch {
	case r.TCP:
		text = "TCP " + to
	case r.Upgrade != "":
		text = "WS " + to + " " + r.Path
	}
	_, err := spec.ParseRequest(text, "")
	return text, err == nil && !strings.ContainsAny(r.Path, "*{")
}

func callerNamed(resp *ztv1.WhoCanResponse, name string) *ztv1.CallerAccess {
	for _, c := range resp.Callers {
		if c.Caller == name {
			return c
		}
	}
	return &ztv1.CallerAccess{}
}

// matches reports whether a path matches one of the patterns of a grant.
func matches(patterns []string, path string) bool {
	path, _, _ = strings.Cut(path, "?")
	return len(patterns) == 0 || slices.ContainsFunc(patterns, func(p string) bool {
		want, got := strings.Split(p, "/"), strings.Split(path, "/")
		for i, w := range want {
			switch {
			case w == "**":
				return true
			case i == len(got), w != got[i] && (w != "*" || got[i] == "" || got[i][0] == ';'):
				return false
			}
		}
		return len(want) == len(got)
	})
}

// excepted reports whether any except entry listed by WhatCan matches a request with an ordinary path.
func excepted(list []*ztv1.Except, r policy.Request) bool {
	return slices.ContainsFunc(list, func(e *ztv1.Except) bool {
		return (len(e.Methods) == 0 || slices.Contains(e.Methods, strings.ToUpper(r.Method))) && matches(e.Paths, strings.ToLower(r.Path))
	})
}

// TestAccessAgreesWithCan evaluates random requests against random specs. It checks that the single-request
// queries (Can and Decide) agree with WhoCan and WhatCan.
func TestAccessAgreesWithCan(t *testing.T) {
	rapidtest.Check(t, func(t *rapid.T) {
		docs := specgen.Valid(t)
		ix := policy.New(specgen.TrustDomain, docs)
		g := reqgen.New(specgen.TrustDomain, docs)
		var callers []string
		ix.Workloads(func(w *policy.Workload) bool {
			callers = append(callers, w.Ref.String())
			return true
		})
		for range 4 {
			r, ok := g.To(func(n int) int { return rapid.IntRange(0, n-1).Draw(t, "random") }, spec.Ref{})
			if !ok {
				return
			}
			text, ok := requestText(r.Request)
			if !ok {
				continue
			}
			who, err := policy.WhoCan(ix, "", text, r.Time, notCanceled)
			if err != nil {
				t.Fatalf("%s: %v", text, err)
			}
			// WhoCan must list an allowed caller, regardless of the rest of the request.
			if d := ix.Decide(r.Request); d.Allowed && slices.Equal(ix.Resolve(r.Service), []spec.Ref{r.Service}) {
				name := r.CallerID
				if ref, own := ix.WorkloadOf(name); own {
					name = ref.String()
				}
				if c := callerNamed(who, name); !c.All {
					t.Errorf("%s by %q is allowed (%s), but WhoCan says %v", text, name, d.Reason, who)
				}
			}
			for _, caller := range callers {
				compare(t, ix, who, caller, text, r.Request)
			}
		}
	})
}

// compare checks that Can, WhoCan, and WhatCan agree for one caller and one request.
func compare(t *rapid.T, ix *policy.Index, who *ztv1.WhoCanResponse, caller, text string, r policy.Request) {
	if r.Upgrade != "" {
		r.Method = "GET" // a WS request in text form is always a GET
	}
	as := &ztv1.Subject{Workload: caller}
	if ref, _ := spec.ParseRef(caller, ""); ix.IsGateway(ref) {
		as = &ztv1.Subject{Gateway: caller}
	}
	can := func(request string) bool {
		d, err := policy.Can(ix, "", &ztv1.Test{As: as, Request: request}, r.Time)
		if err != nil {
			t.Fatalf("%s: %v", request, err)
		}
		return d.Allowed
	}
	allowed, c := can(text), callerNamed(who, caller)
	if allowed && !c.All || !allowed && c.All && !c.Conditional {
		t.Errorf("%s by %s: Can says %v, but WhoCan says %v", text, caller, allowed, who)
	}

	what, err := policy.WhatCan(ix, caller, r.Time, notCanceled)
	if err != nil {
		t.Fatal(err)
	}
	listed, unconditional := true, true
	for _, ref := range ix.Resolve(r.Service) {
		found, always := false, false
		for _, a := range what.Access {
			if a.Service != ref.String() || a.Port != r.Port || r.TCP != (a.Protocol == policy.TCP) || len(a.Upgrades) > 0 != (r.Upgrade != "") {
				continue
			}
			methods, paths := a.Methods, slices.Concat(a.Paths, a.UserPaths) // no ordinary path contains "{"
			if a.Protocol == policy.GRPC && len(methods) > 0 {
				for _, m := range methods {
					paths = append(paths, "/"+m)
				}
				methods = []string{"POST"}
			}
			if r.TCP || (len(methods) == 0 || slices.Contains(methods, r.Method)) && matches(paths, r.Path) && !excepted(a.Except, r) {
				found, always = true, always || len(a.Conditions) == 0
			}
		}
		listed, unconditional = listed && found, unconditional && always
	}
	// WhatCan does not cover malformed paths or health checks.
	plain := ordinary.MatchString(r.Path)
	if refused := len(who.Hints) > 0 || ix.Resolve(r.Service) == nil; plain && (allowed && !listed || !allowed && unconditional && !refused) {
		t.Errorf("%s by %s: Can says %v, but WhatCan says %v", text, caller, allowed, what)
	}

	if r.TCP || !plain {
		return
	}
	// Replace the last segment with a wildcard and call WhoCan again.
	segments := strings.Split(r.Path, "/")
	for _, wild := range []string{"*", "**"} {
		last := len(segments) - 1
		if wild == "*" && segments[last] == "" {
			continue
		}
		pattern := strings.TrimSuffix(text, segments[last]) + wild
		many, err := policy.WhoCan(ix, "", pattern, r.Time, notCanceled)
		if err != nil {
			t.Fatalf("%s: %v", pattern, err)
		}
		c := callerNamed(many, caller)
		if allowed && c.Caller == "" || !allowed && c.All && !c.Conditional {
			t.Errorf("%s by %s: Can says %v, but WhoCan says about %q: %v", text, caller, allowed, pattern, many)
		}
		if c.Except != "" && can(c.Except) {
			t.Errorf("%s by %s is allowed, but WhoCan lists it as an exception: %v", c.Except, caller, c)
		}
	}
}

const accessSpec = `
{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: shop, name: web}, spec: {}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: shop, name: desk}, spec: {}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: shop, name: spy}, spec: {}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: orders}
spec: {serves: [{name: http, port: 8080, protocol: http}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Service
metadata: {namespace: shop, name: stripe}
spec: {external: {hosts: [api.stripe.example], port: 443}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: IdentityProvider
metadata: {namespace: mesh, name: corp}
spec: {issuer: "https://corp.example", audiences: [shop], jwks: {uri: "https://corp.example/keys"}, claims: [{name: groups, kind: list}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: web-writes}
spec: {from: {workloads: [web, spy]}, to: {services: [orders], methods: [POST], paths: [/orders/*]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: desk-items}
spec: {from: {workloads: [desk], users: {provider: corp, claims: {groups: [sre]}}}, to: {services: [orders], methods: [POST], paths: [/orders/new]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: web-pays}
spec: {from: {workloads: [web]}, to: {services: [stripe], paths: [/v1/**]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Block
metadata: {namespace: shop, name: incident}
spec: {workloads: [spy], reason: INC-42}
`

// notCanceled returns nil, like the Err method of a context that is not canceled.
func notCanceled() error { return nil }

// TestWhoCan covers callers that may send all or some of the queried requests, as well as conditions, Blocks,
// and invalid queries.
func TestWhoCan(t *testing.T) {
	docs, problems := spec.Parse([]spec.File{{Name: "shop.yaml", Content: []byte(accessSpec)}})
	if len(problems) > 0 {
		t.Fatal(problems)
	}
	ix := policy.New(specgen.TrustDomain, docs)
	show := func(request string) string {
		resp, err := policy.WhoCan(ix, "shop", request, reqgen.Start, notCanceled)
		if err != nil {
			return err.Error()
		}
		var out []string
		for _, c := range resp.Callers {
			line := fmt.Sprintf("%s all=%v", c.Caller, c.All)
			if c.Except != "" {
				line += " except " + c.Except
			}
			for _, a := range c.By {
				line += " " + a.Reason
				if len(a.Conditions) > 0 {
					line += " if " + strings.Join(a.Conditions, " and ")
				}
			}
			out = append(out, line)
		}
		for _, b := range resp.Blocked {
			out = append(out, b.Caller+" blocked by "+b.Block+": "+b.Reason)
		}
		return strings.Join(append(out, resp.Hints...), "\n")
	}
	const (
		desk = " grant:shop/desk-items if for users of corp with groups sre"
		spy  = "\nshop/spy blocked by shop/incident: INC-42"
	)
	for request, want := range map[string]string{
		"POST orders /orders/*":   "shop/desk all=false except POST shop/orders:http /orders/x" + desk + "\nshop/web all=true grant:shop/web-writes" + spy,
		"POST orders /orders/new": "shop/desk all=true" + desk + "\nshop/web all=true grant:shop/web-writes" + spy,
		"POST orders /**": "shop/desk all=false except POST shop/orders:http /orders" + desk +
			"\nshop/web all=false except POST shop/orders:http /orders grant:shop/web-writes" + spy,
		"DELETE orders /":         "no grant allows this request to shop/orders",
		"GET stripe /v1/{id}":     "shop/web all=true grant:shop/web-pays",
		"GET nothing /":           "workload shop/nothing is not declared",
		"GET orders /or*":         `request: invalid path segment "or*": "*" must be an entire segment, and "**" must be the entire last segment`,
		"TCP orders":              "port http of shop/orders uses the http protocol",
		"GET orders:admin /":      "shop/orders has no port named admin; it has the ports http",
		"stripe":                  "shop/web all=false except GET shop/stripe:external /x grant:shop/web-pays",
		"GET orders /orders/%2e.": `the path "/orders/%2e." is rejected because an application could interpret it as a different path`,
	} {
		if got := show(request); got != want {
			t.Errorf("%s:\n%s\nwant:\n%s", request, got, want)
		}
	}
}

// TestWhoCanWithAmbiguousPath checks that the example of a denied request has the path of the query.
func TestWhoCanWithAmbiguousPath(t *testing.T) {
	ix := policy.New(specgen.TrustDomain, parse(t, accessSpec+`---
{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: shop, name: files}, spec: {serves: [{name: http, port: 8080, protocol: http}]}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Service, metadata: {namespace: shop, name: both}, spec: {workloads: [files, orders]}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Grant, metadata: {namespace: shop, name: files}, spec: {from: {workloads: [web]}, to: {services: [files]}}}
`))
	resp, err := policy.WhoCan(ix, "shop", "GET both /./Packages", reqgen.Start, notCanceled)
	if want := "GET shop/orders:http /./Packages"; err != nil || callerNamed(resp, "shop/web").GetExcept() != want {
		t.Errorf("got %v, %v; want the example %s", resp, err, want)
	}
}

// TestRemedy checks the suggestions that Remedy returns for denied requests.
func TestRemedy(t *testing.T) {
	docs, problems := spec.Parse([]spec.File{{Name: "shop.yaml", Content: []byte(accessSpec)}})
	if len(problems) > 0 {
		t.Fatal(problems)
	}
	ix := policy.New(specgen.TrustDomain, docs)
	ports := map[string]string{"orders": "http", "stripe": spec.ExternalPort}
	for _, tt := range []struct{ caller, service, method, path, want string }{
		{"web", "orders", "DELETE", "/orders/7", "grant shop/web-writes allows POST, not DELETE: add DELETE to the grant's methods"},
		{"desk", "orders", "POST", "/orders/new", "grant shop/desk-items allows the request only under these conditions: for users of corp with groups sre"},
		{"web", "orders", "POST", "/orders/7", "the current spec allows this request through grant:shop/web-writes"},
		{"spy", "orders", "", "", "block shop/incident denies shop/spy: INC-42"},
		{"web", "orders", "", "", "the current spec allows shop/web to connect"},
		{"orders", "orders", "", "", "no grant allows shop/orders to connect to port http of shop/orders"},
		{"desk", "stripe", "GET", "/", "grant shop/web-pays allows calls from shop/web, not from shop/desk and allows /v1/**, not /"},
		{"web", "nothing", "GET", "/", "workload shop/nothing is not declared"},
	} {
		r := policy.Request{
			CallerID: policy.ID(specgen.TrustDomain, spec.Ref{Namespace: "shop", Name: tt.caller}), Service: spec.Ref{Namespace: "shop", Name: tt.service},
			Port: ports[tt.service], Method: tt.method, Path: tt.path, Time: reqgen.Start,
		}
		if got := strings.Join(ix.Remedy(r), "; "); got != tt.want {
			t.Errorf("%s %s %s by %s: %s\nwant: %s", tt.method, tt.service, tt.path, tt.caller, got, tt.want)
		}
	}
}

// TestQuestionsAreCanceled checks that WhoCan and WhatCan stop as soon as their context is canceled.
func TestQuestionsAreCanceled(t *testing.T) {
	docs, problems := spec.Parse([]spec.File{{Name: "shop.yaml", Content: []byte(accessSpec)}})
	if len(problems) > 0 {
		t.Fatal(problems)
	}
	ix := policy.New(specgen.TrustDomain, docs)
	errGone := errors.New("the client has gone")
	who := func(canceled func() error) error {
		_, err := policy.WhoCan(ix, "shop", "POST orders /orders/*", reqgen.Start, canceled)
		return err
	}
	what := func(canceled func() error) error {
		_, err := policy.WhatCan(ix, "shop/web", reqgen.Start, canceled)
		return err
	}
	for name, ask := range map[string]func(func() error) error{"who": who, "what": what} {
		calls := 0
		if err := ask(func() error { calls++; return nil }); err != nil || calls < 2 {
			t.Errorf("%s: %v, and it checked %d times whether the client has gone", name, err, calls)
		}
		for last := range calls {
			n := 0
			if err := ask(func() error {
				if n++; n > last {
					return errGone
				}
				return nil
			}); !errors.Is(err, errGone) || n != last+1 {
				t.Errorf("%s: %v, and it checked %d times", name, err, n)
			}
		}
	}
}

// TestQuestionsAboutUserPaths checks that userPaths allow only paths that can match a user's claims, that
// plain paths have no claim conditions, and that the hints are correct.
func TestQuestionsAboutUserPaths(t *testing.T) {
	const users = "users: {provider: corp}"
	ix := policy.New(specgen.TrustDomain, parse(t, userSpec(users, `paths: [/pub, /users/all/**], userPaths: ["/users/{sub}/**", "/t/{tenant}/{tenant}"]`)))
	const anyUser, sub, tenant = "for users of corp", "; {sub} in the path matches the user's claim of the same name", "; {tenant} in the path matches the user's claim of the same name"
	for path, want := range map[string]string{
		"/users/ada": anyUser + sub, "/users/a|b": anyUser + sub, "/users/ada/a;b": anyUser + sub, "/users/*": anyUser + sub,
		"/t/a/a": anyUser + tenant, "/t/a/*": anyUser + tenant, "/**": anyUser + sub + tenant,
		"/pub": anyUser, "/users/all": anyUser, "/users/all/*": anyUser,
		"/users/a;b": "", "/users/a%25z": "", "/users/...": "", "/users/a;b/*": "", "/t/a/b": "",
	} {
		who, err := policy.WhoCan(ix, "shop", "GET api "+path, reqgen.Start, notCanceled)
		if err != nil {
			t.Fatal(err)
		}
		got := ""
		for _, a := range callerNamed(who, "shop/web").By {
			got += strings.Join(a.Conditions, "; ")
		}
		if got != want {
			t.Errorf("%s: %q, want %q", path, got, want)
		}
	}
	excepting := policy.New(specgen.TrustDomain, parse(t, userSpec(users, "except: [{paths: [/admin]}]")))
	for _, test := range []struct {
		ix           *policy.Index
		path         string
		hint, remedy string
	}{
		{ix, "/users/ada", "allows /users/{sub}/** only when the path matches the user's own claims", "only under these conditions: " + anyUser + sub},
		{ix, "/users/a;b", ", not /users/a;b", ", not /users/a;b"},
		{excepting, "/a|b", "needs percent-encoding", "needs percent-encoding"},
	} {
		r := policy.Request{
			CallerID: policy.ID(specgen.TrustDomain, spec.Ref{Namespace: "shop", Name: "web"}), Service: spec.Ref{Namespace: "shop", Name: "api"},
			Port: "http", Method: "GET", Path: test.path, Time: reqgen.Start,
		}
		if hints, remedy := test.ix.Decide(r).Hints, test.ix.Remedy(r); !strings.Contains(fmt.Sprint(hints), test.hint) || !strings.Contains(fmt.Sprint(remedy), test.remedy) {
			t.Errorf("%s: hints %q, remedy %q", test.path, hints, remedy)
		}
	}
}
