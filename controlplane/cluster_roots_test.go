package controlplane_test

import (
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"log/slog"
	"math/big"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store"
)

func (c *cluster) ca() *ztv1.GetCAResponse {
	c.t.Helper()
	return mesh.Retry(c.Mesh, "the roots", func() (*ztv1.GetCAResponse, error) { return c.Admin().GetCA(c.ctx(), &ztv1.GetCARequest{}) })
}

// changeCA performs one step of a root rotation. It returns the affected parties as "kind name".
func (c *cluster) changeCA(step string, force bool) (done bool, affected []string) {
	c.t.Helper()
	req := &ztv1.ChangeCARequest{Step: step, Force: force, IdempotencyKey: mesh.NewID()}
	resp := mesh.Retry(c.Mesh, step, func() (*ztv1.ChangeCAResponse, error) { return c.Admin().ChangeCA(c.ctx(), req) })
	for _, a := range resp.Affected {
		affected = append(affected, a.Kind+" "+a.Name)
	}
	return resp.Done, affected
}

// states returns the states of the roots, in order.
func (c *cluster) states() string {
	c.t.Helper()
	var out []string
	for _, r := range c.ca().Roots {
		out = append(out, r.State)
	}
	return strings.Join(out, " ")
}

// signsByFirst waits until every server's intermediate is signed by the first root.
func (c *cluster) signsByFirst() {
	c.t.Helper()
	c.Until("every server signs below the new root", func() bool {
		ca := c.ca()
		return len(ca.Intermediates) == len(c.Servers) && !slices.ContainsFunc(ca.Intermediates, func(i *ztv1.Intermediate) bool {
			return i.Root != ca.Roots[0].Id
		})
	})
}

// TestReplaceRoot rotates the root of a running cluster step by step. Servers, including the leader, are
// stopped between steps, and the key-encryption key is rotated while two roots exist. Each step first lists
// the parties that would lose access.
func TestReplaceRoot(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, checkOften)
	c.Submit(shop)
	in := c.Enrol("shop/web") // never connects
	old := c.ca().Roots[0]
	_, err := c.Admin().ChangeCA(c.ctx(), &ztv1.ChangeCARequest{Step: "activate"})
	c.refused(codes.FailedPrecondition, err)
	_, err = c.Admin().ChangeCA(c.ctx(), &ztv1.ChangeCARequest{Step: "revoke", Root: old.Id})
	c.refused(codes.FailedPrecondition, err)
	oldToken := c.Token("shop/web")

	if done, _ := c.changeCA("prepare", false); !done || c.states() != "signing prepared" {
		t.Fatalf("after prepare: %s", c.states())
	}
	if done, affected := c.changeCA("activate", false); done || !slices.Equal(affected, []string{"instance " + in.ID}) {
		t.Errorf("activate names %v (done: %v), want only the instance that is not connected", affected, done)
	}
	_, kek := c.rotate("") // reseals both root keys
	c.Leader().Stop()
	if done, _ := c.changeCA("activate", true); !done || c.states() != "signing old" || c.ca().Roots[1].Id != old.Id {
		t.Fatalf("after activate: %s", c.states())
	}
	for _, s := range c.Servers {
		s.Start() // does nothing if the server is running
	}
	c.signsByFirst()
	first := c.ca().Roots[0]

	// Join tokens pinned to either root work, and new servers and instances can enroll.
	for _, text := range []string{oldToken, c.Token("shop/web")} {
		token, err := identity.ParseToken(text)
		c.check(err)
		want := first.Id
		if text == oldToken {
			want = old.Id
		}
		if token.Pin.String() != want {
			t.Errorf("a token pins %s, want %s", token.Pin, want)
		}
	}
	fresh := c.Enrol("shop/web")
	c.Join("")
	c.WaitJoined()

	if done, _ := c.changeCA("taint", false); !done {
		t.Error("taint did nothing")
	}
	done, affected := c.changeCA("revoke", false)
	token, _ := identity.ParseToken(oldToken)
	want := []string{"instance " + in.ID, "admin admin", "token " + token.ID}
	if done || !slices.Equal(affected, want) {
		t.Errorf("revoke names %v (done: %v), want %v", affected, done, want)
	}
	c.check(in.Renew(c.Servers[0]))
	c.RenewAdmin()
	if done, affected := c.changeCA("revoke", false); done || !slices.Equal(affected, want[2:]) {
		t.Errorf("after the renewals, revoke names %v (done: %v)", affected, done)
	}
	c.check(fresh.Renew(c.Servers[1]))
	if done, _ := c.changeCA("revoke", true); !done || c.states() != "signing" {
		t.Fatalf("after revoke: %s", c.states())
	}
	c.RenewAdmin() // fetches the current roots
	c.signsByFirst()
	c.WaitJoined()
	c.sealedWith(kek)
	for _, s := range c.Servers {
		s.Stop()
		s.Start()
	}
	c.WaitJoined()
	c.Enrol("shop/web")
	c.Join("")
	for _, s := range c.Servers {
		leaf := s.Intermediate().Leaf()
		if root, err := identity.ParseDER([][]byte{first.Certificate}); err != nil || leaf.CheckSignatureFrom(root[0]) != nil {
			t.Errorf("the intermediate of %s is not by the new root: %v", s, err)
		}
	}
}

