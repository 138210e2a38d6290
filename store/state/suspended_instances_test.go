package state_test

import (
	"errors"
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// suspends returns an Apply entry that deletes workloads and suspends their instances.
func (c *cluster) suspends(names ...*logv1.Retired) *logv1.Entry {
	e := c.deletes(names...)
	e.GetApply().Retired, e.GetApply().Suspended = nil, names
	return e
}

// deregister returns an entry that removes an instance, and keeps the name of its workload from being reused
// for d.
func (c *cluster) deregister(instance string, d time.Duration) *logv1.Entry {
	return &logv1.Entry{Op: &logv1.Entry_Deregister{Deregister: &logv1.Deregister{
		Instance: instance, CertificateUntil: timestamppb.New(c.s.When().Add(d)),
	}}}
}

// enrolled returns a cluster with two instances, one of which is leaving, and an unused token.
func enrolled(t testing.TB) *cluster {
	c := newCluster(t)
	c.must(c.put(doc("Workload", "shop", "web", "w"), doc("Workload", "shop", "db", "d")))
	for _, id := range []string{"i1", "i2"} {
		c.must(c.token(id, "shop/web"))
		c.must(redeem(id, id, "shop/web"))
	}
	c.must(setState("i2", logv1.InstanceState_INSTANCE_STATE_LEAVING))
	c.must(c.token("unused", "shop/web"))
	return c
}

// sampleSuspended returns a cluster with suspended instances, and with names that are tombstoned because of a
// deregistered instance and a Block.
func sampleSuspended(t testing.TB) *cluster {
	c := enrolled(t)
	c.must(c.token("d1", "shop/db"))
	c.must(redeem("d1", "d1", "shop/db"))
	c.must(c.deregister("d1", time.Hour))
	blocked := c.retired("shop/db", 2*time.Hour)
	blocked.Blocked = true
	e := c.deletes(blocked, c.retired("shop/web", time.Hour))
	e.GetApply().Retired, e.GetApply().Suspended = e.GetApply().Retired[:1], e.GetApply().Retired[1:]
	c.must(e)
	c.must(c.deregister("i2", time.Hour))
	return c
}

// ids returns the enrolled and the suspended instances of a workload.
func ids(s *state.State, workload string) (enrolled, suspended []string) {
	for in := range s.InstancesOf(workload) {
		enrolled = append(enrolled, in.GetId())
	}
	for in := range s.SuspendedOf(workload) {
		suspended = append(suspended, in.GetId())
	}
	return enrolled, suspended
}

// TestResume checks that instances are suspended when their workload is deleted, and resume when it exists
// again.
func TestResume(t *testing.T) {
	c := enrolled(t)
	r := c.must(c.suspends(c.retired("shop/web", time.Hour)))
	both := []string{"i1", "i2"}
	if enrolled, suspended := ids(c.s, "shop/web"); enrolled != nil || !slices.Equal(suspended, both) || !slices.Equal(r.Changed.InstanceIDs, both) {
		t.Errorf("deleted workload: enrolled %v, suspended %v, reported %v",
			enrolled, suspended, r.Changed.InstanceIDs)
	}
	for name, e := range map[string]*logv1.Entry{
		"renews":       {Op: &logv1.Entry_RenewKey{RenewKey: &logv1.RenewKey{Instance: "i1", From: hashOf("i1"), To: hashOf("k")}}},
		"moves":        {Op: &logv1.Entry_Place{Place: &logv1.Place{Instance: "i1", Zone: "z"}}},
		"serves":       setState("i1", logv1.InstanceState_INSTANCE_STATE_SERVING),
		"enrols":       redeem("unused", "i3", "shop/web"),
		"enrols again": redeem("i1", "i1", "shop/web"),
	} {
		if r := c.apply(e); r.Err == nil {
			t.Errorf("%s while the workload is deleted: want an error", name)
		}
	}
	if _, ok := c.s.Retired("shop/web"); ok {
		t.Error("the name is retired")
	}
	r = c.must(c.put(doc("Workload", "shop", "web", "other")))
	if enrolled, suspended := ids(c.s, "shop/web"); !slices.Equal(enrolled, both) || suspended != nil || !slices.Equal(r.Changed.InstanceIDs, both) {
		t.Errorf("restored workload: enrolled %v, suspended %v, reported %v",
			enrolled, suspended, r.Changed.InstanceIDs)
	}
	i1, _ := c.s.Instance("i1")
	if i2, _ := c.s.Instance("i2"); !state.Serving(i1) || state.Serving(i2) {
		t.Errorf("want i1 to serve and i2 to be leaving as before, got %v and %v", i1, i2)
	}
}

// TestSuspensionExpires checks that a workload that reuses a name after the old certificates have expired
// does not inherit the old instances.
func TestSuspensionExpires(t *testing.T) {
	for name, later := range map[string]func(*cluster) *logv1.Entry{
		"another change comes first":       func(c *cluster) *logv1.Entry { return c.put(doc("Grant", "shop", "g", "g")) },
		"the workload is the first change": func(c *cluster) *logv1.Entry { return c.put(doc("Workload", "shop", "web", "w")) },
	} {
		c := enrolled(t)
		c.must(c.suspends(c.retired("shop/web", time.Hour)))
		c.now = c.now.Add(time.Hour)
		if r := c.must(later(c)); !slices.Equal(r.Changed.InstanceIDs, []string{"i1", "i2"}) {
			t.Errorf("%s: reported %v, want i1 and i2", name, r.Changed.InstanceIDs)
		}
		c.must(c.put(doc("Workload", "shop", "web", "w2")))
		if enrolled, suspended := ids(c.s, "shop/web"); enrolled != nil || suspended != nil {
			t.Errorf("%s: enrolled %v, suspended %v", name, enrolled, suspended)
		}
	}
}

// TestDeregisterRetiresName checks that the name of a workload cannot be reused while the certificate of a
// deregistered instance may be valid.
func TestDeregisterRetiresName(t *testing.T) {
	c := enrolled(t)
	c.must(c.deregister("i1", 2*time.Hour))
	until := c.s.When().Add(2 * time.Hour)
	c.must(c.suspends(c.retired("shop/web", time.Hour)))
	c.must(c.deregister("i2", time.Hour)) // suspended, and its certificate expires earlier
	if r, _ := c.s.Retired("shop/web"); r.GetInstance() != "i1" || until.Sub(r.GetUntil().AsTime()) > 5*time.Second {
		t.Errorf("the name is retired by %v, want i1 for two hours", r)
	}
	if r := c.apply(c.deregister("i2", time.Hour)); !errors.Is(r.Err, state.ErrNotFound) {
		t.Errorf("deregistered twice: got %v, want ErrNotFound", r.Err)
	}
	c.must(c.put(doc("Workload", "shop", "web", "w"))) // the state accepts this; the API refuses it
	if enrolled, _ := ids(c.s, "shop/web"); enrolled != nil {
		t.Errorf("%v are enrolled again", enrolled)
	}
}
