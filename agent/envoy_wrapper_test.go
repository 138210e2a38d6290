package agent_test

import (
	"fmt"
	"strings"
	"testing"
)

// TestWrapperDrainTime checks that a wrapper script may pass a flag that the agent also has, although Envoy rejects a repeated one.
func TestWrapperDrainTime(t *testing.T) {
	t.Parallel()
	c := newCluster(t, "1h")
	for arguments, want := range map[string]string{
		`"$@" --drain-time-s 7`:       `"7s"`,
		`"$@" # lacks --drain-time-s`: `"43200s"`,
	} {
		cfg := withEnvoy(t, c.config(t, "shop/web"))
		cfg.Envoy.Path = script(t, fmt.Sprintf("exec %q %s", cfg.Envoy.Path, arguments))
		info := string(must(start(t, cfg).waitReady(t).admin(t).Get(t.Context(), "/server_info"))(t))
		if !strings.Contains(info, `"drain_time": `+want) || !strings.Contains(info, `"drain_strategy": "Immediate"`) {
			t.Errorf("with the arguments %s, Envoy runs with %s, want the drain time %s and the immediate strategy", arguments, info, want)
		}
	}
}
