package recentcalls

import (
	"strings"
	"testing"
	"time"
)

// TestSummary describes each history as intervals that are five seconds apart. An interval has a "." for each
// successful call, and an "x" for each failed one.
func TestSummary(t *testing.T) {
	for _, tt := range []struct {
		history, want string
		age           time.Duration
	}{
		{"", Idle, 0},
		{"xxx", Idle, Window + time.Second},
		{"xxx", Failing, Window - time.Second},
		{"x", Failing, 0},
		{"..... x", Uncertain, 0},
		{"..... x xx", Failing, 0},
		{"..... xxxxxxxx xxxxxxxx .", Working, 0},
		{"..x.. ..... ...x.", Working, 0},
		{"x.x.x .x.x. x.x.x", Degraded, 0},
		{"x.x.x .x.x. x.x.x ..", Degraded, 0},
		{"x.x.x .x.x. x.x.x ..........", Working, 0},
		{"xxxxx" + strings.Repeat(".", 100), Working, 0},
	} {
		var h History
		now := time.Unix(1e9, 0)
		for calls := range strings.FieldsSeq(tt.history) {
			now = now.Add(5 * time.Second)
			h = h.With(Interval{At: now, Succeeded: uint64(strings.Count(calls, ".")), Failed: uint64(strings.Count(calls, "x"))})
		}
		if got := h.Summary(now.Add(tt.age)); got.State != tt.want {
			t.Errorf("%q after %s: got %v, want the state %s", tt.history, tt.age, got, tt.want)
		}
	}
}

func TestParseQuery(t *testing.T) {
	for _, want := range []Query{{Port: "http"}, {Port: "db", Greeting: true}, {Peer: "shop/pay"}, {Port: "shop/pay", Peer: "spiffe://a/b c"}} {
		if got, ok := ParseQuery(want.Reading()); !ok || got != want {
			t.Errorf("ParseQuery(%q) = %+v, %v, want %+v", want.Reading(), got, ok, want)
		}
	}
	if got, ok := ParseQuery("app/http"); ok {
		t.Errorf("ParseQuery accepted a cluster's name as %+v", got)
	}
}
