package e2e_test

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/internal/zttest/settle"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// shopSpec allows web to send GET requests to orders. The format argument is the target address of orders.
const shopSpec = `apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: web}
spec: {}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: orders}
spec: {serves: [{name: http, port: 8080, protocol: http, target: %q}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: web-orders}
spec: {from: {workloads: [web]}, to: {services: [orders], methods: [GET]}}
`

const orders = "orders.shop.mesh"

// startLoad sends requests from web to orders until the returned function is called. No request may fail. It
// first waits for one successful request, because endpoints become healthy only after their first health
// check.
func startLoad(t *testing.T, m *mesh.Mesh, web *mesh.Instance) (end func()) {
	t.Helper()
	waitReachable(t, m, web)
	const callers = 4
	client := &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: callers}}
	t.Cleanup(client.CloseIdleConnections)
	calls := zttest.StartCalls(t.Context(), callers, 0, func(context.Context) error {
		a, err := web.Call(client, http.MethodGet, orders, "/load")
		if err == nil && a.Status != 200 {
			err = fmt.Errorf("%d %s %q", a.Status, a.Reason, a.Body)
		}
		return err
	})
	return func() {
		t.Helper()
		passed, err := calls.Stop()
		if err != nil {
			t.Error(err)
		}
		t.Logf("%d calls passed", passed)
	}
}

// waitReachable waits until a call from web to orders succeeds.
func waitReachable(t *testing.T, m *mesh.Mesh, web *mesh.Instance) {
	t.Helper()
	client := &http.Client{Transport: &http.Transport{}}
	defer client.CloseIdleConnections()
	m.Until("web reaches orders", func() bool {
		a, err := web.Call(client, http.MethodGet, orders, "/")
		return err == nil && a.Status == 200
	})
}

// acknowledged is a write that a server has acknowledged to the client.
type acknowledged struct {
	name     string
	revision uint64
	asked    int // the number of attempts
}

// write applies one document to its own namespace. It tries the servers in turn until one acknowledges the
// write.
func write(ctx context.Context, servers []*mesh.Server, name string) (acknowledged, error) {
	w := acknowledged{name: name}
	req := &ztv1.ApplyRequest{
		IdempotencyKey: name,
		Files: []*ztv1.File{{Name: name, Content: fmt.Appendf(nil,
			"apiVersion: ztmesh.dev/v1alpha1\nkind: Workload\nmetadata: {namespace: %s, name: w}\nspec: {}\n", name)}},
	}
	for ctx.Err() == nil {
		s := servers[w.asked%len(servers)]
		w.asked++
		resp, err := s.Admin().Apply(ctx, req)
		if err == nil {
			w.revision = resp.Revision
			return w, nil
		}
		if !mesh.Retryable(err) {
			return w, err
		}
	}
	return w, ctx.Err()
}

// TestLeaderLost stops the leader of a three-server cluster during a stream of writes. Every acknowledged
// write must be committed exactly once, and the proxies must keep serving.
func TestLeaderLost(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{Servers: 3})
	m.Apply(fmt.Sprintf(shopSpec, m.NewApp()))
	m.Run("shop/orders")
	caller := m.Run("shop/web")
	endLoad := startLoad(t, m, caller)

	leader := m.Leader()
	ctx, cancel := context.WithTimeout(t.Context(), mesh.Patience)
	defer cancel()
	const writers, each = 4, 12
	var mu sync.Mutex // guards told
	var told []acknowledged
	var done sync.WaitGroup
	halfway := make(chan struct{}, writers*each)
	errs := make(chan error, writers)
	// The writers start at different servers, including the followers.
	for n := range writers {
		order := append(slices.Clone(m.Servers[n%3:]), m.Servers[:n%3]...)
		done.Go(func() {
			for i := range each {
				w, err := write(ctx, order, fmt.Sprintf("w%d-%d", n, i))
				if err != nil {
					errs <- err
					return
				}
				mu.Lock()
				told = append(told, w)
				mu.Unlock()
				halfway <- struct{}{}
			}
		})
	}
	for range writers * each / 3 {
		select {
		case <-halfway:
		case <-ctx.Done():
			t.Fatalf("the writers did not complete a third of their writes within %s", mesh.Patience)
		}
	}
	leader.Stop()
	done.Wait()
	select {
	case err := <-errs:
		t.Fatal(err)
	default:
	}

	retried := verifyWrites(t, m, told)
	if len(told) != writers*each || retried == 0 {
		t.Errorf("got %d acknowledged writes, %d of them after a retry; want %d and at least one retry", len(told), retried, writers*each)
	}
	if next := m.Leader(); next == leader {
		t.Error("the stopped server is still reported as the leader")
	}
	for _, s := range m.Others(leader) { // followers forward writes to the leader
		m.Until("every server takes a write", func() bool {
			_, err := s.Admin().CreateToken(t.Context(), &ztv1.CreateTokenRequest{Workload: "shop/web"})
			if err != nil && !mesh.Retryable(err) {
				t.Fatalf("%s: %v", s, err)
			}
			return err == nil
		})
	}
	endLoad()
	leader.Start()
	m.Until("the old leader has caught up", func() bool {
		info, err := leader.Admin().GetServerInfo(t.Context(), &ztv1.GetServerInfoRequest{})
		return err == nil && info.Leader != "" && info.Revision >= slices.MaxFunc(told, func(a, b acknowledged) int { return int(a.revision) - int(b.revision) }).revision
	})
}

