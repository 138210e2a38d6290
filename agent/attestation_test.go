package agent_test

import (
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/zttest/evidence"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
)

// machines is a spec whose workload accepts X.509, JWT and AWS attestation.
const machines = `apiVersion: ztmesh.dev/v1alpha1
kind: Mesh
metadata: {namespace: mesh, name: mesh}
spec: {trustDomain: shop.example, returnWithin: 1h}
---
apiVersion: ztmesh.dev/v1alpha1
kind: IdentityProvider
metadata: {namespace: mesh, name: cloud}
spec: {issuer: https://machines.example, audiences: [ztmesh], jwks: {inline: $KEYS}, claims: [{name: project}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: web}
spec:
  attest:
    user: web
    x509: [{ca: $CA, names: ["*.hosts.example"]}]
    tokens: [{users: {provider: cloud, claims: {project: [shop]}}}]
    aws: [{accounts: ["111122223333"], certificates: $CA}]
`

// TestAttest checks that an agent can enroll with each kind of machine credential, and that it does not
// enroll without the correct cluster pin.
func TestAttest(t *testing.T) {
	t.Parallel()
	c := cluster{mesh.New(t, mesh.Config{})}
	issuer := evidence.New(t)
	c.Apply(issuer.Fill(machines))
	dir := t.TempDir()
	host := issuer.Certificate(nil, "a.hosts.example")
	key := must(x509.MarshalPKCS8PrivateKey(host.PrivateKey))(t)
	write := func(name, text string) string {
		t.Helper()
		path := filepath.Join(dir, name)
		check(t, os.WriteFile(path, []byte(text), 0o600))
		return path
	}
	cert := write("host.pem", string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: host.Certificate[0]}))+
		string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key})))
	claims := func(subject string) map[string]any { return map[string]any{"sub": subject, "project": "shop"} }
	// Fake metadata services for the three cloud providers.
	cloud := http.NewServeMux()
	answer := func(pattern, header, value string, text string) {
		cloud.HandleFunc(pattern, func(w http.ResponseWriter, r *http.Request) {
			if r.Header.Get(header) != value || r.URL.Query().Get("audience")+r.URL.Query().Get("resource") != map[bool]string{true: "ztmesh"}[r.URL.RawQuery != ""] {
				w.WriteHeader(http.StatusForbidden)
				return
			}
			fmt.Fprint(w, text)
		})
	}
	answer("PUT /latest/api/token", "X-Aws-Ec2-Metadata-Token-Ttl-Seconds", "60", "session")
	answer("GET /latest/dynamic/instance-identity/rsa2048", "X-Aws-Ec2-Metadata-Token", "session", issuer.Document("111122223333", "i-1", time.Now()))
	answer("GET /computeMetadata/v1/instance/service-accounts/default/identity", "Metadata-Flavor", "Google", issuer.Token(claims("gcp")))
	azure := must(json.Marshal(map[string]string{"access_token": issuer.Token(claims("azure"))}))(t)
	cloud.HandleFunc("GET /metadata/identity/oauth2/token", func(w http.ResponseWriter, r *http.Request) {
		switch query := r.URL.Query(); {
		case r.Header.Get("Metadata") != "true" || query.Get("resource") != "ztmesh":
			w.WriteHeader(http.StatusForbidden)
		case query.Get("client_id") != "second": // The machine has two user-assigned identities.
			w.WriteHeader(http.StatusBadRequest)
			fmt.Fprint(w, `{"error": "invalid_request", "error_description": "Multiple user assigned identities exist"}`)
		default:
			fmt.Fprintf(w, "%s", azure)
		}
	})
	service := httptest.NewServer(cloud)
	defer service.Close()

	config := func(by agent.Attestation) agent.Config {
		return agent.Config{
			DataDir: filepath.Join(mesh.ShortDir(t), "state"), Workload: "shop/web", Servers: []string{c.node()},
			Attest: by, Cluster: []string{strings.Repeat("1", 64), identity.PinOf(c.Roots()[0]).String()}, User: "web",
			Address: c.Loopback(), EgressAddress: c.Loopback(),
		}
	}
	for _, by := range []agent.Attestation{
		{Method: "x509", Certificate: cert},
		{Method: "token"},
		{Method: "aws", MetadataURL: service.URL},
		{Method: "gcp", Audience: "ztmesh", MetadataURL: service.URL},
		{Method: "azure", Audience: "ztmesh", ClientID: "second", MetadataURL: service.URL + "/"},
	} {
		cfg := config(by)
		if by.Method == "token" {
			cfg.TokenFile = write("token", issuer.Token(claims("job"))+"\n")
		}
		if s := start(t, cfg).waitServing(t); s.ID != "spiffe://shop.example/ns/shop/sa/web" {
			t.Errorf("%s: enrolled as %s", by.Method, s.ID)
		}
	}

	ambiguous := config(agent.Attestation{Method: "azure", Audience: "ztmesh", MetadataURL: service.URL})
	if err := start(t, ambiguous).waitError(t); !strings.Contains(err.Error(), "Multiple user assigned") || !strings.Contains(err.Error(), "attest-client-id") {
		t.Errorf("without a client ID: %v", err)
	}
	again := config(agent.Attestation{Method: "x509", Certificate: cert})
	if err := start(t, again).waitError(t); !strings.Contains(err.Error(), "evidence refused") || !strings.Contains(err.Error(), "ztctl log refusals") {
		t.Errorf("a second instance of the machine: %v", err)
	}
	again.Cluster = nil
	if err := start(t, again).waitError(t); !strings.Contains(err.Error(), "the cluster's root certificate ID") {
		t.Errorf("without a pin: %v", err)
	}
	again.Cluster = []string{strings.Repeat("1", 64)}
	if err := start(t, again).waitError(t); !strings.Contains(err.Error(), "presented a root certificate that matches --cluster") {
		t.Errorf("with the pin of another cluster: %v", err)
	}
}

