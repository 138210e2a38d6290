package controlplane_test

import (
	"bufio"
	"bytes"
	"context"
	"crypto/sha256"
	"crypto/tls"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/identity/atrest"
	"github.com/ztmesh/ztmesh/internal/secret"
	"github.com/ztmesh/ztmesh/internal/zttest/fleet"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// backup returns a backup from a server.
func (c *cluster) backup(s *mesh.Server) []byte {
	c.t.Helper()
	stream, err := c.as(s, c.AdminPair()).Backup(c.ctx(), &ztv1.BackupRequest{})
	c.check(err)
	var b bytes.Buffer
	for {
		m, err := stream.Recv()
		c.check(err)
		b.Write(m.Chunk)
		if len(m.Sha256) > 0 {
			if sum := sha256.Sum256(b.Bytes()); !bytes.Equal(sum[:], m.Sha256) || m.Size != uint64(b.Len()) {
				c.t.Fatal("the backup is incomplete")
			}
			return b.Bytes()
		}
	}
}

func (c *cluster) file(content []byte) string {
	c.t.Helper()
	path := filepath.Join(c.t.TempDir(), "backup")
	c.check(os.WriteFile(path, content, 0o600))
	return path
}

// TestRestore loses all three servers, restores one from a backup, and joins two more. Existing proxy and
// admin certificates keep working, and no revision or serial number is reused.
func TestRestore(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, nil)
	before := c.Submit(shop).Revision
	in := c.Enrol("shop/web")
	serverToken, token := c.Token(""), c.Token("shop/orders")
	// Every server returns a backup of the leader's state.
	follower := c.Others(c.Leader())[0]
	saved := c.file(c.backup(follower))
	lost := c.Submit(shop + workload("shop", "late")).Revision
	keys, old := c.Servers[0].Keys(), c.Servers[0]
	oldIdentity := c.identityOf(old)
	for _, s := range c.Servers {
		s.Stop()
	}

	s := c.Restore(saved, keys)
	c.Leader()
	if got := c.revision(); got != before {
		t.Errorf("revision %d, was %d", got, before)
	}
	after := c.Submit(shop + workload("shop", "later")).Revision
	if after <= lost+1_000_000 {
		t.Errorf("revision %d is too close to %d, the last one of the lost cluster", after, lost)
	}
	c.check(in.Renew(s))
	for what, used := range map[string]string{"shop/orders": token, "": serverToken} {
		_, csr := c.NewCSR()
		var err error
		if what == "" {
			_, err = c.node(s, nil).EnrolServer(c.ctx(), &ztv1.EnrolServerRequest{Token: used, Server: mesh.NewID(), IntermediateCsr: csr})
		} else {
			_, req := c.enrolment(used, what)
			_, err = c.node(s, nil).Enrol(c.ctx(), req)
		}
		c.refused(codes.PermissionDenied, err)
	}
	members, err := c.Admin().ListMembers(c.ctx(), &ztv1.ListMembersRequest{})
	c.check(err)
	if len(members.Members) != 1 || members.Members[0].Id != s.ID() {
		t.Errorf("members: %v", members.Members)
	}

	// An old server has a certificate from the same root, but belongs to another epoch.
	for name, epoch := range map[string]string{"its own": epochOf(t, old.Dir), "none": "", "the new one": epochOf(t, s.Dir)} {
		var current identity.ActiveKeyPair
		current.Set(oldIdentity)
		cfg, err := identity.ClusterClientConfig(identity.Trust{
			TrustDomain: trustDomain, Roots: c.Roots, Certificate: current.Certificate, Epoch: epoch, Now: time.Now,
		}, identity.ALPNRaft)
		c.check(err)
		if staysOpen(c.ctx(), s.Addresses().Cluster, cfg) {
			t.Errorf("an old server is accepted with this epoch: %s", name)
		}
	}

	c.Servers = []*mesh.Server{s}
	c.Join("")
	c.Join("")
	c.Submit(shop + workload("shop", "last"))
}

