package reconcile

import (
	"fmt"
	"log/slog"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/zttest/rapidtest"
	"github.com/ztmesh/ztmesh/internal/zttest/specgen"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
	"github.com/ztmesh/ztmesh/xds"
)

// everyPathSpec has every way in which a proxy can receive or forward a call. Random specs rarely have some of them.
const everyPathSpec = `{apiVersion: ztmesh.dev/v1alpha1, kind: IdentityProvider, metadata: {namespace: mesh, name: corp},
  spec: {issuer: "https://id.example", audiences: [shop], jwks: {uri: "https://id.example/keys"}}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: EdgeGateway, metadata: {namespace: edge, name: public},
  spec: {listeners: [{host: "*.corp.example", namespaces: [shop], certificate: wild}], egress: {namespaces: [shop]},
    destinations: [{hosts: [db.example, nas.example], ports: [443, 5432], namespaces: [shop]}]}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: EdgeRoute, metadata: {namespace: shop, name: nas},
  spec: {gateways: [edge/public], hosts: [nas.corp.example], rules: [{to: [{service: nas}]}]}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: shop, name: web},
  spec: {tcpCalls: [{service: queue, localPort: 16000}]}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Mesh, metadata: {namespace: mesh, name: mesh},
  spec: {trustDomain: shop.example, networks: [{name: site, cidrs: [10.1.0.0/16], gateway: {addresses: ["192.0.2.9:15443"]}}]}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Service, metadata: {namespace: shop, name: queue},
  spec: {external: {hosts: [queue.example], port: 5671, protocol: tcp}}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: shop, name: app},
  spec: {serves: [{name: http, port: 8080, protocol: http}, {name: db, port: 3306, protocol: tcp}, {name: smtp, port: 25, protocol: tcp, serverFirst: true}]}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Service, metadata: {namespace: shop, name: nas},
  spec: {external: {hosts: [nas.example], port: 443}}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Service, metadata: {namespace: shop, name: reports},
  spec: {external: {hosts: [db.example], port: 5432, protocol: tcp, tls: {passthrough: true}}}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Service, metadata: {namespace: shop, name: cards},
  spec: {external: {hosts: [cards.example], port: 443, via: edge/public}}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Service, metadata: {namespace: shop, name: warehouse},
  spec: {external: {hosts: [warehouse.example], port: 5432, tls: {passthrough: true}, via: edge/public}}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Grant, metadata: {namespace: shop, name: web},
  spec: {from: {workloads: [web]}, to: {services: [app, cards, queue, warehouse]}}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Grant, metadata: {namespace: shop, name: people},
  spec: {from: {gateways: [edge/public], users: {provider: corp}}, to: {services: [app, nas, reports]}}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Grant, metadata: {namespace: shop, name: tunnels},
  spec: {from: {gateways: [edge/public], users: {provider: corp}}, to: {services: [app], ports: [db]}}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Exception, metadata: {namespace: shop, name: old},
  spec: {finding: plaintext, subject: "app:http", peers: [10.0.0.0/24], owner: o, reason: r, until: "2026-02-01T00:00:00Z"}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Exception, metadata: {namespace: shop, name: older},
  spec: {finding: plaintext, subject: "app:db", peers: [10.0.0.0/24], owner: o, reason: r, until: "2026-02-01T00:00:00Z"}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: shop, name: plain},
  spec: {serves: [{name: http, port: 8080, protocol: http}]}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Grant, metadata: {namespace: shop, name: tcp},
  spec: {from: {workloads: [web]}, to: {services: [app], ports: [db, smtp]}}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Grant, metadata: {namespace: shop, name: plain},
  spec: {from: {workloads: [web]}, to: {services: [plain]}}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Exception, metadata: {namespace: shop, name: plain},
  spec: {finding: plaintext, subject: "plain:http", peers: [10.0.0.0/24], owner: o, reason: r, until: "2026-02-01T00:00:00Z"}}
`

