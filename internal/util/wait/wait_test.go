package wait_test

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ztmesh/ztmesh/internal/util/wait"
)

func TestSleep(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		start := time.Now()
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		check := func(what string, err, wantErr error, wantTime time.Duration) {
			t.Helper()
			if at := time.Since(start); !errors.Is(err, wantErr) || at != wantTime {
				t.Errorf("%s: got %v at %v, want %v at %v", what, err, at, wantErr, wantTime)
			}
		}
		check("sleeping for a second", wait.Sleep(ctx, time.Second), nil, time.Second)
		wake := make(chan struct{})
		time.AfterFunc(time.Second, func() { close(wake) })
		check("sleeping until woken", wait.SleepUnless(ctx, time.Hour, wake), nil, 2*time.Second)
		check("sleeping past the deadline", wait.Sleep(ctx, time.Hour), context.DeadlineExceeded, time.Minute)
		check("sleeping for no time after the deadline", wait.Sleep(ctx, 0), context.DeadlineExceeded, time.Minute)
	})
}
