package controlplane_test

import (
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// newClockedCluster returns a single-server cluster whose clock the test can advance.
func newClockedCluster(t *testing.T) (c *cluster, ahead *atomic.Int64) {
	ahead = new(atomic.Int64)
	return newCluster(t, 1, func(cfg *controlplane.Config) {
		cfg.Now = func() time.Time { return time.Now().Add(time.Duration(ahead.Load())) }
	}), ahead
}

// problemsOf returns the problems in an error.
func problemsOf(err error) []*ztv1.Problem {
	for _, d := range status.Convert(err).Details() {
		if p, ok := d.(*ztv1.Problems); ok {
			return p.Problems
		}
	}
	return nil
}

// problemCodes returns the codes of the problems in an error.
func problemCodes(err error) (out []string) {
	for _, p := range problemsOf(err) {
		out = append(out, p.Code)
	}
	return out
}

// hasProblem reports whether an error has a problem with a code.
func hasProblem(err error, code string) bool {
	return strings.Contains(strings.Join(problemCodes(err), " "), code)
}

func blockRequest(namespace, name string, b *ztv1.Block) *ztv1.BlockRequest {
	if b.Reason == "" {
		b.Reason = "an incident"
	}
	return &ztv1.BlockRequest{Namespace: namespace, Name: name, Block: b}
}

// until returns the time d from now, truncated to seconds as in documents.
func until(d time.Duration) *timestamppb.Timestamp {
	return timestamppb.New(time.Now().Add(d).Truncate(time.Second))
}

const fileBlock = `
---
apiVersion: ztmesh.dev/v1alpha1
kind: Block
metadata: {namespace: shop, name: stop}
spec: {workloads: [web], reason: written in a file}
`

// TestBlockIsTheOperators checks that applied files cannot delete, replace or lift an operator's Block while
// it is active. After it expires, the Block behaves like any other document.
func TestBlockIsTheOperators(t *testing.T) {
	t.Parallel()
	c, ahead := newClockedCluster(t)
	c.Submit(shop)
	get := func() (*ztv1.Document, error) {
		resp, err := c.Admin().GetDocument(c.ctx(), &ztv1.GetDocumentRequest{Kind: "Block", Namespace: "shop", Name: "stop"})
		return resp.GetDocument().GetDocument(), err
	}
	web := func() *ztv1.Block { return &ztv1.Block{Workloads: []string{"web"}, Until: until(time.Hour)} }

	dry := blockRequest("shop", "stop", web())
	dry.DryRun = true
	before := c.revision()
	if resp, err := c.Admin().Block(c.ctx(), dry); err != nil || resp.Revision != before {
		t.Fatalf("a dry run: %v, %v", resp, err)
	}
	_, err := get()
	c.refused(codes.NotFound, err)

	first, err := c.Admin().Block(c.ctx(), blockRequest("shop", "stop", web()))
	c.check(err)
	doc, err := get()
	c.check(err)
	if doc.Metadata.Annotations["ztmesh.dev/managed-by"] != "operator" || doc.GetBlock().Reason != "an incident" || first.Revision <= before {
		t.Errorf("at %d: %v", first.Revision, doc)
	}
	revisions, err := c.Admin().ListRevisions(c.ctx(), &ztv1.ListRevisionsRequest{PageSize: 1})
	c.check(err)
	if r := revisions.Revisions[0]; r.Message != "an incident" || r.Who != "admin/admin" || len(r.Changes) != 1 {
		t.Errorf("revision %v", r)
	}

	// Applying files that omit the Block leaves it in place.
	if resp := c.Submit(shop); len(resp.Changes) != 0 {
		t.Errorf("reapplying unchanged files: got %v, want no changes", resp.Changes)
	}
	c.Submit(shop + workload("shop", "more"))
	_, err = get()
	c.check(err)
	for _, merge := range []bool{false, true} {
		for _, shadow := range []bool{false, true} {
			req := applyRequest(shop + fileBlock)
			req.Merge, req.Shadow = merge, shadow
			_, err = c.Admin().Apply(c.ctx(), req)
			if c.refused(codes.InvalidArgument, err); !hasProblem(err, "ZT4002") {
				t.Errorf("a Block with the same name in a file: %v", problemCodes(err))
			}
		}
	}
	// Files cannot claim to be written by an operator.
	_, err = c.Admin().Apply(c.ctx(), applyRequest(shop+strings.Replace(fileBlock, "name: stop", "name: other, annotations: {ztmesh.dev/managed-by: operator}", 1)))
	c.refused(codes.InvalidArgument, err)

	// A different Block with the same name replaces the first. Repeating the same Block changes nothing.
	again, err := c.Admin().Block(c.ctx(), blockRequest("shop", "stop", &ztv1.Block{Services: []string{"orders"}, Until: until(2 * time.Hour)}))
	c.check(err)
	same, err := c.Admin().Block(c.ctx(), blockRequest("shop", "stop", &ztv1.Block{Services: []string{"orders"}, Until: until(2 * time.Hour)}))
	c.check(err)
	if doc, err = get(); err != nil || len(doc.GetBlock().Workloads) != 0 || again.Revision <= first.Revision || same.Revision > again.Revision+1 {
		t.Errorf("replaced: %v, %v", doc, err)
	}

	// After the Block has expired, files can delete it or reuse its name.
	ahead.Store(int64(3 * time.Hour))
	c.Submit(shop + fileBlock)
	if doc, err = get(); err != nil || len(doc.Metadata.Annotations) != 0 {
		t.Errorf("the file did not replace the ended Block: %v, %v", doc, err)
	}
	_, err = c.Admin().Block(c.ctx(), blockRequest("shop", "stop", &ztv1.Block{Workloads: []string{"web"}}))
	c.refused(codes.AlreadyExists, err)
	_, err = c.Admin().Unblock(c.ctx(), &ztv1.UnblockRequest{Namespace: "shop", Name: "stop"})
	c.refused(codes.FailedPrecondition, err)
	_, err = c.Admin().Block(c.ctx(), blockRequest("shop", "short", &ztv1.Block{Workloads: []string{"web"}, Until: until(4 * time.Hour)}))
	c.check(err)
	ahead.Store(int64(5 * time.Hour))
	if resp := c.Submit(shop + fileBlock); len(resp.Changes) != 1 || resp.Changes[0].Action != "remove" || resp.Changes[0].Name != "short" {
		t.Errorf("an apply without an ended Block: %v, want it removed", resp.Changes)
	}
}

// TestBlockForGood checks that only unblock lifts a Block that has no expiration, and that a retry with the
// same idempotency key has no effect, even after the Block was lifted.
func TestBlockForGood(t *testing.T) {
	t.Parallel()
	c, ahead := newClockedCluster(t)
	c.Submit(shop)
	req := blockRequest("shop", "stop", &ztv1.Block{Workloads: []string{"web"}})
	req.IdempotencyKey = "block-1"
	first, err := c.Admin().Block(c.ctx(), req)
	c.check(err)
	ahead.Store(int64(20 * time.Hour))
	if resp := c.Submit(shop); len(resp.Changes) != 0 {
		t.Errorf("an apply: %v", resp.Changes)
	}
	lift := &ztv1.UnblockRequest{Namespace: "shop", Name: "stop", IdempotencyKey: "unblock-1"}
	lifted, err := c.Admin().Unblock(c.ctx(), lift)
	c.check(err)
	for range 2 {
		if resp, err := c.Admin().Unblock(c.ctx(), lift); err != nil || resp.Revision != lifted.Revision {
			t.Errorf("unblock again: %v, %v, want %v", resp, err, lifted)
		}
		if resp, err := c.Admin().Block(c.ctx(), req); err != nil || resp.Revision != first.Revision {
			t.Errorf("block again: %v, %v, want %v", resp, err, first)
		}
	}
	if now := c.revision(); now != lifted.Revision {
		t.Errorf("revision %d, want %d", now, lifted.Revision)
	}
	lift.IdempotencyKey = ""
	_, err = c.Admin().Unblock(c.ctx(), lift)
	c.refused(codes.NotFound, err)
	// An idempotency key cannot be reused for a different request of any kind.
	req.Block.Reason = "another"
	_, err = c.Admin().Block(c.ctx(), req)
	c.refused(codes.AlreadyExists, err)
	lift.IdempotencyKey = "block-1"
	_, err = c.Admin().Unblock(c.ctx(), lift)
	c.refused(codes.AlreadyExists, err)
	apply := applyRequest(shop + workload("shop", "new"))
	apply.IdempotencyKey = "block-1"
	_, err = c.Admin().Apply(c.ctx(), apply)
	c.refused(codes.AlreadyExists, err)
}

// TestBadBlocks checks that the Block RPC rejects every Block that would be invalid in a file.
func TestBadBlocks(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, nil)
	c.Submit(shop)
	before := c.revision()
	unknown := &ztv1.Block{Workloads: []string{"web"}, Reason: "r"}
	unknown.ProtoReflect().SetUnknown(protowire.AppendVarint(protowire.AppendTag(nil, 99, protowire.VarintType), 1))
	for what, b := range map[string]*ztv1.Block{
		"ended already":        {Workloads: []string{"web"}, Until: until(-time.Second)},
		"nothing":              {},
		"two kinds of callers": {Workloads: []string{"web"}, Namespaces: []string{"shop"}},
		"an unknown workload":  {Workloads: []string{"ghost"}},
		"an unknown service":   {Services: []string{"ghost"}},
		"an unknown provider":  {Users: &ztv1.BlockedUsers{Provider: "none", Subjects: []string{"x"}}},
		"an invalid SPIFFE ID": {SpiffeIds: []string{"spiffe://shop.example/ns/../x"}},
		"a control character":  {Workloads: []string{"web"}, Reason: "a\x00b"},
		"an escape":            {Workloads: []string{"web"}, Reason: "a\x1b[2Jb"},
		"an unknown field":     unknown,
		"an invalid end":       {Workloads: []string{"web"}, Until: &timestamppb.Timestamp{Seconds: 1 << 60}},
	} {
		_, err := c.Admin().Block(c.ctx(), blockRequest("shop", "stop", b))
		if status.Code(err) != codes.InvalidArgument {
			t.Errorf("%s: %v", what, err)
		}
	}
	for what, req := range map[string]*ztv1.BlockRequest{
		"no block":   {Namespace: "shop", Name: "stop"},
		"no reason":  {Namespace: "shop", Name: "stop", Block: &ztv1.Block{Workloads: []string{"web"}}},
		"upper case": blockRequest("shop", "Stop", &ztv1.Block{Workloads: []string{"web"}}),
		"NUL":        blockRequest("shop", "a\x00b", &ztv1.Block{Workloads: []string{"web"}}),
		"YAML":       blockRequest("shop", "x, annotations: {a: b}", &ztv1.Block{Workloads: []string{"web"}}),
	} {
		_, err := c.Admin().Block(c.ctx(), req)
		if status.Code(err) != codes.InvalidArgument {
			t.Errorf("%s: %v", what, err)
		}
	}
	if now := c.revision(); now != before {
		t.Errorf("revision %d, was %d", now, before)
	}
}

