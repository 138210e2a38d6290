// Package recentcalls decides whether the latest calls to a port work. Agents apply it to their proxy's counts, and
// servers apply it to the traffic history if no agent can tell.
//
// The latest calls weigh most, so that an outage shows after three calls, and one successful call shows the repair.
package recentcalls

import (
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The values of RecentCalls.state.
const (
	Idle      = "idle"
	Working   = "working"
	Uncertain = "uncertain"
	Degraded  = "degraded"
	Failing   = "failing"
)

// The values of RecentCalls.cause. BadRequest and Silent are not failures, but they suggest a wrong protocol.
const (
	Error      = "error"
	Timeout    = "timeout"
	Reset      = "reset"
	Refused    = "refused"
	Overflow   = "overflow"
	BadRequest = "bad-request"
	Silent     = "silent"
)

const (
	// Window is how long a call counts as recent.
	Window = 5 * time.Minute
	// MinStreak is the number of consecutive failures that outweighs earlier successes.
	MinStreak = 3
	// Calls are degraded if at least minFailures of them, and one in every failureRatio, failed within degradedWindow.
	degradedWindow = time.Minute
	minFailures    = 5
	failureRatio   = 10
	maxIntervals   = 32
)

// An Interval holds the calls that were counted at one time. Their order is unknown.
type Interval struct {
	At                time.Time
	Succeeded, Failed uint64
	Cause, Status     string // as in RecentCalls
}

// A History lists the intervals that had calls, oldest first.
type History []Interval

// With returns the history with a new last interval. It may overwrite the original.
func (h History) With(latest Interval) History {
	return append(h[max(0, len(h)+1-maxIntervals):], latest)
}

// Summary describes the calls of the last Window.
func (h History) Summary(now time.Time) *ztv1.RecentCalls {
	if h = h.since(now.Add(-Window)); len(h) == 0 {
		return &ztv1.RecentCalls{State: Idle}
	}
	cause := h[len(h)-1].Cause
	if same := h.trailing(func(i Interval) bool { return i.Cause == cause }); cause == BadRequest && len(same) < len(h) {
		if total, _ := same.Sum(); total < MinStreak {
			cause = ""
		}
	}
	if h = slices.DeleteFunc(slices.Clone(h), func(i Interval) bool { return i.Succeeded+i.Failed == 0 }); len(h) == 0 {
		return &ztv1.RecentCalls{State: Idle, Cause: cause}
	}
	last := h[len(h)-1]
	out := &ztv1.RecentCalls{State: Working, Cause: cause, Last: timestamppb.New(last.At)}
	streak, lately := h.trailing(func(i Interval) bool { return i.Succeeded == 0 }), h.since(last.At.Add(-degradedWindow))
	switch _, failed := streak.Sum(); {
	case failed >= MinStreak || len(streak) == len(h):
		out.State, h = Failing, streak
	case lately.isDegraded():
		out.State, h = Degraded, lately
	case failed > 0:
		out.State, h = Uncertain, streak
	}
	out.Total, out.Failed = h.Sum()
	for _, i := range h {
		if i.Failed > 0 && out.State != Working {
			out.Cause, out.Status = i.Cause, i.Status
		}
	}
	return out
}

func (h History) since(start time.Time) History {
	return h.trailing(func(i Interval) bool { return !i.At.Before(start) })
}

// trailing returns the longest suffix whose intervals satisfy a condition.
func (h History) trailing(wanted func(Interval) bool) History {
	n := len(h)
	for n > 0 && wanted(h[n-1]) {
		n--
	}
	return h[n:]
}

// Sum returns the number of calls, and how many of them failed.
func (h History) Sum() (total, failed uint64) {
	for _, i := range h {
		total, failed = total+i.Succeeded+i.Failed, failed+i.Failed
	}
	return total, failed
}

// isDegraded reports whether many calls have failed and the failures continue. Intermittent failures count as continuing
// until the latest run of successes is three times as long as their rate suggests.
func (h History) isDegraded() bool {
	total, failed := h.Sum()
	if failed < minFailures || failed*failureRatio < total {
		return false
	}
	recoveries := 0
	for n, i := range h {
		if i.Succeeded > 0 && (i.Failed > 0 || n > 0 && h[n-1].Succeeded == 0) {
			recoveries++
		}
	}
	successes, _ := h.trailing(func(i Interval) bool { return i.Failed == 0 }).Sum()
	return successes == 0 || recoveries > 2 && successes*failed < 3*total
}

// IsProblem reports whether enough calls have failed for an operator to act.
func IsProblem(c *ztv1.RecentCalls) bool { return c.GetState() == Failing || c.GetState() == Degraded }

// A Query asks an agent about recent calls. Servers send it in place of a cluster's name. Older agents respond with an
// empty reading.
type Query struct {
	// Port is the name of a served port, or empty for the proxy's own calls to an external service.
	Port string
	// Peer is the SPIFFE ID of a caller, or the name of the external service. Without a peer, the agent responds with an
	// ApplicationReport.
	Peer string
	// Greeting asks the agent to check whether the application sends first, unless recent connections have worked.
	Greeting bool
}

const queryPrefix, greetingOption = "agent/calls ", "greeting"

// Reading returns the name under which a server sends the query.
func (q Query) Reading() string {
	option := ""
	if q.Greeting {
		option = greetingOption
	}
	return queryPrefix + option + " " + q.Port + " " + q.Peer
}

// ParseQuery is the inverse of Query.Reading. It reports whether the name is such a query.
func ParseQuery(name string) (Query, bool) {
	rest, ok := strings.CutPrefix(name, queryPrefix)
	fields := strings.SplitN(rest, " ", 3)
	if !ok || len(fields) != 3 {
		return Query{}, false
	}
	return Query{Greeting: fields[0] == greetingOption, Port: fields[1], Peer: fields[2]}, true
}
