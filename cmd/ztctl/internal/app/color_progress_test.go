package app

import (
	"bytes"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

// TestCountsSeconds checks that a terminal shows the elapsed time of a slow operation, that the line is
// cleared afterward, and that a fast operation prints nothing.
func TestCountsSeconds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, c := range []struct {
			watched bool
			takes   time.Duration
			want    string
		}{
			{true, 3500 * time.Millisecond, "applying: 1 s|applying: 2 s|applying: 3 s|"},
			{true, 900 * time.Millisecond, ""},
			{false, 3500 * time.Millisecond, ""},
		} {
			var b bytes.Buffer
			done := (&App{Err: &b, Progress: c.watched}).ShowElapsed("applying")
			time.Sleep(c.takes)
			done()
			got := strings.TrimPrefix(strings.ReplaceAll(b.String(), "\r\x1b[K", "|"), "|")
			if got != c.want {
				t.Errorf("%v of %v: %q, want %q", c.watched, c.takes, got, c.want)
			}
		}
	})
}
