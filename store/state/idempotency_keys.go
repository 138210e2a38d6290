package state

import (
	"time"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

// MaxOutcomes and OutcomeAge limit how many idempotency keys are retained, and for how long.
const (
	MaxOutcomes = 100_000
	OutcomeAge  = 24 * time.Hour
)

// Outcome returns the stored outcome of the request that used the given idempotency key, if the outcome is
// still retained. The API calls Outcome to detect retries. A request is a retry if its hash equals the
// outcome's OperationHash field. The API answers a retry with the original response, because processing the
// request again could have a different result.
func (s *State) Outcome(key string) (*logv1.Outcome, bool) {
	o, ok := s.outcomes.Get([]byte(key))
	if !ok || s.when.Sub(o.GetWhen().AsTime()) >= OutcomeAge {
		return nil, false
	}
	return o, true
}

// remember stores the outcome of an idempotency key, and drops the outcomes that exceed the count or age
// limit.
func (s *State) remember(o *logv1.Outcome) {
	outcomes, order := s.outcomes.Txn(), s.outcomeOrder.Txn()
	n := s.outcomes.Len()
	if old, had := outcomes.Insert([]byte(o.GetKey()), o); had {
		order.Delete(outcomeKey(old))
	} else {
		n++
	}
	order.Insert(outcomeKey(o), o.GetKey())
	for {
		k, key, _ := order.Root().Minimum()
		oldest, _ := outcomes.Get([]byte(key))
		if n <= MaxOutcomes && s.when.Sub(oldest.GetWhen().AsTime()) < OutcomeAge {
			break
		}
		order.Delete(k)
		outcomes.Delete([]byte(key))
		n--
	}
	s.outcomes, s.outcomeOrder = outcomes.Commit(), order.Commit()
}

// outcomeKey returns a key that sorts by time, and then by idempotency key.
func outcomeKey(o *logv1.Outcome) []byte { return timeKey(o.GetWhen(), o.GetKey()) }
