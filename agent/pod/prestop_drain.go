package pod

import (
	"context"
	"net/http"
	"strconv"
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/internal/util/wait"
)

const (
	// IdlePath is the path of the preStop hook that delays an application's shutdown until its calls have ended.
	// It is followed by the maximum delay in seconds.
	IdlePath = "/idle/"
	// MaxIdleWait is the longest delay that a request to IdlePath can ask for.
	MaxIdleWait = 10 * time.Second

	idlePoll = 250 * time.Millisecond
)

// IdleHandler returns the handler for IdlePath, whose pattern must name the delay "seconds". The handler responds
// once the result of the calls function has been constant for the Notice period. It has no side effects, because
// anyone can send the request.
//
// A fixed delay would not be enough. Callers switch to other pods when the control plane or this pod's proxy tells
// them to, and both can be late, for example during a leader election on a busy node.
func IdleHandler(calls func(context.Context) (uint64, error)) http.Handler {
	counter := &callCounter{read: calls}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		seconds, err := strconv.ParseUint(r.PathValue("seconds"), 10, 16)
		if err != nil {
			http.Error(w, "the path must end with a number of seconds", http.StatusBadRequest)
			return
		}
		ctx, cancel := context.WithTimeout(r.Context(), min(time.Duration(seconds)*time.Second, MaxIdleWait))
		defer cancel()
		seen, since := counter.get(ctx), time.Now()
		for wait.Sleep(ctx, idlePoll) == nil {
			if now := counter.get(ctx); now != seen {
				seen, since = now, time.Now()
			} else if time.Since(since) >= Notice {
				return
			}
		}
	})
}

// callCounter caches the number of calls, so that concurrent requests do not multiply the load on Envoy.
type callCounter struct {
	read func(context.Context) (uint64, error)

	mu     sync.Mutex // guards the fields below
	value  uint64
	readAt time.Time
}

// get returns the number of calls. If the number cannot be read, get returns the previous number.
func (c *callCounter) get(ctx context.Context) uint64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	if time.Since(c.readAt) >= idlePoll/2 {
		if value, err := c.read(ctx); err == nil {
			c.value = value
		}
		c.readAt = time.Now()
	}
	return c.value
}

// Notice is how long a deleted pod keeps serving after its last call. The delay lets callers switch to
// other pods.
const Notice = 2 * time.Second