// TestJoinAfterRevocation checks that a new server does not act on the revoked root that it sees while it replays
// the log.
func TestJoinAfterRevocation(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 2, nil)
	for range 100 { // the new server receives these entries in several batches
		c.Token("")
	}
	c.changeCA("prepare", false)
	c.changeCA("activate", true)
	c.signsByFirst()
	c.changeCA("taint", false)
	c.RenewAdmin()
	c.changeCA("revoke", true)
	host, _, _ := strings.Cut(c.Join("").Addresses().Admin, ":")
	c.signsByFirst()
	if strings.Contains(c.Log.String(), `msg="intermediate renewed" host=`+host+" ") {
		t.Error("the new server replaced its intermediate while it replayed the log")
	}
}

// TestOlderServerKeepsRoot checks that the root cannot be rotated while a member is too old to read the
// rotation's log entries.
func TestOlderServerKeepsRoot(t *testing.T) {
	t.Parallel()
	c := &cluster{mesh.New(t, mesh.Config{
		TrustDomain: trustDomain, Servers: 1, Format: 3, Tune: func(cfg *controlplane.Config) { cfg.Format = 3 },
	}), t}
	_, err := c.Admin().ChangeCA(c.ctx(), &ztv1.ChangeCARequest{Step: "prepare"})
	if text := c.refused(codes.FailedPrecondition, err); !strings.Contains(text, c.Servers[0].ID()) {
		t.Errorf("the error does not name the server: %s", text)
	}
	if c.states() != "signing" {
		t.Errorf("the roots are %s", c.states())
	}
}

// TestRestoreAcrossRoots restores backups taken before and during a root rotation. The restored cluster has
// the backup's roots, and only certificates from those roots keep working.
func TestRestoreAcrossRoots(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, nil)
	c.Submit(shop)
	old := c.Enrol("shop/web")
	before := c.file(c.backup(c.Servers[0]))
	c.changeCA("prepare", false)
	c.changeCA("activate", true)
	c.signsByFirst()
	fresh := c.Enrol("shop/web")
	during := c.file(c.backup(c.Servers[0]))
	keys := c.Servers[0].Keys()
	c.Servers[0].Stop()

	s := c.Restore(during, keys)
	if got := c.states(); got != "signing old" {
		t.Errorf("the roots of the backup from in between are %q", got)
	}
	c.check(old.Renew(s))
	c.check(fresh.Renew(s))
	s.Stop()

	s = c.Restore(before, keys)
	if got := c.states(); got != "signing" {
		t.Errorf("the roots of the older backup are %q", got)
	}
	c.check(old.Renew(s))
	if err := fresh.Renew(s); err == nil {
		t.Error("a certificate by a root that the cluster does not know is accepted")
	}
}

func rootRotation(mode string) string {
	return "apiVersion: ztmesh.dev/v1alpha1\nkind: Mesh\nmetadata: {namespace: mesh, name: mesh}\nspec: {trustDomain: shop.example, rootRotation: " + mode + "}\n"
}

