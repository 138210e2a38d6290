//go:build components

package components_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/controlplane/upstream"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const vaultSpec = `apiVersion: ztmesh.dev/v1alpha1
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
spec: {from: {workloads: [web]}, to: {services: [orders]}}
`

// setUpVault runs the Vault administration commands in docs/operations/ca.md, and returns the Vault
// token that they create. The root is valid for the given time.
func setUpVault(t *testing.T, address, rootTTL string) string {
	t.Helper()
	page, err := os.ReadFile(filepath.Join("..", "..", "docs", "operations", "ca.md"))
	check(t, err)
	_, text, _ := strings.Cut(string(page), "\n## Use an upstream CA\n")
	_, text, _ = strings.Cut(text, "```sh\n")
	text, _, _ = strings.Cut(text, "```")
	text = strings.Replace(text, " ttl=87600h", " ttl="+rootTTL, 1)
	cmd := exec.CommandContext(t.Context(), "bash", "-eu", "-o", "pipefail", "-c", text)
	cmd.Env = append(os.Environ(), "VAULT_ADDR=http://"+address, "VAULT_TOKEN=root", "HOME="+t.TempDir())
	cmd.Stderr = t.Output()
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("%v:\n%s", err, out)
	}
	lines := strings.Split(strings.TrimSpace(string(out)), "\n")
	return lines[len(lines)-1]
}

// TestVault moves a cluster's root CA to Vault and back while its proxies serve requests. Vault is configured
// as described in the manual, and is unresponsive for part of the test.
func TestVault(t *testing.T) {
	t.Parallel()
	host, release, err := mesh.ClaimLoopback()
	check(t, err)
	t.Cleanup(release)
	address, token := host+":8200", filepath.Join(t.TempDir(), "token")
	vault := start(t, "vault", "server", "-dev", "-dev-no-store-token", "-dev-root-token-id=root", "-dev-listen-address="+address)
	waitListening(t, address)
	check(t, os.WriteFile(token, []byte("none\n"), 0o600))

	m := mesh.New(t, mesh.Config{Servers: 2, Tune: func(cfg *controlplane.Config) {
		cfg.UpstreamCA = "vault:http://" + address + "/v1/pki?token-file=" + token
	}})
	m.Submit(fmt.Sprintf(vaultSpec, newApp(t, m)))
	orders, web := m.Run("shop/orders"), newCaller(t, m, "shop/web")
	m.Until("web may call orders", func() bool { return web.call("GET", "/", "").status == 200 })
	client := &http.Client{Timeout: mesh.Patience}
	calls := zttest.StartCalls(t.Context(), 2, 10*time.Millisecond, func(context.Context) error {
		a, err := web.in.Call(client, "GET", ordersHost, "/")
		if err == nil && a.Status != 200 {
			err = fmt.Errorf("%d %s", a.Status, a.Reason)
		}
		return err
	})

	change := func(req *ztv1.ChangeCARequest) (*ztv1.ChangeCAResponse, error) {
		req.IdempotencyKey = mesh.NewID()
		return m.Admin().ChangeCA(t.Context(), req)
	}
	if _, err := change(&ztv1.ChangeCARequest{Step: "prepare"}); err == nil || !strings.Contains(err.Error(), "/v1/pki") {
		t.Errorf("a root was prepared by a Vault without PKI: %v", err)
	}
	check(t, os.WriteFile(token, []byte(setUpVault(t, address, "87600h")+"\n"), 0o600))
	step := func(req *ztv1.ChangeCARequest) {
		t.Helper()
		m.Until(req.Step, func() bool {
			resp, err := change(req)
			if !mesh.Retryable(err) {
				check(t, err)
			}
			return resp.GetDone()
		})
	}
	// rotate switches to a new root with the given signer, and returns the new root certificate.
	rotate := func(signer string, force bool) *x509.Certificate {
		t.Helper()
		step(&ztv1.ChangeCARequest{Step: "prepare", Signer: signer})
		step(&ztv1.ChangeCARequest{Step: "activate", Force: force})
		m.RenewAdmin()
		var root *ztv1.Root
		m.Until("all servers sign below the new root", func() bool {
			ca, err := m.Admin().GetCA(t.Context(), &ztv1.GetCARequest{})
			if err != nil {
				return false
			}
			root = ca.Roots[0]
			for _, i := range ca.Intermediates {
				if i.Root != root.Id {
					return false
				}
			}
			return true
		})
		if root.Signer != signer {
			t.Errorf("the new root is signed with by %s, want %s", root.Signer, signer)
		}
		c, err := x509.ParseCertificate(root.Certificate)
		check(t, err)
		return c
	}
	root := rotate("vault", false)
	if root.Subject.CommonName != "shop.example root" {
		t.Errorf("the root is %s", root.Subject)
	}
	step(&ztv1.ChangeCARequest{Step: "taint"})
	m.Until("workloads have certificates by the new root", func() bool {
		c, err := orders.Dial(8080, nil)
		if err != nil {
			return false
		}
		defer c.Close()
		chain := c.(*tls.Conn).ConnectionState().PeerCertificates
		return len(chain) > 1 && chain[1].CheckSignatureFrom(root) == nil
	})
	n, err := calls.Stop()
	check(t, err)
	t.Logf("%d requests passed", n)
	step(&ztv1.ChangeCARequest{Step: "revoke", Force: true}) // forced, because these instances have no agent to renew their certificates
	// Certificates signed by Vault are accepted everywhere.
	fresh := m.Enrol("shop/web")
	if err := fresh.Node.Leaf().CheckSignatureFrom(root); err != nil {
		t.Error(err)
	}
	_, err = m.Admin().DeregisterInstance(t.Context(), &ztv1.DeregisterInstanceRequest{Instance: fresh.ID})
	check(t, err)
	m.Add(controlplane.JoinConfig{}) // Join would wait for the two proxies, whose root is revoked
	m.WaitJoined()
	m.Servers[0].Stop()
	m.Servers[0].Start()
	m.WaitJoined()

	check(t, syscall.Kill(vault.PID(), syscall.SIGSTOP))
	renewal := func() (failed int) {
		resp, err := m.Admin().RenewIntermediate(t.Context(), &ztv1.RenewIntermediateRequest{})
		check(t, err)
		for _, i := range resp.Intermediates {
			if i.Error != "" {
				t.Logf("%s: %s", i.Server, i.Error)
				failed++
			}
		}
		return failed
	}
	if n := renewal(); n != len(m.Servers) {
		t.Errorf("without Vault, %d servers could not renew their intermediates, want %d", n, len(m.Servers))
	}
	check(t, syscall.Kill(vault.PID(), syscall.SIGCONT))
	m.Until("intermediates are renewed again", func() bool { return renewal() == 0 })

	if root := rotate("ztmesh", true); root.CheckSignatureFrom(root) != nil || root.Subject.CommonName != "shop.example root" {
		t.Errorf("the root is %s", root.Subject)
	}
	vault.Kill()
	m.Enrol("shop/web")
}

