package findings

import "testing"

// TestSARIFTextHasNoLinks checks that backslashes in a spec cannot cancel the escape of a link.
func TestSARIFTextHasNoLinks(t *testing.T) {
	for text, want := range map[string]string{
		`[a](url)`:    `[a\](url)`,
		`[a\](url)`:   `[a\\\](url)`,
		`[a\\](url)`:  `[a\\\\\](url)`,
		`a\b [c] (d)`: `a\b [c] (d)`,
	} {
		if got := sarifText(text)["text"]; got != want {
			t.Errorf("sarifText(%q) = %q, want %q", text, got, want)
		}
	}
}