// TestOverlayEqualsUpdate checks that overtaking Blocks give every proxy exactly the policies, routes, secrets and closed
// gates that it gets when the Blocks are served.
func TestOverlayEqualsUpdate(t *testing.T) {
	features := xds.Features{
		CutsSilent: true, InternalListeners: true, Intercepts: true, Transparent: true, CountsTraffic: true, SortsEgress: true,
		HoldsCredentials: true, ServesEdge: true, LeasesResponses: true, ReachesTargets: true, ChecksListening: true, OptimizesEdge: true,
		BlocksInstances: true, LeasesRequests: true,
	}
	cache := newPool().cache
	instance := xds.Instance{ID: "i", Address: "192.0.2.1", Egress: "127.0.0.1", Secrets: xds.FromAgent, Features: features}
	everyPath, problems := spec.Parse([]spec.File{{Name: "f", Content: []byte(everyPathSpec)}})
	if len(problems) > 0 {
		t.Fatal(problems)
	}
	unseen := map[string]bool{} // parts of the names of the resources that some Block must change
	for _, part := range []string{
		"block/shop/app/http", "userblock/shop/app/", "tcppolicy/", "zt/peers/", "/plaintext", "/recheck", "/db/peers", "jwt/shop/app/db/tunnel",
		"policy/edge/public/egress", "gateway/verdict", "userblock/edge/public/", "jwt/edge/public/", "plain/http/peers",
		xds.EgressBlocks, xds.OutboundHTTP, "out/verdict", "out/tcp/16000", "gate/mesh/site/relay", "handshake/",
	} {
		unseen[part] = true
	}
	defer func() {
		if !t.Failed() && len(unseen) > 0 {
			t.Errorf("no Block has changed %v", slices.Sorted(maps.Keys(unseen)))
		}
	}()
	rapidtest.CheckUntil(t, func() bool { return len(unseen) == 0 }, func(t *rapid.T) {
		docs, l := everyPath, newLog(t)
		if rapid.Bool().Draw(t, "random spec") {
			docs = specgen.Valid(t)
		}
		serve := func(docs []*spec.Document) *servedState {
			l.replaceAll(gateStart, docs)
			s, err := newServedState(view.NewCache(), l.state, gateStart, slog.New(slog.DiscardHandler))
			if err != nil {
				t.Fatal(err)
			}
			s.instances = func() []policy.Instance {
				return []policy.Instance{{Workload: spec.Ref{Namespace: "shop", Name: "web"}, Addresses: []netip.Addr{netip.MustParseAddr("10.0.0.7")}}}
			}
			s.seenFrom = func(any, func() any) any { return s.instances() }
			return s
		}
		before := serve(docs)
		blocks := drawBlocks(t, before)
		after := serve(slices.Concat(docs, blocks))
		document := func(k spec.Key) *spec.Document {
			if n := slices.IndexFunc(docs, func(d *spec.Document) bool { return d.Key() == k }); n >= 0 {
				return docs[n]
			}
			return nil
		}
		var further []policy.FurtherBlock
		var keys []spec.Key
		blocksUsers := false
		for _, d := range blocks {
			keys, blocksUsers = append(keys, d.Key()), blocksUsers || d.GetBlock().GetUsers() != nil
			further = append(further, policy.FurtherBlock{Document: d, Scope: policy.NewBlockScope(d, document)})
		}
		ix, callees, closed := before.index.WithFurtherBlocks(further, gateStart)
		if diff := cmp.Diff(policy.PairsOf(after.index.ClosedSets(before.index, keys, gateStart, gateStart)), policy.PairsOf(closed)); diff != "" {
			t.Errorf("closed gates (-update +overlay):\n%s", diff)
		}
		for _, ref := range before.index.AllWorkloads(before.index) {
			build := func(s *servedState) (*xds.Prepared, *xds.Resources, []*xds.Resource) {
				c, err := s.compile(ref)
				if err != nil {
					t.Fatal(err)
				}
				p, err := cache.Prepare(c, instance.HostFeatures())
				if err != nil {
					t.Fatal(err)
				}
				var secrets []*xds.Resource
				for _, in := range p.Config().Inbound {
					if in.ServerFirst {
						secrets = append(secrets, xds.Peers(p.Config(), in.Name, map[string][]byte{c.TrustDomain: []byte("roots")}))
					}
				}
				resources, err := p.ForInstance(instance)
				if err != nil {
					t.Fatal(err)
				}
				return p, resources, secrets
			}
			var more xds.BlockSet
			if slices.Contains(callees, ref) {
				more = compile.Blocks(ix, ref, before.instances).Union(compile.CallBlocks(ix, ref))
			}
			prepared, resources, secrets := build(before)
			overlay, err := prepared.Overlay(more)
			if err != nil {
				t.Fatal(err)
			}
			final, wantResources, wantSecrets := build(after)
			if got, want := prepared.Config().BlockSet().Union(more), final.Config().BlockSet(); !got.Covers(want) || !want.Covers(got) && final.Config().Relay() == nil {
				t.Errorf("%s: the overlay has the Blocks %+v, want %+v", ref, got, want)
			}
			old, got, want := blockedVersions(resources, secrets), blockedVersions(overlay.Resources(resources), overlay.Secrets(secrets)), blockedVersions(wantResources, wantSecrets)
			for name := range old {
				want[name] += "" // a Block may also remove a resource
			}
			for name, version := range want {
				// The marks of an HTTP port also follow its Blocks of users, but only to choose between two ways to refuse a call.
				compared := !xds.IsMarksName(name) || !blocksUsers
				if compared && got[name] != version {
					t.Errorf("%s: the overlay has another version of %s than the update", ref, name)
				}
				if compared && old[name] != version {
					maps.DeleteFunc(unseen, func(part string, _ bool) bool { return strings.Contains(name, part) })
				}
			}
		}
	})
}