const ordersMustAnswer = `
---
apiVersion: ztmesh.dev/v1alpha1
kind: Assertion
metadata: {namespace: shop, name: safety}
spec:
  tests:
  - {as: {workload: web}, request: GET orders /7, want: allow}
`

// TestAssertionsDoNotHoldABlockUp checks that an Assertion that fails because of a Block prevents neither the
// Block nor later applies while the Block is active.
func TestAssertionsDoNotHoldABlockUp(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, nil)
	c.Submit(shop + ordersMustAnswer)
	_, err := c.Admin().Block(c.ctx(), blockRequest("shop", "stop", &ztv1.Block{Workloads: []string{"web"}}))
	c.check(err)
	can, err := c.Admin().Can(c.ctx(), &ztv1.CanRequest{Caller: "shop/web", Request: "GET orders /7"})
	c.check(err)
	if can.Allowed || can.Reason != "block:shop/stop" {
		t.Errorf("blocked: %v", can)
	}
	c.Submit(shop + ordersMustAnswer + workload("shop", "more"))
	// An apply is still rejected if the files themselves break an Assertion.
	_, err = c.Admin().Apply(c.ctx(), applyRequest(shop+ordersMustAnswer+fileBlock+"---\n"))
	if c.refused(codes.InvalidArgument, err); !hasProblem(err, "ZT") {
		t.Errorf("a Block in a file that makes a test fail: %v", err)
	}
}