// TestReturn checks that an agent whose node certificate expired while it was stopped gets new certificates
// with its old key and needs no join token.
func TestReturn(t *testing.T) {
	t.Parallel()
	c := cluster{mesh.New(t, mesh.Config{})}
	c.Apply(evidence.New(t).Fill(machines))
	cfg := c.config(t, "shop/web")
	first := start(t, cfg)
	instance := first.waitServing(t).Instance
	first.stop()
	path := filepath.Join(cfg.DataDir, "node.pem")
	check(t, c.EndedNode(must(identity.LoadKeyPair(path))(t).Key, instance).Save(path))
	second := start(t, cfg)
	if s := second.waitServing(t); s.Instance != instance || s.Node.SecondsLeft == 0 || len(second.lines("returned")) != 1 {
		t.Errorf("instance %s came back as %+v", instance, s)
	}
}

// TestNewCluster checks that an agent with an expired node certificate redeems a join token for a new
// cluster, even though the old cluster's servers do not respond.
func TestNewCluster(t *testing.T) {
	t.Parallel()
	old, c := newCluster(t, "1h"), newCluster(t, "1h")
	cfg := old.config(t, "shop/web")
	first := start(t, cfg)
	instance := first.waitServing(t).Instance
	first.stop()
	path := filepath.Join(cfg.DataDir, "node.pem")
	check(t, old.EndedNode(must(identity.LoadKeyPair(path))(t).Key, instance).Save(path))
	old.Servers[0].Stop()
	cfg.Servers = []string{c.node()}
	c.tokenFile(t, "shop/web", cfg.TokenFile)
	if s := start(t, cfg).waitServing(t); s.Node.SecondsLeft == 0 || len(c.instances("shop/web")) != 1 {
		t.Errorf("the instance is %+v", s)
	}
}