// blockedVersions returns the versions of the secrets, the extensions and the resources for outbound calls, except the
// inbound policies that only repeat Blocks.
func blockedVersions(resources *xds.Resources, secrets []*xds.Resource) map[string]string {
	out := map[string]string{}
	for _, r := range slices.Concat(secrets, resources.All()) {
		inbound := r.Type == xds.ExtensionType || r.Type == xds.SecretType
		if strings.HasPrefix(r.Name, "out/") || inbound && (!strings.HasPrefix(r.Name, "policy/") || xds.CarriesBlocks(r.Name)) {
			out[r.Name] += r.Version // a listener and its routes have the same name
		}
	}
	return out
}

// drawBlocks returns Blocks of all kinds for the workloads, services and providers of a state.
func drawBlocks(t *rapid.T, s *servedState) (out []*spec.Document) {
	refs := append(s.index.AllWorkloads(s.index), spec.Ref{Namespace: "shop", Name: "unknown"})
	services := slices.Clone(refs)
	for d := range s.view.OfKind(spec.KindService) {
		services = append(services, d.Ref())
	}
	add := func(namespace string, b *ztv1.Block) {
		out = append(out, &spec.Document{Document: &ztv1.Document{
			ApiVersion: spec.APIVersion, Kind: spec.KindBlock, Spec: &ztv1.Document_Block{Block: b},
			Metadata: &ztv1.Metadata{Namespace: namespace, Name: fmt.Sprint("overtaking", len(out))},
		}})
	}
	for range rapid.IntRange(1, 3).Draw(t, "blocks") {
		b, caller := &ztv1.Block{Reason: "test"}, rapid.SampledFrom(refs).Draw(t, "caller")
		kind := rapid.SampledFrom([]string{"workload", "namespace", "domain", "users", "everyone"}).Draw(t, "kind")
		switch kind {
		case "workload":
			b.Workloads = []string{caller.String()}
		case "namespace":
			b.Namespaces = []string{caller.Namespace}
		case "domain":
			b.TrustDomains = []string{rapid.SampledFrom(slices.Concat([]string{"shop.example"}, s.index.Trust().Aliases, s.index.Trust().Federated)).Draw(t, "domain")}
		case "users":
			b.Users = &ztv1.BlockedUsers{Provider: rapid.SampledFrom(specgen.Providers()).Draw(t, "provider"), Subjects: []string{"anna"}}
		}
		if kind == "everyone" || rapid.Bool().Draw(t, "limited") {
			b.Services = []string{rapid.SampledFrom(services).Draw(t, "service").String()}
		}
		add(rapid.SampledFrom([]string{"mesh", caller.Namespace}).Draw(t, "namespace"), b)
	}
	if rapid.Bool().Draw(t, "every path of a caller") {
		add("mesh", &ztv1.Block{Workloads: []string{"shop/web"}})
	}
	if rapid.Bool().Draw(t, "every path of an instance") {
		add("shop", &ztv1.Block{Instances: []*ztv1.BlockedInstance{{Id: strings.Repeat("a", 32), Workload: "web"}}})
	}
	if rapid.Bool().Draw(t, "every path of a user") {
		add("mesh", &ztv1.Block{Users: &ztv1.BlockedUsers{Provider: "corp", Subjects: []string{"ben"}}})
	}
	return out
}

