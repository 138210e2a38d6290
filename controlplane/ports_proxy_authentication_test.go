package controlplane_test

import (
	"crypto/sha256"
	"crypto/tls"
	"encoding/hex"
	"errors"
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/zttest/adsclient"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// heldOpen maps the description of each open stream or connection to a function that waits for its end.
type heldOpen map[string]func() error

func (h heldOpen) addStream(what string, stream grpc.ClientStream) {
	h[what] = func() (err error) {
		for err == nil {
			err = stream.RecvMsg(&emptypb.Empty{})
		}
		return err
	}
}

// checkEnded checks that the servers end everything before the client's deadline.
func (h heldOpen) checkEnded(t *testing.T) {
	t.Helper()
	for what, wait := range h {
		var timeout interface{ Timeout() bool }
		if err := wait(); status.Code(err) == codes.DeadlineExceeded || errors.As(err, &timeout) && timeout.Timeout() {
			t.Fatalf("%s stayed open: %v", what, err)
		}
	}
}

// holdOpen opens streams and idle connections on all three ports of a server. It returns after the server has
// responded to each client.
func (c *cluster) holdOpen(s *mesh.Server, admin *identity.KeyPair, agent *mesh.Instance) heldOpen {
	c.t.Helper()
	held := heldOpen{}
	audit, err := c.as(s, admin).ReadAudit(c.ctx(), &ztv1.ReadAuditRequest{Follow: true})
	c.check(err)
	c.check(second(audit.Recv()))
	held.addStream("an admin's gRPC stream", audit)

	conn, err := tls.Dial("tcp", s.Addresses().Admin, c.http1(admin))
	c.check(err)
	c.t.Cleanup(func() { conn.Close() })
	c.check(conn.SetDeadline(time.Now().Add(patience)))
	if a, err := mesh.Exchange(conn, mesh.Request("GET", "ztd", "/v1alpha1/tokens")); err != nil || a.Status != http.StatusOK {
		c.t.Fatalf("REST: %v, %v", a, err)
	}
	held["an admin's idle REST connection"] = func() error { return second(io.Copy(io.Discard, conn)) }

	node := s.Dial(agent.Address, agent.Node)
	ads, err := adsclient.Open(c.ctx(), node, agent.ID)
	c.check(err)
	c.check(ads.Subscribe("type.googleapis.com/envoy.config.cluster.v3.Cluster"))
	c.check(second(ads.Recv()))
	held["an xDS stream"] = func() (err error) {
		for err == nil {
			_, err = ads.Recv()
		}
		return err
	}
	confirm, err := ztv1.NewNodeServiceClient(node).Confirm(c.ctx())
	c.check(err)
	held.addStream("an agent's stream", confirm)

	server := c.identityOf(s)
	proxies, err := ztv1.NewPeerServiceClient(c.Dial(s.Addresses().Cluster, server)).WatchProxies(c.ctx(), &ztv1.WatchProxiesRequest{})
	c.check(err)
	c.check(second(proxies.Recv()))
	held.addStream("a server's stream", proxies)

	config := c.ClientTLS(server)
	config.NextProtos = []string{identity.ALPNRaft}
	raft, err := tls.Dial("tcp", s.Addresses().Cluster, config)
	c.check(err)
	c.t.Cleanup(func() { raft.Close() })
	c.check(raft.SetDeadline(time.Now().Add(patience)))
	held["a Raft connection"] = func() error { return second(io.Copy(io.Discard, raft)) }
	return held
}

// TestConnectionsEndWithTheirCertificates checks that no connection on any port outlives its certificate.
func TestConnectionsEndWithTheirCertificates(t *testing.T) {
	t.Parallel()
	c, ahead := newClockedCluster(t)
	c.Submit(shop)
	held := c.holdOpen(c.Servers[0], c.AdminPair(), c.EnrolAgent("shop/web"))
	ahead.Store(int64(400 * 24 * time.Hour))
	if _, err := c.Admin().ListTokens(c.ctx(), &ztv1.ListTokensRequest{}); err == nil {
		t.Error("an expired certificate was accepted on an open connection")
	}
	held.checkEnded(t)
}

// TestConnectionsEndWithTheirRoot checks that revoking a root ends the connections that depend on it, and that
// servers, proxies and admins that have renewed their certificates carry on.
func TestConnectionsEndWithTheirRoot(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, nil)
	c.Submit(shop)
	leader := c.Leader()
	follower := c.Others(leader)[0]
	web := c.Enrol("shop/web").UseServers(follower).Start()
	bob := c.addAdmin("bob", "admin")
	held := c.holdOpen(leader, bob, c.EnrolAgent("shop/web"))
	asBob := c.as(leader, bob)
	c.check(second(asBob.ListTokens(c.ctx(), &ztv1.ListTokensRequest{})))
	longRunning, err := client.Open(c.Contexts(follower), "", client.Options{Timeout: patience})
	c.check(err)
	defer longRunning.Close()
	c.check(second(longRunning.ListTokens(c.ctx(), &ztv1.ListTokensRequest{})))

	c.changeCA("prepare", false)
	c.changeCA("activate", true)
	c.signsByFirst()
	c.changeCA("taint", false)
	c.RenewAdmin()
	c.Until("the long-running client to renew its credential", func() bool {
		c.check(second(longRunning.ListTokens(c.ctx(), &ztv1.ListTokensRequest{})))
		renewed, err := longRunning.Renew(c.ctx())
		return renewed != nil && err == nil
	})
	c.check(web.Renew(leader))
	agent := c.EnrolAgent("shop/web")
	c.check(second(follower.Admin().ChangeCA(c.ctx(), &ztv1.ChangeCARequest{Step: "revoke", Force: true})))

	if _, err := asBob.ListTokens(c.ctx(), &ztv1.ListTokensRequest{}); err == nil {
		t.Error("a certificate from the revoked root was accepted on an open connection")
	}
	held.checkEnded(t)
	c.check(second(longRunning.ListTokens(c.ctx(), &ztv1.ListTokensRequest{}, client.WaitForServers())))
	c.WaitJoined()
	c.Submit(strings.Replace(shop, "8080", "8081", 1))
	web.WaitAcked()
	if now := c.Leader(); now != leader {
		t.Errorf("the leader changed from %s to %s", leader, now)
	}

	// An agent that reconnects after the revocation is asked to renew, which updates its roots.
	confirm, err := ztv1.NewNodeServiceClient(leader.Dial(agent.Address, agent.Node)).Confirm(c.ctx())
	c.check(err)
	for renew := false; !renew; {
		query, err := confirm.Recv()
		c.check(err)
		renew = query.Renew
		c.check(confirm.Send(&ztv1.ConfirmRequest{}))
	}
}

