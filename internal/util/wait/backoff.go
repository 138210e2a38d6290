package wait

import (
	"cmp"
	"math"
	"math/rand/v2"
	"time"
)

// A Backoff computes exponentially growing delays between attempts. A retry loop calls Next and Reset on its own
// copy. A caller that counts failures itself calls Delay.
type Backoff struct {
	First  time.Duration // the delay after the first failure
	Max    time.Duration // the longest delay, which also limits First
	Factor float64       // the growth after each further failure; the default is 2
	Jitter float64       // the largest fraction by which each delay is randomly shortened, from 0 to 1

	failures int
}

// Next counts a failure and returns the delay before the next attempt.
func (b *Backoff) Next() time.Duration {
	b.failures++
	return b.Delay(b.failures)
}

// Reset makes the delays of Next start again at First.
func (b *Backoff) Reset() { b.failures = 0 }

// Delay returns the delay after the given number of consecutive failures. A number below 1 counts as 1.
func (b Backoff) Delay(failures int) time.Duration {
	d, factor := min(b.First, b.Max), cmp.Or(b.Factor, 2)
	for ; failures > 1 && 0 < d && d < b.Max; failures-- {
		if next := math.Ceil(float64(d) * factor); next < float64(b.Max) { // compared as floats, which cannot overflow
			d = time.Duration(next)
		} else {
			d = b.Max
		}
	}
	return Jitter(d, b.Jitter)
}

// Jitter randomly shortens d by up to the given fraction, so that processes that started to wait together do not
// all continue together. For example, a fraction of 0.25 gives a result between 75% and 100% of d.
func Jitter(d time.Duration, fraction float64) time.Duration {
	return d - time.Duration(rand.Float64()*fraction*float64(d))
}