// TestRestoreRefuses checks that Restore rejects a file that is damaged, incomplete, sealed with another key,
// or not a backup, and that it writes nothing.
func TestRestoreRefuses(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, nil)
	c.Submit(shop)
	c.Token("shop/web")
	whole := c.backup(c.Servers[0])
	kek := controlplane.DefaultKEK(c.Servers[0].Dir)
	dir := filepath.Join(t.TempDir(), "new")
	restore := func(content []byte, kek string, dry bool) (*controlplane.Backup, error) {
		return controlplane.Restore(c.ctx(), controlplane.RestoreConfig{
			DataDir: dir, From: c.file(content), KEK: kek, DryRun: dry, Logger: slog.New(slog.DiscardHandler),
		})
	}
	b, err := restore(whole, kek, true)
	c.check(err)
	if b.TrustDomain != trustDomain || b.Server != c.Servers[0].ID() || b.Documents != 3 || b.Tokens != 1 || b.Servers != 1 || b.Revision != c.revision() {
		t.Errorf("%+v", b)
	}
	if bytes.Contains(whole, []byte("web-reads-orders")) {
		t.Error("the backup contains a document in clear text")
	}
	flip := func(i int) []byte {
		bad := bytes.Clone(whole)
		bad[i] ^= 1
		return bad
	}
	for i := 0; i < len(whole)-46; i += 1 + len(whole)/97 { // the zeros after the signature are not checked
		if _, err := restore(flip(i), kek, i%2 == 0); err == nil {
			t.Fatalf("restored with a bit flipped at %d of %d", i, len(whole))
		}
		if _, err := restore(whole[:i], kek, i%2 == 0); !errors.Is(err, controlplane.ErrBackup) {
			t.Fatalf("cut at %d of %d: %v", i, len(whole), err)
		}
	}
	for _, more := range [][]byte{{0}, make([]byte, 200), whole} {
		if _, err := restore(append(bytes.Clone(whole), more...), kek, false); !errors.Is(err, controlplane.ErrBackup) {
			t.Errorf("with %d more bytes at the end: %v", len(more), err)
		}
	}
	// An attacker can recompute the checksum, but cannot sign without a server's key.
	forged := flip(len(whole) / 2)
	sum := sha256.Sum256(forged[:len(forged)-114])
	copy(forged[len(forged)-114:], sum[:])
	if _, err := restore(forged, kek, false); err == nil || !strings.Contains(err.Error(), "the signature is invalid") {
		t.Errorf("forged: %v", err)
	}
	other := filepath.Join(t.TempDir(), "kek")
	key := atrest.NewKEK()
	c.check(atrest.AddToKeyFile(other, key))
	_, err = restore(whole, "file:"+other, false)
	if !errors.Is(err, atrest.ErrSealed) || !strings.Contains(fmt.Sprint(err), "key "+b.KEK()+" is required") || !strings.Contains(fmt.Sprint(err), key.ID()) {
		t.Errorf("another key: %v", err)
	}
	if _, err := os.Stat(dir); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("a refused restore has written files: %v", err)
	}
	if _, err := controlplane.Restore(c.ctx(), controlplane.RestoreConfig{DataDir: c.Servers[0].Dir, From: c.file(whole), KEK: kek, Logger: slog.New(slog.DiscardHandler)}); err == nil {
		t.Error("restored over a server")
	}
}

// TestBackupNeedsAdmin checks that only the admin role can download a backup, from any server.
func TestBackupNeedsAdmin(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, nil)
	c.Submit(shop)
	_, node := c.enrol("shop/web")
	for role, pair := range map[string]*identity.KeyPair{
		"viewer": c.addAdmin("vera", "viewer"), "editor": c.addAdmin("eve", "editor", "shop"), "node": node, "nobody": nil,
	} {
		stream, err := c.as(c.Servers[0], pair).Backup(c.ctx(), &ztv1.BackupRequest{})
		c.check(err)
		if m, err := stream.Recv(); err == nil || errors.Is(err, io.EOF) {
			t.Errorf("%s gets %d bytes", role, len(m.GetChunk()))
		}
	}
}

