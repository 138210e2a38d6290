package api

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/internal/credentials"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/poll"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// format6Cluster is a cluster with a member that supports only log formats up to 6.
type format6Cluster struct{ Cluster }

func (format6Cluster) Readable(f state.Feature) error {
	if f.Format() <= 6 {
		return nil
	}
	return &state.FormatError{Needs: f.Format(), Reads: 6, Server: "old"}
}

// TestValuesOfOlderLeaders covers the values of shop/key that a leader of release 624cc9fd can leave behind.
func TestValuesOfOlderLeaders(t *testing.T) {
	ref := spec.Ref{Namespace: "shop", Name: "key"}
	start := func(t *testing.T, use policy.BoundUse) *fixture {
		f := newFixture(t)
		f.prepareCredentials(t, "SetCredential")
		f.cfg.Deadline, f.cfg.Cluster = time.Minute, format6Cluster{f.cfg.Cluster}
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
	t.Run("a replaced value is not kept", func(t *testing.T) {
		f := start(t, policy.BoundUse{})
		if _, err := f.SetCredential(as(t.Context(), "root"), &ztv1.SetCredentialRequest{Credential: ref.String(), Value: []byte("new")}); err != nil {
			t.Fatal(err)
		}
		if st := f.log.State(); st.CredentialValue(ref.String()).GetPrevious() != nil || st.SnapshotFormat() > 6 {
			t.Errorf("got the record %v in format %d, want no previous value", st.CredentialValue(ref.String()), st.SnapshotFormat())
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

func TestPreviousValueExpires(t *testing.T) {
	f := newFixture(t)
	f.prepareCredentials(t, "UndoCredential")
	f.cfg.Deadline = time.Minute
	stored := func() *logv1.CredentialValue { return f.log.State().CredentialValue("shop/key") }
	before := stored()
	until := before.GetPrevious().GetUntil().AsTime()
	if due := f.expirePrevious(t.Context(), f.log.State()); !due.Equal(until) || stored().GetPrevious() == nil {
		t.Fatalf("within the day, got the record %v, which is due at %s", stored(), due)
	}
	f.cfg.Now, f.log.interval = func() time.Time { return until }, until.Sub(epoch)
	if _, err := f.UndoCredential(as(t.Context(), "root"), &ztv1.UndoCredentialRequest{Credential: "shop/key"}); !strings.Contains(fmt.Sprint(err), "no previous value") {
		t.Errorf("an undo after a day: got %v, want no previous value", err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	running.Go(func() { _ = f.EraseExceededValues(ctx) })
	defer running.Wait()
	defer cancel()
	poll.Wait(t, time.Minute, "the previous value to be erased", poll.Equal(true, func() bool { return stored().GetPrevious() == nil }))
	if after := stored(); after.GetVersion() != before.GetVersion() || !bytes.Equal(after.GetSealed(), before.GetSealed()) {
		t.Errorf("the expiration changed the value from %v to %v", before, after)
	}
}

// TestUndoingASource checks that a value that was set by hand returns when the source that replaced it is removed.
func TestUndoingASource(t *testing.T) {
	f := newFixture(t)
	f.prepareCredentials(t, "SetCredential")
	ref, ctx := spec.Ref{Namespace: "shop", Name: "key"}, as(t.Context(), "root")
	edit := func(hosts, source string) *policy.Index {
		t.Helper()
		if _, err := f.Apply(ctx, &ztv1.ApplyRequest{Merge: true, Files: files(
			documentYAML("Credential", "shop", "key", "{hosts: ["+hosts+"], header: {name: x-api-key}"+source+"}"),
		)}); err != nil {
			t.Fatal(err)
		}
		v, err := f.cfg.Views.At(f.log.State())
		if err != nil {
			t.Fatal(err)
		}
		return v.Index
	}
	expect := func(ix *policy.Index, want string) {
		t.Helper()
		if got, _, err := f.cfg.Credentials.Keyring.Header(f.log.State(), ix, ref); string(got) != want || err != nil {
			t.Fatalf("got the value %q and %v, want %q", got, err, want)
		}
	}
	const source = ", source: {vault: {path: kv/a}}"
	ix := edit("a.example", source)
	expect(ix, "")
	binding, _ := ix.Binding(ref)
	store := func(value string) {
		t.Helper()
		replaces := f.log.State().CredentialValue(ref.String()).GetVersion()
		if err := f.StoreOwnCredential(ctx, &ztv1.StoreCredentialRequest{Credential: ref.String(), Value: []byte(value), Binding: binding.Token(), Replaces: replaces}); err != nil {
			t.Fatal(err)
		}
		expect(ix, value)
	}
	store("read")
	ix = edit("a.example, b.example", source)
	store("rotated") // for the first host alone
	if got := credentials.FitOf(f.log.State(), ix, ref).Unbound; len(got) != 1 {
		t.Errorf("the unbound hosts are %q, want b.example", got)
	}
	unset := &ztv1.UnsetCredentialRequest{Credential: ref.String()}
	if _, err := f.UnsetCredential(ctx, unset); err == nil || !strings.Contains(err.Error(), "comes from vault") {
		t.Errorf("unsetting a value that its source controls: got %v, want an error that names the source", err)
	}
	expect(edit("a.example", ""), "old")

	edit("a.example", source) // suspends the value, because the source is not read
	if _, err := f.UnsetCredential(ctx, unset); err != nil {
		t.Errorf("unsetting a suspended value: %v", err)
	}
	expect(edit("a.example", ""), "")
}
