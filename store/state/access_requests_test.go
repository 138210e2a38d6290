package state_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

const (
	pending  = logv1.AccessState_ACCESS_STATE_PENDING
	approved = logv1.AccessState_ACCESS_STATE_APPROVED
)

// request returns an entry that requests one hour of access. The request stays pending for a day.
func (c *cluster) request(id, grant string, by *logv1.Person) *logv1.Entry {
	return &logv1.Entry{Who: state.Who(by), Op: &logv1.Entry_RequestAccess{RequestAccess: &logv1.RequestAccess{Request: &logv1.AccessRequest{
		Id: id, Grant: grant, GrantHash: c.s.GrantHash(grant), Gateway: public, Requester: by, Reason: "Störung \"7\"\n",
		Duration: durationpb.New(time.Hour), Until: c.in(24 * time.Hour),
	}}}}
}

// approve returns an entry that approves a request in the namespace shop. The copy is named after the request.
func (c *cluster) approve(id string, by *logv1.Person) *logv1.Entry {
	e := c.put(doc("Grant", "shop", id, "copy"))
	e.GetApply().Access = &logv1.AccessDecision{Id: id, From: pending, To: approved, By: by, Copy: id, Until: c.in(time.Hour)}
	return e
}

func (c *cluster) revoke(id string) *logv1.Entry {
	e := c.remove(key("Grant", "shop", id))
	e.GetApply().Access = &logv1.AccessDecision{Id: id, From: approved, To: logv1.AccessState_ACCESS_STATE_REVOKED}
	return e
}

func deny(id string) *logv1.Entry {
	return &logv1.Entry{Op: &logv1.Entry_DecideAccess{DecideAccess: &logv1.AccessDecision{
		Id: id, From: pending, To: logv1.AccessState_ACCESS_STATE_DENIED, By: ben, Comment: "not today",
	}}}
}

// hasRequests compares the stored states of all requests with a list such as "a=pending b=denied".
func (c *cluster) hasRequests(want string) {
	c.t.Helper()
	var got []string
	for r := range c.s.AccessRequests("") {
		got = append(got, r.Id+"="+state.AccessStateName(r.State))
	}
	if strings.Join(got, " ") != want {
		c.t.Errorf("the requests are %v, want %s", got, want)
	}
}

func TestAccessAudit(t *testing.T) {
	c := withGateways(t)
	const about = `: grant shop/dba for user:corp/4711 (anna@corp.example), duration 1h0m0s, reason "Störung \"7\" "`
	check := func(e *logv1.Entry, want string) {
		t.Helper()
		if a := c.must(e).Audit.Record; a.Detail != want || a.Resources[0].Kind != state.AuditAccessRequest || !slices.Equal(a.Namespaces, []string{"shop"}) {
			t.Errorf("the record is %v, want the detail %s", a, want)
		}
	}
	check(c.request("a", "shop/dba", anna), "requested"+about)
	check(c.approve("a", ben), "approved by user:corp/ben until 2026-01-01T01:00:03Z"+about)
	check(c.revoke("a"), "revoked by spiffe://control.shop.example/admin/root"+about)
	c.must(c.request("b", "shop/dba", anna))
	check(deny("b"), "denied by user:corp/ben"+about+`, comment "not today"`)
	if got := c.s.AccessRequest("a").GetApprover(); !state.SamePerson(got, ben) {
		t.Errorf("after the revocation, the approver is %v", got)
	}

	long := c.request("c", "shop/dba", anna)
	long.GetRequestAccess().Request.Reason = strings.Repeat("x", state.MaxAccessText)
	if a := c.must(long).Audit.Record; !strings.Contains(a.Detail, long.GetRequestAccess().Request.Reason) {
		t.Errorf("the reason is truncated in %s", a.Detail)
	}
}

