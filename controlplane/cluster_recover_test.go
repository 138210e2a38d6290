package controlplane_test

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/controlplane/datadir"
	"github.com/ztmesh/ztmesh/controlplane/records"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/disk/files"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	recordsv1 "github.com/ztmesh/ztmesh/proto/zt/records/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store"
)

// TestRecover permanently loses a majority of the servers and compares the data of the two survivors.
// Recovery from the survivor that is behind is rejected with an error that names the other survivor, which
// then continues with its complete log. Old servers are rejected and must join again.
func TestRecover(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, nil)
	first := c.Submit(shop)
	stale, fresh := c.Others(c.Leader())[0], c.Others(c.Leader())[1]
	leader := c.Leader()
	stale.Stop()
	c.Submit(shop + workload("more", "one")) // the server named stale does not receive this change
	leader.Stop()
	fresh.Stop()
	c.storeRecords(fresh, "anna")

	report := func(s *mesh.Server) string {
		r, err := controlplane.Report(reseedConfig(s.Dir))
		c.check(err)
		b, err := json.Marshal(r)
		c.check(err)
		file := filepath.Join(t.TempDir(), "report.json")
		c.check(os.WriteFile(file, b, 0o600))
		return file
	}
	lost := []string{leader.ID()}
	quorum := controlplane.RecoverConfig{Reports: []string{report(stale)}, Lost: lost}
	if _, err := controlplane.Recover(c.ctx(), reseedConfig(fresh.Dir), quorum); !errors.Is(err, controlplane.ErrRecover) || !strings.Contains(err.Error(), "which is a quorum") {
		t.Errorf("two of three: %v", err)
	}
	_, err := controlplane.Recover(c.ctx(), reseedConfig(stale.Dir), controlplane.RecoverConfig{Reports: []string{report(fresh)}, Lost: lost})
	if !errors.Is(err, controlplane.ErrRecover) || !strings.Contains(err.Error(), fresh.ID()) || !strings.Contains(err.Error(), "Recover that server instead") {
		t.Errorf("the server with fewer entries: %v", err)
	}

	// Any server can report its data, even if the cluster cannot be recovered from that server.
	alone := controlplane.RecoverConfig{Lost: []string{leader.ID(), stale.ID()}}
	dry := alone
	dry.DryRun = true
	will, err := controlplane.Recover(c.ctx(), reseedConfig(fresh.Dir), dry)
	if err != nil || will.Done || will.Before.Server != fresh.ID() || will.Before.LastIndex == 0 || will.Before.Revision <= first.Revision {
		t.Fatalf("%+v, %v", will, err)
	}
	no := errors.New("no")
	alone.Confirm = func(controlplane.Recovered) error { return no }
	if _, err := controlplane.Recover(c.ctx(), reseedConfig(fresh.Dir), alone); !errors.Is(err, no) {
		t.Errorf("not confirmed: %v", err)
	}
	if _, err := os.Stat(filepath.Join(fresh.Dir, "recover")); err == nil {
		t.Error("the recovery began without confirmation")
	}
	alone.Confirm = func(r controlplane.Recovered) error {
		if r.Before != will.Before || len(r.Lost) != 2 {
			t.Errorf("asked about %+v", r)
		}
		return nil
	}
	oldID := fresh.ID()
	done, err := controlplane.Recover(c.ctx(), reseedConfig(fresh.Dir), alone)
	if err != nil || !done.Done || done.Server == oldID || done.Kept == "" {
		t.Fatalf("%+v, %v", done, err)
	}

	// The recovered server has all documents, and its new revisions are higher than all old ones.
	fresh.Start()
	c.Servers = []*mesh.Server{fresh}
	if fresh.ID() != done.Server {
		t.Errorf("the server runs as %s, want %s", fresh.ID(), done.Server)
	}
	docs := mesh.Retry(c.Mesh, "a read", func() (*ztv1.ListDocumentsResponse, error) {
		return fresh.Admin().ListDocuments(c.ctx(), &ztv1.ListDocumentsRequest{Kind: "Workload", Namespace: "more"})
	})
	if len(docs.Documents) != 1 {
		t.Errorf("the change that only two servers had is lost: %v", docs.Documents)
	}
	c.expectRecords(fresh, "anna")
	after := c.Submit(shop + workload("more", "two"))
	if after.Revision < 1<<40 {
		t.Errorf("the lost servers may have used revision %d already", after.Revision)
	}
	audit, err := fresh.Admin().ListAudit(c.ctx(), &ztv1.ListAuditRequest{PageSize: 1000})
	c.check(err)
	recovered := false
	for i, r := range audit.Records { // newest first
		if r.Sequence != audit.Records[0].Sequence-uint64(i) {
			t.Errorf("record %d comes after %d", r.Sequence, audit.Records[max(i, 1)-1].Sequence)
		}
		recovered = recovered || r.Method == "recover" && strings.Contains(r.Detail, oldID)
	}
	if n := len(audit.Records); n == 0 || audit.Records[n-1].Sequence != 1 || !recovered {
		t.Errorf("%d audit records are left, the recovery is among them: %v", n, recovered)
	}

	// An old server can rejoin with one command. If joining fails, its data directory is unchanged.
	before, err := os.ReadFile(filepath.Join(stale.Dir, "server.json"))
	c.check(err)
	if err := controlplane.Join(c.ctx(), controlplane.JoinConfig{
		DataDir: stale.Dir, Server: fresh.Addresses().Node, Token: c.Token("shop/web"), Replace: true, // a workload's join token, not a server's
	}); err == nil {
		t.Error("a server joined with the token of a workload")
	}
	if left, err := os.ReadFile(filepath.Join(stale.Dir, "server.json")); err != nil || !bytes.Equal(left, before) {
		t.Errorf("a failed join changed server.json: %s, %v", left, err)
	}
	if kept, err := filepath.Glob(filepath.Join(stale.Dir, "replaced-*")); err != nil || len(kept) != 0 {
		t.Errorf("a failed join left %v, %v", kept, err)
	}
	c.check(controlplane.Join(c.ctx(), controlplane.JoinConfig{
		DataDir: stale.Dir, Server: fresh.Addresses().Node, Token: c.Token(""), Replace: true,
	}))
	stale.Start()
	c.Servers = append(c.Servers, stale)
	c.Until("two voters", func() bool { return len(c.voters()) == 2 })
	if kept, err := filepath.Glob(filepath.Join(stale.Dir, "replaced-*", "raft")); err != nil || len(kept) != 1 {
		t.Errorf("the old data was not kept: %v, %v", kept, err)
	}
	// A report from another epoch is not accepted.
	old := report(leader)
	fresh.Stop()
	_, err = controlplane.Recover(c.ctx(), reseedConfig(fresh.Dir), controlplane.RecoverConfig{Reports: []string{old}, Lost: []string{stale.ID()}})
	if err == nil || !strings.Contains(err.Error(), "another epoch") {
		t.Errorf("a report from before the recovery: %v", err)
	}
}

