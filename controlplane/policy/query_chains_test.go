package policy_test

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/rapidtest"
	"github.com/ztmesh/ztmesh/internal/zttest/reqgen"
	"github.com/ztmesh/ztmesh/internal/zttest/specgen"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

var anonymousParty = policy.Party{Kind: policy.PartyAnonymous, Name: policy.PartyAnonymous}

// oracleHop is one edge of a hopOracle.
type oracleHop struct {
	to    policy.Party
	needs policy.Needs
	by    string // the reason of the grant or Exception, if there is one
}

// hopOracle lists every single hop of a spec. It gets them from the queries about one caller.
type hopOracle map[policy.Party][]oracleHop

func partyOf(ix *policy.Index, ref spec.Ref, called bool) policy.Party {
	switch _, external := ix.External(ref); {
	case external && called:
		return policy.Party{Kind: policy.PartyExternal, Name: ref.String()}
	case ix.IsGateway(ref):
		return policy.Party{Kind: policy.PartyGateway, Name: ref.String()}
	}
	return policy.Party{Kind: policy.PartyWorkload, Name: ref.String()}
}

func credentialParty(ref spec.Ref) policy.Party {
	return policy.Party{Kind: policy.PartyCredential, Name: ref.String()}
}

func newHopOracle(t *rapid.T, ix *policy.Index, now time.Time) hopOracle {
	o := hopOracle{}
	calls := func(from policy.Party) {
		what, err := policy.WhatCan(ix, from.Name, now, notCanceled)
		if err != nil {
			return // the mesh does not federate with the caller's trust domain
		}
		o[from] = nil
		for _, a := range what.Access {
			ref, _ := spec.ParseRef(a.Service, "")
			for _, r := range slices.Concat(ix.Rules(ref, a.Port), ix.RequestableRules(ref, a.Port)) {
				if "grant:"+r.Grant.String() != a.Reason || r.Preflight {
					continue
				}
				h := oracleHop{to: partyOf(ix, ref, true), by: a.Reason}
				if r.Users != nil {
					h.needs |= policy.NeedsToken
				}
				if r.OnRequest {
					h.needs |= policy.NeedsApproval
				}
				o[from] = append(o[from], h)
			}
		}
	}
	for _, path := range []string{"/robot", "/ns/a/sa/p"} {
		calls(policy.Party{Kind: policy.PartyFederated, Name: "spiffe://" + specgen.Foreign + path})
	}
	ix.WorkloadsAndGateways(func(w *policy.Workload) bool {
		calls(partyOf(ix, w.Ref, false))
		return true
	})
	ix.Gateways(func(g *policy.Gateway) bool {
		from := partyOf(ix, g.Ref, false)
		for _, c := range ix.Certificates(g.Ref) {
			if c.Credential != (spec.Ref{}) {
				o[from] = append(o[from], oracleHop{to: credentialParty(c.Credential)})
			}
		}
		return true
	})
	called := map[policy.Party]bool{}
	for _, hops := range o {
		for _, h := range hops {
			called[h.to] = true
		}
	}
	ix.Services(func(ref spec.Ref) bool {
		service := partyOf(ix, ref, true)
		e, external := ix.External(ref)
		if !external || !called[service] {
			return true
		}
		gateway, viaGateway := partyOf(ix, e.Via, false), e.Via != spec.Ref{}
		_, blocked := ix.BlockOf(e.Via, now)
		var needs policy.Needs
		if viaGateway {
			needs = policy.NeedsGateway
		}
		if viaGateway && !blocked {
			o[gateway] = append(o[gateway], oracleHop{to: service})
		}
		header, _ := ix.CredentialUse(ref)
		certificate, _ := ix.ClientCertificateUse(ref)
		for _, use := range []policy.CredentialUse{header, certificate} {
			if use.Type == "" {
				continue
			}
			o[service] = append(o[service], oracleHop{to: credentialParty(use.Credential), needs: needs})
			if viaGateway && !blocked {
				o[gateway] = append(o[gateway], oracleHop{to: credentialParty(use.Credential)})
			}
		}
		return true
	})
	return o
}

