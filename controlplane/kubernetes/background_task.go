package kubernetes

import (
	"context"
	"time"

	"github.com/ztmesh/ztmesh/internal/util/wait"
)

// patience is how long a step waits for work that one namespace can make slow. After that time, the work
// continues in the background, and the step moves on to the other namespaces.
const patience = time.Second

// task is a call that may outlast the step that started it.
type task[T any] struct {
	cancel context.CancelFunc
	done   chan struct{} // closed once result and err are set
	result T
	err    error
}

// startTask calls f in a new goroutine. The call's context ends after stepTimeout, or when the applier stops.
func startTask[T any](a *applier, f func(context.Context) (T, error)) *task[T] {
	ctx, cancel := context.WithTimeout(a.lifetime, stepTimeout)
	t := &task[T]{cancel: cancel, done: make(chan struct{})}
	a.tasks.Go(func() {
		defer close(t.done)
		defer cancel()
		t.result, t.err = f(ctx)
	})
	return t
}

func (t *task[T]) finished() bool {
	select {
	case <-t.done:
		return true
	default:
		return false
	}
}

// await waits until the task finishes, patience runs out, or ctx is done. It reports whether the task has
// finished.
func (t *task[T]) await(ctx context.Context) bool {
	_ = wait.SleepUnless(ctx, patience, t.done) // only the state of the task matters
	return t.finished()
}