// blockLoop has the callee shop/orders, which the workloads web and cart may call.
type blockLoop struct{ *peerLoop }

func newBlockLoop(t *testing.T) blockLoop {
	m := blockLoop{newLoopWithGrant(t)}
	m.declare("Workload", "shop/cart", "")
	m.declare("Workload", "shop/late", "")
	m.declare("Grant", "shop/cart", "from: {workloads: [cart]}, to: {services: [orders]}")
	m.enroll("second", "shop/orders", "10.0.0.2")
	m.serve(m.st)
	m.loop.OnConnect("orders")
	return m
}

// block declares a Block, and shows the state only to the watcher for Blocks.
func (m blockLoop) block(name, fields string) {
	m.declare("Block", "shop/"+name, fields+", reason: test")
	m.overtake()
}

func (m blockLoop) remove(kind, name string) {
	m.apply(&logv1.Entry{Op: &logv1.Entry_Apply{Apply: &logv1.Apply{ValidatedAt: m.st.Revision(), Deletes: []*logv1.Key{{Kind: kind, Namespace: "shop", Name: name}}}}})
	m.overtake()
}

func (m blockLoop) overtake() {
	if err := m.loop.OnBlocks(m.st, m.changed); err != nil {
		m.t.Fatal(err)
	}
}

func (m blockLoop) serve(st *state.State) {
	if err := m.loop.OnState(st, m.changed); err != nil {
		m.t.Fatal(err)
	}
}

// want checks which callers have a closed gate at an instance, and how many Blocks its port has.
func (m blockLoop) want(when, instance string, blocks int, closed ...string) {
	m.t.Helper()
	sent := m.loop.outbox.outlets[instance].sent
	var got []string
	for _, name := range []string{"cart", "late", "web"} {
		if slices.Contains(xds.ClosedGates(sent.gates), xds.GateKey("shop/orders", "http", "spiffe://shop.example/ns/shop/sa/"+name)) {
			got = append(got, name)
		}
	}
	if n := strings.Count(fmt.Sprintf("%+v", sent.blocks), "Name:shop/"); n != blocks || !slices.Equal(got, closed) {
		m.t.Errorf("%s: %s has %d Blocks and closed gates for %v, want %d and %v", when, instance, n, got, blocks, closed)
	}
}

// catchUp serves the newest state, and checks that the callee then has exactly that state's Blocks and gates.
func (m blockLoop) catchUp(blocks int, closed ...string) {
	m.t.Helper()
	m.serve(m.st)
	m.want("served", "orders", blocks, closed...)
	if p := m.loop.outbox.outlets["orders"]; p.sent.gates != p.parts.Gates || !p.blocks.Covers(p.sent.blocks) {
		m.t.Error("an overlay remains after the served state has caught up")
	}
}