// cost is the length and the needs of a chain.
type cost struct {
	Length int
	Needs  policy.Needs
}

// best returns the costs of the chains from a party that no other chain improves on. It examines all walks.
func (o hopOracle) best(start policy.Party) map[policy.Party][]cost {
	out := map[policy.Party][]cost{}
	var visit func(policy.Party, cost)
	visit = func(from policy.Party, so cost) {
		for _, h := range o[from] {
			c := cost{so.Length + 1, so.Needs | h.needs}
			if h.to.Kind == policy.PartyCredential {
				c.Length--
			}
			covers := func(a, b cost) bool { return a.Length <= b.Length && a.Needs&^b.Needs == 0 }
			if h.to != start && !slices.ContainsFunc(out[h.to], func(known cost) bool { return covers(known, c) }) {
				out[h.to] = append(slices.DeleteFunc(out[h.to], func(known cost) bool { return covers(c, known) }), c)
				visit(h.to, c)
			}
		}
	}
	visit(start, cost{})
	for _, costs := range out {
		slices.SortFunc(costs, func(a, b cost) int { return 16*(a.Length-b.Length) + int(a.Needs) - int(b.Needs) })
	}
	return out
}

// check verifies that each chain is a connected sequence of the oracle's hops, and returns the costs of the chains.
func (o hopOracle) check(t *rapid.T, found *policy.Chains, err error) map[policy.Party][]cost {
	if err != nil {
		t.Fatal(err)
	}
	out := map[policy.Party][]cost{}
	for _, c := range found.Chains {
		hops, _ := c.Hops(100)
		var sum cost
		for i, h := range hops {
			known := slices.Contains(o[h.From], oracleHop{h.To, h.Needs, h.Access.GetReason()})
			if !known && h.From != anonymousParty || i > 0 && hops[i-1].To != h.From {
				t.Fatalf("hop %d of the chain of %v is not in the spec, or does not continue the chain: %+v", i, c.Party, hops)
			}
			if sum.Needs |= h.Needs; h.To.Kind != policy.PartyCredential {
				sum.Length++
			}
		}
		if sum != (cost{c.Length, c.Needs}) {
			t.Fatalf("the chain of %v has the length %d and needs %v, but its hops are %+v", c.Party, c.Length, c.Needs.Names(), hops)
		}
		out[c.Party] = append(out[c.Party], sum)
	}
	return out
}

// addVisitors adds the first hops of anonymous callers. Each must be a hop of the gateway, or have an Exception.
func (o hopOracle) addVisitors(t *rapid.T, ix *policy.Index, found *policy.Chains, now time.Time) {
	for _, c := range found.Chains {
		hops, _ := c.Hops(100)
		h := hops[0]
		first := oracleHop{h.To, h.Needs, h.Access.GetReason()}
		ref, _ := spec.ParseRef(h.To.Name, "")
		if h.Needs == policy.NeedsAddress {
			who, err := policy.WhoCan(ix, "", h.To.Name+":"+h.Access.Port, now, notCanceled)
			if err != nil || !slices.ContainsFunc(callerNamed(who, "").By, func(a *ztv1.Access) bool { return a.Reason == first.by }) {
				t.Fatalf("WhoCan does not list the hop %+v: %v, %v", h, who, err)
			}
		} else if !slices.Contains(o[partyOf(ix, h.Gateway, false)], first) || !slices.ContainsFunc(ix.Entrances(ref, h.Access.Port), func(e policy.Entrance) bool {
			if host, plain := strings.CutPrefix(h.Access.Hosts[0], "http://"); plain {
				return e.Gateway == h.Gateway && slices.Contains(e.PlainHosts, host)
			}
			return e.Gateway == h.Gateway && slices.Contains(e.Hosts, h.Access.Hosts[0])
		}) {
			t.Fatalf("the gateway does not have the hop %+v", h)
		}
		o[anonymousParty] = append(o[anonymousParty], first)
	}
}

