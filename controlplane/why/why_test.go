package why_test

import (
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/controlplane/why"
	"github.com/ztmesh/ztmesh/internal/wire/recentcalls"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const shop = `
{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: shop, name: web}, spec: {tcpCalls: [{service: db, localPort: 5432}]}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: shop, name: jobs}, spec: {}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: shop, name: orders}, spec: {serves: [{name: http, port: 8080, protocol: http}]}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: shop, name: db}, spec: {serves: [{name: sql, port: 5432, protocol: tcp}]}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Service, metadata: {namespace: shop, name: stripe}, spec: {external: {hosts: [api.stripe.example], port: 443, protocol: http}}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Grant, metadata: {namespace: shop, name: all}, spec: {from: {workloads: [web, jobs]}, to: {services: [orders]}}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Grant, metadata: {namespace: shop, name: sql}, spec: {from: {workloads: [web, jobs]}, to: {services: [db]}}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Grant, metadata: {namespace: shop, name: pay}, spec: {from: {workloads: [web]}, to: {services: [stripe]}}}
`

var now = time.Date(2026, 7, 1, 12, 0, 0, 0, time.UTC)

// fleet holds one healthy instance of each workload, keyed by workload name, and the responses of their
// agents.
type fleet struct {
	proxies  map[string][]*why.Instance
	readings map[string]*ztv1.ProxyReading
	call     *why.Call
}

func newFleet(t *testing.T) *fleet {
	docs, problems := spec.Parse([]spec.File{{Name: "shop.yaml", Content: []byte(shop)}})
	if len(problems) > 0 {
		t.Fatal(problems)
	}
	f := &fleet{proxies: map[string][]*why.Instance{}, readings: map[string]*ztv1.ProxyReading{}}
	for _, name := range []string{"web", "jobs", "orders", "db"} {
		f.proxies[name] = []*why.Instance{f.instance(name, name+"1")}
	}
	f.call = &why.Call{
		Index: view.New("shop.example").With(docs, nil).Index, Revision: 7, Namespace: "shop", Now: now,
		Instances: func(ref spec.Ref) []*why.Instance { return f.proxies[ref.Name] },
		Read:      func(_, _ spec.Ref, _ []why.Question) map[string]*ztv1.ProxyReading { return f.readings },
		Denied:    func(_, _ spec.Ref) []*ztv1.Denial { return nil },
		Taken:     func(spec.Ref) bool { return false },
	}
	return f
}

func (f *fleet) instance(workload, id string) *why.Instance {
	host := func(cluster, address string) *ztv1.ClusterReading {
		return &ztv1.ClusterReading{Name: cluster, Hosts: []*ztv1.HostReading{{Address: address}}}
	}
	f.readings[id] = &ztv1.ProxyReading{Now: timestamppb.New(now), SvidNotAfter: timestamppb.New(now.Add(time.Hour)), Clusters: []*ztv1.ClusterReading{
		host("app/http", "127.0.0.1:8080"), host("app/sql", "127.0.0.1:5432"),
		host("svc/shop/orders/http", "10.0.0.8:8080"), host("svc/shop/db/sql", "10.0.0.9:5432"), host("ext/shop/stripe/api.stripe.example", "192.0.2.1:443"),
	}}
	for _, q := range []recentcalls.Query{{Port: "http"}, {Port: "sql", Greeting: true}} {
		f.readings[id].Clusters = append(f.readings[id].Clusters, &ztv1.ClusterReading{
			Name: q.Reading(), Application: &ztv1.ApplicationReport{Port: q.Port, Calls: calls(recentcalls.Working, "", 9, 0)},
		})
	}
	return &why.Instance{Proxy: &ztv1.Proxy{Instance: id, Workload: "shop/" + workload, Address: "10.0.0.7", Connected: true, AckedRevision: 7}}
}

func calls(state, cause string, total, failed uint64) *ztv1.RecentCalls {
	return &ztv1.RecentCalls{State: state, Cause: cause, Total: total, Failed: failed, Last: timestamppb.New(now.Add(-10 * time.Second))}
}

// report returns what an instance's agent reports about a port.
func (f *fleet) report(instance, port string) *ztv1.ApplicationReport {
	for _, c := range f.readings[instance].Clusters {
		if c.Application.GetPort() == port {
			return c.Application
		}
	}
	panic("no report for " + port)
}

// respond adds an agent's response to a query for one caller's calls.
func (f *fleet) respond(instance string, q recentcalls.Query, c *ztv1.RecentCalls) {
	f.readings[instance].Clusters = append(f.readings[instance].Clusters, &ztv1.ClusterReading{Name: q.Reading(), Calls: c})
}

// resolvePrivately makes the external host resolve only for the first instance of web.
func (f *fleet) resolvePrivately() {
	f.call.Unresolved = []*ztv1.UnresolvedHost{{Host: "api.stripe.example", NamedBy: []string{"Service shop/stripe"}, Reason: "no such host", Hint: "add it"}}
	f.proxies["web"][0].Hosts = []*ztv1.HostLookup{{Service: "shop/stripe", Host: "api.stripe.example"}}
	f.proxies["web"][0].Transparent = true
}

// lookUpLive makes the first instance of web respond with a lookup of the external host that it has not reported.
func (f *fleet) lookUpLive(l *ztv1.HostLookup) {
	l.Service, l.Host = "shop/stripe", "api.stripe.example"
	f.proxies["web"][0].Hosts, f.proxies["web"][0].Transparent = nil, true
	f.readings["web1"].Clusters = append(f.readings["web1"].Clusters, &ztv1.ClusterReading{Name: "zt/lookups/shop/stripe", Lookups: []*ztv1.HostLookup{l}})
}

// fail makes the traffic history end with failed requests.
func (f *fleet) fail() {
	f.call.Traffic = func(_, _ spec.Ref, _ string) []*ztv1.TrafficPoint {
		return []*ztv1.TrafficPoint{
			{Time: timestamppb.New(now.Add(-20 * time.Second)), Counts: &ztv1.TrafficCounts{ServerErrors: 4}},
			{Time: timestamppb.New(now.Add(-time.Minute)), Counts: &ztv1.TrafficCounts{Succeeded: 100}},
		}
	}
}

var fromWeb = recentcalls.Query{Port: "http", Peer: "spiffe://shop.example/ns/shop/sa/web"}

// TestFollow checks that Follow reports each kind of problem with a call and reports no other problems.
func TestFollow(t *testing.T) {
	const orders = "GET orders /orders/7"
	for what, tt := range map[string]struct {
		caller, request string // caller defaults to web
		spoil           func(*fleet)
		part, state     string
		says, hint      string
	}{
		"no problem":       {request: orders},
		"TCP":              {request: "TCP db"},
		"an external host": {request: "GET stripe /v1", spoil: func(f *fleet) { f.proxies["web"][0].Transparent = true }},
		"no local port":    {"jobs", "TCP db", nil, "route", "wrong", "shop/jobs has no local port that forwards to shop/db", "tcpCalls: [{service: shop/db"},
		"no workload":      {"wbe", orders, nil, "names", "wrong", "no workload shop/wbe", "shop/web?"},
		"no grant":         {"jobs", "GET stripe /v1", nil, "policy", "wrong", "no grant allows the call", "add shop/jobs to the grant's callers"},
		"an unknown address": {"web", "GET stripe /v1", func(f *fleet) {
			f.call.Unresolved = []*ztv1.UnresolvedHost{{Host: "api.stripe.example", NamedBy: []string{"Service shop/stripe"}, Reason: "no such host", Hint: "add it"}}
		}, "route", "wrong", "the proxies have no address for api.stripe.example: no such host", "add it"},
		"a private name": {request: "GET stripe /v1", spoil: func(f *fleet) { f.resolvePrivately() }},
		"a private name and an old agent": {"web", "GET stripe /v1", func(f *fleet) {
			f.resolvePrivately()
			f.proxies["web"] = append(f.proxies["web"], f.instance("web", "web2"))
		}, "route", "partly", "instance web2 of shop/web has not reported a lookup", "add it"},
		"a name that only this server lacks": {"web", "GET stripe /v1", func(f *fleet) {
			f.resolvePrivately()
			f.lookUpLive(&ztv1.HostLookup{Addresses: []string{"192.0.2.1"}, Source: "servers", Problem: "no such host"})
		}, "route", "note", "at 192.0.2.1 from the control plane", "check the hosts file"},
		"a name that only this server has": {"web", "GET stripe /v1", func(f *fleet) {
			f.lookUpLive(&ztv1.HostLookup{Problem: "no such host"})
		}, "route", "partly", "(instance web1) has no address for api.stripe.example: no such host", "check the hosts file"},
		"a refused listener": {"web", orders, func(f *fleet) {
			f.proxies["orders"][0].Nacks = []*ztv1.Nack{{Resource: "in/http", Message: "address in use"}}
		}, "callee", "wrong", "rejected its configuration (in/http): address in use", "ztctl rollback"},
		"a refused listener of another port": {"web", orders, func(f *fleet) {
			f.proxies["orders"][0].Nacks = []*ztv1.Nack{{Resource: "in/admin", Message: "address in use"}}
			f.proxies["web"][0].Nacks = []*ztv1.Nack{{Resource: "out/tcp/5432", Message: "address in use"}}
		}, "", "", "", ""},
		"an old configuration": {
			"web", orders, func(f *fleet) { f.proxies["web"][0].AckedRevision = 6 },
			"caller", "wrong", "has not applied revision 7 yet", "ztctl receipt 7",
		},
		"one of two instances is not connected": {"web", orders, func(f *fleet) {
			f.proxies["orders"] = append(f.proxies["orders"], f.instance("orders", "orders2"))
			f.proxies["orders"][0].Connected = false
		}, "callee", "partly", "1 of 2 proxies of shop/orders have a problem; the proxy of instance orders1 is not connected", "ztagent status"},
		"one of two instances is withdrawn": {"web", orders, func(f *fleet) {
			f.proxies["orders"] = append(f.proxies["orders"], f.instance("orders", "orders2"))
			f.proxies["orders"][0].Connected, f.proxies["orders"][0].Withdrawn = false, true
		}, "", "", "", ""},
		"a wrong clock": {
			"web", orders, func(f *fleet) { f.readings["orders1"].Now = timestamppb.New(now.Add(-5 * time.Minute)) },
			"clock", "wrong", "(shop/orders) is 5m0s behind the servers'", "NTP",
		},
		"an expired certificate": {
			"web", orders, func(f *fleet) { f.readings["web1"].SvidNotAfter = timestamppb.New(now.Add(-time.Minute)) },
			"certificate", "wrong", "expired at 2026-07-01T11:59:00Z", "agent's log",
		},
		"errors of the application": {
			"web", orders, func(f *fleet) {
				f.report("orders1", "http").Calls = calls(recentcalls.Failing, recentcalls.Error, 3, 3)
			},
			"application", "wrong", "an error from the application at 127.0.0.1:8080 for the last 3 requests, most recently 10s ago", "check the application's log",
		},
		"some timeouts": {
			"web", orders, func(f *fleet) {
				f.report("orders1", "http").Calls = calls(recentcalls.Degraded, recentcalls.Timeout, 20, 8)
			},
			"application", "partly", "no response in time from the application at 127.0.0.1:8080 for 8 of the last 20 requests", "hangs",
		},
		"errors of only this caller": {
			"web", orders, func(f *fleet) { f.respond("orders1", fromWeb, calls(recentcalls.Failing, recentcalls.Error, 3, 3)) },
			"application", "wrong", "for the last 3 requests", "log",
		},
		"errors of only other callers": {"web", orders, func(f *fleet) {
			f.report("orders1", "http").Calls = calls(recentcalls.Degraded, recentcalls.Error, 20, 8)
			f.respond("orders1", fromWeb, calls(recentcalls.Working, "", 12, 0))
		}, "", "", "", ""},
		"one error": {
			"web", orders, func(f *fleet) {
				f.report("orders1", "http").Calls = calls(recentcalls.Uncertain, recentcalls.Error, 1, 1)
			},
			"application", "unknown", "failed the last request", "repeat the call",
		},
		"no recent call": {
			"web", orders, func(f *fleet) { f.report("orders1", "http").Calls = &ztv1.RecentCalls{State: recentcalls.Idle} },
			"application", "unknown", "no call has reached port http of shop/orders in the last 5 minutes", "repeat the call",
		},
		"requests that never finish": {
			"web", orders, func(f *fleet) { f.readings["orders1"].Clusters[0].Hosts[0].Waiting = 2 },
			"application", "unknown", "has 2 requests open on port http", "hangs",
		},
		"an older agent": {
			"web", orders, func(f *fleet) { f.readings["orders1"].Clusters = f.readings["orders1"].Clusters[:5] },
			"application", "unknown", "the agent is too old", "upgrade",
		},
		"failures that only the history has": {"web", orders, func(f *fleet) { f.fail() }, "traffic", "wrong", "4 of 4 calls from shop/web to shop/orders:http failed", "last seen"},
		"failures that the callee has not seen": {"web", orders, func(f *fleet) {
			f.fail()
			f.respond("orders1", fromWeb, calls(recentcalls.Working, "", 1, 0))
		}, "traffic", "wrong", "4 of 4 calls", "last seen at the proxy of shop/web"},
		"failures without a cause": {"web", orders, func(f *fleet) {
			f.fail()
			f.respond("orders1", fromWeb, &ztv1.RecentCalls{State: recentcalls.Idle})
		}, "traffic", "wrong", "4 of 4 calls", "firewall"},
		"an external service that fails": {"web", "GET stripe /v1", func(f *fleet) {
			f.proxies["web"][0].Transparent = true
			f.respond("web1", recentcalls.Query{Peer: "shop/stripe"}, calls(recentcalls.Failing, recentcalls.Timeout, 3, 3))
		}, "traffic", "wrong", "no response in time from shop/stripe", "operator"},
		"keys that cannot be fetched": {"web", orders, func(f *fleet) {
			f.call.Denied = func(_, _ spec.Ref) []*ztv1.Denial {
				return []*ztv1.Denial{{Service: "shop/orders", Method: "GET", Reason: "token", Detail: "Jwks remote fetch is failed", Last: timestamppb.New(now)}}
			}
		}, "denied", "wrong", "cannot fetch the identity provider's keys", "jwks.uri"},
		"a port that is still loading": {
			"web", orders, func(f *fleet) { f.readings["web1"].Clusters = nil },
			"connection", "unknown", "the proxy is still loading the port", "",
		},
		"an ejected callee": {
			"web", orders, func(f *fleet) { f.readings["web1"].Clusters[2].Hosts[0].Ejected = true },
			"connection", "wrong", "temporarily removed 10.0.0.8:8080 from load balancing", "502",
		},
		"a recent denial": {"web", orders, func(f *fleet) {
			f.call.Denied = func(_, _ spec.Ref) []*ztv1.Denial {
				return []*ztv1.Denial{{Method: "GET", LastPath: "/orders/7", Reason: "token", Detail: "Jwt is expired", Count: 2, Last: timestamppb.New(now.Add(-time.Minute))}}
			}
		}, "denied", "note", "GET /orders/7, 1m0s ago (token: Jwt is expired)", "ztctl denied"},
		"failed health checks": {
			"web", orders, func(f *fleet) { f.readings["web1"].Clusters[2].Hosts[0].Unhealthy = true },
			"connection", "wrong", "receives no health check responses from 10.0.0.8:8080", "firewalls allow connections from 10.0.0.7",
		},
	} {
		t.Run(what, func(t *testing.T) {
			f := newFleet(t)
			if tt.spoil != nil {
				tt.spoil(f)
			}
			if tt.caller == "" {
				tt.caller = "web"
			}
			f.call.Test = &ztv1.Test{As: &ztv1.Subject{Workload: tt.caller}, Request: tt.request}
			got, err := why.Follow(f.call)
			if err != nil {
				t.Fatal(err)
			}
			var bad []*ztv1.WayCheck
			for _, c := range got.Checks {
				if c.State != "ok" {
					bad = append(bad, c)
				}
			}
			if tt.part == "" {
				if !got.Ok || len(bad) > 0 {
					t.Errorf("%v", bad)
				}
				return
			}
			if got.Ok != (tt.state == "note" || tt.state == "unknown") || len(bad) != 1 || bad[0].Part != tt.part || bad[0].State != tt.state || !strings.Contains(bad[0].Message, tt.says) || !strings.Contains(bad[0].Hint, tt.hint) {
				t.Errorf("%v", bad)
			}
		})
	}
}

// TestMissingGrant checks that the grant suggested by Follow allows the call.
func TestMissingGrant(t *testing.T) {
	for _, request := range []string{"GET stripe /v1?x=1", "POST shop/stripe /a/b"} {
		f := newFleet(t)
		f.call.Test = &ztv1.Test{As: &ztv1.Subject{Workload: "jobs"}, Request: request}
		got, err := why.Follow(f.call)
		if err != nil {
			t.Fatal(err)
		}
		text := ""
		for _, c := range got.Checks {
			text += c.Grant
		}
		docs, problems := spec.Parse([]spec.File{{Content: []byte(text)}})
		if len(docs) != 1 || len(problems) > 0 {
			t.Fatalf("%s: %q, %v", request, text, problems)
		}
		f.call.Index = f.call.Index.With(docs, nil)
		if got, err = why.Follow(f.call); err != nil || !got.Ok {
			t.Errorf("%s with %s: %v, %v", request, text, got, err)
		}
	}
}

// TestNamed checks that a request can identify its callee by the host or URL that the application uses.
func TestNamed(t *testing.T) {
	ix := newFleet(t).call.Index
	web, jobs := spec.Ref{Namespace: "shop", Name: "web"}, spec.Ref{Namespace: "shop", Name: "jobs"}
	for _, tt := range []struct {
		caller        spec.Ref
		request, want string
	}{
		{web, "GET orders /orders/7", "GET orders /orders/7"},
		{web, "GET shop/orders:http /a.b?u=http://x.y", "GET shop/orders:http /a.b?u=http://x.y"},
		{web, "TCP db", "TCP db"},
		{web, "GET", "GET"},
		{web, "GET orders.shop.mesh /orders/7", "GET shop/orders:http /orders/7"},
		{web, "GET http://orders.shop.mesh:15001/orders/7?x=1", "GET shop/orders:http /orders/7?x=1"},
		{web, "GET http://Orders.shop.mesh", "GET shop/orders:http /"},
		{web, "GET https://api.stripe.example/v1", "GET shop/stripe:external /v1"},
		{jobs, "GET https://api.stripe.example/v1", "GET shop/stripe:external /v1"},
		{web, "GET bills.shop.mesh /", ""},
		{web, "GET orders.example /", ""},
		{web, "GET http://10.0.0.8:8080/", ""},
	} {
		got, wrong := why.ReplaceHost(ix, tt.caller, tt.request)
		if got != tt.want || (wrong == nil) != (tt.want != "") {
			t.Errorf("%s: %q, %v", tt.request, got, wrong)
		}
		if wrong != nil && wrong.Checks[0].Hint != "the proxy of shop/web has routes for orders.shop.mesh, api.stripe.example" {
			t.Errorf("%s: %v", tt.request, wrong)
		}
	}
}