// TestDeletedNames checks who may use a deleted workload's name while one of its certificates may still be
// valid. The name stays with the workload's old instances, or is tombstoned if one of them was compromised. A
// later owner of the name does not inherit those instances.
func TestDeletedNames(t *testing.T) {
	t.Parallel()
	c, ahead := newClockedCluster(t)
	safe, stolen := workload("shop", "safe"), workload("shop", "stolen")
	c.Submit(shop + safe + stolen)
	resumes, _ := c.enrol("shop/safe")
	beside, _ := c.enrol("shop/stolen")
	compromised, _ := c.enrol("shop/stolen")
	deregister := func(id string) error {
		return second(c.Admin().DeregisterInstance(c.ctx(), &ztv1.DeregisterInstanceRequest{Instance: id}))
	}
	c.check(deregister(compromised))
	expect := func(when string, resumed []string, waits bool) {
		t.Helper()
		back := applyRequest(shop + safe)
		back.DryRun = true
		if got := instances(c.apply(back).Resumed); !slices.Equal(got, resumed) {
			t.Errorf("%s: %v resume, want %v", when, got, resumed)
		}
		c.checkReserved(when, shop+stolen, waits)
	}
	c.Submit(shop)
	expect("immediately", []string{resumes}, true)
	c.Submit(shop) // other changes are still accepted
	// The name stays reserved after a restart (CVE-2022-41316).
	c.Servers[0].Stop()
	c.Servers[0].Start()
	c.Leader()
	expect("after a restart", []string{resumes}, true)
	ahead.Store(int64(2*time.Hour + 4*time.Minute)) // the default certificate lifetime of two hours, plus a margin
	expect("after the certificates have expired", []string{resumes}, true)
	// A Block reserves a name only until the certificates expire.
	c.check(second(c.Admin().Block(c.ctx(), blockRequest("shop", "stop", &ztv1.Block{Workloads: []string{"safe"}}))))
	ahead.Store(int64(2*time.Hour + 6*time.Minute))
	expect("after the margin", nil, false)
	c.Submit(shop + safe + stolen)
	for _, id := range []string{resumes, beside} {
		c.refused(codes.NotFound, deregister(id))
	}
}