// withMoreHops adds grants and Blocks between the workloads of a spec, because few random specs have long chains.
func withMoreHops(t *rapid.T, docs []*spec.Document) []*spec.Document {
	var workloads, callees []*spec.Document
	var providers []string
	for _, d := range docs {
		if d.GetWorkload() != nil {
			workloads = append(workloads, d)
		}
		if len(d.GetWorkload().GetServes()) > 0 || d.GetService() != nil {
			callees = append(callees, d)
		}
		if d.GetIdentityProvider() != nil {
			providers = append(providers, d.Ref().Name)
		}
	}
	if callees == nil || workloads == nil {
		return docs
	}
	for i := range rapid.IntRange(4, 16).Draw(t, "more") {
		from, to := rapid.SampledFrom(workloads).Draw(t, "from").Ref(), rapid.SampledFrom(callees).Draw(t, "to")
		g := &ztv1.Grant{From: &ztv1.Caller{Workloads: []string{from.String()}}, To: &ztv1.Target{Services: []string{to.Ref().Name}}}
		for _, p := range to.GetWorkload().GetServes() {
			g.To.Ports = []string{p.Name}
		}
		d := &ztv1.Document{
			ApiVersion: spec.APIVersion, Kind: spec.KindGrant, Metadata: &ztv1.Metadata{Namespace: to.Ref().Namespace, Name: fmt.Sprint("more", i)},
			Spec: &ztv1.Document_Grant{Grant: g},
		}
		switch variant := rapid.IntRange(0, 9).Draw(t, "variant"); {
		case variant == 3:
			g.From = &ztv1.Caller{Namespaces: []string{from.Namespace}}
		case variant == 4:
			g.From = &ztv1.Caller{AnyWorkload: true}
		case variant == 5 && g.To.Ports != nil:
			d.Metadata.Namespace, g.To.Services, g.To.Namespaces = spec.MeshNamespace, nil, []string{to.Ref().Namespace}
		case variant == 6:
			d.Kind, d.Spec = spec.KindBlock, &ztv1.Document_Block{Block: &ztv1.Block{Workloads: g.From.Workloads, Services: g.To.Services, Reason: "a test"}}
		case variant > 6 && providers != nil:
			g.From.Users = &ztv1.Users{Provider: providers[0]}
		}
		docs = append(docs, &spec.Document{Document: d})
	}
	return docs
}

// TestChainsAgreeWithEvaluator compares the chains in random specs with an exhaustive search over single hops, in both
// directions. It also checks that the chains cover the random requests that the evaluator allows.
func TestChainsAgreeWithEvaluator(t *testing.T) {
	missing := map[string]bool{"three hops": true, "a longer chain with fewer needs": true, "a Credential": true, "two hops of visitors": true, "an allowed visit": true}
	rapidtest.CheckUntil(t, func() bool { return len(missing) == 0 }, func(t *rapid.T) {
		docs := specgen.Approved(t, withMoreHops(t, specgen.Valid(t)))
		ix, now := policy.New(specgen.TrustDomain, docs), reqgen.Start
		o := newHopOracle(t, ix, now)
		visitors, err := policy.ChainsFromAnonymous(ix, spec.Ref{}, now, notCanceled)
		if err != nil {
			t.Fatal(err)
		}
		o.addVisitors(t, ix, visitors, now)

		forward, backward := map[policy.Party]map[policy.Party][]cost{}, map[policy.Party]map[policy.Party][]cost{}
		for from := range o {
			found, err := visitors, error(nil)
			if from.Kind == policy.PartyExternal {
				continue
			} else if from != anonymousParty {
				found, err = policy.ChainsFrom(ix, from.Name, now, notCanceled)
			}
			forward[from] = o.check(t, found, err)
			if diff := cmp.Diff(o.best(from), forward[from]); diff != "" {
				t.Fatalf("the chains from %v (-want +got):\n%s", from, diff)
			}
			for to, costs := range forward[from] {
				if backward[to] == nil {
					backward[to] = map[policy.Party][]cost{}
				}
				backward[to][from] = costs
				for what, is := range map[string]bool{
					"three hops": costs[0].Length >= 3, "a longer chain with fewer needs": costs[len(costs)-1].Length > costs[0].Length,
					"a Credential": to.Kind == policy.PartyCredential && costs[0].Length > 0, "two hops of visitors": from == anonymousParty && costs[0].Length > 1,
				} {
					if is {
						delete(missing, what)
					}
				}
			}
		}
		for _, d := range docs {
			to := partyOf(ix, d.Ref(), true)
			var found *policy.Chains
			switch {
			case d.GetCredential() != nil:
				to = credentialParty(d.Ref())
				found, err = policy.ChainsToCredential(ix, d.Ref(), now, notCanceled)
			case len(d.GetWorkload().GetServes()) > 0, d.GetService().GetExternal() != nil:
				found, err = policy.ChainsTo(ix, "", to.Name, now, notCanceled)
			default:
				continue
			}
			if got := o.check(t, found, err); len(got)+len(backward[to]) > 0 && !cmp.Equal(backward[to], got) {
				t.Fatalf("the chains to %v (-want +got):\n%s", to, cmp.Diff(backward[to], got))
			}
		}
		if checkAllowedRequests(t, ix, docs, now, forward) {
			delete(missing, "an allowed visit")
		}
	})
	if len(missing) > 0 {
		t.Errorf("no random spec had: %v", slices.Sorted(maps.Keys(missing)))
	}
}