// verifyWrites checks that each acknowledged write has exactly one revision, and that a retry with the same
// key returns it. It returns how many writes needed a retry.
func verifyWrites(t *testing.T, m *mesh.Mesh, told []acknowledged) (retried int) {
	t.Helper()
	resp := mesh.Retry(m, "the list of revisions", func() (*ztv1.ListRevisionsResponse, error) {
		return m.Leader().Admin().ListRevisions(t.Context(), &ztv1.ListRevisionsRequest{PageSize: 1000})
	})
	made := map[string][]uint64{} // keyed by namespace
	for _, r := range resp.Revisions {
		for _, c := range r.Changes {
			made[c.Namespace] = append(made[c.Namespace], r.Revision)
		}
	}
	for _, w := range told {
		if !slices.Equal(made[w.name], []uint64{w.revision}) {
			t.Errorf("write %s was acknowledged at revision %d, but the history has it at %v", w.name, w.revision, made[w.name])
		}
		if w.asked > 1 {
			retried++
		}
		again, err := write(t.Context(), m.Others(nil), w.name)
		if err != nil || again.revision != w.revision {
			t.Errorf("a retry of write %s returned revision %d, want %d: %v", w.name, again.revision, w.revision, err)
		}
	}
	return retried
}

// TestFailover stops the server that each of two proxies is connected to. The proxy must connect to another
// server, which must send only secrets because the proxy already has all other resources. No call may fail.
func TestFailover(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{Servers: 3})
	m.Apply(fmt.Sprintf(shopSpec, m.NewApp()))
	instances := []*mesh.Instance{m.Run("shop/orders"), m.Run("shop/web")}
	endLoad := startLoad(t, m, instances[1])

	before := map[*mesh.Instance]string{}
	for _, in := range instances {
		before[in] = configUpdates(t, in)
	}
	for _, in := range instances {
		var holder string
		m.Until("the proxy is connected", func() bool { // it may have used the server that was stopped for the other proxy
			p := m.Proxy(in.ID)
			holder = p.Server
			return p.Connected && p.AckedAt != nil
		})
		i := slices.IndexFunc(m.Servers, func(s *mesh.Server) bool { return s.ID() == holder })
		stopped := m.Servers[i]
		pushes := map[*mesh.Server]float64{}
		for _, s := range m.Others(stopped) {
			pushes[s] = pushCount(s)
		}
		since := m.Proxy(in.ID).ConnectedSince.AsTime()
		stopped.Stop()
		m.Until("it has gone to another server", func() bool {
			p := m.Proxy(in.ID)
			return p.Connected && p.Server != holder && p.ConnectedSince.AsTime().After(since) && p.AckedAt != nil
		})
		in.WaitAcked()
		for _, s := range m.Others(stopped) {
			if n := pushCount(s) - pushes[s]; n != 0 {
				t.Errorf("server %s sent %v responses (without secrets) that the Envoy already had, want 0", s, n)
			}
		}
		stopped.Start()
		m.WaitJoined()
	}
	for _, in := range instances {
		if after := configUpdates(t, in); after != before[in] {
			t.Errorf("the Envoy of %s applied configuration again:\n%s\nbefore:\n%s", in.Workload, after, before[in])
		}
	}
	endLoad()
}

// pushCount returns the number of xDS responses that a server has sent, excluding secrets.
func pushCount(s *mesh.Server) float64 {
	return s.Metric("zt_serve_pushes_total", `zt_serve_pushes_total{type="secret"`)
}

