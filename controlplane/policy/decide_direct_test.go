package policy_test

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// TestDecideDirect checks the verdicts that agents enforce, for a caller that is known only by its address.
func TestDecideDirect(t *testing.T) {
	const excepted = `Exception shop/e {finding: plaintext, subject: "orders:http", peers: [10.0.0.0/24], owner: o, reason: r, until: 2027-01-01T00:00:00Z}`
	workloads := []string{"Workload shop/web {}", "Workload shop/batch {}", "Workload other/app {}", "Workload shop/orders {serves: [{name: http, port: 8080, protocol: http}]}"}
	source := netip.MustParseAddr("10.0.0.2")
	at := func(namespace, name string, claimed bool) policy.Instance {
		return policy.Instance{Workload: spec.Ref{Namespace: namespace, Name: name}, Addresses: []netip.Addr{source}, Intercepts: true, Claimed: claimed}
	}
	grant := func(more string) string {
		return "Grant shop/g {from: {workloads: [web, other/app]}, to: {services: [orders]" + more + "}"
	}
	web, app := []policy.Instance{at("shop", "web", false)}, []policy.Instance{at("other", "app", false)}
	for name, test := range map[string]struct {
		docs      []string
		instances []policy.Instance
		want      string
	}{
		"a stranger":                  {[]string{grant("}")}, nil, "transport"},
		"the whole port":              {[]string{grant("}")}, web, "grant:shop/g"},
		"every path":                  {[]string{grant(", paths: ['/**']}")}, web, "grant:shop/g"},
		"some methods":                {[]string{grant(", methods: [GET]}")}, web, "default"},
		"an except entry":             {[]string{grant(", except: [{paths: [/admin]}]}")}, web, "default"},
		"a header":                    {[]string{grant("}, when: {headers: {x-team: [a]}}")}, web, "default"},
		"its own source":              {[]string{grant("}, when: {sourceCIDRs: [10.0.0.0/24]}")}, web, "grant:shop/g"},
		"another source":              {[]string{grant("}, when: {sourceCIDRs: [10.1.0.0/24]}")}, web, "default"},
		"expired":                     {[]string{grant("}, until: 2020-01-01T00:00:00Z")}, web, "default"},
		"shadow":                      {[]string{grant("}, mode: shadow")}, web, "default"},
		"an Exception after joining":  {[]string{excepted}, web, "exception:shop/e"},
		"a blocked neighbor":          {[]string{grant("}"), "Block shop/b {workloads: [batch], reason: r}"}, append(web, at("shop", "batch", false)), "block:shop/b"},
		"another namespace":           {[]string{grant("}")}, app, "grant:shop/g"},
		"another namespace's claim":   {[]string{grant("}")}, []policy.Instance{at("other", "app", true)}, "transport"},
		"a foreign claim and a Block": {[]string{grant("}"), "Block other/b {workloads: [app], reason: r}"}, append(web, at("other", "app", true)), "grant:shop/g"},
	} {
		t.Run(name, func(t *testing.T) {
			var text strings.Builder
			for _, line := range slices.Concat(workloads, test.docs) {
				words := strings.SplitN(line, " ", 3)
				namespace, name, _ := strings.Cut(words[1], "/")
				fmt.Fprintf(&text, "---\napiVersion: %s\nkind: %s\nmetadata: {namespace: %s, name: %s}\nspec: %s\n", spec.APIVersion, words[0], namespace, name, words[2])
			}
			_, ix := validSpec(t, text.String())
			d := ix.DecideDirect(policy.Request{Service: spec.Ref{Namespace: "shop", Name: "orders"}, Port: "http", Source: source, Instances: test.instances, Time: time.Date(2026, 3, 1, 0, 0, 0, 0, time.UTC)})
			if d.Reason != test.want {
				t.Errorf("got %s, want %s", d.Reason, test.want)
			}
		})
	}
}
