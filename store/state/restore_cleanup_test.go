package state

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

// epochState returns a state with one server and one join token for servers.
func epochState(t *testing.T) *State {
	t.Helper()
	s := New()
	for i, e := range []*logv1.Entry{
		{Op: &logv1.Entry_Init{Init: &logv1.Init{
			TrustDomain: "shop.example", ClusterId: "c1", Roots: [][]byte{[]byte("root")}, SealedRootKey: []byte("sealed"), Admin: &logv1.Admin{Name: "root", Role: "admin"},
		}}},
		{Op: &logv1.Entry_PutServer{PutServer: &logv1.PutServer{Server: &logv1.Server{Id: "old"}}}},
		{Op: &logv1.Entry_PutToken{PutToken: &logv1.PutToken{Token: &logv1.Token{
			Id: "t", SecretHash: make([]byte, 32), Server: true, Expires: timestamppb.New(time.Unix(1e9, 0)),
		}}}},
	} {
		e.Format = Format
		var r Result
		if s, r = Apply(s, uint64(i+1), e); r.Err != nil {
			t.Fatal(r.Err)
		}
	}
	return s
}

// TestRestored checks that a restored state has a new epoch and a higher index, and neither the old servers
// nor the old join tokens. The epoch must also survive a snapshot.
func TestRestored(t *testing.T) {
	s := epochState(t)
	if n, id := s.Epoch(); n != 0 || id != "c1" {
		t.Errorf("before the restore: epoch %d with id %s, want 0 and c1", n, id)
	}
	restored := func(epoch, server string) *logv1.Entry {
		return &logv1.Entry{Format: 3, Op: &logv1.Entry_Restored{Restored: &logv1.Restored{EpochId: epoch, Server: &logv1.Server{Id: server}}}}
	}
	raised := s.Raised(1000)
	next, r := Apply(raised, raised.Index()+1, restored("e1", "new"))
	if r.Err != nil || !r.Changed.Trust || !r.Changed.Servers || !r.Changed.Tokens {
		t.Fatalf("restore: got %+v", r)
	}
	if n, id := next.Epoch(); n != 1 || id != "e1" || next.Index() != 1004 {
		t.Errorf("got epoch %d with id %s at index %d, want 1, e1 and 1004", n, id, next.Index())
	}
	_, old := next.Server("old")
	_, has := next.Server("new")
	_, token := next.Token("t")
	if old || !has || token {
		t.Errorf("the state has the old server: %v, the new server: %v, the old token: %v", old, has, token)
	}
	var b bytes.Buffer
	if _, err := next.WriteTo(&b); err != nil {
		t.Fatal(err)
	}
	again, err := Read(&b)
	if err != nil {
		t.Fatal(err)
	}
	if n, id := again.Epoch(); n != 1 || id != "e1" || !Diff(next, again).Empty() {
		t.Errorf("read from a snapshot: epoch %d with id %s, differences %+v", n, id, Diff(next, again))
	}
	for name, e := range map[string]*logv1.Entry{
		"no epoch": restored("", "x"), "the same epoch": restored("e1", "x"), "the first epoch": restored("c1", "x"),
		"no server": restored("e2", ""), "an existing server": restored("e2", "new"),
	} {
		if _, r := Apply(next, next.Index()+1, e); !errors.Is(r.Err, ErrInvalid) {
			t.Errorf("%s: got %v, want ErrInvalid", name, r.Err)
		}
	}
	older := restored("e2", "x")
	older.Format = 2
	if _, r := Apply(next, next.Index()+1, older); !errors.Is(r.Err, ErrInvalid) {
		t.Errorf("an entry of format 2: got %v, want ErrInvalid", r.Err)
	}
}

// TestReplaceRootKey checks that only a caller that names the current root key can replace it, and that a
// retired key-encryption key cannot be used again.
func TestReplaceRootKey(t *testing.T) {
	s := epochState(t)
	replace := func(was, now string) *logv1.Entry {
		sum := sha256.Sum256([]byte(was))
		return &logv1.Entry{Format: 3, Op: &logv1.Entry_ReplaceRootKey{ReplaceRootKey: &logv1.ReplaceRootKey{SealedRootKey: []byte(now), Replaces: sum[:]}}}
	}
	next, r := Apply(s, 10, replace("sealed", "second"))
	if r.Err != nil || !r.Changed.Trust || string(next.SealedRootKey()) != "second" {
		t.Fatalf("replacing the root key: got %+v", r)
	}
	by := replace("second", "third")
	by.GetReplaceRootKey().FromKey, by.GetReplaceRootKey().ToKey = "k1", "k2"
	third, r := Apply(next, 11, by)
	if r.Err != nil || !third.RetiredKey("k1") || third.RetiredKey("k2") || len(next.RetiredKeys()) != 0 {
		t.Errorf("replaced with another key-encryption key: %v; the retired keys are %v",
			r.Err, third.RetiredKeys())
	}
	for _, to := range []string{"k1", "k2"} { // a retired key, and the current one
		back := replace("third", "back")
		back.GetReplaceRootKey().FromKey, back.GetReplaceRootKey().ToKey = "k2", to
		if _, r := Apply(third, 12, back); !errors.Is(r.Err, ErrInvalid) {
			t.Errorf("replaced by key %s: got %v, want ErrInvalid", to, r.Err)
		}
	}
	var b bytes.Buffer
	if _, err := third.WriteTo(&b); err != nil {
		t.Fatal(err)
	}
	if again, err := Read(&b); err != nil || !again.RetiredKey("k1") || !Diff(third, again).Empty() {
		t.Errorf("the snapshot lost the retired key: %v", err)
	}
	if _, r := Apply(next, 11, replace("sealed", "late")); !errors.Is(r.Err, ErrRootKeyReplaced) {
		t.Errorf("a request that names the old key: got %v, want ErrRootKeyReplaced", r.Err)
	}
	if _, r := Apply(next, 11, replace("second", "")); !errors.Is(r.Err, ErrInvalid) {
		t.Errorf("an empty key: got %v, want ErrInvalid", r.Err)
	}
}
