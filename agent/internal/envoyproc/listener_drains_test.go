package envoyproc

import (
	"testing"
	"time"
)

func TestRecentUpdates(t *testing.T) {
	t.Parallel()
	hour := func(n int) time.Time { return time.Unix(1e9, 0).Add(time.Duration(n) * time.Hour) }
	var d DrainCounter
	for _, step := range []struct {
		name         string
		started, now int
		total, want  uint64
	}{
		{"an adopted process that is older than the drain time", 0, 20, 100, 0},
		{"new updates", 0, 21, 130, 30},
		{"further updates", 0, 25, 140, 40},
		{"the first ones have drained", 0, 33, 140, 10},
		{"all have drained", 0, 37, 140, 0},
		{"a new process with more updates", 38, 39, 150, 150},
		{"a new process with fewer updates", 40, 41, 5, 5},
	} {
		if got := d.recentUpdates(hour(step.started), updateCount{hour(step.now), step.total}, 12*time.Hour); got != step.want {
			t.Errorf("%s: got %d, want %d", step.name, got, step.want)
		}
	}
}
