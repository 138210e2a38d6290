package rolloutcmd

import (
	"strings"
	"testing"
)

func TestWrapList(t *testing.T) {
	for text, wantLines := range map[string]int{
		strings.Repeat("/api/a/**, ", 20) + "/b":                     1,
		strings.Repeat("/api/a/**, ", 99) + "/b":                     10,
		strings.Repeat("09:00-10:00 mon Asia/Tokyo or ", 30) + "end": 10,
		strings.Repeat("/é", 400):                                    1,
	} {
		lines := strings.Split(wrapList(text), "\n        ")
		if len(lines) != wantLines || strings.Join(lines, " ") != text {
			t.Errorf("got %q, want the same text in %d lines", lines, wantLines)
		}
	}
}
