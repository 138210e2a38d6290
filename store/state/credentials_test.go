package state_test

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// value returns an entry that stores a value for the current documents. The first value brings the cluster's key.
func (c *cluster) value(name, sealed, binding string) *logv1.Entry {
	op := &logv1.PutCredential{
		Value: &logv1.CredentialValue{Credential: "shop/" + name, Sealed: []byte(sealed), Binding: []byte(binding), SetBy: "admin/ann"},
		Base:  c.s.NamespaceRevision("shop"),
	}
	if len(c.s.SealedCredentialKey()) == 0 {
		op.SealedKey, op.Kek = []byte("sealed key"), "k1"
	}
	return &logv1.Entry{Method: "set", Op: &logv1.Entry_PutCredential{PutCredential: op}}
}

// edit returns an entry that changes a Credential, with a check of its current value.
func (c *cluster) edit(name, content, erase string) *logv1.Entry {
	e := c.put(doc("Credential", "shop", name, content))
	e.GetApply().Credentials = []*logv1.CredentialCheck{{Credential: "shop/" + name, BindingHash: state.BindingHash(c.s.CredentialValue("shop/" + name)), Erase: erase}}
	return e
}

func (c *cluster) rotation(credentialKey string) *logv1.Entry {
	was := sha256.Sum256(c.s.SealedRootKey())
	return &logv1.Entry{Op: &logv1.Entry_ReplaceRootKey{ReplaceRootKey: &logv1.ReplaceRootKey{
		SealedRootKey: []byte("resealed"), Replaces: was[:], FromKey: "k1", ToKey: "k2", SealedCredentialKey: []byte(credentialKey),
	}}}
}

func withCredentials(t testing.TB) *cluster {
	c := newCluster(t)
	c.must(c.put(doc("Credential", "shop", "pay", "1"), doc("Credential", "shop", "mail", "1"), doc("Credential", "shop", "maps", "1")))
	return c
}

// sampleCredentials has a value that was rotated, one that a change erased, and one that was unset.
func sampleCredentials(t testing.TB) *cluster {
	c := withCredentials(t)
	for _, name := range []string{"pay", "mail", "maps", "pay"} {
		c.must(c.value(name, "sealed "+name, "binding"))
	}
	c.must(c.edit("pay", "narrower", ""))
	c.must(c.edit("mail", "wider", "a host is added"))
	c.must(c.value("maps", "", ""))
	c.must(c.rotation("resealed key"))
	return c
}

func TestCredentialValues(t *testing.T) {
	c := sampleCredentials(t)
	if v := c.s.CredentialValue("shop/pay"); string(v.GetSealed()) != "sealed pay" || v.GetVersion() == 0 || string(c.s.SealedCredentialKey()) != "resealed key" {
		t.Errorf("the rotated value is %v", v)
	}
	if v := c.s.CredentialValue("shop/mail"); v.GetErased() == "" || len(v.GetSealed())+len(v.GetBinding()) > 0 || v.GetVersion() != 0 {
		t.Errorf("the erased value is %v", v)
	}
	e := c.edit("pay", "", "the Credential is deleted")
	e.GetApply().Puts, e.GetApply().Deletes = nil, []*logv1.Key{key("Credential", "shop", "pay")}
	r := c.must(e)
	if !slices.Equal(r.Changed.Credentials, []string{"shop/pay"}) || r.Audit.Record.GetDetail() != "credential value erased" {
		t.Errorf("the deletion changed %v, with the record %v", r.Changed.Credentials, r.Audit.Record)
	}
	if c.s.CredentialValue("shop/pay") != nil || c.s.CredentialValue("shop/maps") != nil {
		t.Error("a deleted or unset value still has a record")
	}
}

