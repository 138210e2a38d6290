package parallel

import "sync"

// NewMemo returns a function that computes the value of each key once, and is safe for concurrent use. Callers with
// the same key wait for the first one, and callers with different keys do not wait for each other.
func NewMemo() func(key any, compute func() any) any {
	type entry struct {
		once  sync.Once
		value any
	}
	var entries sync.Map
	return func(key any, compute func() any) any {
		found, ok := entries.Load(key)
		if !ok {
			found, _ = entries.LoadOrStore(key, &entry{})
		}
		e, _ := found.(*entry)
		e.once.Do(func() { e.value = compute() })
		return e.value
	}
}
