package credentials

import (
	"crypto/sha256"
	"testing"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/identity/atrest"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// TestSecrets checks that a login key can create the credential key, and that secrets stay readable for a server that
// has only the next key-encryption key.
func TestSecrets(t *testing.T) {
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	st := state.New()
	commit := func(e *logv1.Entry) {
		t.Helper()
		var r state.Result
		e.Format = state.FormatOf(e)
		st, r = state.Apply(st, st.Index()+1, e)
		check(r.Err)
	}
	newServer := func() (atrest.KEK, *Keyring, []byte) {
		kek := atrest.NewKEK()
		keks, err := atrest.NewKEKs(kek)
		check(err)
		root, err := kek.Seal("root", "shop.example", []byte("root"))
		check(err)
		return kek, NewKeyring(func() atrest.KEKs { return keks }), root
	}
	_, ring, root := newServer()
	commit(&logv1.Entry{Op: &logv1.Entry_Init{Init: &logv1.Init{
		TrustDomain: "shop.example", ClusterId: "c", Roots: [][]byte{{1}}, SealedRootKey: root, Admin: &logv1.Admin{Name: "root", Role: "admin"},
	}}})
	token := NewPurpose("token", "a", "b")
	if _, err := ring.SealSecret(st, token, []byte("token")); err == nil {
		t.Error("a secret outside the log was sealed with a key that the cluster does not have")
	}

	sealer, err := ring.Sealer(st)
	check(err)
	key := &logv1.LoginKey{Id: "k", PublicKey: []byte{1}, SignsFrom: timestamppb.New(st.When())}
	key.SealedKey, err = sealer.Seal(LoginKeyPurpose("k"), []byte("private"))
	check(err)
	commit(sealer.Entry(&logv1.Entry{Op: &logv1.Entry_PutLoginKeys{PutLoginKeys: &logv1.PutLoginKeys{Keys: []*logv1.LoginKey{key}}}}))
	sealed, err := ring.SealSecret(st, token, []byte("token"))
	check(err)

	kek, next, resealedRoot := newServer()
	resealed, err := ResealKey(st, ring.keks(), kek)
	check(err)
	was := sha256.Sum256(root)
	commit(&logv1.Entry{Op: &logv1.Entry_ReplaceRootKey{ReplaceRootKey: &logv1.ReplaceRootKey{SealedRootKey: resealedRoot, Replaces: was[:], SealedCredentialKey: resealed}}})
	if got, err := next.OpenSecret(st, LoginKeyPurpose("k"), st.LoginKeys().Keys[0].SealedKey); string(got) != "private" {
		t.Errorf("the login key is %q: %v", got, err)
	}
	if got, err := next.OpenSecret(st, token, sealed); string(got) != "token" {
		t.Errorf("the token is %q: %v", got, err)
	}
	for _, other := range []Purpose{NewPurpose("token", "a b"), NewPurpose("token", "ab"), NewPurpose("token", "a", "b", ""), valuePurpose("a/b")} {
		if _, err := next.OpenSecret(st, other, sealed); err == nil {
			t.Errorf("the token can be opened for %v", other)
		}
	}
}