// checkAllowedRequests checks that each random request that the evaluator allows is a chain of one hop, which needs a
// token only if the request has one. It reports whether a gateway allowed any request of a visitor.
func checkAllowedRequests(t *rapid.T, ix *policy.Index, docs []*spec.Document, now time.Time, forward map[policy.Party]map[policy.Party][]cost) (visited bool) {
	g := reqgen.New(specgen.TrustDomain, docs)
	for range 20 {
		sent, ok := g.To(func(n int) int { return rapid.IntRange(0, n-1).Draw(t, "random") }, spec.Ref{})
		if !ok {
			break
		}
		r := sent.Request
		r.Time = now
		if d := ix.Decide(r); !d.Allowed || d.Reason == policy.ReasonHealth || r.Method == "OPTIONS" {
			continue
		}
		var has policy.Needs
		if r.Token.State == policy.TokenValid {
			has = policy.NeedsToken
		}
		var callers []policy.Party
		switch ref, own := ix.WorkloadOf(r.CallerID); {
		case r.Plaintext:
			callers, has = []policy.Party{anonymousParty}, policy.NeedsAddress
		case !own:
			callers = []policy.Party{{Kind: policy.PartyFederated, Name: r.CallerID}}
		case ref != r.Service:
			callers = []policy.Party{partyOf(ix, ref, false)}
			arrives := func(host string) bool {
				v := ix.VisitWith(ref, policy.PublicRequest{Host: host}, r)
				return slices.ContainsFunc(v.Backends, func(b policy.BackendVisit) bool { return b.Allowed && b.Service == r.Service && b.Port == r.Port })
			}
			if ix.IsGateway(ref) && (r.TCP || slices.ContainsFunc(ix.PublicHosts(ref), arrives)) {
				callers, visited = append(callers, anonymousParty), true
			}
		}
		for _, from := range callers {
			if !slices.ContainsFunc(forward[from][partyOf(ix, r.Service, true)], func(c cost) bool { return c.Length == 1 && c.Needs&^has == 0 }) {
				t.Fatalf("the evaluator allows %+v, but the chains from %v are %v", r, from, forward[from])
			}
			text, writable := requestText(r)
			if !writable || r.Path == policy.HealthPath {
				continue
			}
			found, err := policy.ChainsTo(ix, "", text, now, notCanceled)
			if err != nil || !slices.ContainsFunc(found.Chains, func(c *policy.Chain) bool { return c.Party == from && c.Length == 1 && c.Needs&^has == 0 }) {
				t.Fatalf("the evaluator allows %+v, but ChainsTo(%q) has no such hop from %v: %v", r, text, from, err)
			}
		}
	}
	return visited
}

