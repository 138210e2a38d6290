package controlplane_test

import (
	"crypto/x509"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/controlplane/refusals"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
	"github.com/ztmesh/ztmesh/xds"
)

// TestLaggingFollowerAcceptsNewCredentials presents each credential to a follower as soon as the leader has issued it.
// The follower learns of the newest commit at least 300 ms late.
func TestLaggingFollowerAcceptsNewCredentials(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 2, func(cfg *controlplane.Config) { cfg.Timing.Commit = 300 * time.Millisecond })
	c.Submit(shop)
	leader := c.Leader()
	follower := c.Others(leader)[0]
	// The calls run concurrently, because the first one would otherwise catch up for the others.
	accepted := func(who string, calls map[string]func() error) {
		var wg sync.WaitGroup
		for what, call := range calls {
			wg.Go(func() {
				if err := call(); err != nil {
					t.Errorf("%s, %s: %v", who, what, err)
				}
			})
		}
		wg.Wait()
	}

	for _, who := range []string{"a new admin", "an admin with a new key"} {
		admin := c.addAdmin("alice", "admin")
		accepted(who, map[string]func() error{
			"a unary call": func() error {
				return errorOf(c.as(follower, admin).GetServerInfo(c.ctx(), &ztv1.GetServerInfoRequest{}))
			},
			"a stream": func() error {
				stream, err := c.as(follower, admin).ReadAudit(c.ctx(), &ztv1.ReadAuditRequest{})
				if err != nil {
					return err
				}
				return errorOf(stream.Recv())
			},
			"REST": func() error {
				if code, body := c.restAt(follower, admin, "GET", "/v1alpha1/admins?stale=true", ""); code != 200 {
					return fmt.Errorf("status %d: %v", code, body)
				}
				return nil
			},
			"a large apply": func() error {
				padding := strings.Repeat("# "+strings.Repeat("x", 100)+"\n", 6000)
				req := applyRequest(shop + padding + workload("shop", "more") + padding)
				req.DryRun = true
				return errorOf(c.as(follower, admin).Apply(c.ctx(), req))
			},
		})
	}

	id, node := c.enrol("shop/web")
	asInstance := map[string]func() error{
		"a renewal": func() error {
			csr, err := identity.NewCSR(node.Key)
			if err != nil {
				return err
			}
			return errorOf(c.node(follower, node).Renew(c.ctx(), &ztv1.RenewRequest{NodeCsr: csr}))
		},
		"xDS": func() error { return ads(c, follower, node, id, xds.SVIDSecret) },
	}
	accepted("a new instance", asInstance)
	key, csr := c.NewCSR()
	renewed, err := c.node(leader, node).Renew(c.ctx(), &ztv1.RenewRequest{NodeCsr: csr})
	c.check(err)
	node = c.NewKeyPair(key, renewed.Certificates.NodeChain)
	accepted("an instance with a new key", asInstance)

	conn := c.Dial(follower.Addresses().Cluster, c.enrollServer(leader))
	if _, err := ztv1.NewPeerServiceClient(conn).GetReport(c.ctx(), &ztv1.GetReportRequest{}); err != nil {
		t.Errorf("a new server: %v", err)
	}
}

// enrollServer redeems a join token for a server that never starts, and returns that server's credential.
func (c *cluster) enrollServer(at *mesh.Server) *identity.KeyPair {
	c.t.Helper()
	id := mesh.NewID()
	key, csr := c.NewCSR()
	resp, err := c.node(at, nil).EnrolServer(c.ctx(), &ztv1.EnrolServerRequest{Token: c.Token(""), Server: id, IntermediateCsr: csr, Format: state.Format})
	c.check(err)
	intermediate, err := x509.ParseCertificate(resp.Intermediate)
	c.check(err)
	by, err := identity.NewKeyPair(key, []*x509.Certificate{intermediate})
	c.check(err)
	a, err := identity.NewAuthority(c.Roots()[0], by, id, identity.Signing{Now: time.Now, Log: func(identity.Issuance) error { return nil }})
	c.check(err)
	pair, err := a.MakeServer()
	c.check(err)
	return pair
}

// TestFollowerRejectsRemovedCallers checks that a follower's rejection is final and costs no log entry while there is a
// leader. Without a leader, the follower must tell the callers to try another server, and must still log them.
func TestFollowerRejectsRemovedCallers(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, func(cfg *controlplane.Config) {
		mesh.ExpectJoins(cfg)
		cfg.StaleReads, cfg.AnchorEvery = time.Hour, time.Hour
	})
	leader, follower := c.Servers[0], c.Add(controlplane.JoinConfig{Replica: true}) // a voter would take over from the leader
	c.WaitJoined()
	c.Submit(shop)
	admin := c.addAdmin("alice", "viewer")
	id, node := c.enrol("shop/web")
	c.removeAdmin("alice")
	c.check(errorOf(c.Admin().DeregisterInstance(c.ctx(), &ztv1.DeregisterInstanceRequest{Instance: id})))
	const applied = "zt_store_applied_index"
	newest := leader.Metric(applied)
	c.Until("the follower has applied the removals", func() bool { return follower.Metric(applied) >= newest })
	rejected := func(want codes.Code) {
		t.Helper()
		c.refused(want, errorOf(c.as(follower, admin).GetServerInfo(c.ctx(), &ztv1.GetServerInfoRequest{})))
		c.refused(want, errorOf(c.node(follower, node).Renew(c.ctx(), &ztv1.RenewRequest{})))
		c.refused(want, ads(c, follower, node, id, ""))
	}
	rejected(codes.PermissionDenied)
	if got := leader.Metric(applied); got != newest {
		t.Errorf("the leader's index rose from %v to %v", newest, got)
	}

	leader.Stop()
	c.check(errorOf(follower.Admin().GetServerInfo(c.ctx(), &ztv1.GetServerInfoRequest{}))) // a known caller is still served
	rejected(codes.Unavailable)
	if logged := refusalsOf(c, follower); !slices.ContainsFunc(logged, func(r refusals.Record) bool {
		return strings.HasSuffix(r.Who, "admin/alice") && r.Code == codes.Unavailable.String()
	}) {
		t.Errorf("the call without a leader is not logged: %+v", logged)
	}
}

// TestFollowerAcceptsLeaderThatJoinedDuringOutage restarts a server whose state has no record of the leader. Only the
// leader can send that record.
func TestFollowerAcceptsLeaderThatJoinedDuringOutage(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, nil)
	absent := c.Others(c.Leader())[0]
	absent.Stop()
	joined := c.Add(controlplane.JoinConfig{})
	c.untilMember(joined, "the new server is up to date", upToDate)
	mesh.Retry(c.Mesh, "a promotion", func() (*ztv1.PromoteMemberResponse, error) {
		return c.Leader().Admin().PromoteMember(c.ctx(), &ztv1.PromoteMemberRequest{Id: joined.ID()})
	})
	c.Until("the new server leads", func() bool {
		_, _ = c.Leader().Admin().TransferLeadership(c.ctx(), &ztv1.TransferLeadershipRequest{Id: joined.ID()})
		return c.Leader() == joined
	})

	absent.Start()
	c.WaitJoined()
	c.Apply(shop) // waits for every running server
}
