package wait_test

import (
	"math"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/util/wait"
)

func TestBackoff(t *testing.T) {
	for name, tc := range map[string]struct {
		backoff wait.Backoff
		want    []time.Duration
	}{
		"doubles up to the limit": {wait.Backoff{First: 2, Max: 9}, []time.Duration{2, 4, 8, 9, 9}},
		"another factor":          {wait.Backoff{First: 1, Max: 20, Factor: 4}, []time.Duration{1, 4, 16, 20}},
		"a fractional factor":     {wait.Backoff{First: 8, Max: 20, Factor: 1.5}, []time.Duration{8, 12, 18, 20}},
		"first above the limit":   {wait.Backoff{First: 5, Max: 3}, []time.Duration{3, 3}},
		"no overflow":             {wait.Backoff{First: 1 << 62, Max: math.MaxInt64}, []time.Duration{1 << 62, math.MaxInt64, math.MaxInt64}},
	} {
		t.Run(name, func(t *testing.T) {
			b := tc.backoff
			for i, want := range tc.want {
				if next, delay := b.Next(), b.Delay(i+1); next != want || delay != want {
					t.Errorf("after %d failures: Next = %d and Delay = %d, want %d", i+1, next, delay, want)
				}
			}
			if got := b.Delay(math.MaxInt); got != b.Max {
				t.Errorf("Delay(MaxInt) = %d, want %d", got, b.Max)
			}
			b.Reset()
			if next, delay := b.Next(), b.Delay(0); next != tc.want[0] || delay != tc.want[0] {
				t.Errorf("after Reset: Next = %d and Delay(0) = %d, want %d", next, delay, tc.want[0])
			}
		})
	}
}

func TestJitter(t *testing.T) {
	b := wait.Backoff{First: time.Second, Max: 4 * time.Second, Jitter: 0.25}
	shortest, longest := time.Hour, time.Duration(0)
	for range 1000 {
		d := b.Delay(10)
		shortest, longest = min(shortest, d), max(longest, d)
	}
	if shortest < 3*time.Second || longest > 4*time.Second || longest-shortest < 800*time.Millisecond {
		t.Errorf("delays range from %v to %v, want them spread between 3s and 4s", shortest, longest)
	}
	if got := wait.Jitter(0, 1); got != 0 {
		t.Errorf("Jitter(0, 1) = %v, want 0", got)
	}
}