// chainSpec expands lines of the form "KIND NAMESPACE/NAME SPEC" into an index.
func chainSpec(t *testing.T, lines string) *policy.Index {
	t.Helper()
	var docs []string
	for line := range strings.Lines(strings.TrimSpace(lines)) {
		parts := strings.SplitN(strings.TrimSpace(line), " ", 3)
		namespace, name, _ := strings.Cut(parts[1], "/")
		body := strings.ReplaceAll(parts[2], "HTTP", "serves: [{name: http, port: 8080, protocol: http}]")
		docs = append(docs, fmt.Sprintf("{apiVersion: %s, kind: %s, metadata: {namespace: %s, name: %s}, spec: %s}", spec.APIVersion, parts[0], namespace, name, body))
	}
	return policy.New(specgen.TrustDomain, parse(t, strings.Join(docs, "\n---\n")))
}

// chainTexts formats each chain as its parties and its needs.
func chainTexts(found *policy.Chains, err error) (out []string) {
	if err != nil {
		return []string{err.Error()}
	}
	for _, c := range found.Chains {
		hops, _ := c.Hops(100)
		words := []string{hops[0].From.Name}
		for _, h := range hops {
			words = append(words, h.To.Name)
		}
		out = append(out, strings.Join(append(words, c.Needs.Names()...), " "))
	}
	for _, b := range found.Blocks {
		out = append(out, "block "+b.String())
	}
	return out
}

// TestChainsOfVisitors checks that a visitor needs both a route and a grant for the same request, whereas a gateway
// needs only the grant.
func TestChainsOfVisitors(t *testing.T) {
	const base = `
		Credential edge/cert {hosts: ["*.shop.example"], certificate: {}}
		EdgeGateway edge/public {listeners: [{host: "*.shop.example", namespaces: [shop], certificate: cert}]}
		Workload shop/web {HTTP}
		Workload shop/other {HTTP}
		Grant shop/g {from: {gateways: [edge/public], anonymous: true}, to: {services: [web], methods: [GET], paths: [/pub/**]}, when: {headers: {x-team: [red]}}}
		EdgeRoute shop/r {gateways: [edge/public], hosts: [www.shop.example], rules: `
	for rules, reached := range map[string]bool{
		`[{to: [{service: web}]}]`:                                                   true,
		`[{paths: [/pub/a], to: [{service: web}]}]`:                                  true,
		`[{paths: [/pub/a], to: [{service: other}]}, {to: [{service: web}]}]`:        true,
		`[{to: [{service: web}], requestHeaders: {set: {x-team: red}}}]`:             true,
		`[{to: [{service: other}]}]`:                                                 false,
		`[{paths: [/app/**], to: [{service: web}]}]`:                                 false,
		`[{methods: [POST], to: [{service: web}]}]`:                                  false,
		`[{paths: [/pub/**], to: [{service: other}]}, {to: [{service: web}]}]`:       false,
		`[{paths: [/pub/**], redirect: {path: /elsewhere}}, {to: [{service: web}]}]`: false,
		`[{to: [{service: other}, {service: web, weight: 0}]}]`:                      false,
		`[{to: [{service: web}], requestHeaders: {remove: [x-team]}}]`:               false,
	} {
		ix := chainSpec(t, base+rules+"}")
		var want []string
		if reached {
			want = []string{"anonymous shop/web"}
		}
		if diff := cmp.Diff(want, chainTexts(policy.ChainsFromAnonymous(ix, spec.Ref{}, reqgen.Start, notCanceled))); diff != "" {
			t.Errorf("the visitors' chains with the rules %s (-want +got):\n%s", rules, diff)
		}
		if diff := cmp.Diff([]string{"edge/public edge/cert", "edge/public shop/web"}, chainTexts(policy.ChainsFrom(ix, "edge/public", reqgen.Start, notCanceled))); diff != "" {
			t.Errorf("the gateway's chains with the rules %s (-want +got):\n%s", rules, diff)
		}
	}
	ix := chainSpec(t, base+`[{paths: [/pub/a], to: [{service: web}]}]}`)
	if diff := cmp.Diff([]string{"edge/public shop/web"}, chainTexts(policy.ChainsTo(ix, "shop", "GET web /pub/b", reqgen.Start, notCanceled))); diff != "" {
		t.Errorf("the chains to a request that no route forwards (-want +got):\n%s", diff)
	}
}

