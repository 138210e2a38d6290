package controlplane_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// documents returns all stored documents as one string.
func (c *cluster) documents() string {
	c.t.Helper()
	resp, err := c.Admin().ListDocuments(c.ctx(), &ztv1.ListDocumentsRequest{})
	c.check(err)
	var out strings.Builder
	for _, d := range resp.Documents {
		b, err := proto.MarshalOptions{Deterministic: true}.Marshal(d.Document)
		c.check(err)
		fmt.Fprintf(&out, "%s %s/%s %x\n", d.Document.Kind, d.Document.Metadata.Namespace, d.Document.Metadata.Name, b)
	}
	return out.String()
}

// TestRollback checks that a rollback restores the old documents in a new revision, which is recorded like
// any other, and that it does not overwrite newer changes which the caller has not seen.
func TestRollback(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, nil)
	c.Submit(shop + workload("bank", "vault"))
	then, was := c.revision(), c.documents()
	c.Submit(strings.ReplaceAll(shop, "GET", "POST"))
	c.Submit(strings.ReplaceAll(workload("bank", "vault"), "{}", "{serves: [{name: raw, port: 9000, protocol: tcp}]}"))
	between := c.documents()
	roll := func(r *ztv1.RollbackRequest) (*ztv1.RollbackResponse, error) { return c.Admin().Rollback(c.ctx(), r) }

	dry, err := roll(&ztv1.RollbackRequest{Revision: then, DryRun: true})
	c.check(err)
	if len(dry.Changes) != 2 || len(dry.Bases) != 2 || c.documents() != between {
		t.Errorf("a dry run: %v", dry)
	}
	// Roll back one namespace while another one changes.
	one, err := roll(&ztv1.RollbackRequest{Revision: then, Namespaces: []string{"shop"}, IdempotencyKey: "k"})
	c.check(err)
	if len(one.Changes) != 1 || one.Changes[0].Namespace != "shop" || one.Revision <= dry.Revision {
		t.Errorf("a rollback of one namespace: %v", one)
	}
	_, err = roll(&ztv1.RollbackRequest{Revision: then, Bases: dry.Bases})
	c.refused(codes.Aborted, err)
	c.Submit(workload("team", "new"))
	_, err = roll(&ztv1.RollbackRequest{Revision: then, Bases: map[string]uint64{"shop": one.Revision, "bank": dry.Bases["bank"]}})
	c.refused(codes.Aborted, err)
	all, err := roll(&ztv1.RollbackRequest{Revision: then})
	c.check(err)
	if got := c.documents(); got != was {
		t.Errorf("rolled back to:\n%s\nwant:\n%s", got, was)
	}
	if len(all.Changes) != 2 { // bank/vault changes, team/new is removed
		t.Errorf("a rollback of all namespaces: %v", all)
	}
	// A second rollback undoes the first, and a request with an idempotency key takes effect only once.
	_, err = roll(&ztv1.RollbackRequest{Revision: dry.Revision})
	c.check(err)
	if got := c.documents(); got != between {
		t.Errorf("the rollback was not undone:\n%s\nwant:\n%s", got, between)
	}
	again, err := roll(&ztv1.RollbackRequest{Revision: then, Namespaces: []string{"shop"}, IdempotencyKey: "k"})
	c.check(err)
	if again.Revision != one.Revision || c.documents() != between {
		t.Errorf("a retry made revision %d, not %d", again.Revision, one.Revision)
	}
	_, err = roll(&ztv1.RollbackRequest{Revision: then, IdempotencyKey: "k"})
	c.refused(codes.AlreadyExists, err)

	audit, err := c.Admin().ListAudit(c.ctx(), &ztv1.ListAuditRequest{Revision: one.Revision})
	c.check(err)
	if len(audit.Records) != 1 || !strings.HasSuffix(audit.Records[0].Method, "/Rollback") || !strings.HasSuffix(audit.Records[0].Who, "/admin/admin") {
		t.Errorf("audit records: %v", audit.Records)
	}
	revisions, err := c.Admin().ListRevisions(c.ctx(), &ztv1.ListRevisionsRequest{Before: one.Revision + 1, PageSize: 1})
	c.check(err)
	if r := revisions.Revisions[0]; r.Message != fmt.Sprintf("rollback to revision %d", then) {
		t.Errorf("the newest revision is %v", r)
	}
	_, err = roll(&ztv1.RollbackRequest{Revision: 1})
	c.refused(codes.OutOfRange, err)
	_, err = roll(&ztv1.RollbackRequest{Revision: 1 << 60})
	c.refused(codes.NotFound, err)
	if code, answer := c.rest(c.AdminPair(), "POST", fmt.Sprintf("/v1alpha1/revisions/%d/rollback", then), `{"dryRun":true}`); code != 200 || len(answer["changes"].([]any)) != 2 {
		t.Errorf("REST: %d %v", code, answer)
	}
}

