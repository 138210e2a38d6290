package ledger

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/fleet"
	"github.com/ztmesh/ztmesh/internal/zttest/trial"
)

// Workload names the workload in which a Test's clients enroll their instances.
const Workload = "load/agent"

// The mesh constant is the minimal spec that a Test's clients require.
const mesh = `apiVersion: ztmesh.dev/v1alpha1
kind: Mesh
metadata: {namespace: mesh, name: mesh}
spec: {trustDomain: %s, svidTTL: %s}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: load, name: agent}
spec: {}
`

// Test combines a test's cluster with the ledger of its clients.
type Test struct {
	*fleet.Test
	Ledger  *Ledger // nil before Begin
	Rand    *rand.Rand
	Writers int // the number of writers
}

// Begin creates and starts the cluster. If the test fails, the ledger is saved next to the logs.
func (t *Test) Begin(trustDomain string, svidTTL time.Duration, documents int, servers ...*fleet.Server) {
	t.T.Helper()
	t.Check(t.Cluster.Begin(t.Context(), trustDomain, servers))
	t.Apply(0, fleet.Documents(fmt.Sprintf(mesh, trustDomain, svidTTL)))
	t.Ledger = New(t.Ports, documents)
	t.Ledger.rest = time.Duration(min(trial.Number(t.T, "ZT_PAUSE_MS", 0), 1000)) * time.Millisecond
	t.T.Cleanup(func() {
		if t.T.Failed() {
			if err := t.Ledger.Save(filepath.Join(t.Dir, "ledger")); err != nil {
				t.T.Error(err)
			}
		}
	})
}

// Load is a group of running clients.
type Load struct {
	stop context.CancelFunc
	wg   sync.WaitGroup
	mu   sync.Mutex // guards errs
	errs []error
}

// StartLoad starts the clients and returns after the first writes are acknowledged.
func (t *Test) StartLoad() *Load {
	t.T.Helper()
	ctx, stop := context.WithCancel(t.T.Context())
	l := &Load{stop: stop}
	seed := t.Rand.Uint64()
	for _, work := range []func() error{
		func() error { return t.Ledger.Writers(ctx, t.Writers, seed, t.Patience) },
		func() error { return t.Ledger.Readers(ctx, t.Writers, seed) },
		func() error { return t.Ledger.Joiners(ctx, 1, Workload, seed, t.Patience) },
	} {
		l.wg.Go(func() {
			if err := work(); err != nil {
				l.mu.Lock()
				defer l.mu.Unlock()
				l.errs = append(l.errs, err)
			}
		})
	}
	t.MoreWrites(3)
	return l
}

// MoreWrites waits until n more writes are acknowledged.
func (t *Test) MoreWrites(n int) {
	t.T.Helper()
	from := t.Ledger.Acknowledged()
	t.Until("more writes to be acknowledged", func(context.Context) error {
		if now := t.Ledger.Acknowledged(); now < from+n {
			return fmt.Errorf("only %d of %d additional writes have been acknowledged", now-from, n)
		}
		return nil
	})
}

// StopAndCheck stops the clients, waits until the outcome of every call is known, and checks the cluster. One
// check is that every issued certificate appears in a server's issuance journal. If servers were removed from
// the cluster, pass the paths of their journals, so that the certificates that they issued are found too.
func (t *Test) StopAndCheck(l *Load, journals ...string) {
	t.T.Helper()
	l.stop()
	l.wg.Wait()
	t.Check(errors.Join(l.errs...))
	t.Check(t.WaitConverged(t.Context()))
	t.Check(t.Ledger.Check(t.Context()))
	t.Check(t.Ledger.CheckJournals(append(t.Journals(), journals...)...))
}