func TestOvertakingBlocks(t *testing.T) {
	for name, limit := range map[string]int{"few gates": manyGates, "many gates": 0} {
		t.Run(name, func(t *testing.T) {
			testOvertakingBlocks(t, func(t *testing.T) blockLoop {
				m := newBlockLoop(t)
				m.loop.outbox.manyGates = limit
				return m
			})
		})
	}
}

func testOvertakingBlocks(t *testing.T, start func(*testing.T) blockLoop) {
	t.Run("the overtaken update grants the caller", func(t *testing.T) {
		m := start(t)
		m.declare("Grant", "shop/late", "from: {workloads: [late]}, to: {services: [orders]}")
		overtaken := m.st
		m.block("b", "workloads: [web, late]")
		m.want("before the update", "orders", 1, "web")
		m.serve(overtaken)
		m.want("after the update", "orders", 1, "late", "web")
		m.loop.OnConnect("second")
		m.want("on connecting", "second", 1, "late", "web")
		m.catchUp(1, "late", "web")
	})
	t.Run("an edit widens at once and narrows later", func(t *testing.T) {
		m := start(t)
		m.block("b", "workloads: [web]")
		m.serve(m.st)
		m.block("b", "workloads: [cart]")
		m.want("edited", "orders", 2, "cart", "web")
		m.catchUp(1, "cart")
	})
	t.Run("a filter keeps its Block until the grant's removal is sent", func(t *testing.T) {
		m := start(t)
		m.block("b", "workloads: [web]")
		m.serve(m.st)
		m.remove("Grant", "g")
		m.remove("Block", "b")
		m.want("removed", "orders", 1, "web")
		blocked := m.loop.outbox.outlets["orders"].sent.blocks
		m.catchUp(0, "web")
		if p := m.loop.outbox.outlets["orders"]; p.transition == nil || !p.transition.blocks.Covers(blocked) {
			t.Errorf("the transition is %+v, want one with the Block", p.transition)
		}
	})
	t.Run("added and removed during one update", func(t *testing.T) {
		m := start(t)
		m.declare("Workload", "shop/new", "")
		overtaken := m.st
		m.block("b", "namespaces: [shop]")
		m.remove("Block", "b")
		m.serve(overtaken)
		m.want("after the overtaken update", "orders", 1, "cart", "web")
		m.catchUp(0)
		if o := &m.loop.outbox; len(o.history.versions) > 0 || o.newest != nil || o.overlay.index != nil {
			t.Errorf("the outbox keeps %d versions, a state or an overlay", len(o.history.versions))
		}
	})
	t.Run("an expiration waits for earlier revisions", func(t *testing.T) {
		m := start(t)
		m.block("b", fmt.Sprintf("workloads: [web], until: %q", time.Now().Add(time.Hour).UTC().Format(time.RFC3339)))
		m.serve(m.st)
		m.remove("Grant", "g")
		m.loop.cfg.Now = func() time.Time { return time.Now().Add(2 * time.Hour) }
		m.loop.tick()
		m.want("expired", "orders", 1, "web")
		m.catchUp(0, "web")
	})
	t.Run("the newest state does not compile", func(t *testing.T) {
		m := start(t)
		m.putDocument("Workload", "broken", []byte("written by a newer version"))
		m.block("b", "workloads: [web]")
		m.serve(m.st)
		m.loop.cfg.Now = func() time.Time { return time.Now().Add(time.Hour) }
		m.loop.tick()
		m.want("stuck", "orders", 1, "web")
	})
	for members, blocks := range map[string]int{"other": 0, "other, orders": 1} {
		t.Run("a Service is changing to "+members, func(t *testing.T) {
			m := start(t)
			m.declare("Workload", "shop/other", "serves: [{name: http, port: 8080, protocol: http}]")
			m.declare("Service", "shop/legacy", "workloads: [orders]")
			m.serve(m.st)
			m.declare("Service", "shop/legacy", "workloads: ["+members+"]")
			m.block("b", "services: [legacy]")
			closed := []string{"cart", "web"}[:2*blocks]
			m.want("before the update", "orders", blocks, closed...)
			m.catchUp(blocks, closed...)
		})
	}
	t.Run("an expired Block keeps a member that its Service has gained", func(t *testing.T) {
		m := start(t)
		m.declare("Service", "shop/legacy", "workloads: [late]")
		m.block("b", fmt.Sprintf("services: [legacy], until: %q", time.Now().Add(time.Hour).UTC().Format(time.RFC3339)))
		m.declare("Service", "shop/legacy", "workloads: [orders]")
		m.serve(m.st)
		m.remove("Grant", "g")
		m.loop.cfg.Now = func() time.Time { return time.Now().Add(2 * time.Hour) }
		m.loop.tick()
		m.want("expired", "orders", 1, "cart", "web")
	})
	for edited, blocks := range map[string]int{
		`issuer: "https://id.example", clockSkew: 5s`: 1, `issuer: "https://id.example", subjectClaim: oid`: 0, `issuer: "https://new.example"`: 0,
	} {
		t.Run("a provider is changing to "+edited, func(t *testing.T) {
			const keys = `, audiences: [shop], jwks: {uri: "https://id.example/keys"}`
			m := start(t)
			m.declare("IdentityProvider", "mesh/corp", `issuer: "https://id.example"`+keys)
			m.serve(m.st)
			m.declare("IdentityProvider", "mesh/corp", edited+keys)
			m.block("b", "users: {provider: corp, subjects: [anna]}, services: [orders]")
			m.want("before the update", "orders", blocks)
			m.catchUp(1)
		})
	}
	t.Run("a Service that is not served yet", func(t *testing.T) {
		m := start(t)
		m.declare("Service", "shop/all", "workloads: [orders]")
		m.block("b", "workloads: [web]")
		m.block("c", "workloads: [cart], services: [all]")
		m.want("before the update", "orders", 1, "web")
		o := &m.loop.outbox
		if o.outlets["orders"].sent.blocks.Covers(compile.Blocks(o.newest.index, o.outlets["orders"].workload, nil)) {
			t.Error("a receipt would count a Block that the proxy lacks")
		}
	})
}