func TestAccessDecisionsAreAtomic(t *testing.T) {
	c := withGateways(t)
	c.must(c.request("a", "shop/dba", anna))
	if r := c.must(c.request("a", "shop/dba", anna)); !r.Replayed {
		t.Error("a retried request was not recognized")
	}
	c.rejects("the ID of another person's request", c.request("a", "shop/dba", ben), state.ErrExists)
	c.rejects("an unknown grant", c.request("b", "shop/none", ben), state.ErrNotFound)
	c.rejects("an unknown request", c.approve("b", ben), state.ErrNotFound)
	c.rejects("one's own request", c.approve("a", &logv1.Person{Provider: "corp", Subject: "4711", Name: "another name"}), state.ErrInvalid)
	c.rejects("no approver", c.approve("a", nil), state.ErrInvalid)
	c.rejects("revoking the copy of a pending request", c.revoke("a"), state.ErrRequestChanged)
	changed := func(e *logv1.Entry, change func(*logv1.Apply)) *logv1.Entry {
		change(e.GetApply())
		return e
	}
	c.rejects("no copy", changed(c.approve("a", ben), func(op *logv1.Apply) { op.Puts = nil }), state.ErrInvalid)
	c.rejects("too long", changed(c.approve("a", ben), func(op *logv1.Apply) { op.Access.Until = c.in(2 * time.Hour) }), state.ErrInvalid)
	c.rejects("a copy that replaces another grant", changed(c.approve("a", ben), func(op *logv1.Apply) {
		op.Puts[0].Key.Name, op.Access.Copy = "ops", "ops"
	}), state.ErrInvalid)
	c.rejects("a grant that changes with the approval", changed(c.approve("a", ben), func(op *logv1.Apply) {
		op.Puts = append(op.Puts, doc("Grant", "shop", "dba", "2"))
	}), state.ErrRequestChanged)
	alone := &logv1.Entry{Op: &logv1.Entry_DecideAccess{DecideAccess: c.approve("a", ben).GetApply().Access}}
	c.rejects("an approval without an Apply", alone, state.ErrInvalid)

	c.must(c.approve("a", ben))
	c.rejects("a second approval", c.approve("a", ben), state.ErrRequestChanged)
	c.rejects("a denial after the approval", deny("a"), state.ErrRequestChanged)
	c.rejects("a revocation that keeps the copy", changed(c.revoke("a"), func(op *logv1.Apply) { op.Deletes = nil }), state.ErrInvalid)

	c.must(c.request("b", "shop/dba", anna))
	late := c.approve("b", ben)
	c.must(deny("b"))
	c.rejects("an approval after the denial", late, state.ErrRequestChanged)

	c.must(c.request("c", "shop/dba", anna))
	c.now = c.now.Add(24 * time.Hour)
	c.rejects("an approval after the expiration, in an idle cluster", c.approve("c", ben), state.ErrRequestChanged)
}

func TestRequestsFollowGrants(t *testing.T) {
	c := withGateways(t)
	for _, id := range []string{"a", "b", "c", "d"} {
		c.must(c.request(id, "shop/dba", anna))
	}
	for _, id := range []string{"a", "b", "c"} {
		c.must(c.approve(id, ben))
	}
	c.must(c.request("e", "shop/ops", anna))
	c.must(c.request("f", "wiki/dba", anna))
	c.must(c.put(doc("Grant", "shop", "dba", "1")))
	c.must(c.remove(key("Grant", "shop", "a")))
	c.hasRequests("a=revoked b=approved c=approved d=pending e=pending f=pending")

	late, edit := c.request("g", "shop/dba", anna), c.put(doc("Grant", "shop", "dba", "2"))
	edit.GetApply().Deletes = []*logv1.Key{key("Grant", "shop", "b")}
	if r := c.must(edit); !slices.Equal(r.Changed.AccessRequests, []string{"b", "d"}) || r.Audit.Record.ResourcesTotal != 4 {
		t.Errorf("the edit changed %+v, with the record %v", r.Changed, r.Audit.Record)
	}
	c.rejects("a request for the previous grant", late, state.ErrRevalidate)
	c.must(c.remove(key("Grant", "shop", "ops")))
	c.hasRequests("a=revoked b=expired c=approved d=expired e=expired f=pending")

	c.now = c.now.Add(time.Hour)
	c.must(c.remove(key("Grant", "shop", "c"))) // the access has expired, so this is no revocation
	c.after(state.AccessRequestAge - 2*time.Hour)
	c.hasRequests("a=revoked b=expired c=expired d=expired e=expired f=expired")
	c.after(3 * time.Hour)
	c.hasRequests("f=expired")
}

func TestAccessRequestLimits(t *testing.T) {
	c := withGateways(t)
	person := func(i int) *logv1.Person {
		return &logv1.Person{Provider: "corp", Subject: fmt.Sprint(i / state.MaxPendingPerRequester)}
	}
	for i := range state.MaxPendingRequests {
		if i == state.MaxPendingPerRequester {
			c.rejects("the requester's limit", c.request("x", "shop/ops", person(0)), state.ErrTooManyRequests)
		}
		c.must(c.request(fmt.Sprint(i), "shop/dba", person(i)))
	}
	c.rejects("the namespace's limit", c.request("x", "shop/ops", anna), state.ErrTooManyRequests)
	c.must(c.request("elsewhere", "wiki/dba", person(0)))

	c.must(deny("7"))
	c.must(c.put(doc("Grant", "shop", "dba", "2")))
	for i := state.MaxPendingRequests; i <= state.MaxAccessRequests; i++ {
		c.must(c.request(fmt.Sprint(i), "shop/dba", anna))
		c.must(deny(fmt.Sprint(i)))
	}
	if n := len(slices.Collect(c.s.AccessRequests("shop"))); n != state.MaxAccessRequests || c.s.AccessRequest("7") != nil {
		t.Errorf("the namespace has %d requests, and the first one to finish is %v", n, c.s.AccessRequest("7"))
	}
}