// TestAdminsAreBoundToTheirKeys checks that adding an existing admin adds a key, and that removing an admin
// permanently revokes all of their credentials, even if an admin with the same name is added later.
func TestAdminsAreBoundToTheirKeys(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 2, nil)
	c.Submit(shop)
	leader := c.Leader()
	follower := c.Others(leader)[0]
	// accepted tries a credential on the leader, a forwarded call, a locally handled call, REST and a stream.
	accepted := func(pair *identity.KeyPair) (yes, no int) {
		t.Helper()
		count := func(denied bool) {
			if denied {
				no++
			} else {
				yes++
			}
		}
		for _, s := range []*mesh.Server{leader, follower} {
			for _, stale := range []bool{false, true} {
				_, err := c.as(s, pair).ListAdmins(c.ctx(), &ztv1.ListAdminsRequest{Stale: stale})
				count(status.Code(err) == codes.PermissionDenied)
			}
			code, _ := c.restAt(s, pair, "GET", "/v1alpha1/admins", "")
			count(code == 403)
			watch, err := c.as(s, pair).WatchDocuments(c.ctx(), &ztv1.WatchDocumentsRequest{FromRevision: 1})
			c.check(err)
			_, err = watch.Recv()
			count(status.Code(err) == codes.PermissionDenied)
		}
		return yes, no
	}
	holds := func(what string, pair *identity.KeyPair, want bool) {
		t.Helper()
		if !want {
			c.Until(what, func() bool { yes, _ := accepted(pair); return yes == 0 }) // the follower applies a removal slightly later
		} else if _, no := accepted(pair); no > 0 {
			t.Fatalf("%s: %d calls were rejected", what, no)
		}
	}
	first := c.addAdmin("alice", "viewer")
	second := c.addAdmin("alice", "viewer")
	holds("the first credential is accepted", first, true)
	holds("the second credential is accepted", second, true)
	c.removeAdmin("alice")
	holds("the first credential ends", first, false)
	holds("the second credential ends", second, false)
	third := c.addAdmin("alice", "admin")
	holds("the third credential is accepted", third, true)
	holds("the first credential stays ended", first, false)
	holds("the second credential stays ended", second, false)

	list, err := c.as(follower, third).ListAdmins(c.ctx(), &ztv1.ListAdminsRequest{})
	c.check(err)
	want := []*ztv1.AdminInfo{
		{Name: "admin", Role: "admin", Keys: []string{keyID(c.AdminPair())}},
		{Name: "alice", Role: "admin", Keys: []string{keyID(third)}, AddedBy: "admin"},
	}
	if !slices.EqualFunc(list.Admins, want, func(a, b *ztv1.AdminInfo) bool { return proto.Equal(a, b) }) {
		t.Errorf("admins %v, want %v", list.Admins, want)
	}
}

