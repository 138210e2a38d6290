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

// loopbackException returns an Exception of a namespace for the subject other/x.
func loopbackException(namespace, peers string) string {
	return oneDocument("Exception", namespace+"/e", "finding: reserved-address, subject: other/x, peers: ["+peers+"], owner: o, reason: r, until: 2040-01-01T00:00:00Z")
}

// reachedAddresses returns the reserved addresses that any proxy, agent or server may use for other/x.
func reachedAddresses(ix *policy.Index) string {
	x, out := spec.Ref{Namespace: "other", Name: "x"}, []netip.Prefix(nil)
	connected := slices.DeleteFunc(ix.Externals(shopWeb), func(e policy.External) bool { return e.Via != spec.Ref{} })
	for _, f := range ix.GatewayServices(spec.Ref{Namespace: "edge", Name: "out"}) {
		connected = append(connected, f.External)
	}
	for _, e := range connected {
		out = append(out, e.AllowedAddresses...)
		for _, h := range ix.Hosts() {
			if h.Subject.Name == e.Service.Name {
				out = append(out, h.Allowed...)
			}
		}
	}
	for _, holder := range ix.CredentialHolders(x, time.Time{}) {
		out = append(out, ix.TokenAddresses(x, holder)...)
	}
	ca, _ := ix.ACME(x)
	return fmt.Sprint(append(out, ca.Allowed...))
}

// TestReservedAddressesNeedConsent checks each way in which the namespace "other" can make a machine connect. Its own
// Exception must open nothing on the machines of another namespace, and must get a warning that names the fix.
func TestReservedAddressesNeedConsent(t *testing.T) {
	const loopback, via = "127.0.0.1/32", ", via: edge/out"
	web, accepting := oneDocument("Workload", "shop/web", ""), oneDocument("Workload", "shop/web", "acceptExternal: [other/x, other/api]")
	gateway := oneDocument("EdgeGateway", "edge/out", "egress: {namespaces: [other]}")
	oauth := func(fields string) string {
		return oneDocument("Credential", "other/x", `hosts: [api.example], oauth: {tokenURL: "https://localhost/token", clientID: c}`) +
			grantedExternal("other/api", "hosts: [api.example], port: 443, credential: x"+fields)
	}
	for name, c := range map[string]struct{ spec, machine, hint string }{
		"an address behind a gateway":  {accepting + grantedExternal("other/x", "addresses: [127.0.0.1], port: 80"+passthrough+via), "edge", "namespace edge"},
		"a range behind a gateway":     {accepting + grantedExternal("other/x", "addresses: [0.0.0.0/0], port: 80"+passthrough+via), "edge", "namespace edge"},
		"a host behind a gateway":      {web + grantedExternal("other/x", "hosts: [a.example], port: 80"+via), "edge", "namespace edge"},
		"a wildcard behind a gateway":  {accepting + grantedExternal("other/x", `hosts: ["*.a.example"], port: 80`+via), "edge", "namespace edge"},
		"a token URL at a gateway":     {accepting + oauth(via), "edge", "namespace edge"},
		"an unaccepted service":        {web + grantedExternal("other/x", "hosts: [a.example], port: 80"), "shop", "acceptExternal"},
		"its token URL":                {web + oauth(""), "shop", "namespace shop"},
		"an accepted service":          {accepting + grantedExternal("other/x", "hosts: [a.example], port: 80"), "other", ""},
		"the accepted one's token URL": {accepting + oauth(""), "other", ""},
		"an ACME server": {
			web + oneDocument("EdgeGateway", "other/x", `listeners: [{host: a.example, acme: true}], acme: {directory: "https://localhost/dir"}`), "mesh", "namespace mesh",
		},
	} {
		t.Run(name, func(t *testing.T) {
			base := gateway + c.spec + loopbackException("other", loopback)
			for _, by := range []string{"other", "third", "edge", "shop", "mesh"} {
				text := base
				if by != "other" {
					text += loopbackException(by, loopback)
				}
				_, ix := validSpec(t, text)
				agreed := c.machine == "other" || by == c.machine || by == "mesh"
				if got := reachedAddresses(ix); strings.Contains(got, loopback) != agreed {
					t.Errorf("with an Exception in %s, the reachable reserved addresses are %s; want them to include %s: %t", by, got, loopback, agreed)
				}
				warnings := ix.LintConsent("other")
				if agreed && warnings != nil || !agreed && (len(warnings) != 1 || !strings.Contains(warnings[0].Hint, c.hint)) {
					t.Errorf("with an Exception in %s, LintConsent returned %v; want one hint with %q: %t", by, warnings, c.hint, !agreed)
				}
			}
			if c.machine != "other" {
				if _, ix := validSpec(t, base+loopbackException(c.machine, "127.0.0.2/32")); strings.Contains(reachedAddresses(ix), loopback) {
					t.Errorf("consent to 127.0.0.2 opened %s, want no access to %s", reachedAddresses(ix), loopback)
				}
			}
		})
	}
}

// TestWithheldService checks that the verdict and the touched workloads follow an Exception that withholds a service.
func TestWithheldService(t *testing.T) {
	text := oneDocument("Workload", "shop/web", "") + grantedExternal("other/x", "hosts: [a.example], port: 443")
	_, before := validSpec(t, text)
	_, after := validSpec(t, text+loopbackException("other", "127.0.0.0/8"))
	r := policy.Request{
		CallerID: policy.ID("shop.example", shopWeb), Service: spec.Ref{Namespace: "other", Name: "x"}, Port: spec.ExternalPort, Method: "GET", Path: "/", Time: time.Unix(1, 0),
	}
	if was, is := before.Decide(r), after.Decide(r); !was.Allowed || is.Allowed || !strings.Contains(fmt.Sprint(is.Hints), "reserved addresses") {
		t.Errorf("Decide returned %+v and then %+v, want an allowed call and then a denial that names the reserved addresses", was, is)
	}
	changed := []spec.Key{{Kind: spec.KindException, Namespace: "other", Name: "e"}}
	if got := after.Touched(before, changed); !slices.Equal(got, []spec.Ref{shopWeb}) {
		t.Errorf("Touched returned %v, want shop/web", got)
	}
}

// TestOnlyMeshOpensItsSubjects checks that no other namespace can open the servers' addresses for a mesh-wide document.
func TestOnlyMeshOpensItsSubjects(t *testing.T) {
	docs, ix := validSpec(t, strings.Replace(loopbackException("shop", "127.0.0.0/8"), "other/x", "mesh/corp", 1))
	if got := ix.AllowedAddresses(spec.Ref{Namespace: "mesh", Name: "corp"}); got != nil {
		t.Errorf("AllowedAddresses returned %v, want none", got)
	}
	if format, path := docs[0].Format(); format != 6 || path != "spec.subject" {
		t.Errorf("Format returned %d for %q, want 6 for the subject, which older servers ignore", format, path)
	}
}