// TestWrongKeyStaysSealed checks that a server with a wrong or missing key-encryption key opens no ports,
// reports which key it needs, and changes no files.
func TestWrongKeyStaysSealed(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, nil)
	c.Submit(shop)
	s := c.Servers[0]
	s.Stop()
	usedPort := func() string { // a port that is in use, so that opening it would fail
		l, err := net.Listen("tcp", "127.0.0.1:0")
		c.check(err)
		t.Cleanup(func() { l.Close() })
		return l.Addr().String()
	}
	other := filepath.Join(t.TempDir(), "kek")
	key := atrest.NewKEK()
	c.check(atrest.AddToKeyFile(other, key))
	before := digest(t, s.Dir)
	for source, want := range map[string]string{
		"file:" + other:          "key " + s.Keys().IDs()[0] + " is required, but the available keys are " + key.ID(),
		"file:" + other + "2":    "no such file",
		"env:ZT_TEST_NO_KEY":     "the environment variable is not set",
		"command:/bin/false":     "exit status 1",
		"file:" + s.Dir + "/kek": "is inside the data directory",
	} {
		cfg := controlplane.Default()
		cfg.DataDir, cfg.KEK = s.Dir, source
		cfg.AdminListen, cfg.NodeListen, cfg.ClusterListen, cfg.LocalListen = usedPort(), usedPort(), usedPort(), usedPort()
		_, err := controlplane.New(cfg)
		if err == nil || !strings.Contains(err.Error(), want) || !strings.Contains(err.Error(), "cannot decrypt its data") || strings.Contains(err.Error(), "address already in use") {
			t.Errorf("%s: %v", source, err)
		}
	}
	if after := digest(t, s.Dir); after != before {
		t.Error("the data directory has changed")
	}
	s.Start() // the server starts with the right key
}

// digest returns a hash of the file names, times and contents in a directory.
func digest(t *testing.T, dir string) string {
	t.Helper()
	sum := sha256.New()
	err := filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		i, err := d.Info()
		if err != nil {
			return err
		}
		fmt.Fprintln(sum, path, i.Size(), i.ModTime(), i.Mode())
		if d.IsDir() {
			return nil
		}
		b, err := os.ReadFile(path)
		sum.Write(b)
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return string(sum.Sum(nil))
}

// epochOf returns the epoch that a data directory belongs to.
func epochOf(t *testing.T, dir string) string {
	t.Helper()
	var s struct{ Epoch string }
	b, err := os.ReadFile(filepath.Join(dir, "server.json"))
	if err == nil {
		err = json.Unmarshal(b, &s)
	}
	if err != nil || s.Epoch == "" {
		t.Fatalf("epoch %q, %v", s.Epoch, err)
	}
	return s.Epoch
}

// staysOpen reports whether a connection to the cluster port stays open.
func staysOpen(ctx context.Context, address string, cfg *tls.Config) bool {
	conn, err := (&tls.Dialer{Config: cfg}).DialContext(ctx, "tcp", address)
	if err != nil {
		return false
	}
	defer conn.Close()
	deadline, _ := ctx.Deadline()
	_ = conn.SetReadDeadline(deadline)
	_, err = conn.Read(make([]byte, 1)) // Raft's server does not write first, so only a closed connection returns
	return errors.Is(err, os.ErrDeadlineExceeded)
}

// memory lists the facts that a cluster must retain across restarts and restores.
type memory struct {
	*cluster
	apply     *ztv1.ApplyRequest // a request that took effect
	applied   uint64             // the revision that apply created
	token     string             // a used join token
	unused    string             // a join token that is still valid
	gone      *identity.KeyPair  // credential of a deregistered instance
	removed   *identity.KeyPair  // credential of a removed admin
	revisions []uint64           // all revisions that the cluster has used
	serials   map[string]string  // maps each certificate serial number to the issuing server
	tokenIDs  map[string]bool
}

// remember makes one change of every kind that a cluster must retain.
func remember(c *cluster) *memory {
	c.t.Helper()
	m := &memory{cluster: c, serials: map[string]string{}, tokenIDs: map[string]bool{}}
	c.Submit(shop + workload("shop", "leaves"))
	stolen, _ := c.enrol("shop/leaves")
	_, err := c.Admin().DeregisterInstance(c.ctx(), &ztv1.DeregisterInstanceRequest{Instance: stolen})
	c.check(err)
	m.apply = applyRequest(shop)
	m.apply.IdempotencyKey = "once"
	resp, err := c.Admin().Apply(c.ctx(), m.apply)
	c.check(err)
	m.applied = resp.Revision
	_, err = c.Admin().Block(c.ctx(), &ztv1.BlockRequest{Namespace: "shop", Name: "inc-42", Block: &ztv1.Block{
		Workloads: []string{"web"}, Reason: "INC-42",
	}})
	c.check(err)
	m.token, m.unused = c.Token("shop/orders"), c.Token("shop/orders")
	_, req := c.enrolment(m.token, "shop/orders")
	_, err = c.node(c.Servers[0], nil).Enrol(c.ctx(), req)
	c.check(err)
	id, pair := c.enrol("shop/web")
	m.gone = pair
	_, err = c.Admin().DeregisterInstance(c.ctx(), &ztv1.DeregisterInstanceRequest{Instance: id})
	c.check(err)
	m.removed = c.addAdmin("eve", "admin")
	c.removeAdmin("eve")
	m.note(c.Servers[0])
	return m
}