// TestRollbackIsNoWayAround checks that a rollback is rejected whenever an apply of the same documents would
// be rejected.
func TestRollbackIsNoWayAround(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, nil)
	const assertion = `---
apiVersion: ztmesh.dev/v1alpha1
kind: Assertion
metadata: {namespace: mesh, name: nobody-posts}
spec: {tests: [{as: {workload: shop/web}, request: POST shop/orders /, want: deny}]}
`
	c.Submit(strings.ReplaceAll(shop, "GET", "POST"))
	open := c.revision()
	c.Submit(shop + workload("shop", "old") + workload("bank", "vault"))
	both := c.revision()
	stolen, _ := c.enrol("shop/old")
	_, err := c.Admin().DeregisterInstance(c.ctx(), &ztv1.DeregisterInstanceRequest{Instance: stolen})
	c.check(err)
	c.Submit(shop + workload("bank", "vault") + assertion)
	safe := c.documents()
	_, err = c.Admin().Rollback(c.ctx(), &ztv1.RollbackRequest{Revision: open, Namespaces: []string{"shop"}})
	if message := c.refused(codes.InvalidArgument, err); message != "1 problem; nothing was applied" {
		t.Errorf("a rollback that makes an assertion fail: %s", message)
	}

	ed := c.as(c.Servers[0], c.addAdmin("ed", "editor", "shop"))
	_, err = ed.Rollback(c.ctx(), &ztv1.RollbackRequest{Revision: both, Namespaces: []string{"bank"}})
	c.refused(codes.PermissionDenied, err)
	_, err = ed.Rollback(c.ctx(), &ztv1.RollbackRequest{Revision: both, DryRun: true})
	if message := c.refused(codes.PermissionDenied, err); !strings.Contains(message, "namespace mesh") {
		t.Errorf("a rollback of other editors' namespaces: %s", message)
	}
	if c.documents() != safe {
		t.Error("something was rolled back")
	}
	// A Block stays active, and a workload's name stays reserved while a deregistered instance's certificate
	// is valid.
	_, err = c.Admin().Block(c.ctx(), &ztv1.BlockRequest{Namespace: "shop", Name: "web", Block: &ztv1.Block{
		Workloads: []string{"web"}, Reason: "stolen key",
	}})
	c.check(err)
	c.Submit(shop)
	_, err = ed.Rollback(c.ctx(), &ztv1.RollbackRequest{Revision: both, Namespaces: []string{"shop"}})
	c.refused(codes.InvalidArgument, err) // ZT4001
	blocked := c.revision()
	c.Submit(strings.ReplaceAll(shop, "GET", "HEAD"))
	_, err = ed.Rollback(c.ctx(), &ztv1.RollbackRequest{Revision: blocked, Namespaces: []string{"shop"}})
	c.check(err)
	_, err = c.Admin().GetDocument(c.ctx(), &ztv1.GetDocumentRequest{Kind: "Block", Namespace: "shop", Name: "web"})
	c.check(err)
	_, err = c.Admin().Unblock(c.ctx(), &ztv1.UnblockRequest{Namespace: "shop", Name: "web"})
	c.check(err)
	_, err = ed.Rollback(c.ctx(), &ztv1.RollbackRequest{Revision: blocked, Namespaces: []string{"shop"}})
	c.check(err)
	if _, err = c.Admin().GetDocument(c.ctx(), &ztv1.GetDocumentRequest{Kind: "Block", Namespace: "shop", Name: "web"}); err == nil {
		t.Error("the rollback restored the Block")
	}
}

// withoutOrders is the shop spec without the orders workload.
var withoutOrders = strings.Split(shop, "---\n")[0]

// instances returns the sorted IDs of the given instances.
func instances[I interface{ GetInstance() string }](all []I) (out []string) {
	for _, i := range all {
		out = append(out, i.GetInstance())
	}
	return slices.Sorted(slices.Values(out))
}

// TestUndoARemoval checks that the instances of a removed workload lose access, and regain it with the same
// keys when the workload is restored.
func TestUndoARemoval(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, nil)
	c.Submit(shop)
	was := c.revision()
	both := []*mesh.Instance{c.Enrol("shop/orders"), c.Enrol("shop/orders")}
	ids := []string{both[0].ID, both[1].ID}
	slices.Sort(ids)
	unused := c.Token("shop/orders")
	removed := c.Submit(withoutOrders)
	if got := instances(removed.Removed); !slices.Equal(got, ids) || removed.Removed[0].ResumesUntil == nil {
		t.Errorf("removed: %v", removed.Removed)
	}
	for _, i := range both {
		if err := i.Renew(c.Servers[0]); status.Code(err) != codes.PermissionDenied || !strings.Contains(err.Error(), "workload shop/orders was removed") {
			t.Errorf("renewal by an instance of the removed workload: %v", err)
		}
	}
	dry := applyRequest(shop)
	dry.DryRun = true
	plan, err := c.Admin().Apply(c.ctx(), dry)
	c.check(err)
	req := applyRequest(shop)
	req.IdempotencyKey = "back"
	for _, resp := range []*ztv1.ApplyResponse{plan, c.apply(req), c.apply(req)} { // the last is a retry
		if got := instances(resp.Resumed); !slices.Equal(got, ids) || len(resp.Affected) != 2 {
			t.Errorf("resumed: %v, affected %v", got, resp.Affected)
		}
	}
	for _, i := range both {
		c.check(i.Renew(c.Servers[0]))
	}
	_, enrol := c.enrolment(unused, "shop/orders")
	_, err = c.node(c.Servers[0], nil).Enrol(c.ctx(), enrol)
	c.refused(codes.PermissionDenied, err) // removing a workload invalidates its join tokens

	c.Submit(withoutOrders)
	back, err := c.Admin().Rollback(c.ctx(), &ztv1.RollbackRequest{Revision: was})
	c.check(err)
	if got := instances(back.Resumed); !slices.Equal(got, ids) {
		t.Errorf("resumed by the rollback: %v", got)
	}
	for _, i := range both {
		c.check(i.Renew(c.Servers[0]))
	}
}

