// Package cliflags checks the conventions that the flags of ztctl, ztd and ztagent share.
package cliflags

import (
	"slices"
	"testing"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/ztmesh/ztmesh/cmd/cli"
)

// CheckTimes checks that every duration flag in a command tree accepts days, and that every period flag also accepts
// absolute times.
func CheckTimes(t *testing.T, root *cobra.Command) {
	t.Helper()
	if _, err := cli.Prepare(root, nil, nil); err != nil {
		t.Fatal(err)
	}
	checked := 0
	var walk func(*cobra.Command)
	walk = func(cmd *cobra.Command) {
		cmd.LocalFlags().VisitAll(func(f *pflag.Flag) {
			for _, text := range timesFor(cmd, f) {
				checked++
				if f.Value.Type() == "string" {
					t.Errorf("%s --%s is a string, want a duration flag or an app.Period", cmd.CommandPath(), f.Name)
					return
				} else if err := f.Value.Set(text); err != nil {
					t.Errorf("%s --%s %q: got %v, want no error; use app.Period for a period in the past", cmd.CommandPath(), f.Name, text, err)
				}
			}
		})
		for _, sub := range cmd.Commands() {
			walk(sub)
		}
	}
	if walk(root); checked == 0 {
		t.Errorf("%s has no duration flag, want at least one", root.Name())
	}
}

// timesFor returns the values that a flag must accept, judging by its type, name, placeholder and default.
func timesFor(cmd *cobra.Command, f *pflag.Flag) []string {
	durations := []string{"90s", "2d", "1d12h", "0.5d", "1w"}
	placeholder, _ := pflag.UnquoteUsage(f)
	byDefault, _ := time.ParseDuration(f.DefValue)
	endsPeriod := f.Name == "until" && cmd.Flags().Lookup("since") != nil
	switch kind := f.Value.Type(); {
	case kind == "period" || placeholder == "PERIOD" || endsPeriod || slices.Contains([]string{"since", "window"}, f.Name):
		return append(durations, "2026-08-01T18:00:00Z", "2026-08-01", "2026-08-01 18:00", "18:00")
	case kind == "duration" || kind == "durationSlice" || placeholder == "DURATION" || byDefault != 0:
		return durations
	}
	return nil
}
