package main

import (
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/demoidp"
	"github.com/ztmesh/ztmesh/internal/zttest/edgetest"
	"github.com/ztmesh/ztmesh/internal/zttest/envoy"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestRemovalsWaitForReceipts runs each command that removes access with responsive gateways, and with one whose agent is paused.
func TestRemovalsWaitForReceipts(t *testing.T) {
	t.Parallel()
	documents := dbaGrant("")
	documents["Workload wiki/caller"], documents["Grant wiki/caller"] = "{}", "{from: {workloads: [caller]}, to: {services: [wiki], ports: [http]}}"
	e := newEdgeWorld(t, edgetest.Config{
		Mesh: mesh.Config{Servers: 2}, Documents: documents, Provider: demoidp.Config{Users: []demoidp.User{edgetest.User("sam", "staff", "sre")}},
	})
	w := accessWorld{e, e.laptop("anna"), e.laptop("bob"), e.laptop("sam"), " --config " + e.Contexts(e.Servers[1])}
	approve := func() string {
		id := w.request(w.anna, "--reason r"+w.firstFlags())
		w.sam.run("access approve "+id+w.firstFlags(), app.ExitOK)
		return id
	}
	second, pid := w.runGatewayProcess()
	signal := func(s syscall.Signal) {
		if err := syscall.Kill(pid, s); err != nil {
			t.Fatal(err)
		}
	}
	defer signal(syscall.SIGCONT)

	// Exit code 0 means that the login is rejected at once, and that its tunnel is about to end.
	id := approve()
	input, typing, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	defer input.Close()
	defer typing.Close()
	typing.WriteString("open")
	tunnel, b := w.anna.start(input, "connect", "--stdio", "wiki.wiki.mesh"), w.Network.Browser()
	w.Until("the tunnel echoes", func() bool { return tunnel.out.String() == "open" })
	w.Visit(b, "anna", edgetest.WikiURL)
	out := decodeOutput[struct {
		Sessions []struct{ Subject string }
		Receipt  struct {
			Complete bool
			Counts   struct{ Affected int }
		}
	}](t, w.bob.run("session end anna@corp.example -o json"+w.admin, app.ExitOK))
	if len(out.Sessions) == 0 || !out.Receipt.Complete || out.Receipt.Counts.Affected != 2 {
		t.Errorf("session end printed %+v, want the logins and a complete receipt of two gateways", out)
	}
	if got := w.Get(edgetest.WikiURL, "Cookie", edgetest.Cookie(b, edgetest.WikiURL)).Status; got == 200 {
		t.Error("the login still works after session end")
	}
	tunnel.expect(app.ExitError, "has ended")
	w.bob.run("access revoke "+id+w.admin, app.ExitOK, "is revoked", "the revocation is confirmed")

	// The Block comes first, while the paused gateway still counts as connected. It leaves the gateway's configuration unchanged.
	id = approve()
	const soon = " --timeout 3s"
	signal(syscall.SIGSTOP)
	w.bob.run("block --reason r --subject corp:id-bob --in wiki --service wiki/wiki --timeout 2s"+w.admin, app.ExitUnconfirmed, second)
	w.bob.run("access revoke "+id+soon+w.admin, app.ExitUnconfirmed, "is revoked", second)
	w.bob.run("access revoke "+id+soon+w.admin+" -o json", app.ExitUnconfirmed, `"receipt"`, second) // a repetition waits again
	w.bob.run("access revoke "+id+" --no-wait"+w.admin, app.ExitOK)
	id = approve()
	w.sam.run("access revoke "+id+soon, app.ExitUnconfirmed, "is revoked", second)
	retry := e.laptop("sam")
	if out, err := exec.CommandContext(t.Context(), "cp", "-Rp", w.sam.home+"/.", retry.home).CombinedOutput(); err != nil {
		t.Fatalf("copying the login: %v: %s", err, out)
	}
	w.sam.run("logout"+soon, app.ExitUnconfirmed, "you are logged out", second)
	retry.run("logout"+soon, app.ExitUnconfirmed, "you are logged out", second) // the login has already ended
	w.bob.run("session end anna@corp.example"+soon+w.admin, app.ExitUnconfirmed, second)
	w.bob.run("session end anna@corp.example --no-wait"+w.admin, app.ExitOK)
	signal(syscall.SIGCONT)
	w.bob.run("session end anna@corp.example --timeout 2m"+w.admin, app.ExitOK, "the logout is confirmed by 2 affected proxies")

	// A caller without a connection keeps the address of a deregistered instance.
	caller := w.Enrol("wiki/caller")
	w.bob.run("deregister "+w.instanceAt(w.Callee.Config.Address)+soon+w.admin, app.ExitUnconfirmed, caller.ID)
	w.bob.run("deregister "+caller.ID+w.admin, app.ExitOK)
}

// runGatewayProcess starts a further gateway instance whose agent is a process.
func (w *edgeWorld) runGatewayProcess() (instance string, pid int) {
	t, dir, address := w.t, mesh.ShortDir(w.t), w.Loopback()
	path, err := envoy.Find()
	if err == nil {
		err = os.WriteFile(filepath.Join(dir, "token"), []byte(w.Token(edgetest.Gateway)), 0o600)
	}
	if err != nil {
		t.Fatal(err)
	}
	p, err := zttest.Start(zttest.Command{
		Name: "gateway", Path: filepath.Join(zttest.Programs(t), "ztagent"), Log: filepath.Join(dir, "log"),
		Args: append(strings.Fields("run --envoy-concurrency 1 --drain-timeout 0s --workload "+edgetest.Gateway), "--envoy", path,
			"--server", w.Servers[0].Addresses().Node, "--token-file", filepath.Join(dir, "token"), "--data-dir", filepath.Join(dir, "state"),
			"--address", address, "--egress-address", w.Loopback()),
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { p.Stop(mesh.Patience) })
	instance = w.instanceAt(address)
	w.Settle(address)
	return instance, p.AgentPID()
}

func (w *edgeWorld) instanceAt(address string) (id string) {
	w.Until("an instance has the address "+address, func() bool {
		proxies := w.Status()
		if i := slices.IndexFunc(proxies, func(p *ztv1.Proxy) bool { return p.Address == address }); i >= 0 {
			id = proxies[i].Instance
		}
		return id != ""
	})
	return id
}

// TestRootRevocationWaitsForReceipt revokes a root that a proxy without a connection still trusts.
func TestRootRevocationWaitsForReceipt(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{})
	m.Submit(zttest.Documents{"Workload shop/web": "{}"}.YAML())
	away := m.Enrol("shop/web")
	for _, step := range []string{"prepare", "activate"} {
		req := &ztv1.ChangeCARequest{Step: step, Force: step == "activate", IdempotencyKey: mesh.NewID()}
		mesh.Retry(m, step, func() (*ztv1.ChangeCAResponse, error) { return m.Admin().ChangeCA(t.Context(), req) })
		m.RenewAdmin()
	}
	m.Until("only the proxy depends on the old root", func() bool {
		m.RenewAdmin()
		resp, err := m.Admin().ChangeCA(t.Context(), &ztv1.ChangeCARequest{Step: "revoke", DryRun: true})
		return err == nil && len(resp.Affected) == 1
	})
	if out := runZtctl(t, app.ExitUnconfirmed, "ca", "revoke", "--force", "--timeout", "5s", "--config", m.Contexts(m.Servers...)); !strings.Contains(out, away.ID) {
		t.Errorf("ca revoke printed %q, want a receipt with the instance %s", out, away.ID)
	}
}
