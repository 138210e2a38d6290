package controlplane_test

import (
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/controlplane/datadir"
	"github.com/ztmesh/ztmesh/controlplane/internal/marks"
	"github.com/ztmesh/ztmesh/internal/wire/instanceblock"
	"github.com/ztmesh/ztmesh/internal/zttest/evidence"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

func (c *cluster) blockInstance(namespace, workload, id string) (*ztv1.BlockResponse, error) {
	return c.Admin().Block(c.ctx(), &ztv1.BlockRequest{
		Namespace: namespace, Name: "stolen", Block: &ztv1.Block{Instances: []*ztv1.BlockedInstance{{Id: id, Workload: workload}}, Reason: "r"},
	})
}

func (c *cluster) mustBlockInstance(namespace, workload, id string) (revision uint64) {
	c.t.Helper()
	resp, err := c.blockInstance(namespace, workload, id)
	c.check(err)
	return resp.Revision
}

func (c *cluster) unblockInstance(namespace string) {
	c.t.Helper()
	_, err := c.Admin().Unblock(c.ctx(), &ztv1.UnblockRequest{Namespace: namespace, Name: "stolen"})
	c.check(err)
}

// TestBlockedInstanceGetsNothing uses the node key of a blocked instance, as a thief would.
func TestBlockedInstanceGetsNothing(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, nil)
	c.Submit(shop)
	stolen, sibling := c.EnrolAgent("shop/web"), c.EnrolAgent("shop/web")
	if got, want := stolen.SVID.Leaf.Subject.SerialNumber, instanceblock.Mark("shop/web", stolen.ID); got != want {
		t.Errorf("the certificate has the mark %q, want %q", got, want)
	}
	attempts := func(in *mesh.Instance) (errs []error) {
		node := c.node(c.Servers[0], in.Node)
		_, csr := c.NewCSR()
		_, renewal := node.Renew(c.ctx(), &ztv1.RenewRequest{SvidCsr: csr})
		_, jwt := node.IssueJWT(c.ctx(), &ztv1.IssueJWTRequest{Audiences: []string{"cloud"}})
		_, place := node.Place(c.ctx(), &ztv1.PlaceRequest{Zone: "elsewhere"})
		return []error{renewal, jwt, place}
	}
	_, err := c.blockInstance("shop", "shop/orders", stolen.ID)
	c.refused(codes.InvalidArgument, err)
	_, err = c.blockInstance("bank", "shop/web", stolen.ID)
	c.refused(codes.InvalidArgument, err)

	c.mustBlockInstance("shop", "shop/web", stolen.ID)
	_, leaving := c.node(c.Servers[0], stolen.Node).Deregister(c.ctx(), &ztv1.DeregisterRequest{})
	for _, err := range append(attempts(stolen), leaving) {
		if message := c.refused(codes.PermissionDenied, err); !strings.Contains(message, "blocked by shop/stolen") {
			t.Errorf("the error %q does not name the Block", message)
		}
	}
	for _, err := range attempts(sibling) {
		c.check(err)
	}
	if p := c.Proxy(stolen.ID); p.BlockedBy != "shop/stolen" || !p.Withdrawn || c.Proxy(sibling.ID).BlockedBy != "" {
		t.Errorf("the status is %v, want only one blocked instance", c.Status())
	}
	c.unblockInstance("shop")
	for _, err := range attempts(stolen) {
		c.check(err)
	}

	c.mustBlockInstance("shop", "shop/web", stolen.ID)
	_, err = c.Admin().DeregisterInstance(c.ctx(), &ztv1.DeregisterInstanceRequest{Instance: stolen.ID})
	c.check(err)
	_, again := c.enrolment(c.Token("shop/web"), "shop/web")
	again.Instance = stolen.ID
	c.refused(codes.PermissionDenied, enrolled(c.ctx(), c.node(c.Servers[0], nil), again))
}

// TestBlockedMachine checks that a machine cannot enroll again after its blocked instance has been deregistered. Only a Block in
// "mesh" keeps it out of other namespaces.
func TestBlockedMachine(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, nil)
	issuer := evidence.New(t)
	c.Submit(issuer.Fill(attested + claimsMachines))
	m, life := machine{c, issuer, c.node(c.Servers[0], nil)}, time.Hour
	enroll := func(workload, name string) (id string, err error) {
		life += time.Minute // only newer attestation data can replace that of a deregistered instance
		req := m.with(workload, "web", token(issuer.Token(map[string]any{
			"project": "shop", "compute": map[string]any{"id": name}, "exp": time.Now().Add(life).Unix(),
		})))
		return req.Instance, enrolled(c.ctx(), m.node, req)
	}
	deregister := func(id string, err error) {
		t.Helper()
		c.check(err)
		_, err = c.Admin().DeregisterInstance(c.ctx(), &ztv1.DeregisterInstanceRequest{Instance: id})
		c.check(err)
	}
	for _, namespace := range []string{"shop", "mesh"} {
		id, err := enroll("shop/web", "vm-1")
		c.check(err)
		c.mustBlockInstance(namespace, "shop/web", id)
		deregister(id, nil)
		c.mustBlockInstance(namespace, "shop/web", id) // replacing the Block must not lose the machine

		_, err = enroll("shop/web", "vm-1")
		c.refused(codes.PermissionDenied, err)
		if !strings.Contains(c.Log.String(), "the machine is blocked by "+namespace+"/stolen") {
			t.Error("the log does not name the Block")
		}
		deregister(enroll("shop/web", "vm-2"))
		if id, err := enroll("other/web", "vm-1"); namespace == "mesh" {
			c.refused(codes.PermissionDenied, err)
		} else {
			deregister(id, err)
		}
		c.unblockInstance(namespace)
	}
	deregister(enroll("shop/web", "vm-1"))
}