// waitRoots waits until the roots have the given states.
func (c *cluster) waitRoots(states string) {
	c.t.Helper()
	c.Until("the roots to be "+states, func() bool { return c.states() == states })
}

// warning returns the message and the hint of the CA's warning with the given code, or "".
func (c *cluster) warning(code string) string {
	c.t.Helper()
	for _, w := range c.ca().Warnings {
		if w.Code == code {
			return w.Message + " " + w.Hint
		}
	}
	return ""
}

// rootChanges returns the author and the detail of each audit record that changed the roots, newest first.
func (c *cluster) rootChanges() (out []string) {
	c.t.Helper()
	for _, r := range mesh.Retry(c.Mesh, "the audit log", func() (*ztv1.ListAuditResponse, error) {
		return c.Admin().ListAudit(c.ctx(), &ztv1.ListAuditRequest{PageSize: 1000})
	}).Records {
		if r.Operation == "change_roots" {
			out = append(out, r.Who+": "+r.Detail)
		}
	}
	return out
}

// TestAutomaticRootRotation follows a built-in root through its last two hours. An instance that never
// connects delays the rotation until the deadline, and keeps working afterward.
func TestAutomaticRootRotation(t *testing.T) {
	t.Parallel()
	clock := &mesh.Clock{}
	c := &cluster{mesh.New(t, mesh.Config{
		Clock: clock, RootLeft: 2 * time.Hour,
		Tune: func(cfg *controlplane.Config) { cfg.PublicListen = cfg.AdminListen }, // the bundle's consumers get 15 minutes
	}), t}
	s, old := c.Servers[0], c.Roots()[0]
	c.Submit(shop)
	in := c.Enrol("shop/web")
	if !in.Node.NotAfter().Equal(old.NotAfter) {
		t.Errorf("the node certificate expires at %v, but its root at %v", in.Node.NotAfter(), old.NotAfter)
	}
	renew := func() {
		t.Helper()
		key, csr := c.NewCSR()
		resp := mesh.Retry(c.Mesh, "a renewal", func() (*ztv1.RenewResponse, error) {
			return c.node(s, in.Node).Renew(c.ctx(), &ztv1.RenewRequest{NodeCsr: csr})
		})
		in.Node = c.NewKeyPair(key, resp.Certificates.NodeChain)
	}
	c.waitRoots("signing prepared")
	status, err := c.Admin().GetStatus(c.ctx(), &ztv1.GetStatusRequest{})
	c.check(err)
	if w := status.Warnings; len(w) != 2 || w[0].Code != "root-expires" || w[1].Code != "root-prepared" {
		t.Errorf("the status has the warnings %v", w)
	}
	c.Until("the metrics and the log to report the root", func() bool {
		return s.Metric("zt_api_root_expiry_timestamp_seconds") == float64(old.NotAfter.Unix()) &&
			s.Metric(`zt_api_root_warnings{code="root-expires"`) == 1 && strings.Contains(c.Log.String(), "code=root-expires")
	})

	// The rotation can be canceled only after it has been turned off, and resumes when it is turned on again.
	_, err = c.Admin().ChangeCA(c.ctx(), &ztv1.ChangeCARequest{Step: "cancel"})
	c.refused(codes.FailedPrecondition, err)
	c.Submit(rootRotation("manual"))
	c.changeCA("cancel", false)
	s.Stop()
	s.Start()
	if got := c.warning("root-expires"); c.states() != "signing" || !strings.Contains(got, "rootRotation: manual") {
		t.Errorf("with manual rotation, the roots are %q and the warning is %q", c.states(), got)
	}
	c.Submit(rootRotation("automatic"))
	c.waitRoots("signing prepared")

	s.Stop()
	clock.Advance(40 * time.Minute)
	s.Start()
	c.waitRoots("signing old")
	c.signsByFirst()
	if c.warning("root-expires") != "" || !strings.Contains(c.warning("old-root-expires"), "2 clients still depend") {
		t.Errorf("after the activation, the warnings are %v", c.ca().Warnings)
	}
	renew()
	c.RenewAdmin()

	clock.Advance(90 * time.Minute)
	c.waitRoots("signing")
	c.Until("the server to present no expired certificate", func() bool {
		conn, err := tls.Dial("tcp", s.Addresses().Node, c.ClientTLS(nil))
		c.check(err)
		defer conn.Close()
		return !slices.ContainsFunc(conn.ConnectionState().PeerCertificates, func(x *x509.Certificate) bool { return clock.Now().After(x.NotAfter) })
	})
	renew()
	c.Enrol("shop/web")
	if w := c.ca().Warnings; len(w) > 0 {
		t.Errorf("after the rotation, the warnings are %v", w)
	}
	changes := c.rootChanges()
	if all := strings.Join(changes, "\n"); len(changes) != 5 || strings.Count(all, "/server/"+s.ID()) != 4 || strings.Contains(all, "tainted") {
		t.Errorf("the audit log has these changes of the roots:\n%s", all)
	}
}

