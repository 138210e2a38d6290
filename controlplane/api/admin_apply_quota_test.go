package api

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/internal/warnings"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// quotaServer is a server whose clock and log share a time that the test advances.
type quotaServer struct {
	*Server
	t   *testing.T
	log *fakeLog
}

func newQuotaServer(t *testing.T) *quotaServer {
	t.Parallel()
	l := newFakeLog(t)
	l.autoCommit, l.interval = true, time.Minute
	cfg := newServer(l).cfg
	cfg.Now, cfg.Metrics = l.now, prometheus.NewRegistry()
	return &quotaServer{New(cfg), t, l}
}

// pass advances the clock, which moves by one minute for each log index.
func (s *quotaServer) pass(days uint64) {
	s.log.st, _ = state.Apply(s.log.st, s.log.st.Index()+days*24*60, &logv1.Entry{Format: 3, Op: &logv1.Entry_Access{Access: &logv1.Access{}}})
}

func (s *quotaServer) try(req *ztv1.ApplyRequest) (*ztv1.ApplyResponse, error) {
	return s.Apply(as(s.t.Context(), "root"), req)
}

func (s *quotaServer) apply(yaml string) *ztv1.ApplyResponse {
	s.t.Helper()
	resp, err := s.try(&ztv1.ApplyRequest{Files: files(yaml)})
	if err != nil {
		s.t.Fatal(problemText(err))
	}
	return resp
}

// rejects checks that files are rejected with a quota problem that contains the given text.
func (s *quotaServer) rejects(yaml, want string) {
	s.t.Helper()
	_, err := s.try(&ztv1.ApplyRequest{Files: files(yaml)})
	wantOverQuota(s.t, err, want)
}

func wantOverQuota(t *testing.T, err error, want string) {
	t.Helper()
	if got := problemText(err); !strings.Contains(got, "ZT4006") || !strings.Contains(got, want) {
		t.Errorf("got %q, want ZT4006 with %q", got, want)
	}
}

func problemText(err error) (text string) {
	if err == nil {
		return "no error"
	}
	st, _ := apierr.Status(err)
	for _, d := range st.Details() {
		if all, ok := d.(*ztv1.Problems); ok {
			for _, p := range all.Problems {
				text += p.Code + " " + p.Message + " " + p.Hint + "\n"
			}
		}
	}
	return text + err.Error()
}

// warns checks the messages of the quota warnings in the status.
func (s *quotaServer) warns(want ...string) {
	s.t.Helper()
	st := s.log.State()
	v, err := s.cfg.Views.At(st)
	if err != nil {
		s.t.Fatal(err)
	}
	var got []string
	for _, w := range warnings.List(s.snapshot(st, v), func(...string) bool { return true }, nil) {
		if w.Code == "quota" || w.Code == "virtual-range" {
			got = append(got, w.Message)
		}
	}
	if diff := cmp.Diff(want, got); diff != "" {
		s.t.Errorf("the warnings (-want +got):\n%s", diff)
	}
}

func quotaDocument(kind, namespace, name, spec string) string {
	return fmt.Sprintf("---\n{apiVersion: ztmesh.dev/v1alpha1, kind: %s, metadata: {namespace: %s, name: %s}, spec: %s}\n", kind, namespace, name, spec)
}

// meshWithQuota returns a Mesh with room for 510 virtual addresses and the given limits for all namespaces.
func meshWithQuota(limits string) string {
	return quotaDocument("Mesh", "mesh", "mesh", `{trustDomain: shop.example, virtualCIDR: 240.77.0.0/22, quotas: [{namespaces: ["*"], `+limits+"}]}")
}

// numbered returns services whose names are a prefix followed by a number from 0 to n-1.
func numbered(namespace, prefix string, n int) string {
	var b strings.Builder
	for i := range n {
		b.WriteString(workloadYAML(namespace, fmt.Sprint(prefix, i)))
	}
	return b.String()
}

func openGrant(namespace, name string, services ...string) string {
	return quotaDocument("Grant", namespace, name, "{from: {anyWorkload: true}, to: {services: ["+strings.Join(services, ",")+"], methods: [GET]}}")
}