// TestRecoverRefusesDamage checks that a cluster is not recovered from a damaged log.
func TestRecoverRefusesDamage(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 2, nil)
	c.Submit(shop)
	one, other := c.Servers[0], c.Servers[1]
	one.Stop()
	other.Stop()
	damageLog(t, one.Dir)
	_, err := controlplane.Recover(c.ctx(), reseedConfig(one.Dir), controlplane.RecoverConfig{Lost: []string{other.ID()}})
	if !errors.Is(err, store.ErrUnreadable) || !strings.Contains(err.Error(), "another surviving server") {
		t.Errorf("damaged: %v", err)
	}
}

// reseedConfig returns the configuration of a stopped server.
func reseedConfig(dir string) controlplane.Config {
	c := controlplane.Default()
	c.DataDir, c.Logger = dir, slog.New(slog.DiscardHandler)
	return c
}

// damageLog flips a bit in the first entry of a server's log.
func damageLog(t *testing.T, dir string) {
	t.Helper()
	names, err := filepath.Glob(filepath.Join(dir, "raft", "log", "*.log"))
	if err != nil || len(names) == 0 {
		t.Fatalf("no log in %s: %v", dir, err)
	}
	b, err := os.ReadFile(names[0])
	if err != nil {
		t.Fatal(err)
	}
	b[len(bytes.TrimRight(b, "\x00"))/2] ^= 0x10
	if err := os.WriteFile(names[0], b, 0o600); err != nil {
		t.Fatal(err)
	}
}