// TestChainsToRequest checks that a request restricts only the last hop, so a chain may pass through the target.
func TestChainsToRequest(t *testing.T) {
	ix := chainSpec(t, `
		Workload shop/web {}
		Workload shop/spy {}
		Workload shop/orders {HTTP}
		Workload shop/tool {HTTP}
		Service shop/api {workloads: [orders]}
		Grant shop/reads {from: {workloads: [web, spy]}, to: {services: [api], methods: [GET]}}
		Grant shop/tool {from: {workloads: [orders]}, to: {services: [tool]}}
		Grant shop/writes {from: {workloads: [tool]}, to: {services: [orders], methods: [POST]}}
		Block shop/stop {workloads: [spy], reason: INC-42}`)
	want := []string{"shop/tool shop/orders", "shop/web shop/orders shop/tool shop/orders", "block shop/stop"}
	if diff := cmp.Diff(want, chainTexts(policy.ChainsTo(ix, "shop", "POST orders /", reqgen.Start, notCanceled))); diff != "" {
		t.Errorf("the chains to a POST request (-want +got):\n%s", diff)
	}
	errGone := errors.New("the client has gone")
	if _, err := policy.ChainsFrom(ix, "shop/web", reqgen.Start, func() error { return errGone }); !errors.Is(err, errGone) {
		t.Errorf("a canceled search returned %v, want %v", err, errGone)
	}
}

// TestChainsToCredentials covers a value that one hop can only use and two hops can read, and the forward proxy's value.
func TestChainsToCredentials(t *testing.T) {
	ix := chainSpec(t, `
		Mesh mesh/mesh {trustDomain: shop.example, forwardProxy: {url: "https://proxy.example", credential: proxy, holders: {workloads: [shop/jobs, edge/out]}}}
		Credential mesh/proxy {hosts: [proxy.example], header: {name: proxy-authorization}}
		Credential shop/key {hosts: [a.pay.example, b.pay.example], header: {name: authorization}}
		EdgeGateway edge/out {egress: {namespaces: [shop]}}
		Service shop/guarded {external: {hosts: [a.pay.example], port: 443, credential: key, via: edge/out}}
		Service shop/direct {external: {hosts: [b.pay.example], port: 443, credential: key}}
		Workload shop/web {}
		Workload shop/jobs {HTTP}
		Grant shop/guarded {from: {workloads: [web]}, to: {services: [guarded, jobs]}}
		Grant shop/direct {from: {workloads: [web, jobs]}, to: {services: [direct]}}`)
	want := []string{
		"shop/web shop/guarded", "shop/web shop/jobs", "shop/web shop/jobs mesh/proxy",
		"shop/web shop/guarded shop/key egress-gateway", "shop/web shop/jobs shop/direct shop/key", "shop/web shop/jobs shop/direct",
	}
	if diff := cmp.Diff(want, chainTexts(policy.ChainsFrom(ix, "shop/web", reqgen.Start, notCanceled))); diff != "" {
		t.Errorf("the chains from shop/web (-want +got):\n%s", diff)
	}
	want = []string{"edge/out mesh/proxy", "shop/jobs mesh/proxy", "shop/web shop/jobs mesh/proxy"}
	if diff := cmp.Diff(want, chainTexts(policy.ChainsToCredential(ix, spec.Ref{Namespace: "mesh", Name: "proxy"}, reqgen.Start, notCanceled))); diff != "" {
		t.Errorf("the chains to the forward proxy's Credential (-want +got):\n%s", diff)
	}
}
