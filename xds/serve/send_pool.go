package serve

import (
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// The senders type is a bounded pool of goroutines that build and write the responses for all streams (see
// Admission.Sending). Streams take turns, and each stream has at most one response in progress. A peer that
// stops reading does not block other streams. Streams with a Block or a logout to send take their turns first.
type senders struct {
	limit   int
	timeout time.Duration // for writing one response

	mu     sync.Mutex // guards the fields below; acquire after all other locks
	queue  []*stream  // streams that have something to send; an entry counts only while stream.waits is true
	urgent []*stream  // like queue, but served first; every stream that waits here is also in queue
	active int        // number of running senders; at most limit, and 0 when idle
}

// enqueue adds a stream to the queue. The stream must not already be queued.
func (q *senders) enqueue(s *stream) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.queue, s.waits = append(q.queue, s), true
	if q.active < q.limit {
		q.active++
		go (&sender{pool: q}).run()
	}
}

// promote lets a stream overtake the queue. It does nothing if a sender is serving the stream.
func (q *senders) promote(s *stream) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if s.waits {
		q.urgent = append(q.urgent, s)
	}
}

// The next method dequeues a stream. If the queue is empty, it returns nil, and the calling sender must stop.
func (q *senders) next() *stream {
	q.mu.Lock()
	defer q.mu.Unlock()
	for _, queue := range []*[]*stream{&q.urgent, &q.queue} {
		for len(*queue) > 0 {
			s := (*queue)[0]
			(*queue)[0] = nil
			if *queue = (*queue)[1:]; s.waits {
				s.waits = false
				return s
			}
		}
		*queue = nil
	}
	q.active--
	return nil
}

// replace starts another sender in place of one that is blocked.
func (q *senders) replace() {
	q.mu.Lock()
	defer q.mu.Unlock()
	if len(q.queue) == 0 {
		q.active--
		return
	}
	go (&sender{pool: q}).run()
}

// A sender is one goroutine in the sender pool. It exits when the queue is empty. It also exits if another
// sender replaced it during a slow write.
type sender struct {
	pool  *senders
	timer *time.Timer // fires after slowSend, and then after the timeout

	mu       sync.Mutex // guards the fields below
	stream   *stream    // the stream being written to, or nil
	started  time.Time  // when the current write started
	replaced bool
}

// slowSend is how long a write to a stream may block before it counts as slow. A write to a peer that is
// reading should finish within this time. After a slow write has blocked for this long, another sender
// goroutine takes over the queue, so that the other streams are not delayed.
const slowSend = 5 * time.Millisecond

func (s *sender) run() {
	for stream := s.pool.next(); stream != nil; stream = s.pool.next() {
		m := stream.respond()
		stream.reportForeignNames()
		if m == nil {
			continue
		}
		s.begin(stream)
		err := stream.transport.Send(m)
		if err != nil {
			stream.end(err)
		}
		replaced := s.finish()
		stream.finishResponse()
		if replaced {
			return
		}
	}
}

func (s *sender) begin(stream *stream) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.stream, s.started = stream, time.Now()
	if s.timer == nil {
		s.timer = time.AfterFunc(slowSend, s.onTimer)
	} else {
		s.timer.Reset(slowSend)
	}
}

func (s *sender) finish() (replaced bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.timer.Stop()
	s.stream = nil
	return s.replaced
}

// onTimer runs when a write to a stream has blocked for too long. It runs at most twice per write. After
// slowSend, it starts another sender to serve the other streams. After the pool's timeout, it terminates the
// blocked stream, which aborts the write.
func (s *sender) onTimer() {
	s.mu.Lock()
	defer s.mu.Unlock()
	took := time.Since(s.started)
	switch {
	case s.stream == nil || took < slowSend: // the timer fired for a write that has just finished
	case !s.replaced:
		s.replaced = true
		s.timer.Reset(max(0, s.pool.timeout-slowSend))
		s.pool.replace()
	case took >= s.pool.timeout:
		s.stream.fleet.reject(rejectedUnread, "instance", s.stream.instance)
		s.stream.end(status.Error(codes.DeadlineExceeded, "timed out waiting for the client to read an xDS response"))
	}
}
