package api

import (
	"context"
	"encoding/json"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/internal/credentials"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestValuesOfOlderLeaders covers the values of shop/key that a leader of release 624cc9fd can leave behind.
func TestValuesOfOlderLeaders(t *testing.T) {
	ref := spec.Ref{Namespace: "shop", Name: "key"}
	start := func(t *testing.T, use policy.BoundUse) *fixture {
		f := newFixture(t)
		f.prepareCredentials(t, "SetCredential")
		f.cfg.Deadline = time.Minute
		st := f.log.State()
		v, b := proto.CloneOf(st.CredentialValue(ref.String())), policy.Binding{}
		if err := json.Unmarshal(v.Binding, &b); err != nil {
			t.Fatal(err)
		}
		b.Use = use
		v.Binding = credentials.EncodeBinding(b)
		op := &logv1.PutCredential{Value: v, Base: st.NamespaceRevision(ref.Namespace)}
		if _, err := f.propose(f.asOwnCall(t.Context()), &logv1.Entry{Op: &logv1.Entry_PutCredential{PutCredential: op}}); err != nil {
			t.Fatal(err)
		}
		return f
	}
	value := func(t *testing.T, f *fixture) string {
		v, err := f.cfg.Views.At(f.log.State())
		if err != nil {
			t.Fatal(err)
		}
		header, _, err := f.cfg.Credentials.Keyring.Header(f.log.State(), v.Index, ref)
		if err != nil {
			t.Fatal(err)
		}
		return string(header)
	}

	t.Run("a value without a stored use stays usable and unchanged", func(t *testing.T) {
		f := start(t, policy.BoundUse{})
		before := f.log.State().CredentialValue(ref.String())
		if !f.eraseExceeded(t.Context(), f.log.State()) || !proto.Equal(f.log.State().CredentialValue(ref.String()), before) {
			t.Error("the leader changed the stored value, want no change")
		}
		if got := value(t, f); got != "old" {
			t.Errorf("got the value %q, want \"old\"", got)
		}
	})
	t.Run("a rename erases a value without a stored use", func(t *testing.T) {
		f := start(t, policy.BoundUse{})
		ctx := context.WithValue(t.Context(), callKey{}, call{principal: Principal{Role: RoleAdmin, Name: "root"}, method: "test"})
		if _, err := f.Apply(ctx, &ztv1.ApplyRequest{Merge: true, Files: files(
			"{apiVersion: ztmesh.dev/v1alpha1, kind: Credential, metadata: {namespace: shop, name: key}, spec: {hosts: [a.example], header: {name: x-echo}}}",
		)}); err != nil {
			t.Fatal(err)
		}
		if got := f.log.State().CredentialValue(ref.String()); got.GetErased() != "the header's name changes" {
			t.Errorf("got the record %v, want an erased value", got)
		}
	})
	t.Run("a value that an older leader kept after a rename is withheld and erased", func(t *testing.T) {
		f := start(t, policy.BoundUse{Header: "authorization"})
		if got := value(t, f); got != "" {
			t.Errorf("the renamed header gets the value %q, want none", got)
		}
		f.eraseExceeded(t.Context(), f.log.State())
		if got := f.log.State().CredentialValue(ref.String()); got != nil {
			t.Errorf("after the repair, got the record %v, want none", got)
		}
	})
}
