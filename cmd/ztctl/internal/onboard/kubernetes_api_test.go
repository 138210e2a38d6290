package onboard

import (
	"encoding/pem"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// TestInPod reads a cluster through an API server that has one Deployment.
func TestInPod(t *testing.T) {
	responses := map[string]string{
		"/api/v1/namespaces/shop": `{"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop"}}`,
		"/apis/apps/v1/namespaces/shop/deployments": `{"apiVersion": "apps/v1", "kind": "DeploymentList", "items": [{"metadata": {"namespace": "shop", "name": "web"},
			"spec": {"template": {"spec": {"containers": [{"ports": [{"name": "http", "containerPort": 80}]}]}}}}]}`,
		"/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations/ztmesh": `{"apiVersion": "admissionregistration.k8s.io/v1",
			"kind": "MutatingWebhookConfiguration", "metadata": {"name": "ztmesh"}, "webhooks": [{"clientConfig": {"service": {"path": "/inject/east"}}}]}`,
		"/apis/ztmesh.dev/v1alpha1/grants": `{"apiVersion": "ztmesh.dev/v1alpha1", "kind": "GrantList", "items": [{"metadata": {"namespace": "bank", "name": "invalid"}}]}`,
	}
	server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch path := r.URL.Path; {
		case r.Header.Get("Authorization") != "Bearer secret":
			w.WriteHeader(http.StatusUnauthorized)
		case responses[path] != "":
			io.WriteString(w, responses[path])
		case strings.HasSuffix(path, "/typo"):
			w.WriteHeader(http.StatusNotFound)
		case strings.HasSuffix(path, "/nodes") || strings.HasSuffix(path, "/cronjobs") || strings.Contains(path, "/closed"):
			w.WriteHeader(http.StatusForbidden)
		default:
			io.WriteString(w, `{"apiVersion": "v1", "kind": "List", "items": []}`)
		}
	}))
	defer server.Close()
	dir := t.TempDir()
	os.WriteFile(filepath.Join(dir, "token"), []byte("secret\n"), 0o600)
	os.WriteFile(filepath.Join(dir, "ca.crt"), pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw}), 0o600)
	host, port, _ := net.SplitHostPort(server.Listener.Addr().String())
	cluster, err := InPod(host, port, dir)
	if err != nil {
		t.Fatal(err)
	}

	o, err := ReadCluster(t.Context(), cluster, []string{"shop"})
	if err != nil {
		t.Fatal(err)
	}
	r, err := Kubernetes(o, Options{Namespaces: []string{"shop"}, Now: start, Until: start})
	if err != nil {
		t.Fatal(err)
	}
	equal(t, "ports", ports(r), []string{"default 80/http"})
	account, _ := find(r, "Workload shop/default").ServiceAccount()
	equal(t, "cluster", account.Cluster, "east")
	wantNotes(t, r, "cannot list cronjobs")

	for namespace, want := range map[string]string{"typo": "has no namespace typo", "closed": "cannot list pods (v1) in namespace closed: forbidden"} {
		if _, err := ReadCluster(t.Context(), cluster, []string{namespace}); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}