// upstreamRoot writes a root that expires at the given time to files. It returns the upstream-ca setting and
// the directory of the files.
func upstreamRoot(t *testing.T, end time.Time, edits ...func(*x509.Certificate)) (setting, dir string) {
	t.Helper()
	c := &cluster{t: t}
	key, err := identity.NewKey()
	c.check(err)
	template := &x509.Certificate{
		SerialNumber: big.NewInt(1), NotBefore: end.AddDate(-1, 0, 0), NotAfter: end, URIs: []*url.URL{{Scheme: "spiffe", Host: trustDomain}},
		IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign,
	}
	template.Subject.CommonName = "company root"
	for _, edit := range edits {
		edit(template)
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	c.check(err)
	pem, err := key.PEM()
	c.check(err)
	dir = t.TempDir()
	certFile, keyFile := filepath.Join(dir, "ca.pem"), filepath.Join(dir, "ca.key")
	c.check(errors.Join(os.WriteFile(certFile, identity.EncodeDER([][]byte{der}), 0o600), os.WriteFile(keyFile, pem.Reveal(), 0o600)))
	return "file:" + certFile + "," + keyFile, dir
}

// TestReplaceExpiredRoot lets the upstream root of a two-server cluster expire, and replaces it by a recovery
// and by a restore. The upstream CA is still configured, but it is gone.
func TestReplaceExpiredRoot(t *testing.T) {
	t.Parallel()
	clock := &mesh.Clock{}
	clock.Advance(-3 * time.Hour)
	setting, caDir := upstreamRoot(t, clock.Now().Add(2*time.Hour))
	c := &cluster{mesh.New(t, mesh.Config{Servers: 2, Clock: clock, Tune: func(cfg *controlplane.Config) { cfg.UpstreamCA = setting }}), t}
	c.Submit(shop)
	c.changeCA("prepare", false)
	c.changeCA("activate", true)
	c.signsByFirst()
	c.RenewAdmin()
	c.changeCA("revoke", true)
	if got := c.warning("root-expires"); !strings.Contains(got, "Create a new root in the upstream CA") {
		t.Errorf("the warning is %q", got)
	}
	expired := c.ca().Roots[0].Id
	one, other := c.Servers[0], c.Servers[1]
	backup, keys := c.file(c.backup(one)), one.Keys()
	c.Until("both servers to drop the built-in root", func() bool {
		return !slices.ContainsFunc(c.Servers, func(s *mesh.Server) bool { return len(s.Intermediate().Chain) > 1 })
	})
	one.Stop()
	other.Stop()
	clock.Advance(3 * time.Hour)
	c.check(os.RemoveAll(caDir))
	config := func(s *mesh.Server) controlplane.Config {
		cfg := reseedConfig(s.Dir)
		cfg.UpstreamCA = setting
		cfg.AdminListen, cfg.NodeListen, cfg.ClusterListen, cfg.LocalListen = s.Addresses().Admin, s.Addresses().Node, s.Addresses().Cluster, s.Addresses().Local
		return cfg
	}
	server, err := controlplane.New(config(one))
	c.check(err)
	if err := server.Run(c.ctx()); !errors.Is(err, controlplane.ErrRootExpired) || !strings.Contains(err.Error(), "ztd recover") {
		t.Errorf("a server with an expired root: %v", err)
	}
	// works checks that the new credential can use the cluster, which has only the new built-in root.
	works := func(s *mesh.Server, command string) {
		t.Helper()
		c.Servers = []*mesh.Server{s}
		c.ImportAdmin(controlplane.DefaultAdminFile(s.Dir))
		if roots := c.ca().Roots; len(roots) != 1 || roots[0].Id == expired || roots[0].Signer != "ztmesh" {
			t.Errorf("after %s, the roots are %v", command, roots)
		}
		if changes := c.rootChanges(); len(changes) == 0 || !strings.HasPrefix(changes[0], command) {
			t.Errorf("after %s, the audit log has %q", command, changes)
		}
		c.Enrol("shop/web")
	}

	plan, err := controlplane.Recover(c.ctx(), config(one), controlplane.RecoverConfig{DryRun: true})
	if err != nil || plan.Root == nil || plan.Root.New != "" || plan.Root.Upstream != "file" || !slices.Equal(plan.Uncompared, []string{other.ID()}) {
		t.Fatalf("the dry run: %+v, %v", plan, err)
	}
	done, err := controlplane.Recover(c.ctx(), config(one), controlplane.RecoverConfig{})
	c.check(err)
	if _, err := os.Stat(done.Root.KeptAdminFile); err != nil {
		t.Errorf("the previous credential file was not kept: %v", err)
	}
	one.Start()
	works(one, "recover")
	if _, err := controlplane.Recover(c.ctx(), config(other), controlplane.RecoverConfig{}); !errors.Is(err, controlplane.ErrRecover) || !strings.Contains(err.Error(), "join --replace") {
		t.Errorf("a second recovery: %v", err)
	}
	c.check(controlplane.Join(c.ctx(), controlplane.JoinConfig{DataDir: other.Dir, Server: one.Addresses().Node, Token: c.Token(""), Replace: true}))
	other.Start()
	other.Stop()
	one.Stop()

	b, err := controlplane.Restore(c.ctx(), controlplane.RestoreConfig{DataDir: t.TempDir(), From: backup, KEK: controlplane.DefaultKEK(one.Dir), DryRun: true})
	if err != nil || b.Replaced == nil || b.Replaced.Old != expired {
		t.Fatalf("the dry run: %+v, %v", b, err)
	}
	restored := c.Restore(backup, keys)
	works(restored, "restore")
}

// TestServerDownForLongerThanItsIntermediate checks that a cluster recovers automatically if its
// intermediates expired while it was down.
func TestServerDownForLongerThanItsIntermediate(t *testing.T) {
	t.Parallel()
	dir := filepath.Join(t.TempDir(), "server")
	log := slog.New(slog.DiscardHandler)
	if _, err := controlplane.Init(t.Context(), controlplane.InitConfig{DataDir: dir, TrustDomain: "shop.example", Logger: log}); err != nil {
		t.Fatal(err)
	}
	for _, late := range []time.Duration{0, 8 * 24 * time.Hour} {
		cfg := controlplane.Default()
		cfg.DataDir, cfg.Logger = dir, log
		cfg.AdminListen, cfg.NodeListen, cfg.ClusterListen, cfg.LocalListen = "127.0.0.1:0", "127.0.0.1:0", "127.0.0.1:0", "127.0.0.1:0"
		cfg.Timing = store.Timing{Heartbeat: 100 * time.Millisecond, Election: 100 * time.Millisecond, Lease: 50 * time.Millisecond}
		cfg.Now = func() time.Time { return time.Now().Add(late) }
		s, err := controlplane.New(cfg)
		if err != nil {
			t.Fatalf("%v later: %v", late, err)
		}
		ctx, stop := context.WithCancel(t.Context())
		done := make(chan error, 1)
		go func() { done <- s.Run(ctx) }()
		select {
		case <-s.Ready():
		case err := <-done:
			t.Fatalf("%v later: %v", late, err)
		}
		stop()
		if err := <-done; err != nil {
			t.Errorf("%v later: %v", late, err)
		}
	}
}
