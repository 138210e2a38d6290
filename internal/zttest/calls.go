package zttest

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/internal/util/wait"
)

// Calls is a group of callers that repeat one call until they are stopped.
type Calls struct {
	stop context.CancelFunc
	wg   sync.WaitGroup

	mu     sync.Mutex // guards the fields below
	passed int
	failed []string
}

// StartCalls starts the given number of concurrent callers. Each caller runs the given function repeatedly,
// and pauses between attempts. Each attempt has a timeout of 30 seconds, and counts as failed if it returns
// an error. Attempts that are still in progress when ctx is done or Stop is called are counted too.
func StartCalls(ctx context.Context, callers int, pause time.Duration, call func(context.Context) error) *Calls {
	ctx, stop := context.WithCancel(ctx)
	c := &Calls{stop: stop}
	for range callers {
		c.wg.Go(func() {
			for ctx.Err() == nil {
				c.count(ctx, call)
				wait.Sleep(ctx, pause)
			}
		})
	}
	return c
}

func (c *Calls) count(ctx context.Context, call func(context.Context) error) {
	began := time.Now()
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), 30*time.Second)
	defer cancel()
	err := call(ctx)
	c.mu.Lock()
	defer c.mu.Unlock()
	if err == nil {
		c.passed++
	} else {
		c.failed = append(c.failed, began.Format("15:04:05.000: ")+err.Error())
	}
}

// Count returns how many calls have passed and how many have failed so far.
func (c *Calls) Count() (passed, failed int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.passed, len(c.failed)
}

// Stop stops the callers. It returns an error if any call failed or if no call succeeded.
func (c *Calls) Stop() (passed int, err error) {
	c.stop()
	c.wg.Wait()
	if len(c.failed) > 0 || c.passed == 0 {
		err = fmt.Errorf("%d calls passed, %d failed: %q", c.passed, len(c.failed), c.failed[:min(3, len(c.failed))])
	}
	return c.passed, err
}
