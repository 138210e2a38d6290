package warnings

import (
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// newSnapshot returns the snapshot of a new cluster.
func newSnapshot(t *testing.T) *Snapshot {
	t.Helper()
	s := &Snapshot{State: state.New(), Now: time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)}
	commit(t, s, &logv1.Entry{Op: &logv1.Entry_Init{Init: &logv1.Init{
		TrustDomain: "shop.example", ClusterId: "c", Roots: [][]byte{[]byte("root")}, SealedRootKey: []byte("sealed"), Admin: &logv1.Admin{Name: "root", Role: "admin"},
	}}})
	return s
}

// commit applies a log entry to the state and the view of a snapshot.
func commit(t *testing.T, s *Snapshot, e *logv1.Entry) {
	t.Helper()
	if e.GetApply() != nil {
		e.GetApply().ValidatedAt = s.State.Revision()
	}
	e.Format, e.When = state.FormatOf(e), timestamppb.New(s.Now)
	st, r := state.Apply(s.State, s.State.Index()+1, e)
	if r.Err != nil {
		t.Fatalf("%v: %v", e, r.Err)
	}
	v, err := view.NewCache().At(st)
	if err != nil {
		t.Fatal(err)
	}
	s.State, s.View = st, v
}

func keyOf(d *spec.Document) *logv1.Key {
	k := d.Key()
	return &logv1.Key{Kind: k.Kind, Namespace: k.Namespace, Name: k.Name}
}
