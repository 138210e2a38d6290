package observecmd

import (
	"encoding/json"
	"strings"
	"testing"
)

// TestRedacted covers the header values of a proxy that is behind, which the current spec no longer has.
func TestRedacted(t *testing.T) {
	const config = `[
		{"header": {"key": "authorization", "value": "old-1"}},
		{"header": {"name": "x-api-key", "string_match": {"exact": "old-2"}}},
		{"input": {"typed_config": {"header_name": "x-token"}}, "value_match": {"exact": "old-3"}},
		{"map": {"current": "rule with current in it"}},
		{"header": {"key": "x-tier", "value": "gold"}}
	]`
	var value any
	if err := json.Unmarshal([]byte(config), &value); err != nil {
		t.Fatal(err)
	}
	got, err := json.Marshal(redacted(value, newRedactor([]string{"current"})))
	if text := string(got); err != nil || strings.Contains(text, "old-") || strings.Contains(text, "current") || !strings.Contains(text, "gold") {
		t.Errorf("got %s and %v, want only the value of x-tier", got, err)
	}
}