func (c *cluster) apply(req *ztv1.ApplyRequest) *ztv1.ApplyResponse {
	c.t.Helper()
	resp, err := c.Admin().Apply(c.ctx(), req)
	c.check(err)
	return resp
}

// TestACompromisedNameStaysClosed checks that an instance that an admin has deregistered or blocked is not
// restored with its workload, and that the workload's name is tombstoned while one of the instance's
// certificates is valid.
func TestACompromisedNameStaysClosed(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, nil)
	remove := func(string) { c.Submit(withoutOrders) }
	deregister := func(id string) {
		_, err := c.Admin().DeregisterInstance(c.ctx(), &ztv1.DeregisterInstanceRequest{Instance: id})
		c.check(err)
	}
	var leave func(string)
	block := func(string) {
		_, err := c.Admin().Block(c.ctx(), &ztv1.BlockRequest{Namespace: "shop", Name: "orders", Block: &ztv1.Block{
			Workloads: []string{"orders"}, Reason: "stolen key",
		}})
		c.check(err)
	}
	unblock := func(string) {
		_, err := c.Admin().Unblock(c.ctx(), &ztv1.UnblockRequest{Namespace: "shop", Name: "orders"})
		c.check(err)
	}
	stolen := func(id string) { // an attacker with a stolen key deregisters the instance before an admin does
		leave(id)
		_, err := c.Admin().DeregisterInstance(c.ctx(), &ztv1.DeregisterInstanceRequest{Instance: id})
		if status.Code(err) != codes.NotFound || !strings.Contains(err.Error(), "block the workload before you remove the workload") {
			t.Errorf("deregistered after it has left: %v", err)
		}
	}
	for i, tt := range []struct {
		name  string
		steps []func(string)
		says  string // why the name is tombstoned, with %s for the instance; empty if the name is free
	}{
		{"removed", []func(string){remove}, ""},
		{"removed twice", []func(string){remove, func(string) { c.Submit(shop) }, remove}, ""},
		{"gone by itself", []func(string){func(id string) { leave(id) }, remove}, ""},
		{"blocked and unblocked before", []func(string){block, unblock, remove}, ""},
		{"blocked and unblocked after", []func(string){remove, block, unblock}, ""},
		{"blocked after", []func(string){remove, block}, "shop/orders is blocked by shop/orders, and the certificate of its instance %s may be valid until 2"},
		{"deregistered before", []func(string){deregister, remove}, "instance %s of shop/orders was deregistered, and its certificate may be valid until 2"},
		{"deregistered after", []func(string){remove, deregister}, "instance %s of shop/orders was deregistered, and its certificate may be valid until 2"},
		{"gone by itself, and blocked", []func(string){stolen, block, remove, unblock}, "shop/orders was removed while it was blocked, and its certificates may be valid until 2"},
		{"blocked before", []func(string){block, remove, unblock}, "shop/orders was removed while it was blocked, and the certificate of its instance %s may be valid until 2"},
	} {
		if i > 0 { // each case has its own cluster
			c = newCluster(t, 1, nil)
		}
		c.Submit(shop)
		in := c.Enrol("shop/orders")
		leave = func(string) {
			_, err := c.node(c.Servers[0], in.Node).Deregister(c.ctx(), &ztv1.DeregisterRequest{})
			c.check(err)
		}
		for _, step := range tt.steps {
			step(in.ID)
		}
		_, err := c.Admin().Apply(c.ctx(), applyRequest(shop))
		if tt.says == "" {
			if err != nil {
				t.Errorf("%s: %v", tt.name, err)
			}
			continue
		}
		details := fmt.Sprint(status.Convert(err).Details())
		if want := strings.ReplaceAll(tt.says, "%s", in.ID); status.Code(err) != codes.InvalidArgument || !strings.Contains(details, want) {
			t.Errorf("%s: %v %s, want %s", tt.name, err, details, want)
		}
	}
}
