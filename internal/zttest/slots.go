package zttest

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/poll"
)

// slotDir has the lock files of all pools. It is chosen at startup, because some tests change TMPDIR.
var slotDir = filepath.Join(os.TempDir(), fmt.Sprint("ztmesh-test-slots-", os.Getuid()))

// A slotPool limits how many tests of one kind run at once, across all of the user's test processes.
type slotPool struct {
	name    string
	perCore int
}

var (
	clusterSlots = slotPool{"cluster", 1}
	meshSlots    = slotPool{"mesh", 3} // on average, one of these tests uses a quarter of a core
)

// ClaimSlot waits until the user's test processes run fewer clusters of real programs than there are cores, and
// holds a slot until the test ends. Servers that are starved of CPU time keep losing their leader, and go test
// limits only the tests within one process.
//
// A top-level test and its subtests share one slot, so a test with two clusters cannot wait for itself. Call
// ClaimSlot after t.Parallel, and before any timeout starts.
func ClaimSlot(t testing.TB) {
	t.Helper()
	clusterSlots.claim(t)
}

// ClaimMeshSlot is like [ClaimSlot], for a test that runs in-process servers or a few Envoys. These tests have their
// own, larger pool. A test that already has a slot in either pool keeps that slot.
func ClaimMeshSlot(t testing.TB) {
	t.Helper()
	meshSlots.claim(t)
}

// slots has this process's claims.
var slots = struct {
	sync.Mutex
	claims map[string]*slotClaim // by top-level test
}{claims: map[string]*slotClaim{}}

// A slotClaim is shared by a top-level test and its subtests. The mutex of slots guards its fields.
type slotClaim struct {
	users   int      // the tests that have claimed the slot and have not ended
	waiting int      // the users that are still waiting
	granted bool     // whether the users may run
	file    *os.File // the lock; nil unless the slot was granted from the pool
}

func (p slotPool) claim(t testing.TB) {
	t.Helper()
	test, _, _ := strings.Cut(t.Name(), "/")
	slots.Lock()
	c := slots.claims[test]
	if c == nil {
		c = &slotClaim{}
		slots.claims[test] = c
	}
	c.users++
	c.waiting++
	slots.Unlock()
	t.Cleanup(func() {
		slots.Lock()
		defer slots.Unlock()
		if c.users--; c.users == 0 {
			c.file.Close()
			delete(slots.claims, test)
		}
	})
	start, logged := time.Now(), false
	err := poll.Until(context.Background(), func() error {
		err := p.grant(c)
		if err != nil && !logged {
			logged = true
			t.Logf("waiting for one of the locks %s, which other test runs may hold", filepath.Join(slotDir, p.name+"-*"))
		}
		return err
	})
	if err != nil {
		t.Fatalf("claiming a slot for a %s in %s: %v", p.name, slotDir, err)
	}
	if logged {
		t.Logf("waited %s for the slot", time.Since(start).Round(100*time.Millisecond))
	}
}

// grant ends the wait of one of a claim's users, or returns the reason why the user must keep waiting.
func (p slotPool) grant(c *slotClaim) (err error) {
	slots.Lock()
	defer slots.Unlock()
	if !c.granted {
		if c.file, err = p.lock(); err != nil && (!errors.Is(err, errNoSlot) || !holdersArePaused()) {
			return err
		}
		c.granted = true
	}
	c.waiting--
	return nil
}

// holdersArePaused reports whether this process has slots that none of its tests can use or release. That happens if
// the holders' parallel subtests are queued behind tests that wait for a slot, and those tests fill the -parallel limit.
// One of those tests then runs in the holders' place.
func holdersArePaused() bool {
	waiting, held := 0, false
	for _, c := range slots.claims {
		if held = held || c.file != nil; !c.granted {
			waiting += c.waiting
		}
	}
	limit, err := strconv.Atoi(flag.Lookup("test.parallel").Value.String())
	return held && err == nil && waiting >= limit
}

var errNoSlot = errors.New("all slots are in use")

// lock locks one of the pool's files. The lock ends when the file is closed or the process exits.
func (p slotPool) lock() (*os.File, error) {
	if err := os.MkdirAll(slotDir, 0o700); err != nil {
		return nil, poll.Abort(err)
	}
	for i := range p.perCore * runtime.GOMAXPROCS(0) {
		file, err := os.OpenFile(filepath.Join(slotDir, fmt.Sprint(p.name, "-", i)), os.O_CREATE|os.O_RDWR, 0o600)
		if err != nil {
			return nil, poll.Abort(err)
		}
		if err = syscall.Flock(int(file.Fd()), syscall.LOCK_EX|syscall.LOCK_NB); err == nil {
			return file, nil
		}
		file.Close()
		if !errors.Is(err, syscall.EWOULDBLOCK) {
			return nil, poll.Abort(err)
		}
	}
	return nil, errNoSlot
}