// keyID returns a key's ID in the format that ListAdmins uses.
func keyID(pair *identity.KeyPair) string {
	h := sha256.Sum256(pair.Leaf().RawSubjectPublicKeyInfo)
	return hex.EncodeToString(h[:])
}

// TestRetryBringsAnotherKey checks that a client that lost the AddAdmin response can retry with a new key,
// unless the admin was removed in the meantime.
func TestRetryBringsAnotherKey(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, nil)
	add := func() (*identity.KeyPair, error) {
		key, csr := c.NewCSR()
		resp, err := c.Admin().AddAdmin(c.ctx(), &ztv1.AddAdminRequest{Name: "alice", Role: "viewer", Csr: csr, IdempotencyKey: "once"})
		if err != nil {
			return nil, err
		}
		return c.NewKeyPair(key, resp.Chain), nil
	}
	for range 2 {
		pair, err := add()
		c.check(err)
		_, err = c.as(c.Servers[0], pair).ListAdmins(c.ctx(), &ztv1.ListAdminsRequest{})
		c.check(err)
	}
	c.removeAdmin("alice")
	_, err := add()
	c.refused(codes.FailedPrecondition, err)
	list, err := c.Admin().ListAdmins(c.ctx(), &ztv1.ListAdminsRequest{})
	c.check(err)
	if len(list.Admins) != 1 {
		t.Errorf("the retry added the removed admin again: %v", list.Admins)
	}
}

// TestInstancesAreBoundToTheirKeys checks that a deregistered instance stays locked out, even if another
// instance enrolls with its ID, and that an instance that renews with a new key can use both keys.
func TestInstancesAreBoundToTheirKeys(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 2, nil)
	c.Submit(shop)
	leader := c.Leader()
	follower := c.Others(leader)[0]
	methods := allMethods(t)
	// refusals returns the methods that reject a credential.
	refusals := func(pair *identity.KeyPair) (out []string) {
		t.Helper()
		for _, name := range []string{
			"NodeService/Renew", "NodeService/Place", "NodeService/Confirm",
			"AggregatedDiscoveryService/DeltaAggregatedResources", "AccessLogService/StreamAccessLogs",
		} {
			for what, s := range map[string]*mesh.Server{"leader": leader, "follower": follower} {
				if err := invoke(c, c.Dial(s.Addresses().Node, pair), methods[name], harmlessRequest(name, s.ID(), pair)); !authorized(err) {
					out = append(out, name+" by the "+what)
				}
			}
		}
		return out
	}
	const all = 10
	holds := func(what string, pair *identity.KeyPair, want int) {
		t.Helper()
		var got []string
		c.Until(what, func() bool {
			got = refusals(pair)
			return len(got) == want
		})
	}
	enrol := func(id string) *identity.KeyPair {
		key, req := c.enrolment(c.Token("shop/web"), "shop/web")
		req.Instance = id
		return c.NewKeyPair(key, mesh.Retry(c.Mesh, "an enrolment", func() (*ztv1.EnrolResponse, error) {
			return c.node(leader, nil).Enrol(c.ctx(), req)
		}).Certificates.NodeChain)
	}
	id := mesh.NewID()
	first := enrol(id)
	holds("the first key is accepted", first, 0)
	_, err := c.Admin().DeregisterInstance(c.ctx(), &ztv1.DeregisterInstanceRequest{Instance: id})
	c.check(err)
	holds("the first key ends", first, all)
	second := enrol(id)
	holds("the second key is accepted", second, 0)
	holds("the first key stays ended", first, all)

	renew := func(by *identity.KeyPair) *identity.KeyPair {
		key, csr := c.NewCSR()
		return c.NewKeyPair(key, mesh.Retry(c.Mesh, "a renewal", func() (*ztv1.RenewResponse, error) {
			return c.node(follower, by).Renew(c.ctx(), &ztv1.RenewRequest{NodeCsr: csr})
		}).Certificates.NodeChain)
	}
	lost := renew(second) // simulates a lost response
	third := renew(second)
	holds("the key that asked for the renewal is accepted", second, 0)
	holds("the renewed key is accepted", third, 0)
	holds("the key of the lost answer is refused", lost, all)
	fourth := renew(third)
	holds("the next key is accepted", fourth, 0)
	holds("the key before the last two is refused", second, all)
}