// TestShorterLife checks that a shorter svidTTL applies only to certificates issued afterward. The name of a
// workload that was deleted while blocked therefore stays reserved for the previous, longer lifetime.
func TestShorterLife(t *testing.T) {
	t.Parallel()
	c, ahead := newClockedCluster(t)
	mesh := func(ttl string) string {
		return "---\napiVersion: ztmesh.dev/v1alpha1\nkind: Mesh\nmetadata: {namespace: mesh, name: mesh}\nspec: {trustDomain: shop.example, svidTTL: " + ttl + "}\n"
	}
	more := workload("shop", "more")
	c.Submit(mesh("10m"))
	ahead.Store(int64(30 * time.Hour)) // the default no longer matters
	c.Submit(mesh("1m"))
	c.Submit(shop + more)
	_, err := c.Admin().Block(c.ctx(), blockRequest("shop", "stop", &ztv1.Block{Workloads: []string{"more"}}))
	c.check(err)
	c.Submit(shop)
	_, err = c.Admin().Unblock(c.ctx(), &ztv1.UnblockRequest{Namespace: "shop", Name: "stop"})
	c.check(err)
	ahead.Store(int64(30*time.Hour + 14*time.Minute))
	c.checkReserved("after the shorter life", shop+more, true)
	ahead.Store(int64(30*time.Hour + 16*time.Minute))
	c.checkReserved("after the longer life", shop+more, false)
}

// checkReserved checks whether an apply is rejected because a name is still reserved.
func (c *cluster) checkReserved(when, yaml string, want bool) {
	c.t.Helper()
	for _, shadow := range []bool{true, false} {
		req := applyRequest(yaml)
		req.Shadow = shadow
		_, err := c.Admin().Apply(c.ctx(), req)
		if got := hasProblem(err, "ZT4001"); got != want || !want && err != nil {
			c.t.Errorf("%s, shadow %v: name reserved %v, want %v (%v)", when, shadow, got, want, err)
		}
	}
}

// TestBlockByAnyServer checks that a follower forwards a Block request and that the leader authorizes the
// caller.
func TestBlockByAnyServer(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 2, nil)
	c.Submit(shop + workload("bank", "vault"))
	ed := c.addAdmin("ed", "editor", "bank")
	for _, s := range c.Servers {
		admin, editor := c.as(s, c.AdminPair()), c.as(s, ed)
		_, err := admin.Block(c.ctx(), blockRequest("shop", "stop", &ztv1.Block{Workloads: []string{"web"}}))
		c.check(err)
		for what, err := range map[string]error{
			"block":      second(editor.Block(c.ctx(), blockRequest("shop", "other", &ztv1.Block{Workloads: []string{"web"}}))),
			"unblock":    second(editor.Unblock(c.ctx(), &ztv1.UnblockRequest{Namespace: "shop", Name: "stop"})),
			"propose":    second(editor.Apply(c.ctx(), shadowRequest(shop))),
			"end shadow": second(editor.EndShadow(c.ctx(), &ztv1.EndShadowRequest{Namespace: "shop"})),
		} {
			if status.Code(err) != codes.PermissionDenied {
				t.Errorf("%s by an editor of another namespace: %v", what, err)
			}
		}
		_, err = editor.Apply(c.ctx(), shadowRequest(workload("bank", "vault")))
		c.check(err)
		shown, err := editor.GetShadow(c.ctx(), &ztv1.GetShadowRequest{})
		c.check(err)
		if len(shown.Proposals) != 1 || shown.Proposals[0].Who != "admin/ed" || len(shown.Unreachable) != 0 {
			t.Errorf("GetShadow returned %v", shown)
		}
		_, err = editor.EndShadow(c.ctx(), &ztv1.EndShadowRequest{Namespace: "bank"})
		c.check(err)
		_, err = admin.Unblock(c.ctx(), &ztv1.UnblockRequest{Namespace: "shop", Name: "stop"})
		c.check(err)
	}
}

func second[T any](_ T, err error) error { return err }