// TestQuotaOnEveryChange checks that no way of changing documents can grow a namespace beyond its quota, and
// that a namespace that is over its quota can still be edited and blocked.
func TestQuotaOnEveryChange(t *testing.T) {
	s := newQuotaServer(t)
	ctx := as(t.Context(), "root")
	large := s.apply(numbered("shop", "w", 4)).Revision
	s.apply(numbered("shop", "w", 3))
	s.apply(meshWithQuota("services: 2, documents: 3"))
	s.warns("namespace shop has 3 documents, and its documents quota allows 3", "namespace shop has 3 services, and its services quota allows 2")

	const over = "namespace shop would have 4 services (it has 3 now), but its services quota allows 2"
	for _, req := range []*ztv1.ApplyRequest{
		{Files: files(numbered("shop", "w", 4))},
		{Files: files(numbered("shop", "w", 4)), DryRun: true},
		{Files: files(numbered("shop", "w", 4)), Shadow: true},
		{Files: files(workloadYAML("shop", "w0") + workloadYAML("shop", "w3")), Merge: true},
	} {
		_, err := s.try(req)
		wantOverQuota(t, err, over)
	}
	_, err := s.Rollback(ctx, &ztv1.RollbackRequest{Revision: large, Namespaces: []string{"shop"}})
	wantOverQuota(t, err, over)
	s.rejects(numbered("shop", "w", 3)+openGrant("shop", "g", "w0"), "raise documents for namespace shop in the Mesh's quotas")

	if _, err := s.Block(ctx, &ztv1.BlockRequest{Namespace: "shop", Name: "b", Block: &ztv1.Block{Workloads: []string{"w0"}, Reason: "INC-1"}}); err != nil {
		t.Errorf("a Block in a full namespace: %s", problemText(err))
	}
	s.apply(numbered("shop", "w", 2) + workloadYAML("shop", "renamed"))
	s.apply(meshWithQuota("services: 4") + numbered("shop", "w", 4))
	s.rejects(meshWithQuota("services: 1")+numbered("bank", "w", 2), "namespace bank would have 2 services")
}

// TestPairsQuota checks that the default rejects a namespace in which 1,000 workloads may all call each other,
// and that the workloads of other namespaces do not count.
func TestPairsQuota(t *testing.T) {
	s := newQuotaServer(t)
	dense := numbered("other", "w", 1000)
	for first := 0; first < 1000; first += 250 {
		var services []string
		for i := range 250 {
			services = append(services, fmt.Sprint("w", first+i))
		}
		dense += openGrant("other", fmt.Sprint("g", first), services...)
	}
	s.rejects(dense, "would have 1001000 caller-port pairs (it has 0 now), but its pairs quota allows 250000")

	s.apply(meshWithQuota("pairs: 4") + numbered("other", "w", 20))
	s.apply(numbered("shop", "w", 3) + openGrant("shop", "g", "w0"))
	s.apply(numbered("other", "w", 30))
	s.apply(numbered("shop", "w", 3) + openGrant("shop", "g", "w1"))
	s.rejects(numbered("shop", "w", 4)+openGrant("shop", "g", "w1"), "would have 5 caller-port pairs (it has 4 now)")
	s.apply(meshWithQuota("pairs: 4") + quotaDocument("Grant", "mesh", "all", "{from: {anyWorkload: true}, to: {allServices: true, ports: [http], methods: [GET]}}"))
}

// TestAddressQuota checks that released addresses count against their namespace, which alone reuses them after
// 30 days.
func TestAddressQuota(t *testing.T) {
	s := newQuotaServer(t)
	s.apply(meshWithQuota("virtualAddressPercent: 1") + numbered("shop", "a", 5))
	s.apply(numbered("shop", "a", 1))
	const over = "would have 6 virtual addresses (it has 5 now), but its virtualAddressPercent quota allows 5"
	s.warns("namespace shop has 5 virtual addresses, and its virtualAddressPercent quota allows 5")
	s.pass(20)
	s.apply(numbered("shop", "a", 2)) // a1 is added back, and its 30 days start again when it is deleted
	s.apply(numbered("shop", "a", 1))
	s.pass(9)
	s.rejects(numbered("shop", "b", 1), over)
	s.pass(1)
	s.warns()
	s.apply(numbered("bank", "a", 1))
	s.rejects(numbered("shop", "b", 3)+workloadYAML("shop", "a2"), over)
	s.apply(numbered("shop", "b", 2) + workloadYAML("shop", "a2"))
	want := map[string]uint32{"shop/a0": 1, "shop/a1": 2, "shop/a2": 3, "shop/b0": 4, "shop/b1": 5, "bank/a0": 6}
	if diff := cmp.Diff(want, maps.Collect(s.log.State().VirtualAddresses())); diff != "" {
		t.Errorf("the addresses (-want +got):\n%s", diff)
	}
}

