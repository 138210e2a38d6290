package serve

import (
	"context"
	"runtime"
	"sync"
	"time"

	"golang.org/x/sync/semaphore"
	"golang.org/x/time/rate"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/xds"
)

// Admission limits the resources that connecting proxies can consume, so that the server stays responsive
// while a whole fleet reconnects. Waiting streams are admitted in order of arrival. Fields left at zero use
// their defaults.
type Admission struct {
	// Arriving is the maximum number of concurrent OnConnect calls. The default is 2.
	// Adding servers therefore speeds up a fleet's reconnection more than adding cores does.
	Arriving int
	// Bytes limits the total size of unacknowledged initial responses. The default is 64 MiB. A
	// single response that exceeds the limit is sent when it is the only outstanding initial response.
	Bytes int64
	// Hold limits how long an unacknowledged initial response counts toward the Bytes limit. The
	// default is 5 s.
	Hold time.Duration
	// Waiting is the maximum number of streams that may wait for admission. The default is 20,000. Additional
	// streams are rejected, and their proxies retry after a random delay of up to 3 s.
	Waiting int
	// Sending is the maximum number of responses that are built and written concurrently. The
	// default is two per processor. A higher limit would not increase throughput and would delay the server's
	// other work.
	Sending int
	// Requests is the rate limit for one stream, in requests per second. The default is 200, with a
	// burst of 4,096. Streams that exceed the rate are throttled. If a request names resources that do not
	// belong to the proxy, each such name counts as an additional request.
	Requests float64
	// Streams is the number of streams per second that an instance may open. The default is 1, with a burst
	// of 32 streams. Additional streams wait.
	Streams float64
}

// Burst sizes for Admission.Requests and Admission.Streams.
const (
	requestBurst = 4096
	streamBurst  = 32
)

func (a Admission) withDefaults() Admission {
	def := func(v *int, d int) {
		if *v == 0 {
			*v = d
		}
	}
	def(&a.Arriving, 2)
	def(&a.Waiting, 20_000)
	def(&a.Sending, 2*runtime.GOMAXPROCS(0))
	if a.Bytes == 0 {
		a.Bytes = 64 << 20
	}
	if a.Hold == 0 {
		a.Hold = 5 * time.Second
	}
	if a.Requests == 0 {
		a.Requests = 200
	}
	if a.Streams == 0 {
		a.Streams = 1
	}
	return a
}

var (
	errTooManyWaiting = status.Error(codes.Unavailable, "too many proxies are waiting to connect to this server; retry later")
	errTooManyStreams = status.Error(codes.ResourceExhausted, "this instance has too many streams waiting to connect; retry later")
)

// minReservation is the minimum number of bytes charged against Admission.Bytes for each proxy. It accounts
// for the memory used by the proxy's stream.
const minReservation = 64 << 10

// admission applies the limits of Admission to one fleet.
type admission struct {
	Admission
	metrics  *metrics
	before   func(ctx context.Context, instance string) error // see Config.BeforeConnect
	arriving *semaphore.Weighted
	bytes    *semaphore.Weighted

	mu      sync.Mutex // guards the fields below
	waiting int
	queues  map[string]*instanceQueue
}

// instanceQueue limits the rate at which one instance may open streams, and counts the instance's waiting
// streams.
type instanceQueue struct {
	limit   *rate.Limiter
	waiting int
}

func newAdmission(cfg Config, m *metrics) *admission {
	a := cfg.Admission.withDefaults()
	return &admission{
		Admission: a, metrics: m, before: cfg.BeforeConnect,
		arriving: semaphore.NewWeighted(int64(a.Arriving)), bytes: semaphore.NewWeighted(a.Bytes),
		queues: map[string]*instanceQueue{},
	}
}

// The admit method blocks until admission control allows an OnConnect call for the instance's stream. It
// returns a release function, which the caller must call after OnConnect returns.
func (a *admission) admit(ctx context.Context, instance string, now time.Time) (done func(), err error) {
	queue, err := a.enqueue(instance, now)
	if err != nil {
		return nil, err
	}
	defer a.dequeue(queue)
	start := time.Now()
	if err := throttle(ctx, queue.limit, 1); err != nil {
		return nil, err
	}
	if a.before != nil {
		if err := a.before(ctx, instance); err != nil {
			return nil, err
		}
	}
	if err := a.arriving.Acquire(ctx, 1); err != nil {
		return nil, context.Cause(ctx)
	}
	a.metrics.admitted.Observe(time.Since(start).Seconds())
	return func() { a.arriving.Release(1) }, nil
}

// The throttle function blocks until the limiter allows the given number of events. That number may exceed
// the limiter's burst size. Unlike rate.Limiter.Wait, the function keeps waiting even if the wait would
// outlast the deadline of ctx. The goal is to slow down clients that exceed the rate, not to return errors to
// them.
func throttle(ctx context.Context, l *rate.Limiter, events int) error {
	for events > 0 {
		batch := min(events, l.Burst())
		events -= batch
		reservation := l.ReserveN(time.Now(), batch)
		delay := reservation.Delay()
		if delay == 0 {
			continue
		}
		timer := time.NewTimer(delay)
		select {
		case <-timer.C:
		case <-ctx.Done():
			timer.Stop()
			reservation.Cancel()
			return context.Cause(ctx)
		}
	}
	return nil
}

func (a *admission) enqueue(instance string, now time.Time) (*instanceQueue, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.waiting >= a.Waiting {
		return nil, errTooManyWaiting
	}
	queue := a.queues[instance]
	if queue == nil {
		if len(a.queues) >= 2*a.Waiting {
			a.dropIdle(now)
		}
		queue = &instanceQueue{limit: rate.NewLimiter(rate.Limit(a.Streams), streamBurst)}
		a.queues[instance] = queue
	}
	if queue.waiting >= maxStreams {
		return nil, errTooManyStreams
	}
	queue.waiting++
	a.waiting++
	a.metrics.waiting.Inc()
	return queue, nil
}

func (a *admission) dequeue(queue *instanceQueue) {
	a.mu.Lock()
	defer a.mu.Unlock()
	queue.waiting--
	a.waiting--
	a.metrics.waiting.Dec()
}

// dropIdle removes instances that have not opened a stream recently. mu must be held.
func (a *admission) dropIdle(now time.Time) {
	for instance, queue := range a.queues {
		if queue.waiting == 0 && queue.limit.TokensAt(now) >= streamBurst {
			delete(a.queues, instance)
		}
	}
}

// reserve blocks until a proxy's initial response fits within Admission.Bytes. Call the returned function
// when the proxy has ACKed the response; repeated calls are safe. The reservation is released automatically
// after Admission.Hold.
func (a *admission) reserve(ctx context.Context, resources *xds.Resources) (acked func(), err error) {
	size := min(a.Bytes, max(minReservation, totalSize(resources)))
	if err := a.bytes.Acquire(ctx, size); err != nil {
		return nil, context.Cause(ctx)
	}
	release := sync.OnceFunc(func() { a.bytes.Release(size) })
	timer := time.AfterFunc(a.Hold, release)
	return func() {
		timer.Stop()
		release()
	}, nil
}

// totalSize returns the size of all resources in bytes.
func totalSize(r *xds.Resources) (n int64) {
	if r == nil {
		return 0
	}
	for _, byName := range *r {
		for _, res := range byName {
			n += int64(res.Size())
		}
	}
	return n
}