// note records the revisions and serials that a server has used. No two servers may use the same serial.
func (m *memory) note(s *mesh.Server) {
	m.t.Helper()
	list, err := m.Admin().ListRevisions(m.ctx(), &ztv1.ListRevisionsRequest{})
	m.check(err)
	for _, r := range list.Revisions {
		if !slices.Contains(m.revisions, r.Revision) {
			m.revisions = append(m.revisions, r.Revision)
		}
	}
	f, err := os.Open(filepath.Join(s.Dir, "issuance.log"))
	m.check(err)
	defer f.Close()
	for lines := bufio.NewScanner(f); lines.Scan(); {
		var line struct{ Serial string }
		m.check(json.Unmarshal(lines.Bytes(), &line))
		if line.Serial == "" {
			continue
		}
		if at, twice := m.serials[line.Serial]; twice && at != s.Dir {
			m.t.Errorf("serial %s was used in %s and in %s", line.Serial, at, s.Dir)
		}
		m.serials[line.Serial] = s.Dir
	}
}

// checkRemembered checks that the cluster has retained all of the changes.
func (m *memory) checkRemembered(when string) {
	m.t.Helper()
	m.revision() // waits for a leader
	s := m.Servers[len(m.Servers)-1]
	can, err := m.Admin().Can(m.ctx(), &ztv1.CanRequest{Caller: "shop/web", Request: "GET orders /"})
	m.check(err)
	if can.Allowed || can.Reason != "block:shop/inc-42" {
		m.t.Errorf("%s: the Block is forgotten (CVE-2022-41316): %v", when, can)
	}
	again, err := m.Admin().Apply(m.ctx(), m.apply)
	if err != nil || again.Revision != m.applied {
		m.t.Errorf("%s: the same key gives revision %d, was %d: %v", when, again.GetRevision(), m.applied, err)
	}
	other := proto.CloneOf(m.apply)
	other.Files[0].Content = append(bytes.Clone(other.Files[0].Content), workload("shop", "other")...)
	if _, err := m.Admin().Apply(m.ctx(), other); err == nil {
		m.t.Errorf("%s: an idempotency key was accepted for another request", when)
	} else {
		m.refused(codes.AlreadyExists, err)
	}
	back := applyRequest(shop + workload("shop", "leaves"))
	if _, err := m.Admin().Apply(m.ctx(), back); err == nil {
		m.t.Errorf("%s: a deleted workload's name was reused while a certificate may be valid", when)
	} else {
		m.refused(codes.InvalidArgument, err)
	}
	_, req := m.enrolment(m.token, "shop/orders")
	if _, err := m.node(s, nil).Enrol(m.ctx(), req); err == nil {
		m.t.Errorf("%s: a token was used twice", when)
	} else {
		m.refused(codes.PermissionDenied, err)
	}
	_, csr := m.NewCSR()
	if _, err := m.node(s, m.gone).Renew(m.ctx(), &ztv1.RenewRequest{NodeCsr: csr}); err == nil {
		m.t.Errorf("%s: a deregistered instance renewed its certificate", when)
	}
	if _, err := m.as(s, m.removed).ListAdmins(m.ctx(), &ztv1.ListAdminsRequest{}); err == nil {
		m.t.Errorf("%s: a removed admin was authorized", when)
	}
	fresh := m.Token("shop/orders")
	if id := strings.Split(fresh, ".")[1]; m.tokenIDs[id] {
		m.t.Errorf("%s: token id %s was used twice", when, id)
	} else {
		m.tokenIDs[id] = true
	}
}

