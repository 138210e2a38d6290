//go:build system && linux

package main

import (
	"context"
	"os"
	"strings"
	"testing"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/internal/zttest/envoy"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/xds"
)

// inNamespace reports whether the test runs in a namespace of ztbench. Otherwise, it has run the test again in one.
func inNamespace(t *testing.T) bool {
	t.Helper()
	t.Parallel()
	var out strings.Builder
	ran, err := isolate(t.Context(), []string{"-test.run=^" + t.Name() + "$"}, &out, &out)
	if err != nil {
		t.Fatalf("%v\n%s", err, &out)
	}
	return !ran
}

// TestNamespaceHasNoRouteOut checks that every route ends at the loopback interface, and that ztbench never changes a
// namespace that is in use.
func TestNamespaceHasNoRouteOut(t *testing.T) {
	if !inNamespace(t) {
		return
	}
	routes, err := netlink.RouteListFiltered(netlink.FAMILY_ALL, &netlink.Route{Table: unix.RT_TABLE_UNSPEC}, netlink.RT_FILTER_TABLE)
	if err != nil || len(routes) == 0 {
		t.Fatalf("got the routes %v and the error %v", routes, err)
	}
	for _, r := range routes {
		if link, err := netlink.LinkByIndex(r.LinkIndex); err != nil || link.Attrs().Name != "lo" || r.Gw != nil {
			t.Errorf("the route %v leaves the loopback interface (error %v)", r, err)
		}
	}
	if err := configureNamespace(); err == nil || !strings.Contains(err.Error(), "in use") {
		t.Errorf("configuring the namespace again: got %v, want a refusal", err)
	}
}

// TestRealisticFleet checks that agents and sidecars receive what real ones do, and that every experiment works with them.
func TestRealisticFleet(t *testing.T) {
	if !inNamespace(t) {
		return
	}
	b := &bench{
		load: workload{services: 12, proxies: 1, kind: mixed, namespaceSize: 5}, rounds: 1, repeat: 1, confirm: true, timeout: defaultTimeout,
		before: os.Args[0], baselines: []string{kindFloor}, only: []string{grant, endpoint, wide, reconnect}, progress: t.Logf,
	}
	r, err := b.alternate(t.Context(), func(ctx context.Context, m *meshSubject, f *fleet, r *report) error {
		if m.name == kindMesh {
			return b.runExperiments(ctx, m, f, r)
		}
		ctx, cancel := context.WithTimeout(ctx, b.timeout)
		defer cancel()
		g := newProxyGroup()
		defer g.disconnect()
		if _, err := g.connect(ctx, request{Fleet: f.path, To: f.total, Servers: f.servers, Confirm: true}); err != nil {
			return err
		}
		wantRealistic(t, b.load, g.proxies[0], g.proxies[1])
		applied, err := m.apply(ctx, b.load.wideGrant(0))
		if err != nil {
			return err
		}
		return m.awaitReceipt(ctx, applied.Revision) // a server accepts a confirmation only if the proxy has all of its resources
	})
	if err != nil {
		t.Fatal(err)
	}
	for experiment, reached := range map[string]int{cold: 12, grant: 2, endpoint: callersPerService, wide: 12} {
		if row := r.find(kindMesh, experiment); row == nil || row.Reached != reached || row.Wasted != 0 || row.Bytes == 0 || row.SocketBytes <= row.Bytes {
			t.Errorf("%s did not reach exactly %d proxies: %+v", experiment, reached, row)
		}
	}
	if row := r.find(kindMesh, reconnect); row == nil || row.Responses != 0 || row.PeakRSS == 0 {
		t.Errorf("reconnect: got %+v, want no responses", row)
	}
}

func wantRealistic(t *testing.T, w workload, agent, sidecar *proxy) {
	t.Helper()
	version := func(p *proxy, of resourceType, name string) string {
		p.state.Lock()
		defer p.state.Unlock()
		return p.versions(of)[name]
	}
	for p, listener := range map[*proxy]string{agent: xds.VirtualListener, sidecar: xds.PodOutboundListener} {
		if version(p, listenerType, listener) == "" {
			t.Errorf("%s lack the listener %s", p.Kind, listener)
		}
		if v := version(p, extensionType, xds.PeersName); v == "" || v == xds.PeerList(nil).Version {
			t.Errorf("%s have no peers", p.Kind)
		}
	}
	called := w.services - 1 // a pod that the second service calls
	service := &logv1.KubernetesService{Cluster: kubernetesCluster, Namespace: w.namespace(called), Name: w.name(called)}
	if name := compile.EndpointsName(service, &logv1.KubernetesPort{Port: 80, Target: servedPort}); version(sidecar, endpointType, name) == "" {
		t.Errorf("sidecars lack the endpoints %s of a ClusterIP", name)
	}
}

// TestOpenMeshExperiments checks that the changes reach all proxies, and that real proxies enforce the Blocks and logouts.
func TestOpenMeshExperiments(t *testing.T) {
	if !inNamespace(t) {
		return
	}
	program, err := envoy.Find()
	if err != nil {
		t.Fatal(err)
	}
	b := &bench{
		load:   workload{services: 10, proxies: 1, kind: agents, namespaceSize: 5, open: true, connectFirst: true},
		rounds: 1, repeat: 1, confirm: true, envoy: program, timeout: defaultTimeout, progress: t.Logf,
	}
	r, err := b.runOpen(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	want := map[string]int{opening: 10, newInstance: 10, newWorkload: 10, earlyBlock: 10, lateBlock: 10}
	for _, suffix := range []string{blockCommit, blockReceipt, blockCut, blockLogout} {
		want[earlyBlock+suffix], want[lateBlock+suffix] = 1, 1
	}
	for experiment, reached := range want {
		if row := r.find(kindMesh, experiment); row == nil || row.Reached != reached || row.Last <= 0 {
			t.Errorf("%s did not reach %d proxies: %+v", experiment, reached, row)
		}
	}
	wantFigures(t, r, b.load, "instance-bytes", "workload-cpu")
}
