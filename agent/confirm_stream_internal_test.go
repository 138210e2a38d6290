package agent

import "testing"

// TestFollow checks that the agent never follows two consecutive redirects without a delay, because two
// servers may redirect to each other.
func TestFollow(t *testing.T) {
	t.Parallel()
	var next redirection
	for n, tt := range []struct {
		server    string
		immediate bool
	}{
		{"a:1", true},
		{"", false}, // no redirect
		{"a:1", true},
		{"b:1", false},
		{"a:1", true},
		{"b:1", false},
		{"b:1", false}, // a server redirects to itself
		{"", false},
		{"", false},
	} {
		if got := next.follow(tt.server); got != tt.immediate {
			t.Errorf("step %d, redirected to %q: got immediate %v", n, tt.server, got)
		}
	}
}
