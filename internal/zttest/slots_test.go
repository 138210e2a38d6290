package zttest

import (
	"errors"
	"flag"
	"fmt"
	"os"
	"runtime"
	"sync"
	"testing"
)

func usePrivateSlots(t *testing.T) {
	dir := slotDir
	t.Cleanup(func() { slotDir = dir })
	slotDir = t.TempDir()
}

// lockAll locks the free slots of a pool until release is called, and returns their number.
func lockAll(t *testing.T, p slotPool) (locked int, release func()) {
	t.Helper()
	var files []*os.File
	release = func() {
		for _, file := range files {
			file.Close()
		}
	}
	t.Cleanup(release)
	for {
		file, err := p.lock()
		if errors.Is(err, errNoSlot) {
			return len(files), release
		} else if err != nil {
			t.Fatal(err)
		}
		files = append(files, file)
	}
}

func TestSlots(t *testing.T) {
	usePrivateSlots(t)
	cores := runtime.GOMAXPROCS(0)
	wantFree := func(t *testing.T, clusters, meshes int) {
		t.Helper()
		for p, want := range map[slotPool]int{clusterSlots: clusters, meshSlots: meshes} {
			got, release := lockAll(t, p)
			if release(); got != want {
				t.Errorf("%d %s slots are free, want %d", got, p.name, want)
			}
		}
	}
	t.Run("two clusters", func(t *testing.T) {
		ClaimSlot(t)
		ClaimSlot(t)
		ClaimMeshSlot(t)
		wantFree(t, cores-1, 3*cores)
	})
	wantFree(t, cores, 3*cores)
	t.Run("two meshes", func(t *testing.T) {
		ClaimMeshSlot(t)
		t.Run("subtest", func(t *testing.T) { ClaimMeshSlot(t) })
		wantFree(t, cores, 3*cores-1)
	})
	wantFree(t, cores, 3*cores)
}

// named makes a test look like another top-level test.
type named struct {
	testing.TB
	name string
}

func (n named) Name() string { return n.name }

// TestPausedSlotHolder fills the -parallel limit with waiting tests, so that the only holder could never continue.
func TestPausedSlotHolder(t *testing.T) {
	usePrivateSlots(t)
	ClaimMeshSlot(t)
	lockAll(t, meshSlots)
	limit := flag.Lookup("test.parallel").Value.(flag.Getter).Get().(int)
	granted := make(chan struct{}, limit)
	var waiters sync.WaitGroup
	for n := range limit {
		waiters.Go(func() {
			ClaimMeshSlot(named{t, fmt.Sprint("TestWaiter", n)})
			granted <- struct{}{}
		})
	}
	<-granted
	if len(granted) > 0 {
		t.Error("several tests run in the place of one paused holder")
	}
	slots.Lock()
	for _, c := range slots.claims { // let the others finish
		c.granted = true
	}
	slots.Unlock()
	waiters.Wait()
}
