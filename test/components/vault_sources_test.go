//go:build components

package components_test

import (
	"encoding/base64"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/controlplane/upstream"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const sourcesSpec = `{apiVersion: ztmesh.dev/v1alpha1, kind: Mesh, metadata: {namespace: mesh, name: mesh},
  spec: {trustDomain: shop.example, vaultPaths: [{path: "secret/*", namespace: shop, hosts: [a.example]}]}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Credential, metadata: {namespace: shop, name: pay},
  spec: {hosts: [a.example], header: {name: x-key}, source: {vault: {path: secret/shop/pay}}}}
`

const deniedCredential = `---
{apiVersion: ztmesh.dev/v1alpha1, kind: Credential, metadata: {namespace: shop, name: denied},
  spec: {hosts: [a.example], header: {name: x-key}, source: {vault: {path: secret/bank/pay}}}}
`

// vaultServer is a Vault with the secret secret/shop/pay, a policy that allows reading it, and an audit log.
type vaultServer struct {
	t            *testing.T
	address, dir string
}

func newVaultServer(t *testing.T) *vaultServer {
	host, release, err := mesh.ClaimLoopback()
	check(t, err)
	t.Cleanup(release)
	v := &vaultServer{t, host + ":8200", t.TempDir()}
	start(t, "vault", "server", "-dev", "-dev-no-store-token", "-dev-root-token-id=root", "-dev-listen-address="+v.address)
	mesh.Until(t, "Vault stores a secret", func() bool { return v.command("vault kv put secret/shop/pay key=0").Run() == nil })
	v.run(`echo 'path "secret/data/shop/*" { capabilities = ["read"] }' | vault policy write ztmesh-credentials -
		vault audit enable file file_path=$PWD/audit.log`)
	return v
}

func (v *vaultServer) command(script string) *exec.Cmd {
	cmd := exec.CommandContext(v.t.Context(), "bash", "-eu", "-o", "pipefail", "-c", script)
	cmd.Dir, cmd.Env = v.dir, append(os.Environ(), "VAULT_ADDR=http://"+v.address, "VAULT_TOKEN=root", "HOME="+v.dir)
	return cmd
}

// run runs a script as Vault's administrator.
func (v *vaultServer) run(script string) {
	v.t.Helper()
	if out, err := v.command(script).CombinedOutput(); err != nil {
		v.t.Fatalf("%s: %v:\n%s", script, err, out)
	}
}

// requests returns the number of requests in the audit log whose path has a prefix.
func (v *vaultServer) requests(prefix string) (n int) {
	log, err := os.ReadFile(v.dir + "/audit.log")
	check(v.t, err)
	for line := range strings.Lines(string(log)) {
		if strings.Contains(line, `"type":"request"`) && strings.Contains(line, `"path":"`+prefix) {
			n++
		}
	}
	return n
}

// loginCommands returns the commands with which the manual sets up an auth method.
func loginCommands(t *testing.T, method string) string {
	page, err := os.ReadFile(filepath.Join("..", "..", "docs", "guides", "remove-api-key.md"))
	check(t, err)
	_, text, _ := strings.Cut(string(page), "**With "+method+".**")
	_, text, _ = strings.Cut(text, "```sh\n")
	text, _, _ = strings.Cut(text, "```")
	return text
}

// newMesh starts servers that log in with the given query parameters, and waits until they have read shop/pay.
func (v *vaultServer) newMesh(servers int, login string) *mesh.Mesh {
	m := mesh.New(v.t, mesh.Config{Servers: servers, Tune: func(cfg *controlplane.Config) { cfg.Vault = "http://" + v.address + "?" + login }})
	m.Submit(sourcesSpec)
	m.Until("the new Credential has a value", func() bool {
		resp, err := m.Admin().ListCredentials(v.t.Context(), &ztv1.ListCredentialsRequest{Namespace: "shop", Name: "pay"})
		return err == nil && len(resp.Credentials) == 1 && resp.Credentials[0].Version > 0
	})
	return m
}

// refresh reads a Credential's source through a follower, if there is one.
func (v *vaultServer) refresh(m *mesh.Mesh, credential string) *ztv1.CredentialStatus {
	v.t.Helper()
	server := append(m.Others(m.Leader()), m.Leader())[0]
	conn := m.Dial(server.Addresses().Admin, m.AdminPair())
	return mesh.Retry(m, "refreshing "+credential, func() (*ztv1.RefreshCredentialResponse, error) {
		return ztv1.NewAdminServiceClient(conn).RefreshCredential(v.t.Context(), &ztv1.RefreshCredentialRequest{Credential: credential})
	}).Credential
}

// rotate changes the secret, and waits until a refresh succeeds.
func (v *vaultServer) rotate(m *mesh.Mesh) {
	v.t.Helper()
	before := v.refresh(m, "shop/pay").Version
	v.run("vault kv put secret/shop/pay key=" + mesh.NewID())
	var after *ztv1.CredentialStatus
	m.Until("the source is readable", func() bool { after = v.refresh(m, "shop/pay"); return after.Problem == "" })
	if after.Version <= before {
		v.t.Errorf("refreshing after a rotation: got version %d, want more than %d", after.Version, before)
	}
}

// checkUpstream checks that the upstream CA signs with a login, both before and after its token is revoked.
func (v *vaultServer) checkUpstream(method, login string) {
	t := v.t
	setUpVault(t, v.address, "87600h")
	v.run("vault write auth/" + method + "/role/ztmesh token_policies=ztmesh-credentials,ztmesh")
	ca, err := upstream.Parse("vault:http://" + v.address + "/v1/pki?" + login)
	check(t, err)
	signing := identity.Signing{Now: time.Now, Log: func(identity.Issuance) error { return nil }}
	for range 2 {
		mesh.Until(t, "the upstream CA signs", func() bool {
			_, err := upstream.Next(t.Context(), ca, "shop.example", signing)
			return err == nil && ca.Check(t.Context()) == nil
		})
		v.run("vault token revoke -mode=path auth/" + method)
	}
}

