package policy_test

import (
	"slices"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/rapidtest"
	"github.com/ztmesh/ztmesh/internal/zttest/specgen"
)

const timedShop = shop + `---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: hours}
spec:
  from: {workloads: [admin]}
  to: {services: [multi], ports: [raw]}
  when: {windows: [{zone: UTC, start: "09:00", end: "17:00"}]}
  until: 2026-06-02T12:00:00Z
---
apiVersion: ztmesh.dev/v1alpha1
kind: Block
metadata: {namespace: shop, name: web}
spec: {workloads: [web], reason: a test, until: "2026-06-01T12:00:00Z"}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Exception
metadata: {namespace: shop, name: old}
spec:
  finding: plaintext
  subject: orders:http
  peers: [127.0.0.1/32]
  owner: shop
  reason: a test
  until: 2026-06-03T00:00:00Z
`

func at(t *testing.T, s string) time.Time {
	t.Helper()
	out, err := time.Parse(time.RFC3339, s)
	if err != nil {
		t.Fatal(err)
	}
	return out
}

func key(kind, name string) spec.Key { return spec.Key{Kind: kind, Namespace: "shop", Name: name} }

// TestClock steps through all changes that happen only because time passes.
func TestClock(t *testing.T) {
	ix := policy.New("shop.example", parse(t, timedShop))
	hours, block, old := key(spec.KindGrant, "hours"), key(spec.KindBlock, "web"), key(spec.KindException, "old")
	now := at(t, "2026-06-01T00:00:00Z")
	for _, step := range []struct {
		at      string
		changed spec.Key
		expired int
	}{
		{"2026-06-01T09:00:00Z", hours, 0},
		{"2026-06-01T12:00:00Z", block, 1},
		{"2026-06-01T17:00:00Z", hours, 1},
		{"2026-06-02T09:00:00Z", hours, 1},
		{"2026-06-02T12:00:00Z", hours, 2},
		{"2026-06-03T00:00:00Z", old, 3},
	} {
		next, ok := ix.NextChange(now)
		if !ok || !next.Equal(at(t, step.at)) {
			t.Fatalf("the next change after %v is at %v, %v, want %s", now, next, ok, step.at)
		}
		if got := ix.ChangedByTime(now, next); !slices.Equal(got, []spec.Key{step.changed}) {
			t.Errorf("%v: changed %v, want %v", next, got, step.changed)
		}
		if _, expired := ix.WithoutExpired(next); len(expired) != step.expired {
			t.Errorf("%v: expired %v", next, expired)
		}
		now = next
	}
	if next, ok := ix.NextChange(now); ok {
		t.Errorf("unexpected change at %v", next)
	}
}

// TestWithoutExpired checks that WithoutExpired removes Blocks and Exceptions once they have expired, not
// earlier.
func TestWithoutExpired(t *testing.T) {
	docs := parse(t, timedShop)
	ix := policy.New("shop.example", docs)
	orders := spec.Ref{Namespace: "shop", Name: "orders"}
	if same, expired := ix.WithoutExpired(at(t, "2026-06-01T11:59:59Z")); same != ix || expired != nil {
		t.Errorf("expired %v", expired)
	}
	if p := ix.Inbound(orders).Ports[0]; len(p.Blocks) != 1 || len(p.Plaintext) != 1 {
		t.Errorf("got %v and %v, want a Block and an Exception", p.Blocks, p.Plaintext)
	}
	got, expired := ix.WithoutExpired(at(t, "2026-06-03T00:00:00Z"))
	if p := got.Inbound(orders).Ports[0]; len(expired) != 3 || p.Blocks != nil || p.Plaintext != nil {
		t.Errorf("expired %v", expired)
	}
}

// TestExpiredGrant checks that an expired grant gives a caller the same destinations as a removed grant, and that the
// caller's proxy is reconfigured when the grant expires or is extended.
func TestExpiredGrant(t *testing.T) {
	workloads := oneDocument("Workload", "shop/web", "tcpCalls: [{service: orders, localPort: 15432}]") +
		oneDocument("Workload", "shop/orders", "serves: [{name: http, port: 8080, protocol: http}, {name: db, port: 5432, protocol: tcp}]") +
		oneDocument("Service", "shop/front", "workloads: [orders]")
	web, orders, end := spec.Ref{Namespace: "shop", Name: "web"}, spec.Ref{Namespace: "shop", Name: "orders"}, at(t, "2030-01-01T00:00:00Z")
	for name, to := range map[string]string{
		"shop/a": "services: [orders], ports: [http, db]", "shop/b": "services: [front], ports: [http]", "mesh/c": "namespaces: [shop], ports: [http]",
	} {
		grant := func(year string) string {
			return oneDocument("Grant", name, "from: {workloads: [shop/web]}, to: {"+to+"}, until: "+year+"-01-01T00:00:00Z")
		}
		active := policy.New("shop.example", parse(t, workloads+grant("2030")))
		id := policy.ID(active.TrustDomain(), web)
		expired, changed := active.WithoutExpired(end)
		if active.Destinations(web) == nil || !active.HasGrant(orders, "http", id) {
			t.Fatalf("%s: the active grant gives no destination", to)
		}
		if got := expired.Destinations(web); got != nil || expired.Calls(web) != nil || expired.HasGrant(orders, "http", id) {
			t.Errorf("%s: the expired grant gives the destinations %v and the calls %v, want none", to, got, expired.Calls(web))
		}
		if expired.WideClass(web) != "" && expired.Wide(web).Destinations != nil {
			t.Errorf("%s: the expired grant gives wide destinations", to)
		}
		extended := expired.With(parse(t, workloads+grant("2031")), nil)
		if !slices.Contains(expired.Touched(active, changed), web) || !slices.Contains(extended.Touched(expired, changed), web) {
			t.Errorf("%s: the expiration or the extension does not reconfigure the caller", to)
		}
	}
}