// TestCredentialRaces prepares two entries from the same state, and checks that the second one is validated again
// whenever it could otherwise leave a value with a binding that nobody compared, or with an unreadable key.
func TestCredentialRaces(t *testing.T) {
	for name, prepare := range map[string]func(c *cluster) (first, second *logv1.Entry){
		"a value after an edit":      func(c *cluster) (_, _ *logv1.Entry) { return c.edit("pay", "2", ""), c.value("pay", "v", "b") },
		"an edit after a value":      func(c *cluster) (_, _ *logv1.Entry) { return c.value("pay", "v", "b"), c.edit("pay", "2", "") },
		"two first values":           func(c *cluster) (_, _ *logv1.Entry) { return c.value("pay", "v", "b"), c.value("mail", "v", "b") },
		"a key after a rotation":     func(c *cluster) (_, _ *logv1.Entry) { return c.rotation(""), c.value("pay", "v", "b") },
		"a rotation after a new key": func(c *cluster) (_, _ *logv1.Entry) { return c.value("pay", "v", "b"), c.rotation("") },
		"two reads of a source": func(c *cluster) (_, _ *logv1.Entry) {
			c.must(c.value("mail", "v", "b"))
			late := c.value("pay", "old", "b")
			late.GetPutCredential().Replaces = proto.Uint64(0)
			return c.value("pay", "new", "b"), late
		},
	} {
		c := withCredentials(t)
		first, second := prepare(c)
		c.must(first)
		before := c.s
		if r := c.apply(second); !errors.Is(r.Err, state.ErrRevalidate) || !state.Diff(before, c.s).Empty() {
			t.Errorf("%s: got %v, want ErrRevalidate and no change", name, r.Err)
		}
	}

	// A rotation of the value does not delay an edit, which erases the newest value.
	c := withCredentials(t)
	c.must(c.value("pay", "old", "b"))
	edit := c.edit("pay", "2", "a host is added")
	c.must(c.value("pay", "new", "b"))
	if c.must(edit); len(c.s.CredentialValue("shop/pay").GetSealed()) > 0 {
		t.Error("the rotated value survived the edit")
	}
}

// replace is like value, but keeps the stored value with the given binding.
func (c *cluster) replace(name, sealed, binding, replacedBinding string) *logv1.Entry {
	e := c.value(name, sealed, binding)
	e.GetPutCredential().ReplacedBinding = []byte(replacedBinding)
	return e
}

// onPrevious completes an operation that restores or expires a previous value.
func (c *cluster) onPrevious(name string, op *logv1.PutCredential) *logv1.Entry {
	op.Value, op.Base = &logv1.CredentialValue{Credential: "shop/" + name}, c.s.NamespaceRevision("shop")
	return &logv1.Entry{Method: "undo", Op: &logv1.Entry_PutCredential{PutCredential: op}}
}

// keep is like edit, for a check that erases nothing.
func (c *cluster) keep(name string, check *logv1.CredentialCheck) *logv1.Entry {
	e := c.edit(name, "edited", "")
	proto.Merge(e.GetApply().Credentials[0], check)
	return e
}

func TestKeptValues(t *testing.T) {
	c := sampleKeptValues(t)
	expect := func(name, want string) {
		t.Helper()
		v := c.s.CredentialValue("shop/" + name)
		got := fmt.Sprintf("%s %s, %s %s", v.GetSealed(), v.GetBinding(), v.GetPrevious().GetSealed(), v.GetPrevious().GetBinding())
		if got = strings.Trim(got, ", "); got != want {
			t.Errorf("%s has the values %q, want %q", name, got, want)
		}
	}
	expect("pay", "second complete, first narrow")
	expect("mail", "first narrow, second wide")
	expect("maps", "first narrow")
	undo := func(name string) *logv1.Entry { return c.onPrevious(name, &logv1.PutCredential{Undo: true}) }
	expire := func() *logv1.Entry { return c.onPrevious("pay", &logv1.PutCredential{Expire: true}) }
	c.rejects("an undo without a previous value", undo("maps"), state.ErrNotFound)
	c.rejects("an expiration within the day", expire(), state.ErrRevalidate)

	kept := c.s
	c.must(c.value("mail", "", ""))
	deletion := c.edit("pay", "", "the Credential is deleted")
	deletion.GetApply().Puts, deletion.GetApply().Deletes = nil, []*logv1.Key{key("Credential", "shop", "pay")}
	c.must(deletion)
	expect("mail", "")
	expect("pay", "")

	c.s = kept
	c.now = c.s.CredentialValue("shop/pay").GetPrevious().GetUntil().AsTime()
	c.rejects("an undo after a day", undo("pay"), state.ErrNotFound)
	if r := c.must(expire()); r.Audit.Record.GetDetail() != "previous credential value erased" {
		t.Errorf("the expiration has the record %v", r.Audit.Record)
	}
	expect("pay", "second complete")
}
