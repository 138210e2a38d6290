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
		{"2026-06-02T12:00:00Z", hours, 1},
		{"2026-06-03T00:00:00Z", old, 2},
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
	if p := got.Inbound(orders).Ports[0]; len(expired) != 2 || p.Blocks != nil || p.Plaintext != nil {
		t.Errorf("expired %v", expired)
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