func TestVaultAppRole(t *testing.T) {
	t.Parallel()
	v := newVaultServer(t)
	v.run(loginCommands(t, "AppRole"))
	login := "auth=approle&role-id-file=" + v.dir + "/vault.role-id&secret-id-file=" + v.dir + "/vault.secret-id"
	m := v.newMesh(2, login)
	v.rotate(m)

	// A path that the policy denies causes a warning, but no logins.
	m.Until("both servers have logged in", func() bool { return v.requests("auth/approle/login") >= 2 })
	logins := v.requests("auth/approle/login")
	m.Submit(sourcesSpec + deniedCredential)
	warned := func() bool {
		resp := mesh.Retry(m, "reading the status", func() (*ztv1.GetStatusResponse, error) {
			return m.Admin().GetStatus(t.Context(), &ztv1.GetStatusRequest{})
		})
		return slices.ContainsFunc(resp.Warnings, func(w *ztv1.Warning) bool {
			return w.Code == "source-failing" && strings.Contains(w.Message, "shop/denied") && strings.Contains(w.Message, "permission denied")
		})
	}
	m.Until("the status warns", warned)
	if n := v.requests("auth/approle/login") - logins; n > 0 {
		t.Errorf("a denied path caused %d logins, want none", n)
	}
	v.run(`vault kv put secret/bank/pay key=0
		echo 'path "secret/data/*" { capabilities = ["read"] }' | vault policy write ztmesh-credentials -`)
	m.Until("the warning ends", func() bool { return v.refresh(m, "shop/denied").Problem == "" && !warned() })

	// The secret ID is rotated, and the tokens are revoked.
	v.run(`umask 077; old=$(<vault.secret-id)
		vault write -f -field=secret_id auth/approle/role/ztmesh/secret-id >new && mv new vault.secret-id
		vault write auth/approle/role/ztmesh/secret-id/destroy secret_id=$old
		vault token revoke -mode=path auth/approle`)
	v.rotate(m)
	if v.requests("auth/approle/login") == logins {
		t.Error("the revocation caused no login, want one")
	}
	v.checkUpstream("approle", login)

	// Vault's rate limit suspends the reads, and leaves the value in place.
	v.run(`vault write sys/quotas/config enable_rate_limit_response_headers=true
		vault write sys/quotas/rate-limit/slow path=secret/ rate=1 interval=1h`)
	var held *ztv1.CredentialStatus
	m.Until("the leader honors Retry-After", func() bool { held = v.refresh(m, "shop/pay"); return strings.Contains(held.Problem, "Retry-After") })
	if held.Version == 0 {
		t.Error("the rate limit withdrew the value, want it to stay")
	}
}

func TestVaultKubernetesLogin(t *testing.T) {
	t.Parallel()
	v := newVaultServer(t)
	var valid atomic.Value // the only service account token that the API server accepts
	issue := func() {
		part := func(text string) string { return base64.RawURLEncoding.EncodeToString([]byte(text)) }
		jwt := part(`{"alg": "RS256"}`) + "." + part(`{"aud": ["vault"], "sub": "system:serviceaccount:ztmesh:ztd",
			"kubernetes.io": {"namespace": "ztmesh", "serviceaccount": {"name": "ztd", "uid": "1"}}}`) + "." + part(mesh.NewID())
		check(t, os.WriteFile(v.dir+"/jwt", []byte(jwt), 0o644))
		valid.Store(jwt)
	}
	issue()
	apiServer := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		var review struct{ Spec struct{ Token string } }
		ok := json.NewDecoder(r.Body).Decode(&review) == nil && review.Spec.Token == valid.Load()
		fmt.Fprintf(w, `{"status": {"authenticated": %t, "audiences": ["vault"], "user": {"username": "system:serviceaccount:ztmesh:ztd", "uid": "1"}}}`, ok)
	}))
	defer apiServer.Close()
	check(t, os.WriteFile(v.dir+"/ca.pem", pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: apiServer.Certificate().Raw}), 0o600))
	const inCluster = "https://kubernetes.default.svc"
	commands := loginCommands(t, "Kubernetes")
	if !strings.Contains(commands, inCluster) {
		t.Fatalf("the manual's commands do not contain %s:\n%s", inCluster, commands)
	}
	v.run(strings.Replace(commands, inCluster, apiServer.URL+" kubernetes_ca_cert=@ca.pem disable_local_ca_jwt=true", 1))
	login := "auth=kubernetes&auth-role=ztmesh&jwt-file=" + v.dir + "/jwt"
	m := v.newMesh(1, login)

	// The kubelet replaces the service account token, and the Vault token is revoked. Its successors soon expire.
	issue()
	v.run(`vault write auth/kubernetes/role/ztmesh token_period=0 token_ttl=4s token_max_ttl=6s
		vault token revoke -mode=path auth/kubernetes`)
	v.rotate(m)
	logins := v.requests("auth/kubernetes/login")
	m.Until("the server replaces its expiring token", func() bool { return v.requests("auth/kubernetes/login") > logins })
	v.run("vault write auth/kubernetes/role/ztmesh token_ttl=1h token_max_ttl=1h")
	v.rotate(m)
	v.checkUpstream("kubernetes", login)
}