// TestWhatIsRemembered checks that Blocks, idempotency keys, reserved names, used join tokens and removed
// clients survive a restart from the log, a restart from a snapshot, and a restore (CVE-2022-41316). No
// revision, serial number or token is used twice.
func TestWhatIsRemembered(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, checkOften)
	m := remember(c)
	m.checkRemembered("before")
	s := c.Servers[0]
	s.Stop()
	s.Start()
	m.checkRemembered("after a restart")
	for i := range 20 { // enough entries for a snapshot
		c.addAdmin("admin-"+string(rune('a'+i)), "viewer")
	}
	c.Until("a snapshot", func() bool {
		files, err := filepath.Glob(filepath.Join(s.Dir, "raft", "snapshots", "*.snap"))
		c.check(err)
		return len(files) > 0
	})
	s.Stop()
	s.Start()
	m.checkRemembered("after a start from a snapshot")
	saved := c.file(c.backup(s))
	lost := c.Submit(shop + workload("shop", "lost")).Revision
	m.note(s)
	s.Stop()
	restored := c.Restore(saved, s.Keys())
	c.Servers = []*mesh.Server{restored}
	m.checkRemembered("after a restore")
	_, req := c.enrolment(m.unused, "shop/orders")
	_, err := c.node(restored, nil).Enrol(c.ctx(), req)
	c.refused(codes.PermissionDenied, err) // old join tokens are invalid
	if next := c.Submit(shop + workload("shop", "next")).Revision; next <= lost || next <= slices.Max(m.revisions) {
		t.Errorf("revision %d is not higher than %d, the last lost one, and %v", next, lost, m.revisions)
	}
	c.enrol("shop/orders")
	m.note(restored)
	if len(m.serials) < 25 || len(m.revisions) < 4 {
		t.Errorf("%d serials, %d revisions", len(m.serials), len(m.revisions))
	}
	_, err = c.Admin().Unblock(c.ctx(), &ztv1.UnblockRequest{Namespace: "shop", Name: "inc-42"})
	c.check(err)
}

var update = flag.Bool("update", false, "write missing golden backups")

// golden lists the backups that every future version must be able to restore. It maps each file name to the
// initial log format of the backup's cluster.
var golden = map[string]uint32{"format-1": 1, "format-2": 2, "format-3": 3}

// goldenContent is the expected content of a golden backup.
type goldenContent struct {
	KEK       string
	Revision  uint64
	Documents int
	Admins    int
	Retired   []string
}

// TestGoldenBackups checks that a backup from each log format can be restored completely. Never regenerate
// the golden files.
func TestGoldenBackups(t *testing.T) {
	t.Parallel()
	for name, format := range golden {
		t.Run(name, func(t *testing.T) {
			file := filepath.Join("testdata", "backup-"+name)
			if _, err := os.Stat(file + ".ztbackup"); *update && errors.Is(err, os.ErrNotExist) {
				writeGolden(t, file, format)
			}
			var want goldenContent
			b, err := os.ReadFile(file + ".json")
			if err == nil {
				err = json.Unmarshal(b, &want)
			}
			if err != nil {
				t.Fatal(err)
			}
			keys, err := atrest.ParseKEKs(secret.New([]byte(want.KEK)))
			if err != nil {
				t.Fatal(err)
			}
			dir := filepath.Join(t.TempDir(), "restored")
			check := func(err error) {
				t.Helper()
				if err != nil {
					t.Fatal(err)
				}
			}
			check(atrest.CreateKeyFile(dir+".kek", keys))
			cfg := controlplane.RestoreConfig{DataDir: dir, From: file + ".ztbackup", DryRun: true, Logger: slog.New(slog.DiscardHandler)}
			held, err := controlplane.Restore(t.Context(), cfg)
			check(err)
			if held.Revision != want.Revision || held.Documents != want.Documents || held.Admins != want.Admins || held.TrustDomain != trustDomain {
				t.Errorf("the backup contains %+v, want %+v", held, want)
			}
			cfg.DryRun = false
			_, err = controlplane.Restore(t.Context(), cfg)
			check(err)
			credential := serveRestored(t, dir, keys)
			ask := credential()
			var got *ztv1.GetKeysResponse
			mesh.Until(t, "the server leads", func() bool {
				got, err = ask.GetKeys(t.Context(), &ztv1.GetKeysRequest{})
				return err == nil
			})
			if got.Current != keys.IDs()[0] || !slices.Equal(got.Retired, want.Retired) {
				t.Errorf("keys %v, want %s and retired %v", got, keys.IDs()[0], want.Retired)
			}
			list, err := ask.ListDocuments(t.Context(), &ztv1.ListDocumentsRequest{})
			check(err)
			if len(list.Documents) != want.Documents || list.Revision != want.Revision {
				t.Errorf("%d documents at revision %d, want %+v", len(list.Documents), list.Revision, want)
			}
			resp, err := ask.Apply(t.Context(), applyRequest(shop+workload("shop", "later")))
			check(err)
			if resp.Revision <= want.Revision {
				t.Errorf("revision %d after %d", resp.Revision, want.Revision)
			}
			// The old formats do not store admin keys, so the server records the first key that each admin
			// uses.
			mesh.Until(t, "the admin is bound to the key", func() bool {
				admins, err := ask.ListAdmins(t.Context(), &ztv1.ListAdminsRequest{})
				check(err)
				first, other := admins.Admins[0], admins.Admins[1]
				return !first.AnyKey && len(first.Keys) == 1 && other.AnyKey && other.Keys == nil
			})
			if _, err := credential().ListAdmins(t.Context(), &ztv1.ListAdminsRequest{}); status.Code(err) != codes.PermissionDenied {
				t.Errorf("another credential of the same admin: %v, want PermissionDenied", err)
			}
		})
	}
}

