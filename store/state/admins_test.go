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

// login returns an entry that grants temporary admin access.
func (c *cluster) login(name, subject string, life time.Duration) *logv1.Entry {
	return &logv1.Entry{Op: &logv1.Entry_PutAdmin{PutAdmin: &logv1.PutAdmin{Admin: &logv1.Admin{
		Name: name, Role: "admin", Bound: true, KeyHashes: [][]byte{hashOf(subject)}, Login: subject, Expires: timestamppb.New(c.now.Add(life)),
	}}}}
}

// TestLogins checks that a login expires and cannot take over another admin's name.
func TestLogins(t *testing.T) {
	c := newCluster(t)
	c.must(putAdmin("viewer", "k1"))
	if r := c.apply(c.login("eve", "corp: eve", time.Hour)); !errors.Is(r.Err, state.ErrExists) {
		t.Errorf("the name of an admin: got %v, want ErrExists", r.Err)
	}
	c.must(c.login("ann", "corp: ann", time.Hour))
	if r := c.apply(c.login("ann", "corp: other", time.Hour)); !errors.Is(r.Err, state.ErrExists) {
		t.Errorf("the name of another login: got %v, want ErrExists", r.Err)
	}
	if r := c.apply(&logv1.Entry{Op: &logv1.Entry_DeleteAdmin{DeleteAdmin: &logv1.DeleteAdmin{Name: "root"}}}); !errors.Is(r.Err, state.ErrLastAdmin) {
		t.Errorf("only a login is left: got %v, want ErrLastAdmin", r.Err)
	}
	c.now = c.now.Add(time.Hour)
	c.must(c.put())
	if _, ok := c.s.Admin("ann"); ok || len(slices.Collect(c.s.Admins())) != 2 {
		t.Error("the login has not ended")
	}
	c.must(c.login("ann", "corp: other", time.Minute))

	// An expired login that has a join token can still be removed, which also deletes the token.
	token := c.token("t", "")
	token.GetPutToken().Token.CreatedBy = "admin/ann"
	c.must(token)
	c.now = c.now.Add(time.Minute)
	c.must(c.login("ben", "corp: ben", time.Minute))
	logins := slices.Collect(c.s.Logins())
	if len(logins) != 2 {
		t.Fatalf("%v are on record, want the logins of ann and ben", logins)
	}
	c.must(&logv1.Entry{Judged: state.Judged(logins[0]), Op: &logv1.Entry_DeleteAdmin{DeleteAdmin: &logv1.DeleteAdmin{Name: "ann"}}})
	if _, ok := c.s.Token("t"); ok {
		t.Error("the token of ann is left")
	}
}

// TestLoginKeys checks that each login adds its key to the keys that the signing root has certified.
func TestLoginKeys(t *testing.T) {
	c := newCluster(t)
	login := func(key, root string) *logv1.Admin {
		e := c.login("ann", "corp: ann", time.Hour)
		a := e.GetPutAdmin().Admin
		a.KeyHashes, a.RenewedKeys, a.Root = [][]byte{hashOf(key)}, [][]byte{hashOf(key)}, []byte(root)
		c.must(e)
		a, _ = c.s.Admin("ann")
		return a
	}
	login("1", "")
	if a := login("2", ""); len(a.KeyHashes) != 2 || len(a.RenewedKeys) != 2 {
		t.Errorf("%d keys, %d renewed; want 2 of each", len(a.KeyHashes), len(a.RenewedKeys))
	}
	if a := login("3", "new root"); len(a.KeyHashes) != 3 || len(a.RenewedKeys) != 1 {
		t.Errorf("by a new root: %d keys, %d renewed; want 3 and 1", len(a.KeyHashes), len(a.RenewedKeys))
	}
}

// TestAdmins checks that the last admin can neither be removed nor lose the admin role.
func TestAdmins(t *testing.T) {
	c := newCluster(t)
	put := func(name, role string) state.Result {
		return c.apply(&logv1.Entry{Op: &logv1.Entry_PutAdmin{PutAdmin: &logv1.PutAdmin{Admin: &logv1.Admin{Name: name, Role: role}}}})
	}
	remove := func(name string) state.Result {
		return c.apply(&logv1.Entry{Op: &logv1.Entry_DeleteAdmin{DeleteAdmin: &logv1.DeleteAdmin{Name: name}}})
	}
	put("eve", "editor")
	for name, r := range map[string]state.Result{"remove": remove("root"), "demote": put("root", "viewer")} {
		if !errors.Is(r.Err, state.ErrLastAdmin) {
			t.Errorf("%s the last admin: got %v, want ErrLastAdmin", name, r.Err)
		}
	}
	if r := remove("none"); !errors.Is(r.Err, state.ErrNotFound) {
		t.Errorf("remove an unknown admin: got %v, want ErrNotFound", r.Err)
	}
	if r := put("", "admin"); !errors.Is(r.Err, state.ErrInvalid) {
		t.Errorf("an admin without a name: got %v, want ErrInvalid", r.Err)
	}
	put("eve", "admin")
	if r := remove("root"); r.Err != nil || !r.Changed.Admins {
		t.Errorf("remove one of two admins: got %+v", r)
	}
	if _, ok := c.s.Admin("root"); ok {
		t.Error("root is still admin")
	}
}
