package api

import (
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

// queryWithServices returns a query for a mesh in which shop/web runs in the cluster east and may call bank/rates.
func queryWithServices(t *testing.T) *whyQuery {
	docs, problems := spec.Parse([]spec.File{{Content: []byte(`
{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: shop, name: web}, spec: {attest: {kubernetes: {cluster: east}}}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: shop, name: vm}, spec: {}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: bank, name: rates}, spec: {serves: [{name: http, port: 8080, protocol: http}]}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: bank, name: vault}, spec: {serves: [
  {name: http, port: 8080, protocol: http}, {name: admin, port: 9090, protocol: http}]}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Grant, metadata: {namespace: bank, name: g}, spec: {from: {workloads: [shop/web]}, to: {services: [rates]}}}`)}})
	if len(problems) > 0 {
		t.Fatal(problems)
	}
	put := func(cluster, name, address, workload string, ports ...*logv1.KubernetesPort) *logv1.Entry {
		s := &logv1.KubernetesService{Cluster: cluster, Namespace: "bank", Name: name, Address: address, Ports: ports}
		if workload != "" {
			s.Backends = []*logv1.KubernetesBackend{{Workload: workload}}
		}
		return &logv1.Entry{Op: &logv1.Entry_KubernetesFacts{KubernetesFacts: &logv1.KubernetesFacts{Cluster: cluster, PutServices: []*logv1.KubernetesService{s}}}}
	}
	plain := []*logv1.KubernetesEndpoint{{Address: "192.0.2.1", Target: 8080, Workload: "bank/vault", NoSidecar: true}}
	log := newFakeLog(t)
	log.put(t, put("east", "near", "198.51.100.1", "bank/vault", &logv1.KubernetesPort{Port: 80, Target: 8080}, &logv1.KubernetesPort{Port: 81, Target: 9090}))
	log.put(t, put("east", "plain", "198.51.100.2", "", &logv1.KubernetesPort{Port: 80, Endpoints: plain}))
	log.put(t, put("west", "granted", "198.51.100.1", "bank/rates", &logv1.KubernetesPort{Port: 80, Target: 8080}))
	log.put(t, put("west", "far", "198.51.100.3", "bank/vault", &logv1.KubernetesPort{Port: 80, Target: 8080}))
	return &whyQuery{state: log.st, view: view.New("shop.example").With(docs, nil)}
}

// TestWhyHidesKubernetesServices checks that an editor's Why request uses another namespace's Kubernetes Service only
// if the editor's own caller can discover that Service.
func TestWhyHidesKubernetesServices(t *testing.T) {
	q := queryWithServices(t)
	for _, tt := range []struct{ editor, caller, want string }{
		{"shop", "web", "granted near plain"},
		{"shop", "vm", ""},
		{"bank", "web", "far granted near plain"},
		{"other", "web", ""},
	} {
		q.sees = func(namespaces ...string) bool { return slices.Contains(namespaces, tt.editor) }
		n := q.network(q.view.Index, spec.Ref{Namespace: "shop", Name: tt.caller})
		var names []string
		for _, s := range n.Services {
			names = append(names, s.Name)
		}
		slices.Sort(names)
		if got := strings.Join(names, " "); got != tt.want || n.Partial != (tt.editor != "shop") {
			t.Errorf("%+v: got %q, partial: %v", tt, got, n.Partial)
		}
	}
}

// TestServiceAtClusterIP checks that a denied call to a ClusterIP is attributed to the port behind that address in the
// caller's own cluster, regardless of the Host header.
func TestServiceAtClusterIP(t *testing.T) {
	q := queryWithServices(t)
	for _, tt := range []struct{ caller, dialed, service, port string }{
		{"web", "198.51.100.1:80", "bank/vault", "http"},
		{"web", "198.51.100.1:81", "bank/vault", "admin"},
		{"web", "198.51.100.1:8080", "bank/vault", ""},
		{"web", "198.51.100.2:80", "bank/vault", "http"},
		{"web", "198.51.100.3:80", "", ""},
		{"vm", "198.51.100.1:80", "", ""},
	} {
		want, _ := spec.ParseRef(tt.service, "") // an empty name yields the zero Ref
		service, port := q.view.ServiceAt(q.state, spec.Ref{Namespace: "shop", Name: tt.caller}, netip.MustParseAddrPort(tt.dialed), "rates.bank.mesh")
		if service != want || port != tt.port {
			t.Errorf("%+v: got %s, port %q", tt, service, port)
		}
	}
}
