package main

import (
	"io"
	"strings"
	"testing"
	"time"

	"github.com/spf13/cobra"
)

// TestLostHostTimeout checks that the agent can tell an explicit value from the default, which has two timeouts.
func TestLostHostTimeout(t *testing.T) {
	load := func(value string) (time.Duration, error) {
		p := &program{err: io.Discard}
		if value != "" {
			p.environ = []string{"ZTAGENT_LOST_HOST_TIMEOUT=" + value}
		}
		cmd := &cobra.Command{}
		cmd.SetContext(t.Context())
		cfg, err := p.loadConfig(cmd)
		return cfg.LostHostTimeout, err
	}
	for value, want := range map[string]time.Duration{"": 0, "0": -1, "12s": 12 * time.Second, "100s": 100 * time.Second} {
		if got, err := load(value); got != want || err != nil {
			t.Errorf("%q: got %v and the error %v, want %v", value, got, err, want)
		}
	}
	if _, err := load("11s"); err == nil || !strings.Contains(err.Error(), "at least 12s") {
		t.Errorf("11s: got the error %v, want one that names the lowest value", err)
	}
}