// run runs a server that should stop by itself, and returns its error.
func run(t *testing.T, dir string) error {
	t.Helper()
	cfg := reseedConfig(dir)
	for _, a := range []*string{&cfg.AdminListen, &cfg.NodeListen, &cfg.ClusterListen, &cfg.LocalListen} {
		*a = "127.0.0.1:0"
	}
	s, err := controlplane.New(cfg)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	return s.Run(ctx)
}

// voters returns the IDs of the reachable voters.
func (c *cluster) voters() (ids []string) {
	c.t.Helper()
	resp, err := c.Admin().ListMembers(c.ctx(), &ztv1.ListMembersRequest{})
	if err != nil {
		return nil
	}
	for _, m := range resp.Members {
		if m.Voter && m.Reachable {
			ids = append(ids, m.Id)
		}
	}
	return ids
}

// reseed calls Reseed, which waits until the other servers have a leader.
func (c *cluster) reseed(dir string) (done controlplane.Reseeded, err error) {
	c.t.Helper()
	return controlplane.Reseed(c.ctx(), reseedConfig(dir), nil, patience)
}

// TestReseed checks that a server with a damaged or missing log does not start, and that it can rejoin as a
// new member.
func TestReseed(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, nil)
	c.Apply(shop)
	for name, harm := range map[string]func(dir string){
		"damaged": func(dir string) { damageLog(t, dir) },
		"lost":    func(dir string) { c.check(os.RemoveAll(filepath.Join(dir, "raft"))) },
	} {
		s := c.Others(c.Leader())[0]
		oldID := s.ID()
		s.Stop()
		harm(s.Dir)
		c.storeRecords(s, name)
		// This file represents the keys that belong to the old member's ID.
		c.check(os.WriteFile(filepath.Join(s.Dir, "jwt-keys.sealed"), []byte("keys of JWT-SVIDs"), 0o600))
		if err := run(t, s.Dir); !errors.Is(err, store.ErrUnreadable) || !strings.Contains(err.Error(), "ztd reseed --data-dir "+s.Dir) {
			t.Fatalf("%s: run: %v", name, err)
		}
		done, err := c.reseed(s.Dir)
		if err != nil {
			t.Fatal(err)
		}
		if done.Lost != oldID || done.Server == oldID || (done.Kept != "") != (name == "damaged") {
			t.Errorf("%s: %+v", name, done)
		}
		if done.Kept != "" {
			if _, err := os.Stat(filepath.Join(done.Kept, "log")); err != nil {
				t.Errorf("the damaged log was not kept: %v", err)
			}
		}
		s.Start()
		if s.ID() != done.Server {
			t.Errorf("%s: the server runs as %s, want %s", name, s.ID(), done.Server)
		}
		c.Until("three voters again", func() bool { return len(c.voters()) == 3 })
		for _, id := range c.voters() {
			if id == oldID {
				t.Errorf("%s: the lost member still votes", name)
			}
		}
		c.Apply(shop + workload("more", name))
		c.expectRecords(s, name)
	}
}

// TestReseedAfterKeyRotation checks that a reseed that continues an earlier attempt passes on the current data keys.
func TestReseedAfterKeyRotation(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, nil)
	s := c.Others(c.Leader())[0]
	other := c.Others(s)[0]
	s.Stop()
	other.Stop()
	if _, err := controlplane.Reseed(c.ctx(), reseedConfig(s.Dir), nil, 0); !errors.Is(err, controlplane.ErrNoPeer) {
		t.Fatalf("a reseed without a quorum: %v", err)
	}
	m := c.openMember(s)
	kek, _ := m.Keyring.Keys().Find(m.DataKeys.KEKID())
	c.check(m.DataKeys.Rotate(kek))
	c.check(m.Start())
	c.check(errors.Join(m.ResealIntermediate(), m.Journal.Close()))
	c.check(m.DataKeys.Drop(m.DataKeys.Newest(), kek))
	c.check(os.RemoveAll(m.Dir.Log()))
	c.storeRecords(s, "anna")
	other.Start()
	_, err := c.reseed(s.Dir)
	c.check(err)
	s.Start()
	c.expectRecords(s, "anna")
}