// BenchmarkOvertakingBlock measures what a server spends on a Block in an open mesh with 2,000 proxies, until the fleet has it.
func BenchmarkOvertakingBlock(b *testing.B) {
	const workloads = 2000
	m := newOpenFleet(b, workloads, false)
	m.declare("IdentityProvider", "mesh/corp", `issuer: "https://id.example", audiences: [shop], jwks: {uri: "https://id.example/keys"}`)
	m.step()
	for n := range workloads {
		m.loop.OnConnect(fmt.Sprint("w", n))
	}
	for n, fields := range []string{"workloads: [team0/w1]", "namespaces: [team1]", "users: {provider: corp, subjects: [anna]}"} {
		b.Run(fields[:strings.Index(fields, ":")], func(b *testing.B) {
			var spent time.Duration
			for round := 0; b.Loop(); round++ {
				m.declare("Block", "mesh/b", fmt.Sprintf("%s, reason: r%d-%d", fields, n, round))
				start := processTime(b)
				m.loop.outbox.overtake(m.st)
				spent += processTime(b) - start
				m.apply(&logv1.Entry{Op: &logv1.Entry_Apply{Apply: &logv1.Apply{ValidatedAt: m.st.Revision(), Deletes: []*logv1.Key{{Kind: "Block", Namespace: "mesh", Name: "b"}}}}})
				m.step()
			}
			b.ReportMetric(spent.Seconds()*1000/float64(b.N), "ms-overtake")
		})
	}
}
