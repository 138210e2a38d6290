package reconcile

import (
	"log/slog"
	"net/netip"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/resolve"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// stateOf returns a state with the given documents. If proposal is not empty, the state also has it as a
// proposal for namespace shop. more lists additional documents that cannot appear in files.
func stateOf(t *testing.T, documents, proposal string, more ...*ztv1.Document) *state.State {
	t.Helper()
	st, index := state.New(), uint64(0)
	apply := func(e *logv1.Entry) {
		index++
		e.Format, e.When = state.Format, timestamppb.New(gateStart)
		next, r := state.Apply(st, index, e)
		if r.Err != nil {
			t.Fatal(r.Err)
		}
		st = next
	}
	puts := func(yaml string, more ...*ztv1.Document) (out []*logv1.Put) {
		docs, problems := spec.Parse([]spec.File{{Name: "f", Content: []byte(yaml)}})
		if len(problems) > 0 {
			t.Fatal(problems)
		}
		for _, d := range more {
			docs = append(docs, &spec.Document{Document: d})
		}
		for _, d := range docs {
			k := d.Key()
			out = append(out, &logv1.Put{Key: &logv1.Key{Kind: k.Kind, Namespace: k.Namespace, Name: k.Name}, Document: spec.Canonical(d)})
		}
		return out
	}
	apply(&logv1.Entry{Op: &logv1.Entry_Init{Init: &logv1.Init{TrustDomain: "shop.example", ClusterId: "c", Roots: [][]byte{[]byte("root")}, SealedRootKey: []byte("sealed"), Admin: &logv1.Admin{Name: "a", Role: "admin"}}}})
	apply(&logv1.Entry{Op: &logv1.Entry_Apply{Apply: &logv1.Apply{ValidatedAt: st.Revision(), Puts: puts(documents, more...)}}})
	if proposal != "" {
		apply(&logv1.Entry{Op: &logv1.Entry_Propose{Propose: &logv1.Propose{Namespaces: []string{"shop"}, Puts: puts(proposal)}}})
	}
	return st
}

// servedAt returns st evaluated at the given time.
func servedAt(t *testing.T, st *state.State, at time.Time) *servedState {
	t.Helper()
	s, err := newServedState(view.NewCache(), st, at, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	return s
}

const externalSpec = `apiVersion: ztmesh.dev/v1alpha1
kind: IdentityProvider
metadata: {namespace: mesh, name: staff}
spec: {issuer: "https://id.example", audiences: [shop], jwks: {uri: "https://keys.example:8443/jwks"}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Service
metadata: {namespace: shop, name: stripe}
spec: {external: {hosts: [api.stripe.example], port: 443}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Exception
metadata: {namespace: shop, name: near}
spec: {finding: reserved-address, subject: stripe, peers: [127.0.0.0/8], owner: o, reason: r, until: "2026-01-02T04:00:00Z"}
`

// asHosts returns a map of the hosts by cluster.
func asHosts(list ...resolve.Host) map[string]resolve.Host {
	out := map[string]resolve.Host{}
	for _, h := range list {
		out[h.Cluster] = h
	}
	return out
}

// TestHosts checks which hosts must be resolved, including the hosts that serve providers' key sets. An
// Exception allows reserved addresses until it expires, but not while it is only proposed.
func TestHosts(t *testing.T) {
	staff := resolve.Host{Cluster: "jwks/staff", Name: "keys.example", Port: 8443, NamedBy: spec.Key{Kind: "IdentityProvider", Namespace: "mesh", Name: "staff"}}
	stripe := resolve.Host{Cluster: "ext/shop/stripe/api.stripe.example", Name: "api.stripe.example", Port: 443, NamedBy: spec.Key{Kind: "Service", Namespace: "shop", Name: "stripe"}}
	near := stripe
	near.Allowed = []netip.Prefix{netip.MustParsePrefix("127.0.0.0/8")}
	check := func(what string, s *servedState, want ...resolve.Host) {
		t.Helper()
		for i := range want {
			want[i].Virtual = s.index.VirtualRange()
		}
		if diff := cmp.Diff(asHosts(want...), s.externalHosts(), cmp.Comparer(func(a, b netip.Prefix) bool { return a == b })); diff != "" {
			t.Errorf("%s (-want +got):\n%s", what, diff)
		}
	}
	end := time.Date(2026, 1, 2, 4, 0, 0, 0, time.UTC)
	st := stateOf(t, externalSpec, "")
	s := servedAt(t, st, gateStart)
	check("with an Exception", s, staff, near)
	if next, ok := s.nextChange(); !ok || !next.Equal(end) {
		t.Errorf("the next change by the clock is at %v, %v, want %v", next, ok, end)
	}
	ended := servedAt(t, st, end)
	check("after the Exception has ended", ended, staff, stripe)
	if _, ok := ended.nextChange(); ok {
		t.Error("after the Exception has ended, the clock still changes something")
	}
	// A proposal with another service and an Exception.
	s = servedAt(t, stateOf(t, externalSpec, `apiVersion: ztmesh.dev/v1alpha1
kind: Service
metadata: {namespace: shop, name: other}
spec: {external: {hosts: [other.example], port: 443}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Exception
metadata: {namespace: shop, name: near}
spec: {finding: reserved-address, subject: other, peers: [127.0.0.0/8], owner: o, reason: r, until: "2026-01-02T04:00:00Z"}
`), gateStart)
	check("with a proposal", s, staff, near, resolve.Host{
		Cluster: "ext/shop/other/other.example", Name: "other.example", Port: 443, NamedBy: spec.Key{Kind: "Service", Namespace: "shop", Name: "other"},
	})
}

// TestProposed checks that a proposal replaces the file-based documents in its namespace, but not documents
// created by operators or documents in other namespaces. A proposal that changes nothing must be ignored.
func TestProposed(t *testing.T) {
	const files = `apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: web}
spec: {}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: orders}
spec: {serves: [{name: http, port: 8080, protocol: http}]}
`
	const elsewhere = `---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: bank, name: vault}
spec: {}
`
	if s := servedAt(t, stateOf(t, files+elsewhere, files), gateStart); s.proposal != nil {
		t.Errorf("a proposal without changes is not ignored: %v", s.proposed)
	}
	s := servedAt(t, stateOf(t, files+elsewhere, `apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: web}
spec: {serves: [{name: http, port: 8080, protocol: http}]}
`), gateStart)
	has := func(ref string) bool {
		parsed, err := spec.ParseRef(ref, "")
		if err != nil {
			t.Fatal(err)
		}
		_, ok := s.proposal.Workload(parsed)
		return ok
	}
	if s.proposal == nil || !has("shop/web") || has("shop/orders") || !has("bank/vault") {
		t.Fatalf("proposed: %v", s.proposed)
	}
	if len(s.proposed) != 2 {
		t.Errorf("the proposal changes %v, want two documents", s.proposed)
	}
	var refs []string
	for _, ref := range s.touched(servedAt(t, stateOf(t, files+elsewhere, ""), gateStart), nil) {
		refs = append(refs, ref.String())
	}
	if diff := cmp.Diff([]string{"shop/orders", "shop/web"}, refs); diff != "" {
		t.Errorf("touched (-want +got):\n%s", diff)
	}

	// Documents created by operators do not appear in files.
	block := &ztv1.Document{
		ApiVersion: spec.APIVersion, Kind: spec.KindBlock,
		Metadata: &ztv1.Metadata{Namespace: "shop", Name: "stop", Annotations: map[string]string{spec.OperatorAnnotation: spec.OperatorValue}},
		Spec:     &ztv1.Document_Block{Block: &ztv1.Block{Workloads: []string{"web"}, Reason: "r"}},
	}
	if s := servedAt(t, stateOf(t, files, files, block), gateStart); s.proposal != nil {
		t.Errorf("the proposal removes the operator's Block: %v", s.proposed)
	}
}