func (c *cluster) openMember(s *mesh.Server) *datadir.Member {
	c.t.Helper()
	m, err := datadir.Open(datadir.Config{Dir: datadir.Dir(s.Dir), Now: time.Now})
	c.check(err)
	return m
}

// storeRecords adds a decision record and a record of people to a stopped server, each next to a damaged file.
func (c *cluster) storeRecords(s *mesh.Server, subject string) {
	c.t.Helper()
	m := c.openMember(s)
	stopped, stop := context.WithCancel(c.ctx())
	stop()
	for people, dir := range map[bool]string{false: m.Dir.Decisions(), true: m.Dir.People()} {
		log := records.New(records.Config{
			People: people, Server: m.ID, Files: files.OS{}, Dir: dir, Keys: m.DataKeys, Now: time.Now,
			Settings: func() *recordsv1.Settings { return &recordsv1.Settings{} }, Logger: slog.New(slog.DiscardHandler), Metrics: prometheus.NewRegistry(),
		})
		log.Add(&ztv1.DecisionRecord{Service: "shop/orders", Subject: subject, Count: 1, First: timestamppb.Now(), Last: timestamppb.Now()})
		if err := log.Run(stopped); !errors.Is(err, context.Canceled) {
			c.t.Fatal(err)
		}
		c.check(os.WriteFile(filepath.Join(dir, fmt.Sprintf("%015d.records", time.Now().Add(-time.Hour).UnixMilli())), []byte("damaged"), 0o600))
	}
}

// expectRecords waits until a server lists the records from storeRecords.
func (c *cluster) expectRecords(s *mesh.Server, subject string) {
	c.t.Helper()
	for _, people := range []bool{false, true} {
		c.Until(fmt.Sprintf("the record of %s is listed (people: %v)", subject, people), func() bool {
			stream, err := s.Admin().ListDecisions(c.ctx(), &ztv1.ListDecisionsRequest{People: people})
			for resp := new(ztv1.ListDecisionsResponse); err == nil; resp, err = stream.Recv() {
				if slices.ContainsFunc(resp.Records, func(r *ztv1.DecisionRecord) bool { return r.Subject == subject }) {
					return true
				}
			}
			return false
		})
	}
}

// TestReseedWaits checks that a reseed waits until the other servers have a leader, and logs that it is
// waiting.
func TestReseedWaits(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, nil)
	others := c.Others(c.Leader())
	for _, s := range others {
		s.Stop()
	}
	damageLog(t, others[0].Dir)
	cfg, waits := reseedConfig(others[0].Dir), make(leaderWait, 1)
	cfg.Logger = slog.New(slog.NewTextHandler(waits, nil))
	result, id := make(chan error, 1), ""
	go func() {
		done, err := controlplane.Reseed(c.ctx(), cfg, nil, patience)
		id = done.Server
		result <- err
	}()
	select {
	case <-waits:
	case err := <-result:
		t.Fatalf("the reseed did not wait: %v", err)
	}
	others[1].Start()
	if err := <-result; err != nil {
		t.Fatal(err)
	}
	journal, err := os.ReadFile(filepath.Join(others[0].Dir, "issuance.log"))
	c.check(err)
	if n := bytes.Count(journal, []byte(identity.ServerID(trustDomain, id))); n != 2 {
		t.Errorf("the server signed %d certificates for itself while it waited, want 1 besides the intermediate", n-1)
	}
	others[0].Start()
	c.Until("three voters again", func() bool { return len(c.voters()) == 3 })
}

// leaderWait is a log writer that signals when a reseed starts waiting for a leader.
type leaderWait chan struct{}