// TestTokensEndWithRights checks that an admin's join tokens become invalid as soon as the admin is removed
// or given a lower role. A server that joins with such a token does not receive the key-encryption key.
func TestTokensEndWithRights(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, nil)
	c.Submit(shop + workload("bank", "teller"))
	for name, loses := range map[string]func(){
		"removed":        func() { c.removeAdmin("eve") },
		"a viewer":       func() { c.addAdmin("eve", "viewer") },
		"another editor": func() { c.addAdmin("eve", "editor", "bank") },
		"the REST API": func() {
			if code, answer := c.rest(c.AdminPair(), "DELETE", "/v1alpha1/admins/eve", ""); code != 200 {
				t.Fatal(code, answer)
			}
		},
	} {
		eve := c.as(c.Servers[0], c.addAdmin("eve", "admin"))
		server, err := eve.CreateToken(c.ctx(), &ztv1.CreateTokenRequest{Server: true})
		c.check(err)
		web, err := eve.CreateToken(c.ctx(), &ztv1.CreateTokenRequest{Workload: "shop/web"})
		c.check(err)
		loses()
		_, csr := c.NewCSR()
		resp, err := c.node(c.Servers[0], nil).EnrolServer(c.ctx(), &ztv1.EnrolServerRequest{Token: server.Token, Server: mesh.NewID(), IntermediateCsr: csr, Format: state.Format})
		if got := c.refused(codes.PermissionDenied, err); !strings.Contains(got, "token refused") || resp.GetKeyEncryptionKey() != nil {
			t.Errorf("%s: a server that joins with the token: %q, %v", name, got, resp)
		}
		_, req := c.enrolment(web.Token, "shop/web")
		_, err = c.node(c.Servers[0], nil).Enrol(c.ctx(), req)
		c.refused(codes.PermissionDenied, err)
		list, err := c.Admin().ListTokens(c.ctx(), &ztv1.ListTokensRequest{})
		c.check(err)
		if len(list.Tokens) != 0 {
			t.Errorf("%s: tokens left: %v", name, list.Tokens)
		}
	}
}

// TestRemovedAdminsReadNoMore checks that an idle stream ends on every server when its caller is removed.
func TestRemovedAdminsReadNoMore(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 2, nil)
	revision := c.Submit(shop).Revision
	c.enrol("shop/orders") // its proxy never connects, so the receipt never becomes complete
	alice := c.addAdmin("alice", "viewer")
	silent := map[string]interface{ RecvMsg(any) error }{}
	for _, s := range c.Servers {
		ask := c.as(s, alice)
		documents, err := ask.WatchDocuments(c.ctx(), &ztv1.WatchDocumentsRequest{FromRevision: revision})
		c.check(err)
		receipt, err := ask.WatchReceipt(c.ctx(), &ztv1.WatchReceiptRequest{Revision: revision})
		c.check(err)
		_, err = receipt.Recv()
		c.check(err)
		audit, err := ask.ReadAudit(c.ctx(), &ztv1.ReadAuditRequest{Follow: true})
		c.check(err)
		silent["documents by "+s.ID()], silent["receipt by "+s.ID()], silent["audit log by "+s.ID()] = documents, receipt, audit
	}
	c.removeAdmin("alice")
	for name, stream := range silent {
		var err error
		for err == nil {
			err = stream.RecvMsg(&emptypb.Empty{})
		}
		if status.Code(err) != codes.PermissionDenied {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// TestReadsWithoutALeader checks that a server without a leader soon rejects admin reads, because it cannot
// tell which admins were removed. Only the member list remains available, and open streams are closed.
func TestReadsWithoutALeader(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, func(cfg *controlplane.Config) { cfg.StaleReads = 3 * time.Second })
	revision := c.Submit(shop).Revision
	alone := c.Others(c.Leader())[0]
	ask := c.as(alone, c.AdminPair())
	read := func() error {
		_, err := ask.ListDocuments(c.ctx(), &ztv1.ListDocumentsRequest{Stale: true})
		return err
	}
	c.Until("the server answers reads", func() bool { return read() == nil }) // a busy machine can delay heartbeats beyond StaleReads
	watch, err := ask.WatchDocuments(c.ctx(), &ztv1.WatchDocumentsRequest{FromRevision: revision})
	c.check(err)
	others := c.Others(alone)
	for _, s := range others {
		s.Stop()
	}
	c.Until("stale reads end", func() bool { return read() != nil })
	if got := c.refused(codes.Unavailable, read()); !strings.Contains(got, "--stale-reads") {
		t.Errorf("refused with %q", got)
	}
	_, err = watch.Recv()
	c.refused(codes.Unavailable, err)
	_, err = ask.ListMembers(c.ctx(), &ztv1.ListMembersRequest{Stale: true})
	c.check(err)
	for _, s := range others {
		s.Start()
	}
	c.Until("the server answers reads again", func() bool { return read() == nil })
}
