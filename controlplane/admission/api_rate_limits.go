package admission

import (
	"math/rand/v2"
	"sync"
	"time"

	"golang.org/x/time/rate"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
)

// These constants are the per-server limits on calls from instances and admins. Calls from instances are
// limited because each certificate renewal costs a signature and a line in the issuance journal. An instance
// normally renews only twice an hour.
const (
	nodeRate  = 1 // calls per second per instance, after a burst of nodeBurst
	nodeBurst = 20
	// The rate limit on each proxyless application's authorization requests. The limit can be high, because
	// each request takes only a few microseconds to evaluate.
	decisionRate  = 500
	decisionBurst = 2000

	maxEnrolling = 64     // concurrent enrollments
	maxNodes     = 50_000 // number of tracked callers at which idle rate limiters are evicted

	// maxEnrollingFrom limits concurrent enrollments from one address, so that a client without a valid join
	// token cannot occupy all of the server's enrollment slots.
	maxEnrollingFrom = 32

	// An instance may change its registration once per moveInterval, with a burst of moveBurst. Changes are
	// limited because each one produces a log entry and an audit record, and must be sent to every proxy that
	// calls the instance.
	moveInterval = 30 * time.Second
	moveBurst    = 10

	// Each admin may make queryRate expensive queries per second, with a burst of queryBurst. A query is
	// expensive if it contacts every server or searches the policy of the entire mesh.
	queryRate  = 5
	queryBurst = 50

	// Each admin may log in loginRate times per second, with a burst of loginBurst. Logins are limited
	// because each login writes a Raft log entry and signs a certificate.
	loginRate  = 0.5
	loginBurst = 50
)

// Calls rate-limits API calls from instances and admins, so that neither a single client nor a surge of
// enrollments can starve other clients.
type Calls struct {
	now func() time.Time

	mu        sync.Mutex // guards the fields below
	nodes     map[string]*rate.Limiter
	decisions map[string]*rate.Limiter
	moves     map[string]*rate.Limiter
	admins    map[string]*rate.Limiter
	logins    map[string]*rate.Limiter
	enrolling int
	from      map[string]int // enrollments in progress, by source address
}

// NewCalls returns a Calls that reads the current time from the given function.
func NewCalls(now func() time.Time) *Calls {
	limiters := func() map[string]*rate.Limiter { return map[string]*rate.Limiter{} }
	return &Calls{now: now, nodes: limiters(), decisions: limiters(), moves: limiters(), admins: limiters(), logins: limiters(), from: map[string]int{}}
}

// Node applies the rate limit to a call from an instance. If the call is rejected, the error includes a retry
// delay.
func (l *Calls) Node(instance string) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.allow(l.nodes, instance, nodeRate, nodeBurst) {
		return reject("this instance has exceeded its request rate limit", 5*time.Second)
	}
	return nil
}

// Decision applies the rate limit to an authorization request from a proxyless application's agent. If the
// request is rejected, the error includes a retry delay.
func (l *Calls) Decision(instance string) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.allow(l.decisions, instance, decisionRate, decisionBurst) {
		return reject("this application has exceeded the rate limit for authorization requests to the servers; "+
			"to handle this many requests, run the application behind an Envoy proxy", time.Second)
	}
	return nil
}

// Connections applies the rate limit to an agent's request to evaluate open connections. The limit is separate, so that
// these requests cannot keep an instance from renewing its certificates.
func (l *Calls) Connections(instance string) error {
	const perSecond = 4
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.allow(l.nodes, instance+"/connections", perSecond, nodeBurst) {
		return reject("this instance has exceeded the rate limit for evaluating open connections", time.Second)
	}
	return nil
}

// People applies the rate limit to a gateway's report about people. The limit is separate, so that a backlog can neither
// keep an instance from renewing its certificates nor wait for them. The burst covers an agent's full buffers.
func (l *Calls) People(instance string) error {
	const perSecond, burst = 10, 200
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.allow(l.nodes, instance+"/people", perSecond, burst) {
		return reject("this instance has exceeded the rate limit for reports about people", time.Second)
	}
	return nil
}

// Enrol applies the enrollment limits to a request from an address. If the request is rejected, the error
// includes a retry delay. Otherwise, the caller must call the returned function when the enrollment is
// complete.
func (l *Calls) Enrol(address string) (done func(), err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.enrolling >= maxEnrolling || l.from[address] >= maxEnrollingFrom {
		return nil, reject("too many enrollments or admin logins are in progress", time.Second)
	}
	l.enrolling++
	l.from[address]++
	return func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		l.enrolling--
		if l.from[address]--; l.from[address] == 0 {
			delete(l.from, address)
		}
	}, nil
}

// Move applies the rate limit to a change of an instance's registration, such as a new address or zone. Only
// the leader calls Move, so the limit also covers requests that other servers forward to the leader.
func (l *Calls) Move(instance string) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.allow(l.moves, instance, rate.Every(moveInterval), moveBurst) {
		return reject("this instance is changing its registration too often", moveInterval/2)
	}
	return nil
}

// Question applies the rate limit to an expensive query from an admin. If the query is rejected, the error
// includes a retry delay.
func (l *Calls) Question(admin string) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.allow(l.admins, admin, queryRate, queryBurst) {
		return reject("this admin has exceeded the query rate limit", time.Second)
	}
	return nil
}

// Login applies the rate limit to an admin login. If the login is rejected, the error includes a retry delay.
// Only the leader calls Login.
func (l *Calls) Login(admin string) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.allow(l.logins, admin, loginRate, loginBurst) {
		return reject("this admin has exceeded the login rate limit", 2*time.Second)
	}
	return nil
}

// allow counts a call and reports whether it is within the limit. l.mu must be held.
func (l *Calls) allow(limiters map[string]*rate.Limiter, name string, limit rate.Limit, burst int) bool {
	now := l.now()
	calls := limiters[name]
	if calls == nil {
		if len(limiters) >= maxNodes { // evict the limiters of idle callers
			for name, c := range limiters {
				if c.TokensAt(now) >= float64(burst) {
					delete(limiters, name)
				}
			}
		}
		calls = rate.NewLimiter(limit, burst)
		limiters[name] = calls
	}
	return calls.AllowN(now, 1)
}

// reject returns a ResourceExhausted error with a retry delay. The delay is randomized so that clients do not
// all retry at once.
func reject(why string, after time.Duration) error {
	after += rand.N(2 * after)
	// Tests of consistency match "nothing was changed"; see package ledger.
	return apierr.WithDetail(codes.ResourceExhausted, why+"; nothing was changed; try again later", &errdetails.RetryInfo{RetryDelay: durationpb.New(after)})
}