func (s leaderWait) Write(line []byte) (int, error) {
	if bytes.Contains(line, []byte("waiting for the other servers to have a leader")) {
		s <- struct{}{}
	}
	return len(line), nil
}

// TestReseedIsEnded interrupts a reseed after the cluster has accepted the new member. It checks that the
// server does not start until another reseed completes the interrupted one.
func TestReseedIsEnded(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, nil)
	s := c.Others(c.Leader())[0]
	s.Stop()
	damageLog(t, s.Dir)
	// Prevent the old log from being moved, which is the first step after the cluster accepts the new member.
	c.check(os.Chmod(s.Dir, 0o700))
	aside := filepath.Join(s.Dir, "raft")
	c.check(os.Rename(aside, aside+".away"))
	c.check(os.WriteFile(aside, nil, 0o600)) // a file in place of the raft directory makes the log's owner unreadable
	if _, err := c.reseed(s.Dir); err == nil {
		t.Fatal("the reseed succeeded, but its log could not be moved")
	}
	c.check(os.Remove(aside))
	c.check(os.Rename(aside+".away", aside))
	if err := run(t, s.Dir); err == nil || !strings.Contains(err.Error(), "was interrupted") {
		t.Errorf("run: %v", err)
	}
	done, err := c.reseed(s.Dir)
	if err != nil || done.Kept == "" {
		t.Fatalf("%+v, %v", done, err)
	}
	s.Start()
	c.Until("three voters again", func() bool { return len(c.voters()) == 3 })
}

// TestReseedRefuses checks that a reseed changes nothing unless another server accepts the new member, that a
// member can replace only itself, and that a running server is not touched.
func TestReseedRefuses(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, nil)
	leader := c.Leader()
	others := c.Others(leader)
	if _, err := controlplane.Reseed(c.ctx(), reseedConfig(others[0].Dir), nil, 0); err == nil || !strings.Contains(err.Error(), "in use") {
		t.Errorf("reseed of a running server: %v", err)
	}
	// A member's credential can be used to replace only that member.
	peer := ztv1.NewPeerServiceClient(c.Dial(leader.Addresses().Cluster, c.identityOf(others[0])))
	for what, req := range map[string]*ztv1.ReseedRequest{
		"another's place":             {Lost: others[1].ID(), Server: mesh.NewID()},
		"an unknown member":           {Lost: mesh.NewID(), Server: mesh.NewID()},
		"another's place, as itself":  {Lost: others[1].ID(), Server: others[0].ID()},
		"its own, for another member": {Lost: others[0].ID(), Server: others[1].ID()},
		"its own, for itself":         {Lost: others[0].ID(), Server: others[0].ID()},
		"no id":                       {Lost: others[0].ID(), Server: "x"},
	} {
		if _, err := peer.Reseed(c.ctx(), req); err == nil || status.Code(err) == codes.Internal {
			t.Errorf("%s: %v", what, err)
		}
	}
	c.Until("three voters as before", func() bool { return len(c.voters()) == 3 })
	for _, s := range c.Servers {
		s.Stop()
	}
	before, err := os.ReadFile(filepath.Join(others[0].Dir, "server.json"))
	c.check(err)
	damageLog(t, others[0].Dir)
	if _, err := controlplane.Reseed(c.ctx(), reseedConfig(others[0].Dir), nil, 0); !errors.Is(err, controlplane.ErrNoPeer) {
		t.Errorf("reseed while all servers are down: %v", err)
	}
	after, err := os.ReadFile(filepath.Join(others[0].Dir, "server.json"))
	c.check(err)
	if !bytes.Equal(before, after) {
		t.Error("the server changed its identity although no other server agreed")
	}
	one := mesh.New(t, mesh.Config{TrustDomain: trustDomain})
	one.Servers[0].Stop()
	damageLog(t, one.Servers[0].Dir)
	if _, err := controlplane.Reseed(c.ctx(), reseedConfig(one.Servers[0].Dir), nil, patience); !errors.Is(err, controlplane.ErrNoPeer) || !strings.Contains(err.Error(), "backup") {
		t.Errorf("reseed of the only server: %v", err)
	}
}
