package traffic

import "hash/maphash"

// maxTracked limits the memory of Streams. A stream beyond the limit may be counted more than once.
const maxTracked = 1 << 20

// Streams counts each long-lived stream or connection once. The decision records describe a stream repeatedly while
// the stream is open, and again when it starts or ends. The zero value is ready to use.
type Streams struct {
	seed maphash.Seed
	// The keys identify identical requests. The value is true if only a report about an open stream has been counted.
	counted map[uint64]bool
}

// Count returns the number of requests that an entry adds to the earlier entries, which may be in any order.
func (s *Streams) Count(e Entry) uint64 {
	if e.Verdict != Allowed || !e.Recorded {
		return e.Count
	}
	if s.counted == nil {
		s.seed, s.counted = maphash.MakeSeed(), map[uint64]bool{}
	}
	key := maphash.Comparable(s.seed, Request{
		Caller: e.Caller, Source: e.Source, Service: e.Service, Port: e.Port, Host: e.Host,
		Method: e.Method, Path: e.Path, Upgrade: e.Upgrade, Subject: e.Subject, Dialed: e.Dialed.Bare(),
	})
	onlyOpen, known := s.counted[key]
	if known && e.StillOpen {
		return 0
	}
	if known || len(s.counted) < maxTracked {
		s.counted[key] = e.StillOpen
	}
	if onlyOpen {
		return e.Count - 1
	}
	return e.Count
}