// format4Cluster is a cluster with a member that supports only log formats up to 4.
type format4Cluster struct{ Cluster }

func (format4Cluster) Readable(f state.Feature) error {
	if f.Format() <= 4 {
		return nil
	}
	return &state.FormatError{Needs: f.Format(), Reads: 4, Server: "old"}
}

// TestReleaseAfterUpgrade checks that deleting a service writes nothing that an older server cannot read, and
// that the first change after the upgrade releases the service's address.
func TestReleaseAfterUpgrade(t *testing.T) {
	s := newQuotaServer(t)
	released := func() (out []string) {
		for a := range s.log.State().AddressesIn("shop") {
			if a.Released != nil {
				out = append(out, a.Service)
			}
		}
		return out
	}
	s.cfg.Cluster = format4Cluster{}
	s.apply(numbered("shop", "a", 3))
	s.apply(numbered("shop", "a", 1))
	if format := s.log.State().SnapshotFormat(); format > 4 || released() != nil {
		t.Errorf("beside an older server, the state has format %d and has released %v", format, released())
	}
	s.cfg.Cluster = fakeCluster{}
	s.apply(numbered("bank", "a", 1))
	if got, want := released(), []string{"shop/a1", "shop/a2"}; !slices.Equal(got, want) {
		t.Errorf("after the upgrade, %v are released, want %v", got, want)
	}
}

// TestExhaustedRange checks that the status warns before the range runs out, and that a service without an
// address is accepted with a warning.
func TestExhaustedRange(t *testing.T) {
	s := newQuotaServer(t)
	fill := func(upTo uint32) {
		op := &logv1.Apply{}
		for n := s.log.State().NextVirtualAddress(); n <= upTo; n++ {
			op.VirtualAddresses = append(op.VirtualAddresses, &logv1.VirtualAddress{Service: fmt.Sprint("gone/s", n), Number: n})
		}
		s.log.put(t, &logv1.Entry{Op: &logv1.Entry_Apply{Apply: op}})
	}
	s.apply(meshWithQuota("services: 100"))
	fill(407)
	s.warns()
	fill(509)
	s.warns("509 of the 510 virtual addresses in virtualCIDR 240.77.0.0/22 are assigned")
	warnings := s.apply(numbered("shop", "a", 2)).Warnings
	if len(warnings) != 1 || warnings[0].Code != "ZT4007" || !strings.HasSuffix(warnings[0].Message, "no virtual address for shop/a1") {
		t.Errorf("got the warnings %v, want one about shop/a1", warnings)
	}
	s.warns("510 of the 510 virtual addresses in virtualCIDR 240.77.0.0/22 are assigned, and there is no address for shop/a1")
	s.apply(quotaDocument("Mesh", "mesh", "mesh", "{trustDomain: shop.example}"))
	s.warns()
}

// TestOfferedHosts checks that a namespace cannot grant so many hosts that the proxies of other namespaces would
// exceed the limit on xDS resources, and that the status warns before the namespace reaches its limit.
func TestOfferedHosts(t *testing.T) {
	s := newQuotaServer(t)
	hosts := func(services int) string {
		var yaml strings.Builder
		for i := range services {
			var list []string
			for h := range 64 {
				list = append(list, fmt.Sprintf("h%d.s%d.example", h, i))
			}
			name := fmt.Sprint("s", i)
			yaml.WriteString(quotaDocument("Service", "bank", name, "{external: {port: 443, hosts: ["+strings.Join(list, ", ")+"]}}"))
			yaml.WriteString(quotaDocument("Grant", "bank", name, "{from: {anyWorkload: true}, to: {services: ["+name+"]}}"))
		}
		return yaml.String()
	}
	s.rejects(hosts(376), "would grant other namespaces 24064 ports and external hosts (it grants 0 now), but its services quota allows 24000")
	s.warns()
	s.apply(hosts(300))
	s.warns("namespace bank grants other namespaces 19200 ports and external hosts, and its services quota allows 24000")
}
