package zttest

import (
	"context"
	"errors"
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

// slotDir has one lock file for each core. It is chosen at startup, because some tests change TMPDIR.
var slotDir = filepath.Join(os.TempDir(), fmt.Sprint("ztmesh-test-slots-", os.Getuid()))

// slotHolders contains the names of this process's top-level tests that have a slot.
var slotHolders sync.Map

// ClaimSlot waits until the user's test processes run fewer clusters of real programs than there are cores, and
// holds a slot until the test ends. Servers that are starved of CPU time keep losing their leader, and go test
// limits only the tests within one process.
//
// A top-level test and its subtests share one slot, so a test with two clusters cannot wait for itself. Call
// ClaimSlot after t.Parallel, and before any timeout starts.
func ClaimSlot(t testing.TB) {
	t.Helper()
	test, _, _ := strings.Cut(t.Name(), "/")
	if _, held := slotHolders.LoadOrStore(test, true); held {
		return
	}
	t.Cleanup(func() { slotHolders.Delete(test) })
	start := time.Now()
	t.Logf("claiming one of the locks in %s, which other test runs may hold", slotDir)
	slot, err := lockSlot(t.Context(), slotDir, runtime.GOMAXPROCS(0))
	if err != nil {
		t.Fatalf("claiming a slot for a cluster in %s: %v", slotDir, err)
	}
	t.Cleanup(func() { slot.Close() })
	if waited := time.Since(start).Round(time.Second); waited > 0 {
		t.Logf("waited %s for the clusters of other tests", waited)
	}
}

// lockSlot locks one of n files in dir. The lock ends when the file is closed or the process exits.
func lockSlot(ctx context.Context, dir string, n int) (slot *os.File, err error) {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, err
	}
	err = poll.Until(ctx, func() error {
		for i := range n {
			file, err := os.OpenFile(filepath.Join(dir, strconv.Itoa(i)), os.O_CREATE|os.O_RDWR, 0o600)
			if err != nil {
				return poll.Abort(err)
			}
			if err = syscall.Flock(int(file.Fd()), syscall.LOCK_EX|syscall.LOCK_NB); err == nil {
				slot = file
				return nil
			}
			file.Close()
			if !errors.Is(err, syscall.EWOULDBLOCK) {
				return poll.Abort(err)
			}
		}
		return fmt.Errorf("all %d slots are in use", n)
	})
	return slot, err
}