// configUpdates returns Envoy's configuration update counters, which tests compare to detect resent
// configuration. It omits cluster_updated, which also counts outlier ejections.
func configUpdates(t *testing.T, in *mesh.Instance) string {
	t.Helper()
	out := ""
	for _, name := range []string{
		"listener_manager.lds.update_success", "listener_manager.listener_added", "listener_manager.listener_modified",
		"cluster_manager.cds.update_success", "cluster_manager.cluster_added", "cluster_manager.cluster_modified",
	} {
		n, err := in.Stat(t.Context(), name)
		check(t, err)
		out += fmt.Sprintf("%s %d\n", name, n)
	}
	return out
}

// TestRefusedConfiguration runs a proxy that cannot bind its port and therefore rejects its listener. The
// status must report the rejection with Envoy's message, and other proxies must not be affected.
func TestRefusedConfiguration(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{})
	app := m.NewApp()
	const more = `---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: clash}
spec: {serves: [{name: http, port: 8080, protocol: http, target: %q}]}
`
	m.Apply(fmt.Sprintf(shopSpec+more, app, app))
	callee, caller := m.Run("shop/orders"), m.Run("shop/web")
	endLoad := startLoad(t, m, caller)
	began := time.Now()
	clash := m.EnrolAt("shop/clash", callee.Address).Launch()
	var refused []*ztv1.Nack
	m.Until("the refusal is in the status", func() bool {
		refused = m.Proxy(clash.ID).GetNacks()
		return len(refused) > 0
	})
	t.Logf("shown %v after the start: %v", time.Since(began), refused)
	if n := refused[0]; n.Resource == "" && n.Message == "" || n.TypeUrl == "" {
		t.Errorf("the status should name the type and the resource or Envoy's message, got %v", n)
	}
	// A test that waits for such a mesh fails at once, long before its timeout.
	patience, stop := context.WithTimeout(t.Context(), mesh.Patience)
	defer stop()
	err := settle.Wait(patience, []settle.Server{settle.Admin(m.Admin())})
	if err == nil || patience.Err() != nil || !strings.Contains(err.Error(), "the proxy of shop/clash at "+callee.Address+" rejects") {
		t.Errorf("waiting for the mesh to settle returned %v, want the rejection before the timeout", err)
	}
	// The receipt of a change to the rejected listener reports the rejection, and the other proxies keep
	// receiving updates.
	resp := m.Submit(fmt.Sprintf(shopSpec+strings.Replace(more, "protocol: http", "protocol: tcp", 1), app, app))
	state := map[string]string{}
	ctx, cancel := context.WithTimeout(t.Context(), mesh.Patience)
	defer cancel()
	watch, err := m.Admin().WatchReceipt(ctx, &ztv1.WatchReceiptRequest{Revision: resp.Revision})
	check(t, err)
	for state["shop/clash"] != "nacked" {
		r, err := watch.Recv()
		check(t, err)
		for _, p := range r.Proxies {
			state[p.Workload] = p.State
		}
	}
	m.Confirm(fmt.Sprintf(shopSpec, app)) // removes the workload clash
	endLoad()
	m.Until("another proxy goes on", func() bool {
		p := m.Proxy(callee.ID)
		return len(p.Nacks) == 0 && p.AckedRevision >= resp.Revision
	})
}

// TestDeregistered checks that a deregistered instance receives no more calls, loses its xDS stream, and
// cannot renew its certificates.
func TestDeregistered(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{})
	m.Apply(fmt.Sprintf(shopSpec, m.NewApp()))
	leaves, stays, caller := m.Run("shop/orders"), m.Run("shop/orders"), m.Run("shop/web")
	waitKnown(t, m, caller, leaves, stays)
	waitReachable(t, m, caller)
	_, err := m.Admin().DeregisterInstance(t.Context(), &ztv1.DeregisterInstanceRequest{Instance: leaves.ID})
	check(t, err)
	m.Until("its endpoint is gone", func() bool { return !slices.Contains(endpoints(t, caller), leaves.At(8080)) })
	if !slices.Contains(endpoints(t, caller), stays.At(8080)) {
		t.Error("the endpoint of the other instance is gone too")
	}
	if m.Proxy(leaves.ID) != nil {
		t.Error("the deregistered instance is still in the status")
	}
	m.Until("its stream is closed", func() bool {
		n, err := leaves.Stat(t.Context(), "control_plane.connected_state")
		check(t, err)
		return n == 0
	})
	if err := leaves.Renew(m.Servers[0]); status.Code(err) != codes.PermissionDenied {
		t.Errorf("renewal of a deregistered instance: got %v, want PermissionDenied", err)
	}
	_, err = m.Admin().DeregisterInstance(t.Context(), &ztv1.DeregisterInstanceRequest{Instance: leaves.ID})
	if status.Code(err) != codes.NotFound {
		t.Errorf("a second deregistration: got %v, want NotFound", err)
	}
}
