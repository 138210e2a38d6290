// Package broadcast notifies any number of goroutines of a change. Changes that happen while a goroutine is
// busy are coalesced into one notification.
package broadcast

import "sync"

// Signal wakes goroutines that are waiting for a change. Create a Signal with New. It is safe for concurrent
// use.
type Signal struct {
	mu sync.Mutex // guards ch
	ch chan struct{}
}

// New returns a Signal.
func New() *Signal { return &Signal{ch: make(chan struct{})} }

// Next returns a channel that is closed by the next call to Send.
func (s *Signal) Next() <-chan struct{} {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.ch
}

// Send wakes all waiting goroutines.
func (s *Signal) Send() {
	s.mu.Lock()
	defer s.mu.Unlock()
	close(s.ch)
	s.ch = make(chan struct{})
}
