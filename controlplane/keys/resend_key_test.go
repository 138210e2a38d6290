package keys

import (
	"testing"
	"time"
)

// TestHanding checks that a key is retried with backoff when a server cannot store it, that each cause is
// logged once, and that a different key is sent immediately.
func TestHanding(t *testing.T) {
	const every = 5 * time.Second
	now := time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)
	h, calls, logged := &handover{}, 0, 0
	day := func(key, cause string) {
		calls, logged = 0, 0
		for range 24 * time.Hour / every {
			if h.due(key, now) {
				calls++
				if h.failed(key, cause, now, every) {
					logged++
				}
			}
			now = now.Add(every)
		}
	}
	day("k1", "read-only file system")
	if calls < 30 || calls > 36 || logged != 1 {
		t.Errorf("the first day: %d calls, logged %d times", calls, logged)
	}
	day("k1", "no space left on device")
	if calls < 23 || calls > 25 || logged != 1 {
		t.Errorf("a day with another cause: %d calls, logged %d times", calls, logged)
	}
	if !h.due("k2", now) {
		t.Error("another key is not offered immediately")
	}
	day("k2", "no space left on device")
	if calls < 30 || calls > 36 || logged != 1 {
		t.Errorf("a day with another key: %d calls, logged %d times", calls, logged)
	}
}
