package zttest

import (
	"context"
	"runtime"
	"testing"
	"time"
)

func TestSlots(t *testing.T) {
	defer func(dir string) { slotDir = dir }(slotDir)
	slotDir = t.TempDir()
	cores := runtime.GOMAXPROCS(0)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	lock := func(ctx context.Context) error {
		slot, err := lockSlot(ctx, slotDir, cores)
		if err == nil {
			t.Cleanup(func() { slot.Close() })
		}
		return err
	}
	t.Run("two clusters", func(t *testing.T) {
		ClaimSlot(t)
		ClaimSlot(t)
		for range cores - 1 {
			if err := lock(ctx); err != nil {
				t.Fatalf("locking one of the other slots: %v", err)
			}
		}
		once, cancel := context.WithCancel(ctx)
		cancel()
		if lock(once) == nil {
			t.Error("locking more slots than there are cores succeeded, want an error")
		}
	})
	if err := lock(ctx); err != nil {
		t.Errorf("locking the slot of a finished test: %v", err)
	}
}
