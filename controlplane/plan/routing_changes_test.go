package plan_test

import (
	"fmt"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/controlplane/plan"
)

func TestRerouted(t *testing.T) {
	external := func(fields string) []string { return []string{"Service shop/x {external: {" + fields + "}}"} }
	served := func(fields string) []string {
		return []string{"Workload shop/x {serves: [{name: p, protocol: http, " + fields + "}]}"}
	}
	alias := func(a, b string) []string {
		const ports = "serves: [{name: p, port: 80, protocol: http}]"
		return []string{"Workload shop/a {" + ports + a + "}", "Workload shop/b {" + ports + b + "}"}
	}
	local := func(service string) []string {
		return []string{
			"Workload shop/app {tcpCalls: [{service: " + service + ", localPort: 6000}]}",
			"Service shop/x {external: {hosts: [a.example], port: 5432, protocol: tcp}}",
			"Grant shop/g {from: {workloads: [app]}, to: {services: [db, x]}}",
		}
	}
	const otherPort = ", {name: q, port: %d, protocol: %s}"
	ports := func(granted string, other ...any) []string {
		serves := "{name: p, port: 8080, protocol: http}"
		if other != nil {
			serves += fmt.Sprintf(otherPort, other...)
		}
		return []string{"Workload shop/x {serves: [" + serves + "]}", "Grant shop/g {from: {anyWorkload: true}, to: {services: [x], ports: [" + granted + "]}}"}
	}
	for name, test := range map[string]struct {
		before, after []string
		want          string
	}{
		"higher port": {ports("p"), ports("p", 9090, "http"), "[{x.shop.mesh:9090 [] shop/x:p at port 8080 shop/x:q at port 9090}]"},
		"lower port": {
			ports("p"), ports("p", 80, "http"),
			"[{x.shop.mesh [] shop/x:p at port 8080 shop/x:q at port 80} {x.shop.mesh:80 [] shop/x:p at port 8080 shop/x:q at port 80}]",
		},
		"TCP port":         {ports("p"), ports("p", 80, "tcp"), "[{x.shop.mesh:80 [] shop/x:p at port 8080 a TCP port of shop/x that rejects HTTP requests}]"},
		"removed port":     {ports("p, q", 9090, "http"), ports("p"), "[{x.shop.mesh:9090 [] shop/x:q at port 9090 shop/x:p at port 8080}]"},
		"port of no Grant": {ports("p", 9090, "http"), ports("p"), "[]"},
		"host": {
			external("hosts: [a.example], port: 443"), external("hosts: [b.example], port: 443"),
			"[{shop/x:external [] a.example at port 443 b.example at port 443}]",
		},
		"ports": {
			external("hosts: [a.example], port: 443"), external("hosts: [a.example], ports: [443, 8443]"),
			"[{shop/x:external [] a.example at port 443 a.example at port 443 or 8443}]",
		},
		"timeout": {external("hosts: [a.example], port: 443"), external("hosts: [a.example], port: 443, timeout: 1s"), "[]"},
		"target": {
			served("port: 90"), served("port: 90, target: '127.0.0.1:80'"),
			"[{shop/x:p [] shop/x at port 90 with target 127.0.0.1:90 shop/x at port 90 with target 127.0.0.1:80}]",
		},
		"members": {
			append(alias("", ""), "Service shop/x {workloads: [a]}"), append(alias("", ""), "Service shop/x {workloads: [b]}"),
			"[{shop/x:p [] shop/a at port 80 with target 127.0.0.1:80 shop/b at port 80 with target 127.0.0.1:80}]",
		},
		"alias":       {alias(", aliases: [x.example]", ""), alias("", ", aliases: [x.example]"), "[{x.example [] shop/a shop/b}]"},
		"local port":  {local("db"), local("x"), "[{local port 6000 [shop/app] shop/db:pg shop/x:external}]"},
		"new service": {nil, external("hosts: [a.example], port: 443"), "[]"},
	} {
		if got := fmt.Sprint(makePlan(t, test.before, test.after).Rerouted); got != test.want {
			t.Errorf("%s: got %s, want %s", name, got, test.want)
		}
	}
}

func TestCredentialChanges(t *testing.T) {
	docs := func(caller string) []string {
		return []string{
			"Credential shop/key {hosts: [a.example], header: {name: x-api-key}}",
			"Service shop/x {external: {hosts: [a.example], port: 443, credential: key}}",
			"Grant shop/g {from: {workloads: [" + caller + "]}, to: {services: [x]}}",
		}
	}
	want := []plan.CredentialChange{{Credential: "shop/key", Gained: []string{"shop/batch"}, Lost: []string{"shop/web"}, NewHolders: []string{"shop/batch"}}}
	if diff := cmp.Diff(want, makePlan(t, docs("web"), docs("batch")).Credentials); diff != "" {
		t.Error(diff)
	}
}
