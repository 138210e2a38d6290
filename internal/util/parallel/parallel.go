// Package parallel runs independent tasks on all processors. It exists so that pure packages, which have no
// side effects, do not have to start goroutines themselves. Such a package accepts a function such as [Each]
// from its caller.
package parallel

import (
	"fmt"
	"runtime"
	"runtime/debug"
	"sync"
	"sync/atomic"
)

// Each calls the given function concurrently for every index from 0 to n-1, and returns when all calls have
// finished. If a call panics, Each skips the calls that have not started and panics in the caller's
// goroutine.
func Each(n int, do func(i int)) {
	workers := min(runtime.GOMAXPROCS(0), n)
	if workers < 2 {
		for i := range n {
			do(i)
		}
		return
	}
	var next atomic.Int64
	var failed atomic.Pointer[string]
	var tasks sync.WaitGroup
	for range workers {
		tasks.Go(func() {
			defer func() {
				if p := recover(); p != nil {
					text := fmt.Sprintf("%v\n\n%s", p, debug.Stack())
					failed.Store(&text)
				}
			}()
			for failed.Load() == nil {
				i := int(next.Add(1)) - 1
				if i >= n {
					return
				}
				do(i)
			}
		})
	}
	tasks.Wait()
	if text := failed.Load(); text != nil {
		panic(*text)
	}
}

// Chunks is like [Each], but groups small tasks into batches to reduce the number of calls. Each call
// receives a half-open range of indexes. The size parameter is the maximum length of a range.
func Chunks(n, size int, do func(from, to int)) {
	Each((n+size-1)/size, func(i int) { do(i*size, min((i+1)*size, n)) })
}