// serveRestored runs a server from a data directory whose admin certificates expired long ago. Each call to
// credential issues a new admin certificate from the root, which is unsealed with keys.
func serveRestored(t *testing.T, dir string, keys atrest.KEKs) (credential func() ztv1.AdminServiceClient) {
	t.Helper()
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	cfg := controlplane.Default()
	checkOften(&cfg)
	cfg.DataDir, cfg.Timing.Heartbeat, cfg.Timing.Election, cfg.Timing.Lease = dir, 200*time.Millisecond, 200*time.Millisecond, 100*time.Millisecond
	cfg.AdminListen, cfg.NodeListen, cfg.ClusterListen, cfg.LocalListen = "127.0.0.1:0", "127.0.0.1:0", "127.0.0.1:0", "127.0.0.1:0"
	s, err := controlplane.New(cfg)
	check(err)
	ctx, cancel := context.WithCancel(context.WithoutCancel(t.Context()))
	done := make(chan error, 1)
	go func() { done <- s.Run(ctx) }()
	t.Cleanup(func() {
		cancel()
		if err := <-done; err != nil {
			t.Error(err)
		}
	})
	select {
	case <-s.Ready():
	case err := <-done:
		done <- nil
		t.Fatal(err)
	}
	pem, err := os.ReadFile(filepath.Join(dir, "roots.pem"))
	check(err)
	roots, err := identity.ParsePEM(pem)
	check(err)
	sealed, err := os.ReadFile(filepath.Join(dir, "root-key.sealed"))
	check(err)
	root, err := identity.OpenRoot(roots[0], sealed, keys, identity.Signing{Now: time.Now, Log: func(identity.Issuance) error { return nil }})
	check(err)
	return func() ztv1.AdminServiceClient {
		key, err := identity.NewKey()
		check(err)
		chain, err := root.IssueAdmin(key.Public(), controlplane.FirstAdmin)
		check(err)
		pair, err := identity.NewKeyPair(key, chain)
		check(err)
		config, err := (&fleet.Credential{TrustDomain: trustDomain, Roots: roots}).TLS(pair)
		check(err)
		conn, err := fleet.Connect(s.Addresses().Admin, config)
		check(err)
		t.Cleanup(func() { conn.Close() })
		return ztv1.NewAdminServiceClient(conn)
	}
}

// writeGolden writes a backup of a cluster that was created with an older log format and upgraded before the
// backup.
func writeGolden(t *testing.T, file string, format uint32) {
	t.Helper()
	reads := format
	c := &cluster{mesh.New(t, mesh.Config{TrustDomain: trustDomain, Format: format, Tune: func(cfg *controlplane.Config) {
		checkOften(cfg)
		cfg.Format = reads
	}}), t}
	c.Submit(shop)
	c.enrol("shop/web")
	c.addAdmin("vera", "viewer")
	c.Token("shop/web")
	reads = 0 // selects the current format
	c.Servers[0].Stop()
	c.Servers[0].Start()
	if format >= 3 {
		c.rotate("")
	}
	c.revision()
	c.check(os.WriteFile(file+".ztbackup", c.backup(c.Servers[0]), 0o644))
	k := c.keys()
	keys := c.Servers[0].Keys()
	b, err := json.MarshalIndent(goldenContent{
		KEK: string(keys.Text().Reveal()), Revision: c.revision(), Documents: 3, Admins: 2, Retired: k.Retired,
	}, "", "  ")
	c.check(errors.Join(err, os.WriteFile(file+".json", append(b, '\n'), 0o644)))
}
