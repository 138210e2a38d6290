package attest_test

import (
	"bytes"
	"crypto/sha256"
	"encoding/pem"
	"errors"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/attest"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/evidence"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// TestUnscopedRecords checks the records that older servers write and read. Such a record prevents a second
// enrollment in its own namespace, but not an enrollment in another namespace.
func TestUnscopedRecords(t *testing.T) {
	t.Parallel()
	issuer, now := evidence.New(t), time.Now()
	st, index := newState(t, issuer.CA()), uint64(2)
	apply := func(e *logv1.Entry) (r state.Result) {
		index++
		e.Format, e.When = state.FormatOf(e), timestamppb.New(now)
		st, r = state.Apply(st, index, e)
		return r
	}
	documents := &logv1.Apply{}
	for _, namespace := range []string{"other", "shop"} {
		documents.Puts = append(documents.Puts, &logv1.Put{Key: &logv1.Key{Kind: "Workload", Namespace: namespace, Name: "web"}, Document: []byte("d")})
	}
	if r := apply(&logv1.Entry{Op: &logv1.Entry_Apply{Apply: documents}}); r.Err != nil {
		t.Fatal(r.Err)
	}
	ca := string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: issuer.CA()}))
	rules := &ztv1.Attest{Aws: []*ztv1.AWSEvidence{{Accounts: []string{"111122223333"}, Certificates: ca}}}
	enroll := func(namespace, machine, instance string, scoped bool, want error) []byte {
		t.Helper()
		v, workload := attest.Verifier{Now: time.Now}, spec.Ref{Namespace: namespace, Name: "web"}
		proof, err := v.Verify(t.Context(), st, nil, rules, attest.Request{
			Workload: workload, Evidence: &ztv1.Evidence{Proof: &ztv1.Evidence_Aws{Aws: issuer.Document("111122223333", machine, time.Now())}},
		})
		if err != nil {
			t.Fatal(err)
		}
		id := proof.RecordID(st, now, scoped)
		r := apply(&logv1.Entry{Op: &logv1.Entry_Attest{Attest: &logv1.Attest{
			Instance: &logv1.Instance{Id: instance, Workload: workload.String(), KeyHash: []byte(instance), Attestation: proof.Method},
			Evidence: &logv1.UsedEvidence{Id: id, Instance: instance, Until: timestamppb.New(proof.Until)},
		}}})
		if !errors.Is(r.Err, want) {
			t.Fatalf("instance %s: got %v, want %v", instance, r.Err, want)
		}
		return id
	}
	deregister := func(instance string) {
		t.Helper()
		if r := apply(&logv1.Entry{Op: &logv1.Entry_Deregister{Deregister: &logv1.Deregister{Instance: instance}}}); r.Err != nil {
			t.Fatal(r.Err)
		}
	}

	released := sha256.Sum256([]byte(`aws 111122223333 i-1, user ""`))
	if id := enroll("shop", "i-1", "a", false, nil); !bytes.Equal(id, released[:]) {
		t.Error("an older server would not find the record")
	}
	enroll("shop", "i-1", "a", true, nil) // a retry after the upgrade
	enroll("shop", "i-1", "b", true, state.ErrEvidenceUsed)
	deregister("a")
	enroll("other", "i-9", "a", true, nil) // reusing the instance ID does not take over the record
	enroll("shop", "i-1", "c", true, state.ErrEvidenceUsed)

	enroll("other", "i-2", "d", false, nil)
	enroll("shop", "i-2", "e", false, nil)
	enroll("shop", "i-2", "f", true, state.ErrEvidenceUsed)
	enroll("other", "i-2", "g", true, state.ErrEvidenceUsed)

	enroll("other", "i-3", "h", true, nil)
	deregister("h")
	enroll("shop", "i-3", "i", true, nil)

	now = now.Add(2 * time.Hour)
	deregister("d")
	enroll("shop", "i-2", "j", false, state.ErrEvidenceUsed)
	enroll("shop", "i-1", "k", true, nil)
}