// TestExpiredGrantOfGateway checks that only a gateway keeps its route after its grant has expired.
func TestExpiredGrantOfGateway(t *testing.T) {
	const rest = "}, to: {services: [orders]}, until: 2030-01-01T00:00:00Z"
	ix := policy.New("shop.example", parse(t, oneDocument("Workload", "shop/web", "")+
		oneDocument("Workload", "shop/orders", "serves: [{name: http, port: 8080, protocol: http}]")+
		oneDocument("Credential", "shop/site", "hosts: [shop.example], certificate: {}")+
		oneDocument("EdgeGateway", "shop/gw", "listeners: [{host: shop.example, port: 8443, certificate: site}]")+
		oneDocument("Grant", "shop/a", "from: {workloads: [web]"+rest)+oneDocument("Grant", "shop/b", "from: {gateways: [gw], anonymous: true"+rest)))
	end := at(t, "2030-01-01T00:00:00Z")
	sets := ix.ClosedSets(ix, nil, end.Add(-time.Second), end)
	if want := []string{"spiffe://shop.example/ns/shop/sa/gw"}; len(sets) != 1 || len(sets[0].SourceIDs) != 2 || !slices.Equal(sets[0].Inactive, want) {
		t.Errorf("the expiration closes %v, want two callers of which %v keeps its route", sets, want)
	}
}

// TestNextChange checks that nothing takes effect or expires between now and the time that NextChange
// returns.
func TestNextChange(t *testing.T) {
	rapidtest.Check(t, func(t *rapid.T) {
		ix := policy.New(specgen.TrustDomain, specgen.Any(t))
		now := drawTime(t)
		next, ok := ix.NextChange(now)
		if !ok {
			next = now.Add(14 * 24 * time.Hour)
		}
		between := now.Add(time.Duration(rapid.Int64Range(0, int64(min(next.Sub(now), 365*24*time.Hour))-1).Draw(t, "between")))
		if keys := ix.ChangedByTime(now, between); keys != nil {
			t.Fatalf("%v changed between %v and %v, before %v", keys, now, between, next)
		}
		if ok && ix.ChangedByTime(now, next) == nil {
			t.Fatalf("nothing changed at %v", next)
		}
	})
}

// TestExpiredWebSocketGrant checks that the caller's proxy loses the rule, which ends the rule's open WebSockets.
func TestExpiredWebSocketGrant(t *testing.T) {
	end, web := time.Now().Add(time.Hour).UTC(), spec.Ref{Namespace: "shop", Name: "web"}
	_, ix := validSpec(t, oneDocument("Workload", "shop/web", "")+grantedExternal("shop/api", "hosts: [api.example], port: 443, credential: key")+
		oneDocument("Credential", "shop/key", "hosts: [api.example], aws: {service: execute-api, region: eu-west-1}")+
		oneDocument("Grant", "shop/live", `from: {workloads: [web]}, to: {services: [api], upgrades: [websocket]}, until: "`+end.Format(time.RFC3339)+`"`))
	expired, changed := ix.WithoutExpired(end)
	if before, after := ix.Externals(web)[0].Rules, expired.Externals(web)[0].Rules; len(before) != 2 || len(after) != 1 || after[0].Upgrades != nil {
		t.Errorf("got the rules %v before the expiration and %v after it, want the second list without the upgrade", before, after)
	}
	if got := expired.Touched(ix, changed); !slices.Contains(got, web) {
		t.Errorf("the expiration affects %v, want %s", got, web)
	}
	if !slices.ContainsFunc(ix.Lint(), func(w policy.Warning) bool { return w.Code == spec.WarnSignedUpgrade }) {
		t.Errorf("got the warnings %v, want %s", ix.Lint(), spec.WarnSignedUpgrade)
	}
}
