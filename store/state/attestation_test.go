package state_test

import (
	"errors"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// attest returns an entry that enrolls an instance with its machine's attestation data.
func (c *cluster) attest(instance, machine string, life time.Duration) *logv1.Entry {
	return &logv1.Entry{Op: &logv1.Entry_Attest{Attest: &logv1.Attest{
		Instance: &logv1.Instance{Id: instance, Workload: "shop/web", Address: "127.0.0.21", KeyHash: hashOf("key of " + instance), Attestation: "aws"},
		Evidence: &logv1.UsedEvidence{Id: hashOf(machine), Instance: instance, Until: timestamppb.New(c.now.Add(life))},
	}}}
}

// TestEvidence checks that a machine cannot enroll again until its attestation data has expired and its
// instance is gone.
func TestEvidence(t *testing.T) {
	c := sampleCluster4(t)
	c.must(c.attest("a", "i-1", time.Hour))
	if r := c.must(c.attest("a", "i-1", time.Hour)); !r.Replayed {
		t.Error("a retry is no replay")
	}
	used := func(when string) {
		t.Helper()
		if r := c.apply(c.attest("x", "i-1", time.Hour)); !errors.Is(r.Err, state.ErrEvidenceUsed) {
			t.Errorf("a second instance %s: got %v, want ErrEvidenceUsed", when, r.Err)
		}
	}
	used("beside the first")
	deregister := func(id string) {
		c.must(&logv1.Entry{Op: &logv1.Entry_Deregister{Deregister: &logv1.Deregister{Instance: id}}})
	}
	deregister("a")
	used("while the evidence is valid")
	c.now = c.now.Add(time.Hour)
	c.must(c.attest("b", "i-1", time.Minute))
	c.now = c.now.Add(time.Hour)
	used("after the evidence of the first, which is still registered, has ended")
	c.must(c.attest("other", "i-2", time.Minute))
	used("after ended evidence was removed")
	deregister("b")
	c.must(c.attest("c", "i-1", time.Minute))
	if r := c.apply(c.attest("c", "i-3", time.Hour)); r.Err != nil {
		t.Errorf("the same holder on another machine: %v", r.Err)
	}
	stolen := c.attest("c", "i-4", time.Hour)
	stolen.GetAttest().Instance.KeyHash = hashOf("other key")
	if r := c.apply(stolen); !errors.Is(r.Err, state.ErrExists) {
		t.Errorf("the id of another instance: got %v, want ErrExists", r.Err)
	}
}

func (c *cluster) reinstall(old, instance string, validFor time.Duration) *logv1.Entry {
	e := c.attest(instance, "i-1", validFor)
	e.GetAttest().Replaces = old
	return e
}

// sampleReinstalled returns a cluster in which a machine enrolled again before its first attestation data expired.
func sampleReinstalled(t testing.TB) *cluster {
	c := sampleCluster4(t)
	c.must(c.attest("first", "i-1", time.Hour))
	c.must(c.deregister("first", time.Minute))
	c.must(c.reinstall("first", "second", 2*time.Hour))
	return c
}

func TestReinstalledMachine(t *testing.T) {
	c := sampleReinstalled(t)
	rejected := func(what string, e *logv1.Entry) {
		t.Helper()
		if r := c.apply(e); !errors.Is(r.Err, state.ErrEvidenceUsed) {
			t.Errorf("%s: got %v, want ErrEvidenceUsed", what, r.Err)
		}
	}
	rejected("the instance is still registered", c.reinstall("second", "third", 3*time.Hour))
	c.must(c.deregister("second", time.Minute))
	rejected("older attestation data", c.reinstall("second", "third", time.Hour))
	rejected("an outdated record", c.reinstall("first", "third", 3*time.Hour))
	c.must(c.reinstall("second", "third", 3*time.Hour))
	if err := c.s.Check(); err != nil {
		t.Error(err)
	}
}