// TestInstanceBlockGaps checks that a receipt never completes while a certificate without a mark may be valid.
func TestInstanceBlockGaps(t *testing.T) {
	t.Parallel()
	var upgraded atomic.Bool
	c := &cluster{mesh.New(t, mesh.Config{TrustDomain: trustDomain, Format: 6, Tune: func(cfg *controlplane.Config) {
		if mesh.ExpectJoins(cfg); !upgraded.Load() {
			cfg.Format = 6
		}
	}}), t}
	restart := func() {
		c.Servers[0].Stop()
		c.Servers[0].Start()
		c.untilMember(c.Servers[0], "the server reports the new format", func(m *ztv1.Member) bool { return m.Format == state.Format })
	}
	c.Submit(shop)
	old := c.EnrolAgent("shop/orders") // it has no callees, so no proxy has to confirm its Block
	_, err := c.blockInstance("shop", "shop/orders", old.ID)
	c.refused(codes.InvalidArgument, err) // an older server cannot read the Block

	upgraded.Store(true)
	restart()
	c.Until("the server knows that it marks certificates", func() bool { return c.gapOf(c.Servers[0], c.EnrolAgent("shop/orders").ID) == "" })
	recent := c.EnrolAgent("shop/orders")
	restart()
	joined := c.Add(controlplane.JoinConfig{})
	c.WaitJoined()
	for _, s := range []*mesh.Server{c.Servers[0], joined} {
		if gap := c.gapOf(s, old.ID); !strings.Contains(gap, "a certificate from before the upgrade") {
			t.Errorf("for an instance from before the upgrade, the receipt reports %q", gap)
		}
		c.Until("the Block of an instance from after the upgrade holds", func() bool { return c.gapOf(s, recent.ID) == "" })
	}

	c.Submit(`
{apiVersion: ztmesh.dev/v1alpha1, kind: Mesh, metadata: {namespace: mesh, name: mesh},
 spec: {trustDomain: ` + trustDomain + `, spire: {server: "127.0.0.1:1", parents: [{namespace: shop, parents: ["spiffe://` + trustDomain + `/hosts/*"]}]}}}
---` + strings.Replace(shop, "spec: {serves:", `spec: {attest: {spire: {parent: "spiffe://`+trustDomain+`/hosts/1", selectors: ["unix:uid:1"]}}, serves:`, 1))
	if gap := c.gapOf(c.Servers[0], recent.ID); !strings.Contains(gap, "SPIRE") {
		t.Errorf("for a workload with a SPIRE entry, the receipt of the repeated Block reports %q", gap)
	}
	reworded, err := c.Admin().Block(c.ctx(), &ztv1.BlockRequest{
		Namespace: "shop", Name: "stolen", Block: &ztv1.Block{Instances: []*ztv1.BlockedInstance{{Id: recent.ID, Workload: "shop/orders"}}, Reason: "another"},
	})
	c.check(err)
	if gap := c.gapAt(joined, reworded.Revision); !strings.Contains(gap, "SPIRE") {
		t.Errorf("after a change of the reason, the receipt reports %q", gap)
	}
}

// TestInstanceBlockAfterRollback checks that the servers allow for the certificates that an older server has issued in between.
func TestInstanceBlockAfterRollback(t *testing.T) {
	t.Parallel()
	var format atomic.Uint32
	c := &cluster{mesh.New(t, mesh.Config{TrustDomain: trustDomain, Tune: func(cfg *controlplane.Config) { cfg.Format = format.Load() }}), t}
	c.Submit(shop)
	before := c.EnrolAgent("shop/orders")
	for _, f := range []uint32{6, state.Format} {
		format.Store(f)
		c.Servers[0].Stop()
		c.Servers[0].Start()
		c.Until("the server has noticed its format", func() bool {
			return (marks.Open(datadir.Dir(c.Servers[0].Dir).Marks(), time.Now, nil).Time() != nil) == (f == state.Format)
		})
	}
	if gap := c.gapOf(c.Servers[0], before.ID); !strings.Contains(gap, "a certificate from before the upgrade") {
		t.Errorf("after a rollback, the receipt reports %q", gap)
	}
}

// gapOf blocks an instance of shop/orders, and returns the reason why the Block does not hold according to a server, or "".
func (c *cluster) gapOf(s *mesh.Server, id string) string {
	c.t.Helper()
	return c.gapAt(s, c.mustBlockInstance("shop", "shop/orders", id))
}

func (c *cluster) gapAt(s *mesh.Server, revision uint64) string {
	c.t.Helper()
	watch, err := c.as(s, c.AdminPair()).WatchReceipt(c.ctx(), &ztv1.WatchReceiptRequest{Revision: revision})
	c.check(err)
	r, err := watch.Recv()
	c.check(err)
	for _, p := range r.Proxies {
		for _, n := range p.Nacks {
			if n.TypeUrl == instanceblock.NackType && n.Resource == "shop/orders" && !r.Complete {
				return n.Message
			}
		}
	}
	return ""
}
