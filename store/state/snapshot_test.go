package state_test

import (
	"bytes"
	"encoding/binary"
	"errors"
	"flag"
	"io"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"testing/iotest"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/internal/zttest/trial"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

var update = flag.Bool("update", false, "write missing golden files")

// sample1 returns a state with records in every collection of format 1.
func sample1(t testing.TB) *state.State { return sampleCluster1(t).s }

// sample2 returns a state with records in every collection of format 2.
func sample2(t testing.TB) *state.State { return sampleCluster2(t).s }

// sampleCluster2 returns a cluster with the state of sample2.
func sampleCluster2(t testing.TB) *cluster {
	c := sampleCluster1(t)
	c.must(c.put(doc("Workload", "shop", "old", "o"), doc("Workload", "bank", "old", "o")))
	e := applyEntry(&logv1.Apply{ValidatedAt: c.s.Revision(), Deletes: []*logv1.Key{key("Workload", "shop", "old"), key("Workload", "bank", "old")}})
	e.GetApply().Retired = []*logv1.Retired{c.retired("shop/old", 2*time.Hour), c.retired("bank/old", time.Hour)}
	c.must(e)
	e = propose("shop", doc("Workload", "shop", "web", "w2"), doc("Grant", "shop", "g", "3"))
	e.GetPropose().Message = "try"
	c.must(e)
	c.must(propose("bank"))
	return c
}

// sample3 returns sample2 after a change that specified a lineage.
func sample3(t testing.TB) *state.State {
	s := sample2(t)
	l := s.Lineage()
	e := applyEntry(&logv1.Apply{Lineage: l[:], Puts: []*logv1.Put{doc("Grant", "shop", "g", "4")}})
	e.Format = state.Format
	s, r := state.Apply(s, s.Index()+1, e)
	if r.Err != nil {
		t.Fatal(r.Err)
	}
	return s
}

// sampleCluster1 returns a cluster with the state of sample1.
func sampleCluster1(t testing.TB) *cluster {
	c := newCluster(t)
	e := c.put(doc("Mesh", "mesh", "mesh", "m"), doc("Workload", "shop", "web", "w"), doc("Grant", "shop", "g", "1"))
	e.GetApply().Message = "start"
	e.IdempotencyKey, e.OperationHash = "k1", hashOf("k1")
	c.must(e)
	e = c.put(doc("Grant", "shop", "g", "2"))
	e.IdempotencyKey, e.OperationHash = "k0", hashOf("k0")
	c.must(e)
	c.must(applyEntry(&logv1.Apply{ValidatedAt: c.s.Revision(), Deletes: []*logv1.Key{{Kind: "Mesh", Namespace: "mesh", Name: "mesh"}}}))
	c.must(c.token("a", "shop/web"))
	c.must(redeem("a", "i1", "shop/web"))
	c.must(c.token("b", "shop/web"))
	c.must(c.token("s", ""))
	c.must(&logv1.Entry{Op: &logv1.Entry_PutServer{PutServer: &logv1.PutServer{Server: &logv1.Server{Id: "s1", Version: "v1"}}}})
	c.must(&logv1.Entry{Op: &logv1.Entry_PutAdmin{PutAdmin: &logv1.PutAdmin{Admin: &logv1.Admin{Name: "eve", Role: "editor", Namespaces: []string{"shop"}}}}})
	return c
}

// TestGoldenSnapshots checks that the snapshots of every release can still be read, and produce the same
// state. Golden files are never rewritten.
func TestGoldenSnapshots(t *testing.T) {
	samples := map[string]func(testing.TB) *state.State{
		"format-1.snapshot": sample1, "format-2.snapshot": sample2, "format-3-lineage.snapshot": sample3, "format-3-audit.snapshot": sampleAudit,
		"format-4.snapshot":                     func(t testing.TB) *state.State { return sampleCluster4(t).s },
		"format-4-suspended.snapshot":           func(t testing.TB) *state.State { return sampleSuspended(t).s },
		"format-4-moves.snapshot":               func(t testing.TB) *state.State { return sampleMoves(t).s },
		"format-4-intercepts.snapshot":          func(t testing.TB) *state.State { return sampleIntercepts(t).s },
		"format-4-identity.snapshot":            func(t testing.TB) *state.State { return sampleIdentity(t).s },
		"format-4-kubernetes.snapshot":          func(t testing.TB) *state.State { return sampleKubernetes(t).s },
		"format-5.snapshot":                     func(t testing.TB) *state.State { return sampleCluster5(t).s },
		"format-5-routing.snapshot":             func(t testing.TB) *state.State { return sampleRouting(t).s },
		"format-5-observability.snapshot":       func(t testing.TB) *state.State { return sampleObservability(t).s },
		"format-5-credentials.snapshot":         func(t testing.TB) *state.State { return sampleCredentials(t).s },
		"format-5-edge.snapshot":                func(t testing.TB) *state.State { return sampleEdge(t).s },
		"format-5-reinstalled.snapshot":         func(t testing.TB) *state.State { return sampleReinstalled(t).s },
		"format-6.snapshot":                     func(t testing.TB) *state.State { return sampleCluster6(t).s },
		"format-6-exposure.snapshot":            func(t testing.TB) *state.State { return sampleExposure(t).s },
		"format-6-vault.snapshot":               func(t testing.TB) *state.State { return sampleCredentialLimits(t).s },
		"format-6-client-certificates.snapshot": func(t testing.TB) *state.State { return sampleClientCertificate(t).s },
		"format-6-holders.snapshot":             func(t testing.TB) *state.State { return sampleProxyHolders(t).s },
		"format-6-pods.snapshot":                func(t testing.TB) *state.State { return samplePodDefault(t).s },
		"format-6-urls.snapshot":                func(t testing.TB) *state.State { return sampleURLTests(t).s },
		"format-6-consent.snapshot":             func(t testing.TB) *state.State { return sampleConsent(t).s },
		"format-6-refresh.snapshot":             func(t testing.TB) *state.State { return sampleRefreshClients(t).s },
		"format-6-api-hosts.snapshot":           func(t testing.TB) *state.State { return sampleAPIHosts(t).s },
		"format-6-derived.snapshot":             func(t testing.TB) *state.State { return sampleDerived(t).s },
		"format-6-routes.snapshot":              func(t testing.TB) *state.State { return sampleRoutes(t).s },
		"format-6-identity.snapshot":            func(t testing.TB) *state.State { return sampleOAuth2ProxyHeaders(t).s },
		"format-6-termination.snapshot":         func(t testing.TB) *state.State { return sampleInstanceCA(t).s },
		"format-6-ranges.snapshot":              func(t testing.TB) *state.State { return samplePortRanges(t).s },
		"format-6-destinations.snapshot":        func(t testing.TB) *state.State { return sampleDestinations(t).s },
		"format-6-issues.snapshot":              func(t testing.TB) *state.State { return sampleFirstIssue(t).s },
		"format-6-names.snapshot":               func(t testing.TB) *state.State { return sampleVerifiedName(t).s },
		"format-6-addresses.snapshot":           func(t testing.TB) *state.State { return sampleFurtherAddresses(t).s },
		"format-6-networks.snapshot":            func(t testing.TB) *state.State { return sampleNetworks(t).s },
		"format-6-former.snapshot":              func(t testing.TB) *state.State { return sampleFormerNetwork(t).s },
		"format-6-joining.snapshot":             func(t testing.TB) *state.State { return sampleJoining(t).s },
		"format-6-hostnames.snapshot":           func(t testing.TB) *state.State { return sampleInstanceNames(t).s },
		"format-6-pod-subsets.snapshot":         func(t testing.TB) *state.State { return samplePodSubsets(t).s },
		"format-6-subsets.snapshot":             func(t testing.TB) *state.State { return sampleSubsets(t).s },
		"format-6-services.snapshot":            func(t testing.TB) *state.State { return sampleServiceAddresses(t).s },
		"format-7.snapshot":                     func(t testing.TB) *state.State { return sampleCluster7(t).s },
		"format-7-continuous.snapshot":          func(t testing.TB) *state.State { return sampleContinuous(t).s },
		"format-7-challenge.snapshot":           func(t testing.TB) *state.State { return sampleChallenge(t).s },
		"format-7-limits.snapshot":              func(t testing.TB) *state.State { return sampleLimits(t).s },
		"format-7-credentials.snapshot":         func(t testing.TB) *state.State { return sampleKeptValues(t).s },
		"format-7-standby.snapshot":             func(t testing.TB) *state.State { return sampleStandby(t).s },
		"format-7-away.snapshot":                func(t testing.TB) *state.State { return sampleAway(t).s },
	}
	golden, err := filepath.Glob(filepath.Join("testdata", "*.snapshot"))
	if err != nil {
		t.Fatal(err)
	}
	for _, name := range golden {
		if samples[filepath.Base(name)] == nil {
			t.Errorf("%s: add the state that it should contain to this test", name)
		}
	}
	for name, newState := range samples {
		name = filepath.Join("testdata", name)
		if _, err := os.Stat(name); *update && errors.Is(err, os.ErrNotExist) {
			if err := os.WriteFile(name, snapshotOf(t, newState(t)), 0o644); err != nil {
				t.Fatal(err)
			}
		}
		b, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		s, err := state.Read(bytes.NewReader(b))
		if err != nil {
			t.Fatalf("%s: %v", name, err)
		}
		if d := state.Diff(newState(t), s); !d.Empty() {
			t.Errorf("%s differs from the expected state: %+v", name, d)
		}
		if !bytes.Equal(snapshotOf(t, s), snapshotOf(t, newState(t))) {
			t.Errorf("%s: the state is written with other bytes than the expected one", name)
		}
	}
}

// TestReadSharesBytes checks that documents and history share their bytes after Read, as they do in the state
// that was written.
func TestReadSharesBytes(t *testing.T) {
	s, err := state.Read(bytes.NewReader(snapshotOf(t, sample2(t))))
	if err != nil {
		t.Fatal(err)
	}
	all := slices.Collect(s.Revisions(0))
	all = all[len(all)-3:]
	change := all[1].GetChanges()[0] // Grant shop/g, 1 → 2
	d, _ := s.Document(state.Key{Kind: "Grant", Namespace: "shop", Name: "g"})
	if &d.Bytes[0] != &change.GetAfter()[0] || &change.GetBefore()[0] != &all[2].GetChanges()[0].GetAfter()[0] {
		t.Error("the same document is in memory more than once")
	}
}

// TestDamagedSnapshots checks that Read finds every flipped bit and every truncation, and does not panic.
// etcd had such bugs; see CVE-2020-15106 and CVE-2020-15112.
func TestDamagedSnapshots(t *testing.T) {
	whole := snapshotOf(t, sampleCluster4(t).s)
	bits := trial.ByTier(t, 1, 8) // per byte
	for i := range whole {
		for n := range bits {
			bit := (i + n) % 8
			bad := slices.Clone(whole)
			bad[i] ^= 1 << bit
			if _, err := state.Read(bytes.NewReader(bad)); !errors.Is(err, state.ErrSnapshot) {
				t.Fatalf("bit %d of byte %d: got %v, want ErrSnapshot", bit, i, err)
			}
		}
		if _, err := state.Read(bytes.NewReader(whole[:i])); !errors.Is(err, state.ErrSnapshot) {
			t.Fatalf("cut to %d bytes: got %v, want ErrSnapshot", i, err)
		}
	}
	if _, err := state.Read(bytes.NewReader(append(slices.Clone(whole), 0))); !errors.Is(err, state.ErrSnapshot) {
		t.Errorf("one additional byte: got %v, want ErrSnapshot", err)
	}
	broken := errors.New("disk")
	for _, n := range []int64{0, 1, int64(len(whole)) - 1, int64(len(whole))} {
		r := io.MultiReader(io.LimitReader(bytes.NewReader(whole), n), iotest.ErrReader(broken))
		if _, err := state.Read(r); !errors.Is(err, broken) {
			t.Errorf("a read error after %d bytes: got %v", n, err)
		}
	}
}

// TestForgedSnapshots checks that Read rejects invalid content even if the checksum is valid.
func TestForgedSnapshots(t *testing.T) {
	records := recordsOf(t, snapshotOf(t, sample2(t)))
	if _, err := state.Read(bytes.NewReader(forge(t, records))); err != nil {
		t.Fatalf("unchanged records: %v", err)
	}
	find := func(rs []*logv1.Record, is func(*logv1.Record) bool) int { return slices.IndexFunc(rs, is) }
	isDoc := func(r *logv1.Record) bool { return r.GetDocument() != nil }
	outcome := func(rs []*logv1.Record, n int) *logv1.Outcome {
		return rs[find(rs, func(r *logv1.Record) bool { return r.GetOutcome() != nil })+n].GetOutcome()
	}
	address := func(service string, number uint32) *logv1.Record {
		return &logv1.Record{Record: &logv1.Record_VirtualAddress{VirtualAddress: &logv1.VirtualAddress{Service: service, Number: number}}}
	}
	proposed := func(rs []*logv1.Record) *logv1.Proposal { return rs[len(rs)-1].GetProposal() }
	for name, change := range map[string]func([]*logv1.Record) []*logv1.Record{
		"newer format":      func(rs []*logv1.Record) []*logv1.Record { rs[0].GetHeader().Format = state.Format + 1; return rs },
		"no format":         func(rs []*logv1.Record) []*logv1.Record { rs[0].GetHeader().Format = 0; return rs },
		"no time":           func(rs []*logv1.Record) []*logv1.Record { rs[0].GetHeader().When = nil; return rs },
		"revision too high": func(rs []*logv1.Record) []*logv1.Record { rs[0].GetHeader().Revision = 1 << 40; return rs },
		"no header":         func(rs []*logv1.Record) []*logv1.Record { return rs[1:] },
		"two headers":       func(rs []*logv1.Record) []*logv1.Record { return slices.Insert(rs, 1, rs[0]) },
		"unknown record":    func(rs []*logv1.Record) []*logv1.Record { return append(rs, &logv1.Record{}) },
		"record twice":      func(rs []*logv1.Record) []*logv1.Record { return slices.Insert(rs, 2, rs[1]) },
		"out of order":      func(rs []*logv1.Record) []*logv1.Record { rs[1], rs[2] = rs[2], rs[1]; return rs },
		"section twice":     func(rs []*logv1.Record) []*logv1.Record { return append(rs, rs[1]) },
		"document without bytes": func(rs []*logv1.Record) []*logv1.Record {
			rs[find(rs, isDoc)].GetDocument().GetPut().Document = nil
			return rs
		},
		"outcome without a time": func(rs []*logv1.Record) []*logv1.Record {
			outcome(rs, 0).When = nil
			return rs
		},
		"key with two outcomes": func(rs []*logv1.Record) []*logv1.Record {
			outcome(rs, 0).Key = outcome(rs, 1).GetKey()
			return rs
		},
		"older format": func(rs []*logv1.Record) []*logv1.Record { rs[0].GetHeader().Format = 1; return rs },
		"retired without a time": func(rs []*logv1.Record) []*logv1.Record {
			rs[find(rs, func(r *logv1.Record) bool { return r.GetRetired() != nil })].GetRetired().Until = nil
			return rs
		},
		"proposal with another namespace": func(rs []*logv1.Record) []*logv1.Record {
			proposed(rs).GetPuts()[1].GetKey().Namespace = "zoo"
			return rs
		},
		"proposal out of order": func(rs []*logv1.Record) []*logv1.Record {
			slices.Reverse(proposed(rs).GetPuts())
			return rs
		},
		"proposal without bytes": func(rs []*logv1.Record) []*logv1.Record {
			proposed(rs).GetPuts()[0].Document = nil
			return rs
		},
		"proposal without a namespace": func(rs []*logv1.Record) []*logv1.Record {
			return slices.Insert(rs, len(rs)-2, &logv1.Record{Record: &logv1.Record_Proposal{Proposal: &logv1.Proposal{}}})
		},
		"virtual address before format 4": func(rs []*logv1.Record) []*logv1.Record { return append(rs, address("shop/web", 1)) },
		"virtual address twice": func(rs []*logv1.Record) []*logv1.Record {
			rs[0].GetHeader().Format = 4
			return append(rs, address("shop/api", 1), address("shop/web", 1))
		},
		"virtual address after a gap": func(rs []*logv1.Record) []*logv1.Record {
			rs[0].GetHeader().Format = 4
			return append(rs, address("shop/web", 2))
		},
		"no records": func([]*logv1.Record) []*logv1.Record { return nil },
	} {
		var copied []*logv1.Record
		for _, r := range records {
			copied = append(copied, proto.CloneOf(r))
		}
		if _, err := state.Read(bytes.NewReader(forge(t, change(copied)))); !errors.Is(err, state.ErrSnapshot) {
			t.Errorf("%s: got %v, want ErrSnapshot", name, err)
		}
	}
}

// recordsOf returns the records of a snapshot, without the End record.
func recordsOf(t *testing.T, b []byte) (records []*logv1.Record) {
	for len(b) > 0 {
		size, n := binary.Uvarint(b)
		rec := &logv1.Record{}
		if err := proto.Unmarshal(b[n:n+int(size)], rec); err != nil {
			t.Fatal(err)
		}
		records, b = append(records, rec), b[n+int(size):]
	}
	return records[:len(records)-1]
}

// forge returns a snapshot of these records and a valid End record.
func forge(t *testing.T, records []*logv1.Record) []byte {
	var b []byte
	put := func(r *logv1.Record) {
		body, err := proto.Marshal(r)
		if err != nil {
			t.Fatal(err)
		}
		b = append(binary.AppendUvarint(b, uint64(len(body))), body...)
	}
	for _, r := range records {
		put(r)
	}
	put(&logv1.Record{Record: &logv1.Record_End{End: &logv1.End{Records: uint64(len(records)), Sha256: hashOf(string(b))}}})
	return b
}

// TestWriteError checks that WriteTo returns an error when the disk is full.
func TestWriteError(t *testing.T) {
	s := sample2(t)
	whole := int64(len(snapshotOf(t, s)))
	for _, n := range []int64{0, 1, whole / 2, whole - 1} {
		if got, err := s.WriteTo(&shortWriter{n}); err == nil || got > n {
			t.Errorf("a disk with space for %d of %d bytes: WriteTo returned %d, %v", n, whole, got, err)
		}
	}
}

// shortWriter fails after a number of bytes.
type shortWriter struct{ room int64 }

func (w *shortWriter) Write(p []byte) (int, error) {
	if int64(len(p)) > w.room {
		n := w.room
		w.room = 0
		return int(n), io.ErrShortWrite
	}
	w.room -= int64(len(p))
	return len(p), nil
}

// FuzzRead checks that Read does not panic, and that a state it returns can be written and read again.
func FuzzRead(f *testing.F) {
	f.Add(snapshotOf(f, sample2(f)))
	f.Add(snapshotOf(f, sample3(f)))
	f.Add(snapshotOf(f, sampleCluster4(f).s))
	f.Add(snapshotOf(f, state.New()))
	f.Fuzz(func(t *testing.T, b []byte) {
		s, err := state.Read(bytes.NewReader(b))
		if err != nil {
			return
		}
		if again, err := state.Read(bytes.NewReader(snapshotOf(t, s))); err != nil || !state.Diff(s, again).Empty() {
			t.Fatalf("the state differs after it was written and read again: %v", err)
		}
	})
}

// FuzzApply applies an arbitrary entry. Apply must report all changes, and produce a state that can be
// written and read.
func FuzzApply(f *testing.F) {
	c := newCluster(f)
	for _, e := range []*logv1.Entry{
		c.put(doc("Workload", "shop", "web", "w")), c.token("a", "shop/web"), redeem("a", "i", "shop/web"),
		{Op: &logv1.Entry_Endpoints{Endpoints: &logv1.Endpoints{Withdraw: []string{"i1"}}}},
		propose("shop", doc("Grant", "shop", "g", "3")), setState("i1", logv1.InstanceState_INSTANCE_STATE_LEAVING), putAdmin("viewer", "k3"),
		applyEntry(&logv1.Apply{
			Deletes: []*logv1.Key{key("Workload", "shop", "web")}, Retired: []*logv1.Retired{c.retired("shop/web", time.Hour)},
			EndsProposals: []string{"shop"},
		}),
	} {
		e.Format = state.Format
		b, err := proto.Marshal(e)
		if err != nil {
			f.Fatal(err)
		}
		f.Add(b)
	}
	start := sampleCluster4(f).s
	f.Fuzz(func(t *testing.T, b []byte) {
		e := &logv1.Entry{}
		if proto.Unmarshal(b, e) != nil {
			return
		}
		s, r := state.Apply(start, start.Index()+1, e)
		if d := state.Diff(start, s); !covers(r.Changed, d) {
			t.Fatalf("changed %+v, reported %+v", d, r.Changed)
		}
		if _, err := state.Read(bytes.NewReader(snapshotOf(t, s))); err != nil {
			t.Fatal(err)
		}
	})
}