// TestVaultRootNearEnd checks that each kind of certificate is shortened to the root's remaining lifetime. By
// default, Vault rejects a request for a longer one.
func TestVaultRootNearEnd(t *testing.T) {
	t.Parallel()
	host, release, err := mesh.ClaimLoopback()
	check(t, err)
	t.Cleanup(release)
	address, token := host+":8200", filepath.Join(t.TempDir(), "token")
	start(t, "vault", "server", "-dev", "-dev-no-store-token", "-dev-root-token-id=root", "-dev-listen-address="+address)
	waitListening(t, address)
	check(t, os.WriteFile(token, []byte(setUpVault(t, address, "48h")+"\n"), 0o600))
	ca, err := upstream.Parse("vault:http://" + address + "/v1/pki?token-file=" + token)
	check(t, err)
	root, err := ca.Root(t.Context())
	check(t, err)
	key, err := identity.NewKey()
	check(t, err)
	csr, err := identity.NewCSR(key)
	check(t, err)
	signer := ca.Open(root, identity.Signing{Now: time.Now, Log: func(identity.Issuance) error { return nil }})
	for _, role := range []identity.Role{identity.Server, identity.Node, identity.Admin} {
		c, err := signer.Certify(t.Context(), csr, identity.Principal{Role: role, Name: identity.NewID()}, 0)
		check(t, err)
		if !c.NotAfter.Equal(root.NotAfter) {
			t.Errorf("the %s certificate expires at %v, but the root at %v", role, c.NotAfter, root.NotAfter)
		}
	}
}
