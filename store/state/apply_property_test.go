package state_test

import (
	"bytes"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"
	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/internal/zttest/rapidtest"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// covers reports whether the reported changes include all differences.
func covers(reported, differs state.Changes) bool {
	return cmp.Equal(reported.Union(differs), reported.Union())
}

// randomEntry returns a random entry. It uses few names, so that entries affect one another. Most entries
// refer to the current revision.
func randomEntry(t *rapid.T, s *state.State) *logv1.Entry {
	name := rapid.SampledFrom([]string{"a", "b", "c"})
	ref := func(label string) string { return "ns" + name.Draw(t, label) + "/" + name.Draw(t, label) }
	key := func(label string) *logv1.Key {
		return &logv1.Key{
			Kind:      rapid.SampledFrom([]string{"Workload", "Grant"}).Draw(t, label+" kind"),
			Namespace: "ns" + name.Draw(t, label+" namespace"), Name: name.Draw(t, label+" name"),
		}
	}
	later := func(label string) *timestamppb.Timestamp {
		return timestamppb.New(s.When().Add(time.Duration(rapid.IntRange(-1, 2).Draw(t, label)) * time.Hour))
	}
	e := &logv1.Entry{
		Format: state.Format, Who: "who",
		When: timestamppb.New(s.When().Add(time.Duration(rapid.IntRange(-10, 3600).Draw(t, "seconds")) * time.Second)),
	}
	if a, ok := s.Admin(name.Draw(t, "by")); ok {
		e.Judged = state.Judged(a)
	}
	if rapid.Bool().Draw(t, "keyed") {
		e.IdempotencyKey = name.Draw(t, "idempotency key")
		e.OperationHash = hashOf(name.Draw(t, "hash"))
	}
	switch rapid.IntRange(0, 22).Draw(t, "operation") {
	default:
		op := &logv1.Apply{ValidatedAt: s.Revision() - uint64(rapid.SampledFrom([]int{0, 0, 0, 0, 1}).Draw(t, "behind"))}
		if rapid.Bool().Draw(t, "by lineage") {
			l := s.Lineage()
			op.ValidatedAt, op.Lineage = 0, l[:len(l)-rapid.SampledFrom([]int{0, 0, 0, 1}).Draw(t, "cut")]
		}
		if rapid.Bool().Draw(t, "judged") {
			op.Judged, _ = s.Admin(rapid.SampledFrom([]string{"root", "a"}).Draw(t, "admin"))
		}
		if rapid.Bool().Draw(t, "address") {
			next := s.NextVirtualAddress() + uint32(rapid.SampledFrom([]int{0, 0, 1}).Draw(t, "gap"))
			op.VirtualAddresses = []*logv1.VirtualAddress{{Service: ref("service"), Number: next}}
		}
		if rapid.Bool().Draw(t, "with base") {
			ns := "ns" + name.Draw(t, "base")
			op.Bases = map[string]uint64{ns: s.NamespaceRevision(ns)}
		}
		for range rapid.IntRange(0, 3).Draw(t, "puts") {
			op.Puts = append(op.Puts, &logv1.Put{Key: key("put"), Document: []byte(name.Draw(t, "bytes"))})
		}
		for range rapid.IntRange(0, 2).Draw(t, "deletes") {
			d := key("delete")
			op.Deletes = append(op.Deletes, d)
			r := &logv1.Retired{Workload: d.GetNamespace() + "/" + d.GetName(), Until: later("hours")}
			switch rapid.IntRange(0, 3).Draw(t, "then") {
			case 0:
				op.Retired = append(op.Retired, r)
			case 1, 2:
				op.Suspended = append(op.Suspended, r)
			}
		}
		if rapid.Bool().Draw(t, "ends proposals") {
			op.EndsProposals = []string{"ns" + name.Draw(t, "of")}
		}
		e.Op = &logv1.Entry_Apply{Apply: op}
	case 0:
		e.Op = &logv1.Entry_Init{Init: initOp()}
	case 1:
		id := name.Draw(t, "token")
		tok := &logv1.Token{CreatedBy: "admin/" + name.Draw(t, "creator"), Id: id, SecretHash: hashOf(id), Expires: timestamppb.New(s.When().Add(2 * time.Hour))}
		if tok.Server = rapid.Bool().Draw(t, "server"); !tok.Server {
			tok.Workload = ref("workload")
		}
		e.Op = &logv1.Entry_PutToken{PutToken: &logv1.PutToken{Token: tok}}
	case 2:
		e.Op = &logv1.Entry_DeleteToken{DeleteToken: &logv1.DeleteToken{Id: name.Draw(t, "token")}}
	case 3, 4:
		id := name.Draw(t, "token")
		op := &logv1.Redeem{Id: id, SecretHash: hashOf(id)}
		if tok, ok := s.Token(id); ok && tok.GetServer() {
			op.Server = &logv1.Server{Id: name.Draw(t, "server")}
		} else {
			op.Instance = &logv1.Instance{Id: name.Draw(t, "instance"), Workload: ref("workload"), KeyHash: hashOf(name.Draw(t, "key"))}
			if ok && rapid.Bool().Draw(t, "right workload") {
				op.Instance.Workload = tok.GetWorkload()
			}
		}
		e.Op = &logv1.Entry_Redeem{Redeem: op}
	case 5:
		e.Op = &logv1.Entry_Endpoints{Endpoints: &logv1.Endpoints{Withdraw: []string{name.Draw(t, "withdraw")}, Restore: []string{name.Draw(t, "restore")}}}
	case 6:
		op := &logv1.Deregister{Instance: name.Draw(t, "instance")}
		if rapid.Bool().Draw(t, "closes the name") {
			op.CertificateUntil = later("life")
		}
		e.Op = &logv1.Entry_Deregister{Deregister: op}
	case 7:
		role := rapid.SampledFrom([]string{"admin", "viewer", ""}).Draw(t, "role")
		a := &logv1.Admin{Name: name.Draw(t, "admin"), Role: role}
		if rapid.Bool().Draw(t, "bound") {
			a.Bound, a.KeyHashes = true, [][]byte{hashOf(name.Draw(t, "key"))}
		}
		e.Op = &logv1.Entry_PutAdmin{PutAdmin: &logv1.PutAdmin{Admin: a, ReplaceKeys: rapid.Bool().Draw(t, "replace keys")}}
	case 8:
		e.Op = &logv1.Entry_DeleteAdmin{DeleteAdmin: &logv1.DeleteAdmin{Name: rapid.SampledFrom([]string{"root", "a"}).Draw(t, "admin")}}
	case 9:
		e.Op = &logv1.Entry_PutServer{PutServer: &logv1.PutServer{Server: &logv1.Server{Id: name.Draw(t, "server"), Version: name.Draw(t, "version")}}}
	case 12:
		to := rapid.SampledFrom([]logv1.InstanceState{0, 1, 2}).Draw(t, "state")
		e.Op = &logv1.Entry_SetInstanceState{SetInstanceState: &logv1.SetInstanceState{Instance: name.Draw(t, "instance"), State: to}}
	case 13:
		e.Op = &logv1.Entry_RenewKey{RenewKey: &logv1.RenewKey{
			Instance: name.Draw(t, "instance"), From: hashOf(name.Draw(t, "key")), To: hashOf(name.Draw(t, "next key")),
		}}
	case 14:
		op := &logv1.ChangeRoots{Replaces: s.RootsHash()}
		for range rapid.IntRange(0, 2).Draw(t, "roots") {
			op.Roots = append(op.Roots, &logv1.Root{
				Certificate: []byte(name.Draw(t, "root")), SealedKey: []byte("sealed"), Since: e.When, Tainted: rapid.Bool().Draw(t, "tainted"),
			})
		}
		e.Op = &logv1.Entry_ChangeRoots{ChangeRoots: op}
	case 15:
		b := &logv1.TrustBundle{TrustDomain: name.Draw(t, "trust domain"), X509Authorities: [][]byte{[]byte(name.Draw(t, "authority"))}}
		e.Op = &logv1.Entry_PutBundle{PutBundle: &logv1.PutBundle{Bundle: b, Delete: rapid.Bool().Draw(t, "delete")}}
	case 16:
		k := &logv1.JWTKey{Id: name.Draw(t, "kid"), PublicKey: []byte("key"), Until: later("life")}
		e.Op = &logv1.Entry_PutJwtKeys{PutJwtKeys: &logv1.PutJWTKeys{Server: name.Draw(t, "server"), Keys: []*logv1.JWTKey{k}}}
	case 17, 18:
		id := name.Draw(t, "instance")
		e.Op = &logv1.Entry_Attest{Attest: &logv1.Attest{
			Instance: &logv1.Instance{Id: id, Workload: ref("workload"), KeyHash: hashOf(name.Draw(t, "key")), Attestation: "aws"},
			Evidence: &logv1.UsedEvidence{Id: hashOf(name.Draw(t, "machine")), Instance: id, Until: later("evidence")},
		}}
	case 19:
		a := &logv1.Admin{Name: name.Draw(t, "admin"), Role: "admin", Expires: later("expires"), Login: name.Draw(t, "subject"), KeyHashes: [][]byte{hashOf("k")}}
		e.Op = &logv1.Entry_PutAdmin{PutAdmin: &logv1.PutAdmin{Admin: a}}
	case 10, 11:
		op := &logv1.Propose{End: rapid.Bool().Draw(t, "end")}
		for range rapid.IntRange(1, 2).Draw(t, "namespaces") {
			op.Namespaces = append(op.Namespaces, "ns"+name.Draw(t, "proposed"))
		}
		for range rapid.IntRange(0, 2).Draw(t, "puts") {
			op.Puts = append(op.Puts, &logv1.Put{Key: key("propose"), Document: []byte(name.Draw(t, "bytes"))})
		}
		e.Op = &logv1.Entry_Propose{Propose: op}
	}
	return e
}

// TestProperties checks with random logs that entries produce the same state on every server, and never
// modify an older state.
func TestProperties(t *testing.T) { rapidtest.Check(t, properties) }

// properties checks one random log.
func properties(t *rapid.T) {
	var log []*logv1.Entry
	states := []*state.State{state.New()}
	var snapshots [][]byte
	index := uint64(0)
	indexes := []uint64{0}
	e := &logv1.Entry{Format: state.Format, When: timestamppb.New(epoch), Op: &logv1.Entry_Init{Init: initOp()}}
	for range rapid.IntRange(1, 40).Draw(t, "length") {
		s := states[len(states)-1]
		index += uint64(rapid.IntRange(1, 3).Draw(t, "gap")) // Raft adds entries of its own
		next, r := state.Apply(s, index, e)
		checkStep(t, s, next, r)
		checkRetired(t, s, next, e, r)
		checkSuspended(t, s, next, e, r)
		log, states, indexes = append(log, e), append(states, next), append(indexes, index)
		snapshots = append(snapshots, snapshotBytes(t, s))
		e = randomEntry(t, next)
	}
	last := snapshotBytes(t, states[len(states)-1])

	// Later entries must not change older states.
	for i, b := range snapshots {
		if !bytes.Equal(snapshotBytes(t, states[i]), b) {
			t.Fatalf("state %d was changed by a later entry", i)
		}
	}
	// A server that restarts from any snapshot and applies the rest of the log must reach the same state.
	from := rapid.IntRange(0, len(log)).Draw(t, "snapshot at")
	s, err := state.Read(bytes.NewReader(snapshotBytes(t, states[from])))
	if err != nil {
		t.Fatal(err)
	}
	if d := state.Diff(states[from], s); !d.Empty() {
		t.Fatalf("the state differs after it was written and read: %+v", d)
	}
	for i := from; i < len(log); i++ {
		s, _ = state.Apply(s, indexes[i+1], proto.CloneOf(log[i]))
	}
	if !bytes.Equal(snapshotBytes(t, s), last) {
		t.Fatal("the snapshot and the rest of the log led to another state than the whole log")
	}
}

// checkStep checks the result of one Apply.
func checkStep(t *rapid.T, s, next *state.State, r state.Result) {
	differs := state.Diff(s, next)
	switch {
	case !covers(r.Changed, differs):
		t.Fatalf("%+v differs, but the result reports only %+v", differs, r.Changed)
	case (r.Err != nil || r.Replayed) && (!differs.Empty() || !r.Changed.Empty()):
		t.Fatalf("the entry was refused (%v) or replayed, but changed %+v", r.Err, differs)
	case next.When().Before(s.When()) || next.Revision() < s.Revision():
		t.Fatal("the time or the revision went back")
	case !slices.Equal(r.Changed.Proposals, differs.Proposals) && !slices.Equal(r.Changed.Proposals, proposed(next, r.Changed.Proposals)):
		t.Fatalf("the proposals of %v differ, but the result reports %v",
			differs.Proposals, r.Changed.Proposals)
	case (len(r.Changed.Keys) > 0) != (next.Revision() > s.Revision()):
		t.Fatalf("revision %d → %d with changes %v", s.Revision(), next.Revision(), r.Changed.Keys)
	case next.Revision() > s.Revision() && next.Revision() != next.Index():
		t.Fatal("the new revision is not the index of the entry")
	case next.Hash() == s.Hash():
		t.Fatal("the hash is the same at two indexes")
	case !r.Replayed && r.Revision != next.Revision():
		t.Fatalf("the result has revision %d, the state has %d", r.Revision, next.Revision())
	}
	checkState(t, next)
}

// proposed returns the subset of namespaces that have a proposal.
func proposed(s *state.State, namespaces []string) (out []string) {
	for _, ns := range namespaces {
		if _, ok := s.Proposal(ns); ok {
			out = append(out, ns)
		}
	}
	return out
}

// checkRetired checks that a name is tombstoned by the entry that deletes its workload or deregisters one of
// its instances, until the time that the entry specifies.
func checkRetired(t *rapid.T, s, next *state.State, e *logv1.Entry, r state.Result) {
	eachWorkload(next, func(w string, k state.Key, exists bool) {
		var want time.Time
		if was, ok := s.Retired(w); ok {
			want = was.GetUntil().AsTime()
		}
		if r.Err == nil && !exists && slices.Contains(r.Changed.Keys, k) {
			for _, name := range e.GetApply().GetRetired() {
				if name.GetWorkload() == w && name.GetUntil().AsTime().After(next.When()) {
					want = name.GetUntil().AsTime()
				}
			}
		}
		if op := e.GetDeregister(); op.GetCertificateUntil() != nil && r.Err == nil && !r.Replayed && workloadOf(s, op.GetInstance()) == w {
			want = latest(want, op.GetCertificateUntil().AsTime())
		}
		if !want.After(next.When()) {
			want = time.Time{}
		}
		if got, ok := next.Retired(w); ok == want.IsZero() || ok && !got.GetUntil().AsTime().Equal(want) {
			t.Fatalf("%s is retired until %v, want %v", w, got, want)
		}
	})
}

// checkSuspended checks that an instance is suspended by the entry that deletes its workload, until the time
// that the entry specifies or until the workload is recreated.
func checkSuspended(t *rapid.T, s, next *state.State, e *logv1.Entry, r state.Result) {
	eachWorkload(next, func(w string, k state.Key, exists bool) {
		if exists && len(slices.Collect(next.SuspendedOf(w))) > 0 {
			t.Fatalf("%s exists, but has suspended instances", w)
		}
		if r.Err != nil || !slices.Contains(r.Changed.Keys, k) {
			return
		}
		for in := range s.SuspendedOf(w) {
			_, resumed := next.Instance(in.GetId())
			if in.GetSuspendedUntil().AsTime().After(next.When()) && resumed != exists {
				t.Fatalf("%s exists: %v, but its instance %s has resumed: %v", w, exists, in.GetId(), resumed)
			}
		}
		var until time.Time
		for _, name := range e.GetApply().GetSuspended() {
			if name.GetWorkload() == w {
				until = name.GetUntil().AsTime()
			}
		}
		for in := range s.InstancesOf(w) {
			_, enrolled := next.Instance(in.GetId())
			_, suspended := next.Suspended(in.GetId())
			if enrolled != exists || suspended != (!exists && until.After(next.When())) {
				t.Fatalf("%s exists: %v, its instances should be suspended until %v; enrolled: %v, suspended: %v",
					w, exists, until, enrolled, suspended)
			}
		}
	})
}

// eachWorkload calls f for every workload that a random entry can name.
func eachWorkload(s *state.State, f func(workload string, k state.Key, exists bool)) {
	for _, ns := range []string{"nsa", "nsb", "nsc"} {
		for _, name := range []string{"a", "b", "c"} {
			k := state.Key{Kind: "Workload", Namespace: ns, Name: name}
			_, exists := s.Document(k)
			f(ns+"/"+name, k, exists)
		}
	}
}

// workloadOf returns the workload of an instance, which may be suspended.
func workloadOf(s *state.State, instance string) string {
	if in, ok := s.Instance(instance); ok {
		return in.GetWorkload()
	}
	in, _ := s.Suspended(instance)
	return in.GetWorkload()
}

func latest(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}

// checkState checks the invariants of a state.
func checkState(t *rapid.T, s *state.State) {
	again, err := state.Read(bytes.NewReader(snapshotBytes(t, s)))
	if err != nil || again.Hash() != s.Hash() || s.Check() != nil {
		t.Fatalf("the state has the hash %x, and %x after it was written and read; errors %v, %v",
			s.Hash(), again.Hash(), err, s.Check())
	}
	newest := map[string]uint64{}
	for d := range s.Documents("", "") {
		newest[d.Key.Namespace] = max(newest[d.Key.Namespace], d.Revision)
	}
	for ns, rev := range newest {
		if s.NamespaceRevision(ns) < rev || s.NamespaceRevision(ns) > s.Revision() {
			t.Fatalf("namespace %s is at revision %d, but has a document of revision %d",
				ns, s.NamespaceRevision(ns), rev)
		}
	}
	of := map[string]int{}
	for in := range s.Instances() {
		of[in.GetWorkload()]++
	}
	for w, n := range of {
		if len(slices.Collect(s.InstancesOf(w))) != n {
			t.Fatalf("InstancesOf does not return all %d instances of %s", n, w)
		}
		ns, name, _ := bytes.Cut([]byte(w), []byte("/"))
		if _, ok := s.Document(state.Key{Kind: "Workload", Namespace: string(ns), Name: string(name)}); !ok {
			t.Fatalf("%s has instances, but does not exist", w)
		}
	}
	for p := range s.Proposals() {
		if got, ok := s.Proposal(p.GetNamespace()); !ok || got != p {
			t.Fatalf("Proposal and Proposals differ for namespace %s", p.GetNamespace())
		}
		for _, put := range p.GetPuts() {
			if put.GetKey().GetNamespace() != p.GetNamespace() {
				t.Fatalf("a proposal for namespace %s has the document %v", p.GetNamespace(), put.GetKey())
			}
		}
	}
	if s.Initialized() && !slices.ContainsFunc(slices.Collect(s.Admins()), func(a *logv1.Admin) bool { return a.GetRole() == "admin" }) {
		t.Fatal("there is no admin")
	}
}

func snapshotBytes(t *rapid.T, s *state.State) []byte {
	var b bytes.Buffer
	if _, err := s.WriteTo(&b); err != nil {
		t.Fatal(err)
	}
	return b.Bytes()
}

// TestDocuments compares every filter and page with a scan of all documents.
func TestDocuments(t *testing.T) {
	rapidtest.Check(t, func(t *rapid.T) {
		part := rapid.SampledFrom([]string{"a", "ab", "b", "b-1", "c"})
		key := rapid.Custom(func(t *rapid.T) state.Key {
			return state.Key{Kind: part.Draw(t, "kind"), Namespace: part.Draw(t, "namespace"), Name: part.Draw(t, "name")}
		})
		op := &logv1.Apply{}
		want := rapid.SliceOfNDistinct(key, 0, 40, func(k state.Key) state.Key { return k }).Draw(t, "keys")
		for _, k := range want {
			op.Puts = append(op.Puts, doc(k.Kind, k.Namespace, k.Name, fmt.Sprint(k)))
		}
		s, _ := state.Apply(state.New(), 1, &logv1.Entry{Format: 1, Op: &logv1.Entry_Init{Init: initOp()}})
		s, r := state.Apply(s, 2, &logv1.Entry{Format: 1, Op: &logv1.Entry_Apply{Apply: op}})
		if r.Err != nil || s.NumDocuments() != len(want) {
			t.Fatalf("%d documents, want %d; %v", s.NumDocuments(), len(want), r.Err)
		}
		kind, ns := rapid.SampledFrom([]string{"", "a", "ab", "b", "zz"}).Draw(t, "of kind"), rapid.SampledFrom([]string{"", "a", "b", "zz"}).Draw(t, "of namespace")
		var after state.Key
		if rapid.Bool().Draw(t, "page") {
			after = key.Draw(t, "after")
		}
		want = slices.DeleteFunc(want, func(k state.Key) bool {
			return kind != "" && k.Kind != kind || ns != "" && k.Namespace != ns || k.Compare(after) <= 0
		})
		slices.SortFunc(want, state.Key.Compare)
		var got []state.Key
		for d := range s.DocumentsAfter(after, kind, ns) {
			got = append(got, d.Key)
		}
		if !slices.Equal(got, want) {
			t.Fatalf("documents after %v of kind %q in namespace %q: got %v, want %v",
				after, kind, ns, got, want)
		}
	})
}

// TestUnion checks that Union merges sorted lists, and does not change its receiver.
func TestUnion(t *testing.T) {
	a := state.Changes{Keys: []state.Key{{Kind: "B"}, {Kind: "C"}}, InstanceIDs: []string{"2"}, Proposals: []string{"b"}, Tokens: true}
	b := state.Changes{Keys: []state.Key{{Kind: "A"}, {Kind: "B"}}, InstanceIDs: []string{"1", "2"}, Proposals: []string{"a", "b"}, Admins: true}
	want := state.Changes{
		Keys: []state.Key{{Kind: "A"}, {Kind: "B"}, {Kind: "C"}}, InstanceIDs: []string{"1", "2"}, Proposals: []string{"a", "b"}, Tokens: true, Admins: true,
	}
	if got := a.Union(b); !cmp.Equal(got, want) {
		t.Error(cmp.Diff(want, got))
	}
	if got := (state.Changes{}).Union(); !got.Empty() {
		t.Errorf("the union of no changes is %+v", got)
	}
	if a.Keys[0].Kind != "B" || len(a.Keys) != 2 {
		t.Error("Union changed its receiver")
	}
}
